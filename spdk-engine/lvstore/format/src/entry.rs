//! One entry of a blob's cluster map: where a cluster is stored, and which of its subclusters it defines.
//!
//! In SPDK's format, an entry is either a hole or a *plain* entry, whose disk cluster holds all the data. A journaled
//! store (see [`crate::journal`]) divides each cluster into [`SUBCLUSTERS`] equal parts. Each of them is *valid* (stored
//! in the disk cluster), *zero* (reads as zeroes and is stored nowhere), or *inherited* (reads from the blob's parent).
//!
//! *Invariants.* An entry has at most two of these three kinds of subclusters. It has a disk cluster exactly if it has a
//! valid subcluster. Every state has one representation, so equal entries compare equal. A mask has one bit for each
//! subcluster, and bit 0 is the first.

use std::ops::Range;

/// Number of subclusters in a cluster.
pub const SUBCLUSTERS: u32 = 32;
/// The mask of all subclusters.
pub const ALL: u32 = u32::MAX;
/// Disk clusters of an entry that is stored as [`Entry::to_bits`] are below this number.
pub const CLUSTER_LIMIT: u32 = 1 << 30;

const OPAQUE_BIT: u64 = 1 << 30;

/// Returns the mask of a range of subclusters.
#[inline]
pub fn mask_of(subclusters: Range<u32>) -> u32 {
    let below = |count: u32| (1_u64 << count.min(SUBCLUSTERS)) - 1;
    (below(subclusters.end) & !below(subclusters.start)) as u32
}

/// Returns the runs of adjacent subclusters in a mask, in ascending order.
pub fn runs_of(mut mask: u32) -> impl Iterator<Item = Range<u32>> {
    std::iter::from_fn(move || {
        let start = mask.trailing_zeros();
        let run = start..start + mask.checked_shr(start)?.trailing_ones();
        mask &= !mask_of(run.clone());
        Some(run)
    })
}

/// See the module documentation. The default is a hole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    cluster: u32,
    /// With a cluster, the subclusters that are not valid. Without one, those that are zero.
    mask: u32,
    /// The subclusters in `mask` are zero rather than inherited.
    opaque: bool,
}

/// The plain entry for a disk cluster, or a hole for 0.
impl From<u32> for Entry {
    #[inline]
    fn from(cluster: u32) -> Self {
        Self { cluster, mask: 0, opaque: false }
    }
}

impl Entry {
    /// All subclusters are inherited.
    pub const HOLE: Self = Self { cluster: 0, mask: 0, opaque: false };
    /// All subclusters are zero.
    pub const ZEROES: Self = Self::zeroed(ALL);

    /// The subclusters in `mask` are zero, and the others are inherited.
    pub const fn zeroed(mask: u32) -> Self {
        Self { cluster: 0, mask, opaque: mask != 0 }
    }

    /// The subclusters in `valid` are stored in `cluster`. The others are zero if `opaque` is set, and inherited otherwise.
    pub fn stored(cluster: u32, valid: u32, opaque: bool) -> Self {
        match (cluster == 0 || valid == 0, opaque) {
            (true, true) => Self::ZEROES,
            (true, false) => Self::HOLE,
            (false, _) => Self { cluster, mask: !valid, opaque: opaque && valid != ALL },
        }
    }

    /// The disk cluster, or 0 if there is none.
    #[inline]
    pub fn cluster(self) -> u32 {
        self.cluster
    }

    /// The subclusters that are stored in the disk cluster.
    #[inline]
    pub fn valid(self) -> u32 {
        if self.cluster == 0 { 0 } else { !self.mask }
    }

    /// The subclusters that read as zeroes, whatever the parent holds.
    #[inline]
    pub fn zeroes(self) -> u32 {
        if self.opaque { self.mask } else { 0 }
    }

    /// The subclusters that read from the parent.
    #[inline]
    pub fn inherited(self) -> u32 {
        !(self.valid() | self.zeroes())
    }

    /// Whether all subclusters are inherited.
    #[inline]
    pub fn is_hole(self) -> bool {
        self == Self::HOLE
    }

    /// Whether all subclusters are valid.
    #[inline]
    pub fn is_plain(self) -> bool {
        self.valid() == ALL
    }

    /// Whether SPDK's format can express the entry.
    pub fn fits_spdk(self) -> bool {
        self.mask == 0
    }

    /// Returns the entry that reads like this one on top of `below`, the parent's entry. Returns `None` if no entry does,
    /// because both store visible data or because all three kinds of subclusters would occur.
    pub fn over(self, below: Self) -> Option<Self> {
        let shown = below.valid() & self.inherited();
        let zeroes = self.zeroes() | (below.zeroes() & self.inherited());
        let (cluster, valid) = match (self.cluster, shown) {
            (0, 0) => return Some(Self::zeroed(zeroes)),
            (0, _) => (below.cluster, shown),
            (_, 0) => (self.cluster, self.valid()),
            _ => return None,
        };
        (zeroes == 0 || zeroes == !valid).then(|| Self::stored(cluster, valid, zeroes != 0))
    }

    /// Encodes the entry: the cluster in bits 0 to 29, whether it is opaque in bit 30, and its mask in bits 32 to 63. A
    /// plain entry is therefore its cluster number. A cluster from [`CLUSTER_LIMIT`] on becomes the highest one below it.
    #[inline]
    pub fn to_bits(self) -> u64 {
        let opaque = if self.opaque { OPAQUE_BIT } else { 0 };
        u64::from(self.cluster.min(CLUSTER_LIMIT - 1)) | opaque | (u64::from(self.mask) << 32)
    }

    /// Decodes the result of [`Entry::to_bits`]. Bit 31 is ignored.
    #[inline]
    pub fn from_bits(bits: u64) -> Self {
        Self { cluster: bits as u32 & (CLUSTER_LIMIT - 1), mask: (bits >> 32) as u32, opaque: bits & OPAQUE_BIT != 0 }
    }

    /// Decodes untrusted bits. Returns `None` unless [`Entry::to_bits`] can produce them.
    pub fn parse(bits: u64) -> Option<Self> {
        let found = Self::from_bits(bits);
        let normal = match found.cluster {
            0 => Self::zeroed(found.mask),
            cluster => Self::stored(cluster, !found.mask, found.opaque),
        };
        (normal.to_bits() == bits).then_some(normal)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(cluster: u32) -> impl Strategy<Value = Entry> {
        let mask = prop_oneof![Just(0), Just(ALL), Just(0xff), Just(!0xff), Just(0xffff), any::<u32>()];
        (mask, 0..3).prop_map(move |(mask, kind)| match kind {
            0 => Entry::zeroed(mask),
            _ => Entry::stored(cluster, mask, kind == 1),
        })
    }

    /// The disk cluster that a subcluster reads from, 0 for zeroes, or `None` if it is inherited.
    fn source(entry: Entry, subcluster: u32) -> Option<u32> {
        let has = |mask: u32| mask & (1 << subcluster) != 0;
        (!has(entry.inherited())).then(|| if has(entry.valid()) { entry.cluster() } else { 0 })
    }

    proptest! {
        #[test]
        fn a_merged_entry_reads_like_its_layers(above in entry(5), below in entry(6)) {
            prop_assert_eq!(Entry::parse(above.to_bits()), Some(above));
            let expected: Vec<_> = (0..SUBCLUSTERS).map(|n| source(above, n).or(source(below, n))).collect();
            let has = |kind| expected.contains(&kind);
            let is_impossible = (has(Some(5)) && has(Some(6))) || ((has(Some(5)) || has(Some(6))) && has(Some(0)) && has(None));
            let merged = above.over(below).map(|merged| (0..SUBCLUSTERS).map(|n| source(merged, n)).collect::<Vec<_>>());
            prop_assert_eq!(merged, (!is_impossible).then(|| expected.clone()));
        }

        #[test]
        fn runs_cover_their_mask(mask in prop_oneof![Just(0), Just(ALL), any::<u32>()]) {
            prop_assert_eq!(runs_of(mask).map(mask_of).sum::<u32>(), mask);
        }
    }
}
