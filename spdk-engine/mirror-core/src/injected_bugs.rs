//! Bugs that tests inject on purpose, to show that the simulators detect them. They need the feature `planted-bugs`.

/// Whether the options select this injected bug. Always false without the feature.
macro_rules! injected {
    ($options:expr, $bug:ident) => {{
        #[cfg(feature = "planted-bugs")]
        let injected = $options.bug == Some($crate::PlantedBug::$bug);
        #[cfg(not(feature = "planted-bugs"))]
        let injected = false;
        injected
    }};
}

/// An enumeration of rules that can be broken on purpose, with the list of all of them. Not behind the feature: the
/// models around the core break rules of their own without it.
#[macro_export]
macro_rules! planted_bugs {
    ($(#[$doc:meta])* pub enum $name:ident { $($(#[$what:meta])* $bug:ident,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$what])* $bug,)* }

        impl $name {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$bug,)*];
        }
    };
}

#[cfg(feature = "planted-bugs")]
planted_bugs! {
/// Rules that can be broken on purpose, to show that the simulator notices.
pub enum PlantedBug {
    /// A write is acknowledged when one member has it.
    Rule01AckFirst,
    /// A member that may have lost acknowledged writes is a source like any other when the volume is opened.
    Rule01AnySource,
    /// A member that comes back without what it had not flushed stays.
    Rule01CacheLossIgnored,
    /// Overlapping writes run at the same time.
    Rule02NoOverlapOrder,
    /// Reads do not wait for unacknowledged writes, nor writes for reads.
    Rule03ReadsDoNotWait,
    /// Acknowledgements do not wait for the swap that removes a failed member.
    Rule06AckBeforeSwap,
    /// Strict mode lets members leave although too few would stay.
    Rule06StrictShrinks,
    /// A last member whose meta area fails acknowledges without carrying the record.
    Rule06BrokenNeedNotCarry,
    /// A swap of unknown outcome is taken for committed.
    Rule07AssumeCommitted,
    /// What differs is copied after the range was let go.
    Rule10CopiedUnlocked,
    /// `k` stays as it is when a set changes.
    Rule08SameNumber,
    /// Stamps are configuration numbers: two engines may give the same one, and a joiner that leaves does not raise it.
    Rule08StampsByNumber,
    /// A joiner does not take over its source's bits.
    Rule09JoinWithoutBits,
    /// A joiner does not take over its source's stamps.
    Rule09JoinWithoutStamps,
    /// Regions that may differ keep their stamps when the record changes.
    Rule09DirtyNotStamped,
    /// A joiner gets no writes before it is a member.
    Rule10JoinWithoutMirroring,
    /// An engine that lost all members ejects all but one.
    Rule12EjectAlthoughSuspect,
    /// Each loss is judged by itself, so that one after the other takes `S` down.
    Rule12OneByOne,
    /// A member that does not answer is ejected whether its peers do or not.
    Rule12HungAlone,
    /// "Fenced" is taken for success.
    Rule13FencedCountsAsDone,
    /// Members that were not promoted stay in `S` when the volume is opened.
    Rule15OpenKeepsUnpromoted,
    /// Reads are answered without any confirmation of the members.
    Rule16NoReadGate,
    /// The new engine does not wait until the old one's lease is over.
    Rule16NoWait,
    /// Data goes out before the bit of its region is durable.
    Rule18DataBeforeBits,
    /// Inherited regions are read without being made equal.
    Rule18ReadInherited,
    /// Live bits clear without a flush.
    Rule18ClearBeforeFlush,
    /// A live bit clears though a write to its region began since the flush did.
    Rule18ClearThoughWritten,
    /// A snapshot is taken while regions are inherited.
    Rule19SnapshotWhileInherited,
    /// Hosts write while a snapshot is taken.
    Rule19SnapshotUnderWrites,
    /// Members are not flushed before a snapshot.
    Rule19SnapshotUnflushed,
    /// A member that did not take a snapshot stays in `S`.
    Rule19MissedStays,
    /// Hosts see a larger size before the record has it.
    Rule20PublishedBeforeSwap,
    /// Hosts see a larger size before the members carry it.
    Rule20PublishedBeforeCarried,
    /// A member without room for the larger size stays in `S`.
    Rule20MemberTooSmall,
    /// Regions keep their stamps when the volume was reverted.
    Rule09RevertKeepsStamps,
    /// A member that has not prepared the head to which the volume is reverted stays in `S`.
    Rule19UnpreparedStays,
    /// An engine goes on after the volume was reverted.
    Rule19ServesOldHead,
    /// The opener promotes replicas to the head that they have.
    Rule19PromotesAnyHead,
    /// Hosts are answered after a revert before every member carries it.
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
    /// A rebuild target joins under a checkpoint that it had before its rebuild ended.
    Rule24JoinWithoutCheckpoint,
    /// A full replica leaves the in-sync set however few others took the write.
    Rule27LeavesTooFew,
    /// One full replica fails the write however many others took it.
    Rule27NeverLeaves,
    /// A write fails for lack of space, and its range is left different on the replicas.
    Rule27NotResynchronized,
    /// The bit of a region clears before its page of checksums is durable.
    SumsClearedBeforeSaved,
    /// A page of checksums counts although its region was changed since.
    SumsVoidPageBelieved,
    /// What a member holds is answered although its checksum is another one.
    SumsNotCompared,
}
}
