//! Injected bugs, used to verify that the tests detect them.
//!
//! Without the feature `injected-bugs`, [`is`] is always false and has no cost.

/// A step that is skipped or performed too early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A record references a copied or zeroed cluster before it is durable.
    ExtentBeforeData,
    /// The root page is written before the chain pages that it names are durable.
    RootBeforeChain,
    /// Clusters are reused before the removal of their references is durable.
    ReuseBeforeUnreferenced,
    /// A commit is reported before it is durable.
    CommitNotDurable,
    /// A snapshot that is being created is not marked.
    NoMark,
    /// Partially created or deleted snapshots are treated as complete.
    NoRepair,
    /// Unreferenced metadata pages are not freed.
    LeakPages,
    /// Clusters of a deleted snapshot that its clone has overwritten are not freed.
    LeakClusters,
    /// A new cluster is not zeroed on a disk that may show old data.
    NoZeroing,
    /// Copy-on-write does not copy the parent's data.
    NoCopy,
    /// The super block stays marked clean while the store is in use.
    StaysClean,
    /// A copy does not mark the blocks that it cannot read.
    LostBlockAsZeroes,
    /// A flush of a volume does not reach the disk.
    NoFlush,
    /// The engine reports a failed flush only to the volume that sent it.
    FlushFailureOnlyForCaller,
    /// The engine does not record a failed flush, so a restart hides it.
    FlushFailureNotRecorded,
    /// The engine treats a flush that fails for lack of space as a cache loss.
    NoSpaceIsCacheLoss,
    /// The engine reports a flush as successful before an overlapping one, which may fail, has ended.
    OverlappingFlushIgnored,
    /// A flush of a volume leaves its waiting checksum records unwritten.
    FlushLeavesRecords,
    /// The record of a first write has no checksum.
    NoChecksum,
    /// Recovery does not verify the data of unsettled records.
    NoVerification,
    /// A subcluster is overwritten before its record is settled.
    OverwriteTentative,
    /// A checkpoint writes extent pages before their data is durable.
    CheckpointBeforeData,
    /// Both copies of a metadata page are overwritten without a flush between them.
    BothCopiesAtOnce,
    /// A load ignores the second copy of each metadata page.
    NoSecondCopy,
    /// A load discards a torn page of the journal as a whole.
    AtomicJournalPage,
    /// New metadata pages are not zeroed, so a load accepts those of an earlier store.
    StaleMetadata,
    /// The metadata does not grow beyond its fixed region.
    NoMetadataGrowth,
    /// The engine fails a write to a full lvstore instead of waiting for a drop.
    NoWaitForDrop,
    /// A load applies the early checksum record of a write that a crash has interrupted.
    EarlyRecordApplied,
    /// A load leaves the early record of an interrupted write as the block's last one.
    EarlyRecordNotSuperseded,
    /// An early record is not repeated although a sweep has removed it from the log.
    EarlyRecordSwept,
}

impl Bug {
    /// The bugs of the journal, which only short operation sequences reveal.
    pub const OF_JOURNAL: [Self; 4] =
        [Self::NoChecksum, Self::NoVerification, Self::OverwriteTentative, Self::CheckpointBeforeData];

    /// All other bugs.
    pub const ALL: [Self; 12] = [
        Self::ExtentBeforeData,
        Self::RootBeforeChain,
        Self::ReuseBeforeUnreferenced,
        Self::CommitNotDurable,
        Self::NoMark,
        Self::NoRepair,
        Self::LeakPages,
        Self::LeakClusters,
        Self::NoZeroing,
        Self::NoCopy,
        Self::StaysClean,
        Self::NoFlush,
    ];
}

#[cfg(feature = "injected-bugs")]
thread_local! {
    static INJECTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Injects a bug on this thread, or removes it.
#[cfg(feature = "injected-bugs")]
pub fn plant(bug: Option<Bug>) {
    INJECTED.set(bug);
}

/// Whether this bug is injected.
#[cfg(feature = "injected-bugs")]
#[must_use]
pub fn is(bug: Bug) -> bool {
    INJECTED.get() == Some(bug)
}

/// Always false: bug injection is disabled.
#[cfg(not(feature = "injected-bugs"))]
#[inline]
#[must_use]
pub const fn is(_bug: Bug) -> bool {
    false
}
