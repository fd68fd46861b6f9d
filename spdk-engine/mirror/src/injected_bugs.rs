//! Bugs that tests inject on purpose, to show that the simulators detect them. They need the feature `injected-bugs`.

/// Whether the options select this injected bug. Always false without the feature.
macro_rules! injected {
    ($options:expr, $bug:ident) => {{
        #[cfg(feature = "injected-bugs")]
        let injected = $options.bug == Some($crate::InjectedBug::$bug);
        #[cfg(not(feature = "injected-bugs"))]
        let injected = false;
        injected
    }};
}

/// Defines an enum of injectable bugs with a list of all its variants. The macro is not feature-gated, because the
/// simulator's models use it for their own bugs.
#[macro_export]
macro_rules! injected_bugs {
    ($(#[$doc:meta])* pub enum $name:ident { $($(#[$what:meta])* $bug:ident,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$what])* $bug,)* }

        impl $name {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$bug,)*];
        }
    };
}

#[cfg(feature = "injected-bugs")]
thread_local! {
    pub(crate) static DEFAULT_BUG: std::cell::Cell<Option<InjectedBug>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "injected-bugs")]
impl InjectedBug {
    /// Injects the bug into the default options on this thread, for tests in which an engine creates the mirror.
    pub fn plant(self) {
        DEFAULT_BUG.set(Some(self));
    }
}

#[cfg(feature = "injected-bugs")]
injected_bugs! {
/// Deliberate rule violations that the simulator must detect.
pub enum InjectedBug {
    /// A write is acknowledged when one replica has it.
    Rule01AckFirst,
    /// At open, a replica that may have lost acknowledged writes is used as a source.
    Rule01AnySource,
    /// A replica that reconnects after losing unflushed writes stays in sync.
    Rule01CacheLossIgnored,
    /// A host's flush counts as done before the replica has completed it.
    Rule01FlushedWhenSent,
    /// Overlapping writes run at the same time.
    Rule02NoOverlapOrder,
    /// Reads do not wait for unacknowledged writes, nor writes for reads.
    Rule03ReadsDoNotWait,
    /// Acknowledgements do not wait for the membership update that removes a failed replica.
    Rule06AckBeforeUpdate,
    /// Strict mode lets `S` shrink below `minInSync`.
    Rule06StrictShrinks,
    /// Writes are acknowledged although the last in-sync replica failed to store the record.
    Rule06BrokenNeedNotCarry,
    /// A membership update with an unknown outcome is assumed to be committed.
    Rule07AssumeCommitted,
    /// Differing blocks are copied after the range lock is released.
    Rule10CopiedUnlocked,
    /// `k` does not increase when a set changes.
    Rule08SameNumber,
    /// The configuration number is used as the region generation. Two engines may then assign the same generation, and
    /// dropping a rebuild target does not start a new one.
    Rule08StampsByNumber,
    /// A rebuild target does not take over its source's bitmap.
    Rule09JoinWithoutBits,
    /// A rebuild target does not take over its source's region generations.
    Rule09JoinWithoutStamps,
    /// Regions that may differ keep their generations when the record changes.
    Rule09DirtyNotStamped,
    /// A rebuild target receives no writes until it is in sync.
    Rule10JoinWithoutMirroring,
    /// An engine that lost all in-sync replicas ejects all but one.
    Rule12EjectAlthoughSuspect,
    /// Each loss is evaluated in isolation, so consecutive losses deplete `S`.
    Rule12OneByOne,
    /// An unresponsive replica is ejected even if its peers are unresponsive too.
    Rule12HungAlone,
    /// A fencing error is treated as success.
    Rule13FencedCountsAsDone,
    /// Replicas that were not activated stay in `S` at open.
    Rule15OpenKeepsUnpromoted,
    /// Reads complete without a valid read lease.
    Rule16NoReadGate,
    /// A host's flush renews the read lease although no replica has completed it.
    Rule16FlushRenewsLease,
    /// The new engine does not wait for the old engine's lease to expire.
    Rule16NoWait,
    /// Data is sent before the bit of its region is durable.
    Rule18DataBeforeBits,
    /// Dirty regions are read without a resync.
    Rule18ReadInherited,
    /// Bits of active regions are cleared without a flush.
    Rule18ClearBeforeFlush,
    /// The bit of an active region is cleared although a write to it began after the flush started.
    Rule18ClearThoughWritten,
    /// A snapshot is taken while dirty regions exist.
    Rule19SnapshotWhileInherited,
    /// Hosts write while a snapshot is taken.
    Rule19SnapshotUnderWrites,
    /// Replicas are not flushed before a snapshot.
    Rule19SnapshotUnflushed,
    /// A replica that missed a snapshot stays in `S`.
    Rule19MissedStays,
    /// Hosts see a larger size before the record has it.
    Rule20PublishedBeforeUpdate,
    /// Hosts see a larger size before the in-sync replicas have stored it.
    Rule20PublishedBeforeCarried,
    /// A replica that was not expanded stays in `S`.
    Rule20MemberTooSmall,
    /// Regions keep their generations after a revert.
    Rule09RevertKeepsStamps,
    /// A replica that has not prepared the new head of a revert stays in `S`.
    Rule19UnpreparedStays,
    /// An engine continues to serve I/O after a revert.
    Rule19ServesOldHead,
    /// The opener activates replicas with whichever head they have.
    Rule19PromotesAnyHead,
    /// Host commands complete after a revert before every in-sync replica has stored it.
    Rule21ReadsBeforeCarried,
    /// The opener does not check for rollbacks after a clean close.
    Rule24CleanOpenUnchecked,
    /// The opener ignores what the superblocks of peers list as confirmed.
    Rule24PeersIgnored,
    /// A replica that reconnects is used whatever its checkpoint is.
    Rule24ReconnectUnchecked,
    /// A replica that reconnects is assumed to hold the writes that no checkpoint covers.
    Rule24ReconnectWithoutResync,
    /// A checkpoint counts as confirmed as soon as its write is sent.
    Rule24ConfirmedWhenSent,
    /// Bits are cleared after a flush, without a checkpoint.
    Rule24ClearedWithoutCheckpoint,
    /// The region generations of every returning replica are trusted.
    Rule24GenerationsTrusted,
    /// A rebuild target joins without a new checkpoint, so a rollback to its partly rebuilt state goes undetected.
    Rule24JoinWithoutCheckpoint,
    /// A replica that is out of space leaves the in-sync set even if too few other replicas completed the write.
    Rule27LeavesTooFew,
    /// A write fails when one replica is out of space, even if enough other replicas completed it.
    Rule27NeverLeaves,
    /// A write fails for lack of space, and its range is left different on the replicas.
    Rule27NotResynchronized,
    /// A slow replica is ejected although the fast ones are not a majority of the requested count.
    Rule34SlowBelowMajority,
    /// A replica is compared with its fastest peer, even if that is the local one.
    Rule34SlowAgainstFastest,
    /// A replica that left as slow is rebuilt without a test of its speed.
    Rule34SlowRejoins,
    /// A slow replica is never ejected.
    Rule34SlowStays,
    /// An ejection commits before the remaining superblocks contain it.
    Rule33CommittedWhenSent,
    /// Half of a set can commit an ejection on its superblocks.
    Rule33HalfCommits,
    /// Every ejection waits for the membership store.
    Rule33EjectionNeedsStore,
    /// An engine ejects half of its replicas without waiting for a verdict.
    Rule34EjectsWithoutAsking,
    /// An engine that cannot move ejects usable replicas although no host waits.
    Rule34EjectsWhileIdle,
    /// The opener does not look for ejections in the superblocks.
    Rule33SuperblocksIgnored,
    /// One in-sync replica suffices for an open after an unclean shutdown.
    Rule33OneReplicaOpens,
    /// A rolled-back replica counts toward the half that the opener needs.
    Rule33RolledBackCounts,
    /// The wait for the read lease may start at the fence of a replica that the old engine has ejected.
    Rule33LeaseFromRecordedSet,
    /// An unreadable block is read from another replica, but is not rewritten.
    Rule35NoRepair,
    /// Repaired and lost blocks are not reported.
    Rule35NotReported,
    /// An unreadable block is taken from any connected replica, even one that is stale or was rolled back.
    Rule35RepairFromAnyReplica,
    /// A lost block becomes zeroes on the target of a rebuild.
    Rule35LostBecomesZeroes,
    /// A lost block stops a rebuild.
    Rule35LostStopsRebuild,
    /// The time for which a lane was stalled counts against the replicas.
    Rule12StalledLaneIgnored,
    /// The note of a write covers only its first block.
    Rule36NoteTooShort,
    /// Write tables are sealed while regions are dirty.
    Rule36SealedWhileDirty,
    /// Write tables are trusted although their seals or sequence numbers differ.
    Rule36TablesNotCompared,
    /// A region counts as resynchronized once the range of one read is equal.
    Rule36ReadCleansRegion,
    /// A region counts as resynchronized once a host has written a part of it.
    Rule36WriteCleansRegion,
    /// Hosts may write between the read and the write of a resync.
    Rule36RepairUnlocked,
    /// A rebuild skips the holes of its sources, even where the target has data.
    Rule36HoleOfSourceSuffices,
    /// A rebuild copies only the missed blocks to a replica that is not continuous.
    Rule36MissedWithoutContinuity,
    /// Only the first block of a write counts as missed.
    Rule36MissedFirstBlockOnly,
    /// Intact data whose checksum a power loss has left outdated counts as lost.
    OutdatedChecksumIsLost,
    /// Data that does not match its checksum is accepted although its region is not dirty.
    AcceptedOutsideDirtyRegion,
    /// The only replica does not read its dirty regions before their bits are cleared.
    SingleReplicaNotScanned,
}
}
