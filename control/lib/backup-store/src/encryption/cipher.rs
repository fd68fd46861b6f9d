//! Keys, sealed objects and the key file, as `docs/design/backup-encryption.md` specifies them. Nothing in this module
//! performs I/O.
//!
//! Every object is encrypted with AES-256-GCM under a key of its own, which HKDF derives from a random salt. No key
//! encrypts twice, so the nonce is constant, and a store can hold any number of objects. All metadata follows the
//! ciphertext, which lets a buffer be sealed and opened in place.

use std::fmt;
use std::str::FromStr;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, hmac};

use super::{KEY_FILE, KeyError};
use crate::block::{Checksum, Hasher};
use crate::{Error, Result};

const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const SALT_BYTES: usize = 32;
const ID_BYTES: usize = 8;
const MAGIC: &[u8; 8] = b"ADDAXEN1";
/// The number of bytes that sealing adds to an object.
pub(crate) const OVERHEAD: usize = TAG_BYTES + SALT_BYTES + ID_BYTES + MAGIC.len();
/// The length of one wrapped data key in the key file.
pub(super) const SLOT_BYTES: usize = KEY_BYTES + OVERHEAD;

/// A key of 32 random bytes. Its text form is 64 hexadecimal digits, and its `Debug` form shows only its ID.
#[derive(Clone)]
pub struct EncryptionKey([u8; KEY_BYTES]);

/// The public fingerprint of an [`EncryptionKey`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId([u8; ID_BYTES]);

/// Why a sealed object cannot be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Defect {
    #[error("it is truncated or was not encrypted by Addax")]
    NotSealed,
    #[error("it was encrypted with another data key ({0})")]
    OtherKey(KeyId),
    #[error("its authentication failed, so it was modified or copied from another name")]
    Forged,
}

fn random<const LENGTH: usize>() -> Result<[u8; LENGTH]> {
    let mut bytes = [0; LENGTH];
    SystemRandom::new().fill(&mut bytes).map_err(|_| KeyError::NoRandomness)?;
    Ok(bytes)
}

impl EncryptionKey {
    /// Generates a key.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub fn generate() -> Result<Self> {
        random().map(Self)
    }

    /// Returns the secret text form.
    pub fn to_hex(&self) -> String {
        Checksum(self.0).to_string()
    }

    /// Returns the fingerprint.
    pub fn id(&self) -> KeyId {
        KeyId(self.derive(&[], &[b"addax key id"]))
    }

    /// Computes HKDF-SHA256 with the concatenation of `info`.
    fn derive<const LENGTH: usize>(&self, salt: &[u8], info: &[&[u8]]) -> [u8; LENGTH] {
        struct Length(usize);
        impl hkdf::KeyType for Length {
            fn len(&self) -> usize {
                self.0
            }
        }
        let mut output = [0; LENGTH];
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        match secret.expand(info, Length(LENGTH)).and_then(|material| material.fill(&mut output)) {
            Ok(()) => output,
            Err(_) => unreachable!("HKDF-SHA256 yields up to 8160 bytes"),
        }
    }

    fn object_key(&self, salt: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let key = UnboundKey::new(&AES_256_GCM, &self.derive::<KEY_BYTES>(salt, &[b"addax object key"])).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }

    /// Returns the hasher that names the blocks of a volume's directory. Each directory has its own, so that a user who
    /// can write to one volume and list the bucket cannot test another volume for known contents.
    pub(crate) fn hasher(&self, directory: &str) -> Hasher {
        let key = self.derive::<KEY_BYTES>(&[], &[b"addax block name ", directory.as_bytes()]);
        Hasher::Keyed(hmac::Key::new(hmac::HMAC_SHA512, &key).into())
    }

    /// Encrypts the object at `path` in place.
    pub(crate) fn seal(&self, path: &str, mut data: Vec<u8>) -> Result<Vec<u8>> {
        let salt = random::<SALT_BYTES>()?;
        let encrypt = |(key, nonce): (LessSafeKey, Nonce)| {
            key.seal_in_place_separate_tag(nonce, Aad::from(path.as_bytes()), &mut data).ok()
        };
        let tag = self.object_key(&salt).and_then(encrypt);
        let tag = tag.ok_or_else(|| Error::Invalid(format!("cannot encrypt {path}: it is too large")))?;
        data.reserve_exact(OVERHEAD);
        data.extend_from_slice(tag.as_ref());
        data.extend_from_slice(&salt);
        data.extend_from_slice(&self.id().0);
        data.extend_from_slice(MAGIC);
        Ok(data)
    }

    /// Authenticates and decrypts the object at `path` in place.
    pub(crate) fn open(&self, path: &str, mut file: Vec<u8>) -> Result<Vec<u8>, Defect> {
        let id = sealed_with(&file).ok_or(Defect::NotSealed)?;
        if id != self.id() {
            return Err(Defect::OtherKey(id));
        }
        let length = file.len() - OVERHEAD;
        let (sealed, trailer) = file.split_at_mut(length + TAG_BYTES);
        let (key, nonce) = self.object_key(&trailer[..SALT_BYTES]).ok_or(Defect::Forged)?;
        key.open_in_place(nonce, Aad::from(path.as_bytes()), sealed).map_err(|_| Defect::Forged)?;
        file.truncate(length);
        Ok(file)
    }

    /// Returns the slot of the key file that wraps `data_key` with this key.
    pub(super) fn wrap(&self, data_key: &Self) -> Result<Vec<u8>> {
        self.seal(KEY_FILE, data_key.0.to_vec())
    }

    /// Returns the data key from this key's slot in the key file. Damage to other slots has no effect.
    pub(super) fn unwrap_from(&self, file: &[u8]) -> Result<Self, KeyError> {
        let open = |slot: &[u8]| self.open(KEY_FILE, slot.to_vec()).ok()?.try_into().ok();
        if let Some(key) = file.chunks(SLOT_BYTES).find_map(open) {
            return Ok(Self(key));
        }
        let given = self.id();
        let ids: Option<Vec<KeyId>> = file.chunks(SLOT_BYTES).map(sealed_with).collect();
        match ids.filter(|ids| !ids.is_empty() && !ids.contains(&given)) {
            Some(accepted) => Err(KeyError::WrongKey { given, accepted }),
            None => Err(KeyError::DamagedKeyFile),
        }
    }
}

/// Returns the ID of the key that a sealed object names. The ID is not authenticated.
pub(super) fn sealed_with(file: &[u8]) -> Option<KeyId> {
    let id = file.strip_suffix(MAGIC)?.last_chunk()?;
    (file.len() >= OVERHEAD).then_some(KeyId(*id))
}

impl FromStr for EncryptionKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        Checksum::parse(&text.trim().to_ascii_lowercase()).map(|bytes| Self(bytes.0)).ok_or(KeyError::Malformed)
    }
}

impl fmt::Debug for EncryptionKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "EncryptionKey({})", self.id())
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", u64::from_be_bytes(self.0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let byte = |index: usize| u8::from_str_radix(&hex[index..index + 2], 16).expect("hexadecimal digits");
        (0..hex.len()).step_by(2).map(byte).collect()
    }

    /// Python's `cryptography` package computed these values.
    #[test]
    fn the_test_vectors_of_the_documentation_hold() {
        let key: EncryptionKey =
            "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n".parse().expect("key");
        assert_eq!(key.id().to_string(), "441e7b23aaf918e2");
        let file = bytes(concat!(
            "5313c8b609e95ab8de684ee9181c443e93378b94b5271c0b783a68a34097ca31cc1c9b2c6307e958bb1dbcd75ef01fa0",
            "404142434445464748494a4b4c4d4e4f505152535455565758595a5b5c5d5e5f441e7b23aaf918e24144444158454e31"
        ));
        let data_key = key.unwrap_from(&file).expect("data key");
        assert_eq!(data_key.to_hex(), "202122232425262728292a2b2c2d2e2f303132333435363738393a3b3c3d3e3f");
        let name = data_key.hasher("addax-encrypted/volumes/77/c7/data").checksum(b"abc");
        assert_eq!(name.to_string(), "b18196df044da36fd18cf912ac764ab9f1d20b4c92feb493c801dcb1a02ca7fd");
    }

    #[test]
    fn a_key_is_not_a_passphrase_and_is_never_printed() {
        for text in ["", "correct horse battery staple", &"0".repeat(63), &"g".repeat(64)] {
            assert!(matches!(text.parse::<EncryptionKey>(), Err(KeyError::Malformed)), "{text}");
        }
        let key = EncryptionKey::generate().expect("key");
        assert!(!format!("{key:?}").contains(&key.to_hex()[..16]));
        assert_ne!(key.seal("a", vec![0; 16]).expect("seal")[..16], key.seal("a", vec![0; 16]).expect("seal")[..16]);
    }

    fn mutate(mut file: Vec<u8>, edits: &[(Index, u8)], length: Option<usize>) -> Vec<u8> {
        for (position, byte) in edits {
            *position.get_mut(&mut file) = *byte;
        }
        file.resize(length.unwrap_or(file.len()), 0);
        file
    }

    proptest! {
        #[test]
        fn only_the_unchanged_object_opens_and_only_at_its_path(
            data in prop::collection::vec(any::<u8>(), 0..100),
            edits in prop::collection::vec(any::<(Index, u8)>(), 0..3),
            length in prop::option::of(0..200usize),
        ) {
            let key = EncryptionKey([1; KEY_BYTES]);
            let sealed = key.seal("a/b", data.clone()).expect("seal");
            prop_assert_eq!(key.open("a/c", sealed.clone()), Err(Defect::Forged));
            prop_assert_eq!(EncryptionKey([2; KEY_BYTES]).open("a/b", sealed.clone()), Err(Defect::OtherKey(key.id())));
            let file = mutate(sealed.clone(), &edits, length);
            let expected = (file == sealed).then_some(data);
            prop_assert_eq!(key.open("a/b", file).ok(), expected);
        }

        #[test]
        fn a_mutated_key_file_yields_the_data_key_only_from_an_intact_slot(
            edits in prop::collection::vec(any::<(Index, u8)>(), 0..3),
            length in prop::option::of(0..300usize),
        ) {
            let data_key = EncryptionKey([0; KEY_BYTES]);
            let keys = [EncryptionKey([1; KEY_BYTES]), EncryptionKey([2; KEY_BYTES])];
            let slots = keys.each_ref().map(|key| key.wrap(&data_key).expect("wrap"));
            let file = mutate(slots.concat(), &edits, length);
            for (key, slot) in keys.iter().zip(&slots) {
                let is_intact = file.chunks(SLOT_BYTES).any(|found| found == slot.as_slice());
                prop_assert_eq!(key.unwrap_from(&file).ok().map(|found| found.0), is_intact.then_some(data_key.0));
            }
        }
    }
}
