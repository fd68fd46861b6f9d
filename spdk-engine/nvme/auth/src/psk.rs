//! TLS 1.3 pre-shared keys for NVMe/TCP (TCP transport 1.1, 3.6.1). Derives the identities and keys of a handshake from
//! the text that `nvme gen-tls-key` prints.
//!
//! ```text
//! configured key ── host NQN ──▶ retained key ── identity ──▶ TLS key
//! identity:  NVMe0R<hash> <host> <subsystem>   or   NVMe1R<hash> <host> <subsystem> <digest of the retained key>
//!
//! generated key ── identity ──▶ TLS key
//! identity:  NVMe1G<hash> <host> <subsystem> <digest of the generated key>
//! ```
//!
//! Both steps use HKDF, in one of two dialects. SPDK and libnvme 1.16 or later follow the specification. Older libnvme,
//! as in Debian 13, encodes the label differently. An identity does not always reveal the dialect; see
//! [`Psk::candidates`].

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use zeroize::Zeroizing;

use crate::Hash;
use crate::secret::{SecretError, checked};

/// A configured key, or one that DH-HMAC-CHAP has generated.
#[derive(Clone, PartialEq, Eq)]
pub struct Psk {
    /// The key, which is as long as the hash output.
    bytes: Zeroizing<Vec<u8>>,
    hash: Hash,
    origin: Origin,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Configured, and used as the retained key unchanged.
    Retained,
    /// Configured, and bound to the host NQN before use.
    ToBind,
    Generated,
}

/// The reason that a text is not a valid key. No error includes any part of the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum PskError {
    #[error("a key has the form NVMeTLSkey-1:<00 to 02>:<base64>:")]
    Form,
    #[error("the key has {0} bytes; 32 are allowed with 00 and 01, 48 with 00 and 02")]
    Length(usize),
    #[error("the key's checksum is wrong")]
    Checksum,
}

/// The identity and key for one handshake.
#[allow(missing_docs)]
pub struct TlsKey {
    pub identity: String,
    /// The hash of the cipher suite: SHA-256 or SHA-384.
    pub hash: Hash,
    pub bytes: Zeroizing<Vec<u8>>,
}

#[derive(Debug, Clone, Copy)]
enum Dialect {
    Specified,
    OldLibnvme,
}

impl std::fmt::Debug for Psk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Psk")
    }
}

/// The host and the subsystem that an identity names.
#[must_use]
pub fn names(identity: &[u8]) -> Option<(&str, &str)> {
    let mut words = std::str::from_utf8(identity).ok()?.strip_prefix("NVMe")?.split(' ').skip(1);
    words.next().zip(words.next())
}

impl Psk {
    /// Reads `NVMeTLSkey-1:<hash>:<base64 of key and CRC-32>:`; white space may follow.
    ///
    /// # Errors
    /// See [`PskError`].
    pub fn parse(text: &[u8]) -> Result<Self, PskError> {
        let Some([digit @ b'0'..=b'2', b':', encoded @ .., b':']) =
            text.trim_ascii_end().strip_prefix(b"NVMeTLSkey-1:0")
        else {
            return Err(PskError::Form);
        };
        let lengths: &[usize] = match digit {
            b'0' => &[32, 48],
            b'1' => &[32],
            _ => &[48],
        };
        let bytes = checked(encoded, lengths).map_err(|error| match error {
            SecretError::Form => PskError::Form,
            SecretError::Length(length) => PskError::Length(length),
            SecretError::Checksum => PskError::Checksum,
        })?;
        let hash = if bytes.len() == 32 { Hash::Sha256 } else { Hash::Sha384 };
        Ok(Self { bytes, hash, origin: if *digit == b'0' { Origin::Retained } else { Origin::ToBind } })
    }

    pub(crate) fn generated(bytes: &[u8], hash: Hash) -> Self {
        Self { bytes: bytes.to_vec().into(), hash, origin: Origin::Generated }
    }

    /// The key that a host offers. It has a version 0 identity, which every target accepts, unless the names are too
    /// long for that or the key was generated. Returns `None` if the host NQN is longer than 255 bytes.
    #[must_use]
    pub fn offer(&self, hostnqn: &str, subnqn: &str) -> Option<TlsKey> {
        [0, 1].into_iter().find_map(|version| self.derive(hostnqn, subnqn, version, Dialect::Specified))
    }

    /// The keys that a host with this configured key may be using for `identity`. There are at most two, and only the
    /// handshake can distinguish them.
    #[must_use]
    pub fn candidates(&self, identity: &[u8]) -> Vec<TlsKey> {
        let Some((hostnqn, subnqn)) = names(identity) else { return Vec::new() };
        let version = u8::from(identity.starts_with(b"NVMe1"));
        let derive = |dialect| self.derive(hostnqn, subnqn, version, dialect);
        let keys = [Dialect::Specified, Dialect::OldLibnvme].into_iter().filter_map(derive);
        keys.filter(|key| key.identity.as_bytes() == identity).collect()
    }

    fn derive(&self, hostnqn: &str, subnqn: &str, version: u8, dialect: Dialect) -> Option<TlsKey> {
        let (kind, retained) = match (self.origin, version, dialect) {
            (Origin::Retained, ..) => ('R', self.bytes.clone()),
            (Origin::ToBind, ..) => ('R', self.hkdf(&self.bytes, "HostNQN", hostnqn, dialect)?),
            (Origin::Generated, 1, Dialect::Specified) => ('G', self.bytes.clone()),
            (Origin::Generated, ..) => return None,
        };
        let number = self.hash as u8;
        let mut identity = format!("NVMe{version}{kind}{number:02} {hostnqn} {subnqn}");
        let context = if version == 0 {
            identity.clone()
        } else {
            let digest =
                STANDARD.encode(self.mac(&retained, format!("{hostnqn} {subnqn} NVMe-over-Fabrics").as_bytes()));
            identity = format!("{identity} {digest}");
            format!("{number:02} {digest}")
        };
        Some(TlsKey { identity, hash: self.hash, bytes: self.hkdf(&retained, "nvme-tls-psk", &context, dialect)? })
    }

    /// HKDF-Extract without a salt, then HKDF-Expand-Label (RFC 8446, 7.1) to one block. Returns `None` if the context
    /// is too long.
    fn hkdf(&self, key: &[u8], label: &str, context: &str, dialect: Dialect) -> Option<Zeroizing<Vec<u8>>> {
        let length = self.hash.bytes() as u8;
        let label = format!("tls13 {label}");
        let info = match dialect {
            Dialect::Specified => {
                let context_bytes = u8::try_from(context.len()).ok()?;
                [&[0, length, label.len() as u8], label.as_bytes(), &[context_bytes], context.as_bytes(), &[1]].concat()
            }
            Dialect::OldLibnvme => [&[length, 0], label.as_bytes(), context.as_bytes(), &[1]].concat(),
        };
        Some(self.mac(&self.mac(&[], key), &info))
    }

    fn mac(&self, key: &[u8], text: &[u8]) -> Zeroizing<Vec<u8>> {
        hmac::sign(&hmac::Key::new(self.hash.hmac(), key), text).as_ref().to_vec().into()
    }
}
