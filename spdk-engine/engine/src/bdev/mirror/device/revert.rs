//! The agent's revert calls and the state machine's responses to them (delta rebuild, rule 9; consistent snapshots,
//! rule 19).
//!
//! The agent begins a revert, has the replicas prepare the new head once no replica can join any more, and then commits
//! with the list of prepared replicas. Both calls complete when the state machine reaches the corresponding step
//! ([`calls`](super::calls)). A revert that takes too long times out. After a successful commit, the mirror is stopped.

use std::collections::BTreeSet;
use std::rc::Rc;

use engine_reactor::Core;
use engine_reactor::driver::Nanos;
use futures::channel::oneshot;
use mirror_core::{Head, HeadId, Input, ReplicaId, RevertError, TreeVersion};

use super::Device;
use super::calls::Calls;

/// Result of a revert call.
type Answer<T> = Result<T, RevertError>;

/// Pending revert calls.
pub(super) type Reverts = Calls<HeadId, RevertError>;

impl Device {
    /// Blocks host I/O and prevents rebuild targets from joining. The result lists the replicas that must prepare the
    /// head.
    pub fn revert_begin(
        self: &Rc<Self>,
        core: &Core,
        head: Head,
        within_ns: Nanos,
    ) -> oneshot::Receiver<Answer<Vec<ReplicaId>>> {
        let receiver = self.reverts.borrow_mut().begin(head.id.clone());
        self.input(core, Input::RevertBegin { head, within_ns });
        receiver
    }

    /// Commits the revert with the replicas that have prepared the head. The result is the version of the snapshot tree
    /// that contains it.
    pub fn revert_commit(
        self: &Rc<Self>,
        core: &Core,
        id: HeadId,
        replicas: BTreeSet<ReplicaId>,
    ) -> oneshot::Receiver<Answer<TreeVersion>> {
        let receiver = self.reverts.borrow_mut().commit(id.clone());
        self.input(core, Input::RevertPrepared { id, replicas });
        receiver
    }

    /// Aborts the revert.
    pub fn revert_abort(self: &Rc<Self>, core: &Core, id: HeadId) {
        self.input(core, Input::RevertAbort { id });
    }
}
