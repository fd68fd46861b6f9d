//! Deliberate defects that the property test must find. Outside of tests no defect can be enabled.

/// A defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A restore accepts any backup that has the requested name ("identity, not names", rule 29).
    RestoreNamesake,
    /// The newest readable backup counts as the newest, although the URL also has encrypted ones ("identity, not
    /// names", rule 29).
    IgnoreHiddenBackups,
    /// An instant restore begins although its backup is known to be corrupt (verified copies, rule 31).
    LoadCorruptBackups,
    /// Only the condition `Ready` of an existing Backup records that the backup is corrupt (verified copies, rule 31).
    ForgetCorruption,
    /// A system backup refers to the backups of an earlier volume of the same name ("identity, not names", rule 29).
    CountNamesakes,
    /// Listings keep their times when the clock is set back, so an old listing seems to be the newest ("identity, not
    /// names", rule 29).
    IgnoreClockSteps,
    /// A status that was lost or rolled back is not corrected from the facts on the replicas (irreversible facts,
    /// rule 30).
    IgnoreFacts,
    /// The simulated agents do not record on the replicas that a host was admitted (irreversible facts, rule 30).
    #[cfg(test)]
    ForgetHosts,
    /// A system backup refers to a backup that is known to be corrupt (verified copies, rule 31).
    CountCorruptBackups,
    /// A system backup does not check the blocks of a backing image that was stored earlier (verified copies, rule 31).
    TrustStoredImages,
    /// A repeated backup does not tell the agent the snapshots of its earlier attempts (one account for each disk, rule 41).
    ForgetDroppedSnapshots,
    /// The simulated agents do not check after the last read that the snapshot still exists (one account for each disk,
    /// rule 41).
    #[cfg(test)]
    TrustDroppedSnapshots,
}

#[cfg(test)]
thread_local! {
    /// The defect that is enabled on this thread.
    pub static ENABLED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

impl Bug {
    /// Whether a test has enabled the defect.
    #[cfg(test)]
    pub fn is_enabled(self) -> bool {
        ENABLED.get() == Some(self)
    }

    /// Whether a test has enabled the defect.
    #[cfg(not(test))]
    pub fn is_enabled(self) -> bool {
        false
    }
}
