//! CRC-32C of buffers, computed once for each block.
//!
//! A write needs the CRCs of its data for the digest of each connection and for the checksums of its disk. A handle therefore
//! remembers the CRC of each block ([`BufSlice::remember_crcs`]), and its clones and block-aligned slices inherit them. The CRC of
//! a longer range is derived from those of its blocks without reading the data again.
//!
//! *Invariants.* CRCs are remembered only in the read phase of a buffer (see [`crate::buf`]). They belong to the handle, so they
//! never outlive the I/O that holds it. Data that changes later no longer matches them, which its receiver detects.

use std::cell::Cell;
use std::sync::Arc;

use crc_fast::{CrcAlgorithm, Digest};
use smallvec::SmallVec;

use crate::{BufSlice, Memory};

/// Size of the blocks whose CRCs a handle remembers, in bytes.
pub const CRC_BLOCK_BYTES: usize = 4096;
/// The Castagnoli polynomial, with the coefficient of x^0 in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The CRCs of consecutive blocks. Up to 128 KiB of data need no allocation.
pub type BlockCrcs = SmallVec<[u32; 32]>;

thread_local! {
    static BYTES_READ: Cell<u64> = const { Cell::new(0) };
}

/// Returns the number of buffer bytes that this thread has read to compute CRCs.
#[must_use]
pub fn crc_bytes_read() -> u64 {
    BYTES_READ.get()
}

/// The CRCs that a handle knows for its blocks.
#[derive(Clone, Default)]
pub(crate) enum Remembered {
    #[default]
    Nothing,
    /// The handle covers one block.
    One(u32),
    /// The handle's blocks begin at this index of the list.
    Many(u32, Arc<BlockCrcs>),
}

impl Remembered {
    pub(crate) fn new(crcs: BlockCrcs) -> Self {
        match crcs[..] {
            [] => Self::Nothing,
            [crc] => Self::One(crc),
            _ => Self::Many(0, Arc::new(crcs)),
        }
    }

    /// Returns the CRCs of a handle of `len` bytes.
    #[inline]
    pub(crate) fn get(&self, len: usize) -> Option<&[u32]> {
        match self {
            Self::Nothing => None,
            Self::One(crc) => Some(std::slice::from_ref(crc)),
            Self::Many(first, all) => all.get(*first as usize..)?.get(..len / CRC_BLOCK_BYTES),
        }
    }

    /// Returns what is known of the `len` bytes at the offset `start`, which lie inside the handle.
    #[inline]
    pub(crate) fn part(&self, start: usize, len: usize) -> Self {
        match self {
            Self::Nothing => Self::Nothing,
            _ if len == 0 || !(start | len).is_multiple_of(CRC_BLOCK_BYTES) => Self::Nothing,
            Self::One(crc) => Self::One(*crc),
            Self::Many(first, all) => Self::Many(first + (start / CRC_BLOCK_BYTES) as u32, Arc::clone(all)),
        }
    }
}

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= right * (left >> 31);
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
        left <<= 1;
    }
    product
}

/// For each byte of a CRC, its contribution to the CRC after one more block. That is a multiplication by x^(bits of a block).
static SHIFTS: [[u32; 256]; 4] = {
    let mut factor = 1 << 30;
    let mut exponent = 1;
    while exponent < 8 * CRC_BLOCK_BYTES {
        factor = multiply(factor, factor);
        exponent *= 2;
    }
    let mut shifts = [[0; 256]; 4];
    let mut index = 0;
    while index < 4 * 256 {
        shifts[index / 256][index % 256] = multiply((index as u32 % 256) << (index / 256 * 8), factor);
        index += 1;
    }
    shifts
};

/// Returns the CRC of some data followed by one block, given the CRC of each. The general combination of `crc_fast` takes
/// longer than reading the block.
fn append_block(before: u32, block: u32) -> u32 {
    before.to_le_bytes().into_iter().zip(&SHIFTS).fold(block, |crc, (byte, shifts)| crc ^ shifts[usize::from(byte)])
}

/// Returns the CRC of some data followed by `bytes`, given the CRC of that data.
fn append_bytes(before: u32, bytes: &[u8]) -> u32 {
    if before == 0 {
        // This avoids setting up a `Digest`, which is large.
        return crc_fast::crc32_iscsi(bytes);
    }
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, (!before).into());
    digest.update(bytes);
    digest.finalize() as u32
}

/// Visits the bytes in chunks of one block. Only the last chunk can be shorter.
fn read_chunks(memory: &Memory, visit: impl FnMut(&[u8])) {
    BYTES_READ.set(BYTES_READ.get().wrapping_add(memory.len() as u64));
    memory.for_each_chunk(visit);
}

impl BufSlice {
    /// Computes the CRC of each block unless the handle knows them. It does nothing if the slice ends inside a block.
    ///
    /// Call it only on data that is complete and will not change while this handle or a clone of it exists.
    pub fn remember_crcs(&mut self) {
        if self.known_crcs().is_none() && self.len().is_multiple_of(CRC_BLOCK_BYTES) {
            let mut crcs = BlockCrcs::new();
            read_chunks(self, |block| crcs.push(crc_fast::crc32_iscsi(block)));
            self.crcs = Remembered::new(crcs);
        }
    }

    #[inline]
    pub(crate) fn known_crcs(&self) -> Option<&[u32]> {
        self.crcs.get(self.len())
    }

    /// Returns the CRC-32C of some data followed by this slice. `before` is the CRC of that data, which is 0 if there is none.
    #[must_use]
    pub fn crc_after(&self, before: u32) -> u32 {
        if let Some(crcs) = self.known_crcs() {
            return crcs.iter().copied().fold(before, append_block);
        }
        let mut crc = before;
        read_chunks(self, |chunk| crc = append_bytes(crc, chunk));
        crc
    }
}

/// Returns the CRC-32C of each whole block of the concatenation of `parts`.
#[must_use]
pub fn block_crcs(parts: &[BufSlice]) -> BlockCrcs {
    let mut crcs = BlockCrcs::new();
    let mut crc = 0;
    let mut filled = 0;
    for part in parts {
        if let Some(known) = part.known_crcs().filter(|_| filled == 0) {
            crcs.extend_from_slice(known);
            continue;
        }
        read_chunks(part, |mut chunk| {
            while !chunk.is_empty() {
                let (now, later) = chunk.split_at(chunk.len().min(CRC_BLOCK_BYTES - filled));
                crc = append_bytes(crc, now);
                filled = (filled + now.len()) % CRC_BLOCK_BYTES;
                if filled == 0 {
                    crcs.push(std::mem::take(&mut crc));
                }
                chunk = later;
            }
        });
    }
    crcs
}

#[cfg(test)]
mod tests {
    use crc_fast::crc32_iscsi;
    use proptest::prelude::*;

    use super::*;
    use crate::Buf;

    const LEN: usize = 40 * CRC_BLOCK_BYTES;

    fn offset() -> impl Strategy<Value = usize> {
        prop_oneof![1 => 0..=LEN, 3 => (0..=LEN / CRC_BLOCK_BYTES).prop_map(|block| block * CRC_BLOCK_BYTES)]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]
        #[test]
        fn slices_and_copies_have_the_crcs_of_their_bytes(
            mut cuts in prop::collection::vec((offset(), any::<bool>()), 2..6),
            is_remembered: bool,
        ) {
            let bytes: Vec<u8> = (0..LEN).map(|at| (at % 251) as u8).collect();
            let mut rest = Buf::copy_of(&bytes).into_slice();
            if is_remembered {
                rest.remember_crcs();
            }
            cuts.sort_unstable();
            let expected = &bytes[cuts[0].0..cuts[cuts.len() - 1].0];
            drop(rest.split_to(cuts[0].0));
            let mut parts = Vec::new();
            for pair in cuts.windows(2) {
                let mut part = rest.split_to(pair[1].0 - pair[0].0);
                if pair[0].1 {
                    part.remember_crcs();
                }
                parts.push(part);
            }
            let copy = Buf::alloc_unpooled(expected.len()).gather(&parts);
            prop_assert!(copy.to_vec() == expected);
            for parts in [parts, vec![copy]] {
                prop_assert_eq!(parts.iter().fold(0, |crc, part| part.crc_after(crc)), crc32_iscsi(expected));
                prop_assert_eq!(block_crcs(&parts), expected.chunks_exact(CRC_BLOCK_BYTES).map(crc32_iscsi).collect::<BlockCrcs>());
            }
        }
    }

    #[test]
    fn a_block_is_read_once_until_it_is_borrowed_mutably() {
        let mut data = Buf::alloc_unpooled(LEN).into_slice();
        data.remember_crcs();
        let before = crc_bytes_read();
        let copy = Buf::alloc_unpooled(LEN - CRC_BLOCK_BYTES).gather(&[data.slice(CRC_BLOCK_BYTES..)]);
        assert_eq!(copy.slice(..CRC_BLOCK_BYTES).crc_after(0), block_crcs(&[copy])[0]);
        assert_eq!(crc_bytes_read(), before);
        data.get_mut().unwrap().fill(1);
        assert_eq!(data.crc_after(0), crc32_iscsi(&vec![1; LEN]));
    }
}
