//! Block checksums and the encoding of block files. Nothing in this module performs I/O.
//!
//! A block file is one whole block: raw, a gzip member or an LZ4 frame. Decoding never produces more than the block
//! size, whatever the file contains.

use std::fmt;
use std::io::{self, Read, Write};
use std::str::FromStr;
use std::sync::Arc;

use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use ring::hmac;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::Error;
use crate::cpu::pieces;

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const LZ4_MAGIC: &[u8] = &[0x04, 0x22, 0x4d, 0x18];

/// The compression of a volume's block files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// Raw blocks.
    None,
    /// LZ4 frames.
    #[default]
    Lz4,
    /// gzip, which is smaller and much slower than LZ4.
    Gzip,
}

impl fmt::Display for Compression {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Gzip => "gzip",
        })
    }
}

impl FromStr for Compression {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "none" => Ok(Self::None),
            "lz4" => Ok(Self::Lz4),
            "gzip" => Ok(Self::Gzip),
            _ => Err(Error::Invalid(format!("the compression method {text:?} is not none, lz4 or gzip"))),
        }
    }
}

/// The function that computes the checksums of blocks, which are also their names.
#[derive(Clone)]
pub(crate) enum Hasher {
    /// SHA-512, as in Longhorn.
    Plain,
    /// HMAC-SHA512, in an encrypted store.
    Keyed(Arc<hmac::Key>),
}

impl Hasher {
    pub fn checksum(&self, data: &[u8]) -> Checksum {
        match self {
            Self::Plain => Checksum::of(data),
            Self::Keyed(key) => {
                let mut context = hmac::Context::with_key(key);
                pieces(data).for_each(|piece| context.update(piece));
                Checksum::from_digest(context.sign())
            }
        }
    }
}

/// The first half of a SHA-512 hash or of an HMAC-SHA512 tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Checksum(pub [u8; 32]);

impl Checksum {
    pub fn of(data: &[u8]) -> Self {
        let mut context = ring::digest::Context::new(&ring::digest::SHA512);
        pieces(data).for_each(|piece| context.update(piece));
        Self::from_digest(context.finish())
    }

    pub fn from_digest(digest: impl AsRef<[u8]>) -> Self {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(&digest.as_ref()[..32]);
        Self(bytes)
    }

    /// Parses 64 lowercase hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let digit = |byte| match byte {
            b'0'..=b'9' => Some(byte - b'0'),
            b'a'..=b'f' => Some(byte - b'a' + 10),
            _ => None,
        };
        let text: &[u8; 64] = text.as_bytes().try_into().ok()?;
        let mut bytes = [0; 32];
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = digit(text[2 * index])? << 4 | digit(text[2 * index + 1])?;
        }
        Some(Self(bytes))
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

impl Serialize for Checksum {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Checksum {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text)
            .ok_or_else(|| de::Error::custom(format!("checksum {text:.80} is not 64 lowercase hexadecimal digits")))
    }
}

/// Returns whether all bytes are zero.
pub fn is_zero(data: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    data.chunks(ZEROES.len()).all(|chunk| chunk == &ZEROES[..chunk.len()])
}

/// Returns an upper bound on the size of a block file, which incompressible data makes larger than the block.
pub(crate) fn file_limit(block_size: u64) -> u64 {
    block_size + block_size / 64 + 1024
}

/// Replaces the content of `file` with the encoding of `block`.
pub(crate) fn encode(compression: Compression, block: &[u8], mut file: Vec<u8>) -> io::Result<Vec<u8>> {
    file.clear();
    file.reserve_exact(file_limit(block.len() as u64) as usize);
    match compression {
        Compression::None => {
            file.extend_from_slice(block);
            Ok(file)
        }
        Compression::Lz4 => {
            // Small frame blocks stay in the CPU cache. The file's name makes a content checksum redundant.
            let mut encoder = FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max256KB), file);
            pieces(block).try_for_each(|piece| encoder.write_all(piece))?;
            encoder.finish().map_err(io::Error::other)
        }
        Compression::Gzip => {
            let mut encoder = flate2::write::GzEncoder::new(file, flate2::Compression::default());
            pieces(block).try_for_each(|piece| encoder.write_all(piece))?;
            encoder.finish()
        }
    }
}

/// Decodes a block file into all of `block` and verifies it. The error describes the defect.
///
/// The content decides the method, because a backup can inherit blocks that were written with another one.
pub(crate) fn decode(file: &[u8], hasher: &Hasher, checksum: Checksum, block: &mut [u8]) -> Result<(), String> {
    let raw = file.len() == block.len();
    if raw && hasher.checksum(file) == checksum {
        block.copy_from_slice(file);
        return Ok(());
    }
    if file.starts_with(LZ4_MAGIC) {
        decompress(FrameDecoder::new(file), block)?;
    } else if file.starts_with(GZIP_MAGIC) {
        decompress(flate2::bufread::GzDecoder::new(file), block)?;
    } else if raw {
        return Err("its data does not match its checksum".to_owned());
    } else {
        return Err(format!("its {} bytes are neither a whole block nor LZ4 or gzip data", file.len()));
    }
    if hasher.checksum(block) == checksum { Ok(()) } else { Err("its data does not match its checksum".to_owned()) }
}

fn decompress(mut decoder: impl Read, block: &mut [u8]) -> Result<(), String> {
    match decoder.read_exact(block).and_then(|()| decoder.read(&mut [0])) {
        Ok(0) => Ok(()),
        Ok(_) => Err(format!("it holds more than the block size of {} bytes", block.len())),
        Err(error) => Err(format!("it cannot be decompressed to {} bytes: {error}", block.len())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const METHODS: [Compression; 3] = [Compression::None, Compression::Lz4, Compression::Gzip];

    #[test]
    fn files_of_another_length_are_rejected() {
        for method in METHODS {
            for length in [0, 4095, 4097, 1 << 20] {
                let file = encode(method, &vec![0; length], Vec::new()).expect("encode");
                assert!(
                    decode(&file, &Hasher::Plain, Checksum::of(&[0; 4096]), &mut [0; 4096]).is_err(),
                    "{method} {length}"
                );
            }
        }
    }

    proptest! {
        #[test]
        fn a_mutated_file_is_rejected_or_yields_the_block(
            method in 0..3usize,
            seed: u64,
            noise in 0..=4096usize,
            edits in prop::collection::vec((prop_oneof![0..16usize, 0..5000usize], any::<u8>()), 0..4),
            cut in prop::option::of(0..5000usize),
        ) {
            let mut block = vec![7; 4096];
            fastrand::Rng::with_seed(seed).fill(&mut block[..noise]);
            let original = encode(METHODS[method], &block, Vec::new()).expect("encode");
            prop_assert!(original.len() as u64 <= file_limit(4096));
            let mut file = original.clone();
            for (position, byte) in edits {
                file[position % original.len()] = byte;
            }
            file.truncate(cut.unwrap_or(usize::MAX));
            let mut decoded = vec![1; 4096];
            match decode(&file, &Hasher::Plain, Checksum::of(&block), &mut decoded) {
                Ok(()) => prop_assert_eq!(decoded, block),
                Err(_) => prop_assert_ne!(file, original),
            }
        }
    }
}
