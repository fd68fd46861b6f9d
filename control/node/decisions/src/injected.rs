//! Bugs that tests inject on purpose, to show that `dataplane-sim` detects them.

use std::cell::Cell;

/// A deliberate violation of a consistency rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The owner takes the volume from another engine without a manager's request.
    UnrequestedTakeover,
    /// A membership update is sent although the log's file lacks it.
    UpdateNotSaved,
    /// The count of reopens restarts when an agent adopts a mirror whose log is lost.
    ReopensLostWithLog,
    /// Hosts stay admitted after all replicas have lost their caches.
    HostsNotDenied,
    /// The facts count as recorded once one replica has them.
    FactsOnOneReplica,
    /// The lvol of a snapshot copy is not expanded to the size of the source's lvol.
    CopyNotExpanded,
    /// A replica admits a new engine while the previous one keeps its session.
    FenceWithoutDrain,
    /// A restored record admits an engine without a comparison with the membership record.
    StaleRecordTrusted,
}

thread_local! {
    static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

impl Bug {
    /// Injects the bug on this thread.
    pub fn plant(self) {
        INJECTED.set(Some(self));
    }

    pub(crate) fn is_injected(self) -> bool {
        INJECTED.get() == Some(self)
    }
}
