//! Keys in the text formats that hosts and SPDK use, and their generation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum};
use ring::hmac;
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// The operating system's random number generator failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot generate a key: the system's random number generator failed")]
pub struct RandomError;

/// The text of a DH-HMAC-CHAP secret or a TLS pre-shared key. It is wiped when dropped, and `Debug` does not print it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Key(Zeroizing<String>);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// Wraps a text without validating it.
    pub fn new(text: &str) -> Self {
        Self(text.to_owned().into())
    }

    /// Generates a DH-HMAC-CHAP secret (Base 2.0, 8.13.5.8).
    ///
    /// # Errors
    /// See [`RandomError`].
    pub fn new_dhchap() -> Result<Self, RandomError> {
        Self::random("DHHC-1:00")
    }

    /// Generates a TLS pre-shared key in the interchange format (TCP 1.0, 3.6.1.5).
    ///
    /// # Errors
    /// See [`RandomError`].
    pub fn new_psk() -> Result<Self, RandomError> {
        Self::random("NVMeTLSkey-1:01")
    }

    fn random(kind: &str) -> Result<Self, RandomError> {
        let random = ring::rand::generate::<[u8; 32]>(&SystemRandom::new()).map_err(|_| RandomError)?;
        Ok(Self::encode(kind, &*Zeroizing::new(random.expose())))
    }

    /// Derives a key of the same kind from a generated one. It reveals neither this key nor that of another `label`.
    #[must_use]
    pub fn derive(&self, label: &str) -> Self {
        let kind = self.0.rsplitn(3, ':').last().unwrap_or_default();
        Self::encode(kind, hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes()), label.as_bytes()).as_ref())
    }

    fn encode(kind: &str, bytes: &[u8]) -> Self {
        let crc = checksum(CrcAlgorithm::Crc32IsoHdlc, bytes).to_le_bytes();
        let both = Zeroizing::new([bytes, &crc[..4]].concat());
        Self(format!("{kind}:{}:", STANDARD.encode(&*both)).into())
    }

    /// The secret text.
    pub fn text(&self) -> &str {
        &self.0
    }
}
