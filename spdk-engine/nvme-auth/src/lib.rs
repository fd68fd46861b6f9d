//! DH-HMAC-CHAP, the in-band authentication of NVMe over Fabrics (Base 2.0, 8.13.5): both ends, messages in, messages out.
//!
//! ```text
//! host ── Negotiate ──▶ ◀── Challenge ── Reply ──▶ ◀── Success1 ── Success2 ──▶ controller
//!                                                                 (only if the host has challenged too)
//! ```
//!
//! *Invariants.* Every transaction has fresh challenges, so that nothing recorded is of use again. Responses are compared, and powers
//! computed, in constant time. Secrets are wiped when dropped and never printed. No input panics.
//!
//! *Cost.* A step with the largest group takes tens of milliseconds: not for a reactor.
//!
//! *When things fail.* The first [`Failure`] ends a transaction.
//!
//! The keys of TLS are in [`psk`]. A transaction can generate one: see [`Concatenation`].
#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod controller;
mod group;
pub mod host;
mod key;
mod message;
pub mod psk;
mod secret;
#[cfg(test)]
mod tests;

use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac};
use serde::{Deserialize, Serialize};

pub use group::Group;
pub use key::{Key, RandomError};
use psk::Psk;
pub use secret::{Secret, SecretError};

/// Bytes that hold any message.
pub const MESSAGE_BYTES_MAX: usize = 4096;

/// A hash function, by its number on the wire; the stronger, the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Hash {
    Sha256 = 1,
    Sha384 = 2,
    Sha512 = 3,
}

impl Hash {
    /// All there are.
    pub const ALL: [Self; 3] = [Self::Sha256, Self::Sha384, Self::Sha512];

    fn hmac(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha384 => hmac::HMAC_SHA384,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn bytes(self) -> usize {
        self.hmac().digest_algorithm().output_len()
    }
}

/// What one end is willing to use; everything by default.
#[derive(Debug, Clone)]
#[allow(missing_docs)]
pub struct Algorithms {
    pub hashes: Vec<Hash>,
    pub groups: Vec<Group>,
}

impl Default for Algorithms {
    fn default() -> Self {
        Self { hashes: Hash::ALL.into(), groups: Group::ALL.into() }
    }
}

/// Whether a transaction generates a key of TLS (secure channel concatenation, Base 2.1, 8.3.4.3), by its number on the wire. The number is
/// signed in both responses, so that nobody between the ends can take the wish for encryption away.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Concatenation {
    /// It does not.
    #[default]
    None = 0,
    /// On a plain admin queue, for the connections that follow it.
    New = 2,
    /// On an admin queue that a generated key encrypts.
    Replace = 3,
}

/// Between whom a transaction is, and by what.
#[derive(Debug, Clone)]
pub struct Terms {
    /// The host's name, as in its Connect.
    pub hostnqn: String,
    /// The subsystem's name.
    pub subnqn: String,
    /// What the host proves to know.
    pub host_secret: Secret,
    /// What the controller proves to know. A host that has it insists.
    pub controller_secret: Option<Secret>,
    /// Of this end.
    pub algorithms: Algorithms,
    /// What a host asks for. A controller takes this, or none.
    pub concatenation: Concatenation,
}

impl Terms {
    /// The hashes that are of use, the best first. TLS has no suite for SHA-512, and only that for SHA-256 is mandatory.
    fn hashes(&self) -> impl Iterator<Item = Hash> {
        let best: &[Hash] = match self.concatenation {
            Concatenation::None => &[Hash::Sha512, Hash::Sha384, Hash::Sha256],
            _ => &[Hash::Sha256, Hash::Sha384],
        };
        best.iter().copied().filter(|hash| self.algorithms.hashes.contains(hash))
    }

    /// The groups that are of use. A key that is made without an exchange would be no secret.
    fn groups(&self) -> impl Iterator<Item = Group> {
        let is_of_use = |group: &Group| self.concatenation == Concatenation::None || *group != Group::Null;
        self.algorithms.groups.iter().copied().filter(is_of_use)
    }
}

/// Why a transaction has failed, by the number that explains it on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Failure {
    #[error("the secrets differ, or one is missing")]
    Failed = 1,
    #[error("DH-HMAC-CHAP is not offered")]
    Protocol = 2,
    #[error("the secure channel that is asked for cannot follow on this queue")]
    Concatenation = 3,
    #[error("no hash function in common")]
    Hash = 4,
    #[error("no DH group in common")]
    Group = 5,
    #[error("a message is malformed")]
    Payload = 6,
    #[error("a message is out of order")]
    Message = 7,
}

/// A question to the other end.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Challenge {
    value: Vec<u8>,
    sequence: u32,
}

impl Challenge {
    /// Sequence number 0 says that it is only for a generated key.
    fn wants_response(&self) -> bool {
        self.sequence != 0
    }

    fn new(hash: Hash) -> Result<Self, Failure> {
        Ok(Self { value: random::<64>()?[..hash.bytes()].to_vec(), sequence: u32::from_le_bytes(random()?).max(1) })
    }
}

fn random<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Failure::Failed)?;
    Ok(bytes)
}

#[derive(Clone, Copy)]
enum Prover {
    Host,
    Controller,
}

/// What both ends know after the key exchange.
#[derive(Debug)]
struct Agreement {
    transaction: u16,
    hash: Hash,
    /// Augments challenges; none with the null group.
    session: Option<hmac::Key>,
}

impl Agreement {
    fn new(transaction: u16, hash: Hash, shared: &[u8]) -> Self {
        let key = || hmac::Key::new(hash.hmac(), digest::digest(hash.hmac().digest_algorithm(), shared).as_ref());
        Self { transaction, hash, session: (!shared.is_empty()).then(key) }
    }

    fn respond(&self, terms: &Terms, prover: Prover, challenge: &Challenge) -> Result<Vec<u8>, Failure> {
        let (key, text) = self.signed(terms, prover, challenge)?;
        Ok(hmac::sign(&key, &text).as_ref().to_vec())
    }

    fn check(&self, terms: &Terms, prover: Prover, challenge: &Challenge, response: &[u8]) -> Result<(), Failure> {
        let (key, text) = self.signed(terms, prover, challenge)?;
        hmac::verify(&key, &text, response).map_err(|_| Failure::Failed)
    }

    /// The key of TLS, if one is to follow, from the controller's challenge and the host's (Base 2.1, 8.3.4.5.9).
    fn generate(&self, terms: &Terms, first: &Challenge, second: Option<&Challenge>) -> Result<Option<Psk>, Failure> {
        if terms.concatenation == Concatenation::None {
            return Ok(None);
        }
        let (session, second) = self.session.as_ref().zip(second).ok_or(Failure::Payload)?;
        let key = hmac::sign(session, &[&first.value[..], &second.value].concat());
        Ok(Some(Psk::generated(key.as_ref(), self.hash)))
    }

    /// Key and text of a response (8.13.5.4 and 8.13.5.5).
    fn signed(&self, terms: &Terms, prover: Prover, challenge: &Challenge) -> Result<(hmac::Key, Vec<u8>), Failure> {
        let (secret, label, own, other) = match prover {
            Prover::Host => (Some(&terms.host_secret), "HostHost", &terms.hostnqn, &terms.subnqn),
            Prover::Controller => (terms.controller_secret.as_ref(), "Controller", &terms.subnqn, &terms.hostnqn),
        };
        let augmented = self.session.as_ref().map(|key| hmac::sign(key, &challenge.value));
        let mut text = augmented.as_ref().map_or(&challenge.value[..], AsRef::as_ref).to_vec();
        text.extend(challenge.sequence.to_le_bytes());
        text.extend(self.transaction.to_le_bytes());
        text.push(terms.concatenation as u8);
        text.extend(format!("{label}{own}\0{other}").bytes());
        Ok((secret.ok_or(Failure::Failed)?.key(own, self.hash), text))
    }
}
