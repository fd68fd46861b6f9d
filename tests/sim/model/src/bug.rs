//! Bugs that can be injected into the model, to show that the checker detects them.
//!
//! A bug that also exists in `mirror_core::InjectedBug` has the same name. The others are plausible but wrong
//! interpretations of a rule. For each of them, the checker finds a trace that loses a write or returns a stale read.

/// An injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Bug {
    /// A write is acknowledged as soon as one in-sync replica has it.
    Rule01AckFirst,
    /// Reads do not wait for unacknowledged writes.
    Rule03ReadsDoNotWait,
    /// Acknowledgements do not wait for the membership update that ejects a failed replica.
    Rule06AckBeforeUpdate,
    /// `S` may fall below `minInSync`.
    Rule06StrictShrinks,
    /// A membership update with an unknown outcome is assumed to be committed.
    Rule07AssumeCommitted,
    /// After a membership update with an unknown outcome, the record is reread and taken as the outcome.
    Rule07RereadProves,
    /// `k` does not rise when the sets change.
    Rule08SameNumber,
    /// A rebuild target does not receive the write-intent bit before the membership update that adds it.
    Rule09JoinWithoutBits,
    /// A rebuild target receives no writes until it is in sync.
    Rule10JoinWithoutMirroring,
    /// A rebuild target receives writes, but its acknowledgement is not required until the membership update that adds
    /// it is known to be committed.
    Rule10AnswerNotRequired,
    /// A "fenced" error is treated as success.
    Rule13FencedCountsAsDone,
    /// A new session does not wait for the I/O of the older one.
    Rule13NoDrain,
    /// A replica forgets its fencing epoch when it restarts.
    Rule14EpochForgotten,
    /// In-sync replicas that were not fenced stay in `S` when the volume is opened.
    Rule15OpenKeepsUnpromoted,
    /// A replica in `R` counts as in sync when the volume is opened.
    Rule15OpenTakesRebuilding,
    /// Write-intent bits are read before the replica is fenced.
    Rule15BitsBeforePromote,
    /// An engine serves reads without checking that its in-sync replicas have confirmed it recently.
    Rule16NoReadGate,
    /// An engine that could not fence all in-sync replicas starts without waiting for the old lease to expire.
    Rule16NoWait,
    /// An engine that could not fence all in-sync replicas ejects the others first and waits afterwards. If it crashes
    /// while waiting, the next engine can fence every replica in the record and does not wait.
    Rule16WaitAfterUpdate,
    /// The lease covers only the committed `S`, not the replicas that an in-flight membership update would add.
    Rule16LeaseOnCommittedSet,
    /// Only the record's last owner is known to be dead, and older engines are ignored.
    Rule16LastOwnerDead,
    /// The idle time of a rebuild target shortens the wait, although no lease depends on that replica.
    Rule16IdleRebuildTarget,
    /// A replica's idle time covers only the commands of the record's last owner, not those of older engines.
    Rule16IdleForLastOwner,
    /// Dirty regions are read without being resynchronized first.
    Rule18ReadInherited,
    /// Data is sent before the write-intent bit is durable on all of `S`.
    Rule18DataBeforeBits,
    /// A write-intent bit is cleared while a write is in flight.
    Rule18ClearThoughWritten,
}

impl Bug {
    /// All bugs.
    pub const ALL: [Self; 26] = [
        Self::Rule01AckFirst,
        Self::Rule03ReadsDoNotWait,
        Self::Rule06AckBeforeUpdate,
        Self::Rule06StrictShrinks,
        Self::Rule07AssumeCommitted,
        Self::Rule07RereadProves,
        Self::Rule08SameNumber,
        Self::Rule09JoinWithoutBits,
        Self::Rule10JoinWithoutMirroring,
        Self::Rule10AnswerNotRequired,
        Self::Rule13FencedCountsAsDone,
        Self::Rule13NoDrain,
        Self::Rule14EpochForgotten,
        Self::Rule15OpenKeepsUnpromoted,
        Self::Rule15OpenTakesRebuilding,
        Self::Rule15BitsBeforePromote,
        Self::Rule16NoReadGate,
        Self::Rule16NoWait,
        Self::Rule16WaitAfterUpdate,
        Self::Rule16LeaseOnCommittedSet,
        Self::Rule16LastOwnerDead,
        Self::Rule16IdleRebuildTarget,
        Self::Rule16IdleForLastOwner,
        Self::Rule18ReadInherited,
        Self::Rule18DataBeforeBits,
        Self::Rule18ClearThoughWritten,
    ];
}
