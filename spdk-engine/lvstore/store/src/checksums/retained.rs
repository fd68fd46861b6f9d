//! The layout of the memory that outlives a crash of the process.
//!
//! *Invariants.* A process can be killed between any two stores, so the word that makes others valid is stored last. The
//! content is only evidence: a load uses it if it matches the disk, and otherwise proceeds as after a power loss.

use blobstore_format::checksums::{Record, Sum};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// Number of blocks that can be written at once.
pub(super) const INTENTS: u64 = 8192;
/// Number of records that can wait for the log.
pub(super) const RING: u64 = 16384;
/// Number of completed first writes that are remembered. The journal settles them much earlier.
const RECEIPTS: u64 = 65536;
const INTENTS_AT: u64 = 8;
const RING_AT: u64 = INTENTS_AT + 2 * INTENTS;
const RECEIPTS_AT: u64 = RING_AT + 2 * RING;
/// Length of a store's retained memory.
pub const RETAINED_WORDS: usize = (RECEIPTS_AT + RECEIPTS) as usize;

/// Returns the mark of an early record at a position of the log. It is never 0, and the log is too short to repeat it.
pub(super) fn early_mark(position: u64) -> u32 {
    position as u32 | 1 << 31
}

/// The single words at the start of the memory.
#[derive(Clone, Copy)]
pub(super) enum Word {
    /// Identifies the checksum blob.
    Identity,
    /// Position after the last record.
    Head,
    /// Position of the first record that the log may lack.
    Written,
    /// Position after the last record that the log is known to have. A disk with less has been rolled back.
    Logged,
    /// Whether a load has found that records may be lost, which the header may not say yet.
    HasLostRecords,
    /// The highest journal position that has a receipt.
    LastReceipt,
}

/// Memory that is zero at first, and keeps its content for as long as the device keeps its cache.
#[derive(Clone)]
pub struct Retained(Arc<dyn AsRef<[AtomicU64]> + Send + Sync>);

impl std::fmt::Debug for Retained {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Retained")
    }
}

impl Default for Retained {
    /// Allocates memory of this process.
    fn default() -> Self {
        Self(Arc::new(std::iter::repeat_with(AtomicU64::default).take(RETAINED_WORDS).collect::<Vec<_>>()))
    }
}

impl Retained {
    /// Returns `None` if there are fewer than [`RETAINED_WORDS`] words.
    pub fn new(words: Arc<dyn AsRef<[AtomicU64]> + Send + Sync>) -> Option<Self> {
        ((*words).as_ref().len() >= RETAINED_WORDS).then_some(Self(words))
    }

    fn load(&self, index: u64) -> u64 {
        (*self.0).as_ref()[index as usize].load(Ordering::Acquire)
    }

    fn store(&self, index: u64, value: u64) {
        (*self.0).as_ref()[index as usize].store(value, Ordering::Release);
    }

    /// Whether no store with checksums has used the memory, as after a power loss.
    pub(crate) fn is_blank(&self) -> bool {
        self.get(Word::Identity) == 0
    }

    pub(super) fn get(&self, word: Word) -> u64 {
        self.load(word as u64)
    }

    pub(super) fn set(&self, word: Word, value: u64) {
        self.store(word as u64, value);
    }

    /// The block is stored inverted, so that zeroed memory holds no record.
    fn record_at(&self, index: u64) -> Record {
        Record { block: !self.load(index), sum: Sum(self.load(index + 1) as u32) }
    }

    /// `mark` shares a word with the checksum, so that both change at once.
    fn set_record_at(&self, index: u64, record: Record, mark: u32) {
        self.store(index + 1, u64::from(mark) << 32 | u64::from(record.sum.0));
        self.store(index, !record.block);
    }

    pub(super) fn record(&self, position: u64) -> Record {
        self.record_at(RING_AT + 2 * (position % RING))
    }

    pub(super) fn set_record(&self, position: u64, record: Record) {
        self.set_record_at(RING_AT + 2 * (position % RING), record, 0);
    }

    pub(super) fn intent(&self, slot: u16) -> Option<Record> {
        Some(self.record_at(INTENTS_AT + 2 * u64::from(slot))).filter(|record| record.block != u64::MAX)
    }

    pub(super) fn set_intent(&self, slot: u16, record: Record) {
        self.set_record_at(INTENTS_AT + 2 * u64::from(slot), record, 0);
    }

    /// Sets an intent whose early record will be at `position`.
    pub(super) fn set_early_intent(&self, slot: u16, record: Record, position: u64) {
        self.set_record_at(INTENTS_AT + 2 * u64::from(slot), record, early_mark(position));
    }

    /// Returns the [mark](early_mark) of the early record of each intent that has one, by block.
    pub(super) fn early_marks(&self) -> BTreeMap<u64, u32> {
        let mark = |slot: u16| (self.load(INTENTS_AT + 2 * u64::from(slot) + 1) >> 32) as u32;
        let marks = (0..INTENTS as u16).filter_map(|slot| Some((self.intent(slot)?.block, mark(slot))));
        marks.filter(|(_, mark)| *mark != 0).collect()
    }

    pub(super) fn clear_intent(&self, slot: u16) {
        self.store(INTENTS_AT + 2 * u64::from(slot), 0);
    }

    /// Notes that the device has the data and the record of the first write before a position of the journal.
    pub(super) fn add_receipt(&self, position: u64, checksum: u64) {
        self.set(Word::LastReceipt, self.get(Word::LastReceipt).max(position));
        self.store(RECEIPTS_AT + position % RECEIPTS, checksum ^ position);
    }

    /// Whether a first write is known to have completed, in a journal that ends at `end`.
    pub(crate) fn has_receipt(&self, position: u64, checksum: u64, end: u64) -> bool {
        (position..=end).contains(&self.get(Word::LastReceipt))
            && self.load(RECEIPTS_AT + position % RECEIPTS) == checksum ^ position
    }

    pub(super) fn clear_receipts(&self) {
        self.set(Word::LastReceipt, 0);
        (0..RECEIPTS).for_each(|index| self.store(RECEIPTS_AT + index, 0));
    }
}
