//! DH-HMAC-CHAP, the in-band authentication of NVMe over Fabrics (Base 2.0, 8.13.5). Both ends are sans-I/O.
//!
//! ```text
//! host ── Negotiate ──▶ ◀── Challenge ── Reply ──▶ ◀── Success1 ── Success2 ──▶ controller
//!                                                                 (only if the host has challenged too)
//! ```
//!
//! *Invariants.* Every transaction has fresh challenges, so recorded messages cannot be replayed. Response comparison
//! and exponentiation run in constant time. Secrets are wiped when dropped and never printed. No input causes a panic.
//!
//! *Cost.* A step with the largest group takes tens of milliseconds, so do not run it on a reactor.
//!
//! *Failures.* The first [`Failure`] ends a transaction.
//!
//! TLS pre-shared keys are in [`psk`]. A transaction can generate one; see [`Concatenation`].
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

/// Maximum size of a message in bytes.
pub const MESSAGE_BYTES_MAX: usize = 4096;

/// A hash function, numbered as on the wire. Stronger hashes compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Hash {
    Sha256 = 1,
    Sha384 = 2,
    Sha512 = 3,
}

impl Hash {
    /// All hash functions.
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

/// The algorithms that one end allows. Defaults to all.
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

/// Whether a transaction generates a TLS pre-shared key (secure channel concatenation, Base 2.1, 8.3.4.3), numbered as
/// on the wire. Both responses sign the number, so an attacker cannot strip the request for encryption.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Concatenation {
    /// No key is generated.
    #[default]
    None = 0,
    /// Generates a key on an unencrypted admin queue, for subsequent connections.
    New = 2,
    /// Replaces the key on an admin queue that is encrypted with a generated key.
    Replace = 3,
}

/// The names, secrets and algorithms of a transaction.
#[derive(Debug, Clone)]
pub struct Terms {
    /// The host NQN, as in its Connect.
    pub hostnqn: String,
    /// The subsystem NQN.
    pub subnqn: String,
    /// The secret with which the host authenticates.
    pub host_secret: Secret,
    /// The secret with which the controller authenticates. A host that has it requires bidirectional authentication.
    pub controller_secret: Option<Secret>,
    /// The algorithms that this end allows.
    pub algorithms: Algorithms,
    /// For a host, the mode that it requests. A controller accepts this mode, or no concatenation.
    pub concatenation: Concatenation,
}

impl Terms {
    /// The usable hashes, in order of preference. TLS has no cipher suite for SHA-512, and only the SHA-256 suite is
    /// mandatory.
    fn hashes(&self) -> impl Iterator<Item = Hash> {
        let best: &[Hash] = match self.concatenation {
            Concatenation::None => &[Hash::Sha512, Hash::Sha384, Hash::Sha256],
            _ => &[Hash::Sha256, Hash::Sha384],
        };
        best.iter().copied().filter(|hash| self.algorithms.hashes.contains(hash))
    }

    /// The usable groups. A key that is generated without a key exchange would not be secret.
    fn groups(&self) -> impl Iterator<Item = Group> {
        let is_of_use = |group: &Group| self.concatenation == Concatenation::None || *group != Group::Null;
        self.algorithms.groups.iter().copied().filter(is_of_use)
    }
}

/// The reason that a transaction failed, numbered as the failure explanation code on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum Failure {
    #[error("the secrets differ, or one is missing")]
    Failed = 1,
    #[error("DH-HMAC-CHAP is not offered")]
    Protocol = 2,
    #[error("the requested secure channel is not possible on this queue")]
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

/// A challenge to the other end.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Challenge {
    value: Vec<u8>,
    sequence: u32,
}

impl Challenge {
    /// Sequence number 0 means that the challenge is used only for key generation.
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

/// The state that both ends share after the key exchange.
#[derive(Debug)]
struct Agreement {
    transaction: u16,
    hash: Hash,
    /// The session key that augments challenges. `None` with the null group.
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

    /// Derives the TLS pre-shared key, if requested, from the controller's and the host's challenges (Base 2.1,
    /// 8.3.4.5.9).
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
