//! The layout of a write table, the operations of a replica on it, and the comparison of tables.
//!
//! A table consists of 64-bit words, which are transferred in little-endian order:
//!
//! | Words | Contents |
//! |---|---|
//! | 1 | the revision, which rises when the table is taken and with every write that has no note |
//! | [`SLOTS`] | the latest note of each slot since the table was taken, or 0 |
//! | [`SLOTS`] | seal: the mirror's notes when it sealed the table |
//! | 5 | seal: its ID in three words, a hash of the replica's boot ID, and the revision at which it is valid |
//!
//! *Invariants.* A process can be killed between any two stores. A take therefore raises the revision first, and a seal
//! stores its revision last.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

/// Number of slots in a table.
pub const SLOTS: usize = 1024;
/// Number of words in a seal.
pub const SEAL_WORDS: usize = SLOTS + 5;
/// Number of words in a table.
pub const TABLE_WORDS: usize = 1 + SLOTS + SEAL_WORDS;

/// Positions of the fields of a [`Note`], above the slot.
const SHIFT_AT: u32 = 10;
const FIRST_AT: u32 = 15;
const LENGTH_AT: u32 = 36;
const SEQUENCE_AT: u32 = 41;
const FIRST_BITS: u32 = LENGTH_AT - FIRST_AT;

/// Describes a host write in one word: its slot, its sequence number within the slot, and a range that contains it.
///
/// The range is given in units of `1 << shift` blocks, which are never larger than a region. Its length is a power of two.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Note(pub u64);

impl Note {
    /// The value that a write without a note carries.
    pub const NONE: Self = Self(0);

    /// Returns the note of the next write in this slot. The write must not be empty.
    #[inline]
    pub(super) fn next(self, slot: u32, lba: u64, blocks: u32) -> Self {
        let last = lba + u64::from(blocks) - 1;
        let shift = u64::BITS - (last >> FIRST_BITS).leading_zeros();
        let first = lba >> shift;
        let length = 1 + u64::BITS - ((last >> shift) - first).leading_zeros();
        let range = u64::from(shift) << SHIFT_AT | first << FIRST_AT | u64::from(length) << LENGTH_AT;
        // The largest range stands for addresses that do not fit.
        let range = if shift < 32 { range } else { 31 << SHIFT_AT | 31 << LENGTH_AT };
        Self(self.without_range().0.wrapping_add(1 << SEQUENCE_AT) | range | u64::from(slot))
    }

    /// Keeps only the sequence number.
    #[inline]
    pub(super) fn without_range(self) -> Self {
        Self(self.0 >> SEQUENCE_AT << SEQUENCE_AT)
    }

    fn range(self) -> Option<Range<u64>> {
        let shift = self.0 >> SHIFT_AT & 31;
        let first = self.0 >> FIRST_AT & ((1 << FIRST_BITS) - 1);
        let length = 1 << (self.0 >> LENGTH_AT & 31).checked_sub(1)?;
        Some(first << shift..(first + length) << shift)
    }

    /// Whether no write of the slot lies between two notes.
    fn adjoins(self, other: Self) -> bool {
        let distance = self.without_range().0.wrapping_sub(other.without_range().0);
        distance.min(distance.wrapping_neg()) <= 1 << SEQUENCE_AT
    }
}

/// A replica's view of its table. A new table consists of zeroes.
#[derive(Debug, Clone, Copy)]
pub struct WriteTable<'a>(pub &'a [AtomicU64; TABLE_WORDS]);

impl WriteTable<'_> {
    /// Records a write. The replica must call this before it changes any block, for every sender.
    #[inline]
    pub fn record(self, note: Note) {
        if note == Note::NONE {
            self.0[0].fetch_add(1, AcqRel);
        } else {
            self.0[1 + note.0 as usize % SLOTS].store(note.0, Release);
        }
    }

    /// Returns the table, invalidates its seal and clears its notes.
    #[must_use]
    pub fn take(self) -> Vec<u8> {
        let mut words = Vec::with_capacity(TABLE_WORDS);
        words.push(self.0[0].fetch_add(1, AcqRel).to_le_bytes());
        words.extend(self.0[1..=SLOTS].iter().map(|note| note.swap(0, AcqRel).to_le_bytes()));
        words.extend(self.0[1 + SLOTS..].iter().map(|word| word.load(Acquire).to_le_bytes()));
        words.into_flattened()
    }

    /// Whether the table has ever had a seal, even one that is no longer valid.
    #[must_use]
    pub fn was_sealed(self) -> bool {
        self.0[TABLE_WORDS - 1].load(Acquire) != 0
    }

    /// Stores a seal.
    pub fn seal(self, seal: &[u8]) {
        for (word, bytes) in self.0[1 + SLOTS..].iter().zip(seal.as_chunks().0) {
            word.store(u64::from_le_bytes(*bytes), Release);
        }
    }
}

/// Identifies a moment at which the in-sync replicas were equal except for the writes in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SealId {
    /// A hash of the lineage.
    pub(super) lineage: u64,
    pub(super) epoch: u64,
    pub(super) number: u64,
}

/// How far a replica or the mirror has come since a seal.
#[derive(Debug, Clone, Default)]
pub(super) struct Position {
    pub(super) seal: SealId,
    pub(super) notes: Vec<Note>,
}

impl Position {
    /// Encodes the seal for a replica.
    pub(super) fn encode(&self, boot_id: &str, revision: u64) -> Vec<u8> {
        let trailer = [self.seal.lineage, self.seal.epoch, self.seal.number, hash(boot_id), revision];
        let words = self.notes.iter().map(|note| note.0).chain(trailer);
        words.map(u64::to_le_bytes).collect::<Vec<_>>().into_flattened()
    }

    /// Whether the notes of two positions describe every write that only one of them has.
    pub(super) fn adjoins(&self, other: &Self) -> bool {
        self.seal == other.seal && self.notes.iter().zip(&other.notes).all(|(own, other)| own.adjoins(*other))
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.notes.iter().filter_map(|note| note.range())
    }
}

/// The result of [`WriteTable::take`].
#[derive(Debug)]
pub(super) struct Taken {
    /// The revision after the take.
    pub(super) revision: u64,
    /// `None` if the seal was not valid.
    pub(super) position: Option<Position>,
}

impl Taken {
    pub(super) fn decode(bytes: &[u8], boot_id: &str) -> Option<Self> {
        let words: &[[u8; 8]; TABLE_WORDS] = bytes.as_chunks().0.try_into().ok()?;
        let word = |at: usize| u64::from_le_bytes(words[at]);
        let [lineage, epoch, number, boot, valid_at] = words.last_chunk()?.map(u64::from_le_bytes);
        let latest = |at| Note(if word(at) == 0 { word(at + SLOTS) } else { word(at) });
        let is_valid = valid_at != 0 && valid_at == word(0) && boot == hash(boot_id);
        let seal = SealId { lineage, epoch, number };
        let position = is_valid.then(|| Position { seal, notes: (1..=SLOTS).map(latest).collect() });
        Some(Self { revision: word(0).wrapping_add(1), position })
    }
}

/// Hashes an ID with FNV-1a, which is the same in every release.
pub(super) fn hash(id: &str) -> u64 {
    id.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rule_36_a_note_contains_its_write(previous: u64, lba: u64, blocks: u32, cuts in (8u32..64, 0u32..32)) {
            let lba = lba >> cuts.0;
            let blocks = (blocks >> cuts.1).max(1);
            for previous in [Note(previous), Note(u64::MAX)] {
                let note = previous.next(0, lba, blocks);
                let range = note.range().unwrap();
                prop_assert!(range.start <= lba && lba + u64::from(blocks) <= range.end);
                prop_assert!(note != Note::NONE && note.adjoins(previous) && previous.adjoins(note));
                prop_assert!(!note.next(0, lba, blocks).adjoins(previous));
            }
        }
    }

    #[test]
    fn rule_36_a_take_a_reboot_or_a_write_without_a_note_invalidates_the_seal() {
        let words = [const { AtomicU64::new(0) }; TABLE_WORDS];
        let table = WriteTable(&words);
        let take = |boot_id| Taken::decode(&table.take(), boot_id).unwrap();
        let seal_after = |note| {
            let revision = take("a").revision;
            table.record(note);
            table.seal(&Position { seal: SealId::default(), notes: vec![Note::NONE; SLOTS] }.encode("a", revision));
        };
        let note = Note::NONE.next(7, 40, 2);
        assert!(take("a").position.is_none() && !table.was_sealed());
        seal_after(note);
        assert_eq!(take("a").position.unwrap().ranges().next(), Some(40..42));
        assert!(take("a").position.is_none() && table.was_sealed());
        seal_after(note);
        assert!(take("b").position.is_none());
        seal_after(Note::NONE);
        assert!(take("a").position.is_none());
    }
}
