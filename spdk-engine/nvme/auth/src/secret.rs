//! Secrets in the format of `nvme gen-dhchap-key` (Base 2.0, 8.13.5.8). No error includes any part of a secret.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum};
use ring::hmac;
use zeroize::Zeroizing;

use crate::Hash;

/// A secret of a host or of a controller.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    bytes: Zeroizing<Vec<u8>>,
    /// The hash that binds the secret to its owner's NQN.
    transform: Option<Hash>,
}

/// The reason that a text is not a valid secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum SecretError {
    #[error("a secret has the form DHHC-1:<00 to 03>:<base64>:")]
    Form,
    #[error("the secret has {0} bytes; 32, 48 and 64 are allowed")]
    Length(usize),
    #[error("the secret's checksum is wrong")]
    Checksum,
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// Reads `DHHC-1:<transform>:<base64 of secret and CRC-32>:`; white space may follow.
    ///
    /// # Errors
    /// See [`SecretError`].
    pub fn parse(text: &[u8]) -> Result<Self, SecretError> {
        let Some([digit @ b'0'..=b'3', b':', encoded @ .., b':']) = text.trim_ascii_end().strip_prefix(b"DHHC-1:0")
        else {
            return Err(SecretError::Form);
        };
        let transform = Hash::ALL.into_iter().find(|hash| *hash as u8 == digit - b'0');
        Ok(Self { bytes: checked(encoded, &[32, 48, 64])?, transform })
    }

    /// The HMAC key with which `nqn` computes its responses (8.13.5.7).
    pub(crate) fn key(&self, nqn: &str, hash: Hash) -> hmac::Key {
        let text = format!("{nqn}NVMe-over-Fabrics");
        let bound = self.transform.map(|by| hmac::sign(&hmac::Key::new(by.hmac(), &self.bytes), text.as_bytes()));
        hmac::Key::new(hash.hmac(), bound.as_ref().map_or(&self.bytes[..], AsRef::as_ref))
    }
}

/// Decodes the base64 of a secret and its CRC-32, and checks the length and the checksum.
pub(crate) fn checked(encoded: &[u8], lengths: &[usize]) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let decoded = Zeroizing::new(STANDARD.decode(encoded).map_err(|_| SecretError::Form)?);
    let (bytes, crc) = decoded.split_last_chunk().ok_or(SecretError::Length(0))?;
    if !lengths.contains(&bytes.len()) {
        return Err(SecretError::Length(bytes.len()));
    }
    if checksum(CrcAlgorithm::Crc32IsoHdlc, bytes) != u64::from(u32::from_le_bytes(*crc)) {
        return Err(SecretError::Checksum);
    }
    Ok(bytes.to_vec().into())
}
