//! Deliberate defects that the property tests must find. Outside of tests no defect can be enabled.

/// A defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A replica on a failed disk counts as healthy (truthful health, rule 26).
    IgnoreFailedDisks,
    /// A replica is deleted although it holds the last copy of a snapshot (truthful health, rule 26).
    IgnoreLastSnapshotCopy,
    /// Agents are not given the over-provisioning limit that they enforce for new replicas and snapshots (out of space,
    /// rule 27).
    NoReservationLimit,
    /// A replica that ran out of space is deleted like a partial rebuild (rule 27).
    DeleteFullReplica,
    /// A new replica reserves its size without its snapshots, and a volume keeps some of its replicas (one account, rule 41).
    AdmissionByParts,
    /// A replica is placed only where its whole reservation leaves the minimum free space (rule 41).
    PhysicalGate,
    /// Only a lack of free space makes replicas move (rule 41).
    PressureByFreeSpace,
    /// The snapshots of backups are guaranteed (rule 41).
    BaseIsCharged,
    /// A pending deletion proceeds once the volume is detached (confirmed deletion, rule 32).
    DetachConfirmsDeletion,
    /// A replica expires although an engine has used it since it entered the trash (confirmed deletion, rule 32).
    TrashIgnoresEpoch,
    /// An engine ejects half of its replicas although other nodes can use them (the faulty side leaves, rule 34).
    EjectsWithoutAsking,
    /// A node that reaches only its own replica attracts the volume (the faulty side leaves, rule 34).
    OwnNodeCounts,
    /// A node or replica that fails repeatedly returns at once (the faulty side leaves, rule 34).
    NoHoldBack,
    /// A rebuild starts although no in-sync replica is readable (a way out, rule 37).
    RebuildWithoutSource,
    /// The modeled engine does not close while its in-sync replicas are lost (a way out, rule 37).
    #[cfg(test)]
    CloseWaitsForReplicas,
    /// The modeled agent does not charge the metadata pages of snapshots (rule 41).
    #[cfg(test)]
    PagesAreFree,
    /// The modeled agent does not make the head from before a revert droppable (rule 41).
    #[cfg(test)]
    FormerHeadIsKept,
    /// The modeled agent reports that deleting a snapshot frees all that it stores (rule 41).
    #[cfg(test)]
    FreesAllocated,
}

#[cfg(test)]
thread_local! {
    /// The defect that is enabled on this thread.
    pub(crate) static ENABLED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

impl Bug {
    /// Whether a test has enabled the defect.
    #[cfg(test)]
    pub(crate) fn is_enabled(self) -> bool {
        ENABLED.get() == Some(self)
    }

    /// Whether a test has enabled the defect.
    #[cfg(not(test))]
    pub(crate) fn is_enabled(self) -> bool {
        false
    }
}
