//! Calls of the agent about a snapshot, and what the core answers to them (rule 19).
//!
//! *What it is.* The agent begins a snapshot, has replicas take it once it is held, and then says who has it. Both calls are
//! answered when the core has come so far ([`calls`](super::calls)). A hold that is too long ends by itself.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures::channel::oneshot;
use mirror_core::{Input, ReplicaId, SnapshotError, SnapshotId, TreeVersion};

use super::Device;
use super::calls::Calls;
use crate::reactor::Core;
use crate::reactor::driver::Nanos;

/// The answer to a call.
type Answer<T> = Result<T, SnapshotError>;

/// The calls that wait.
pub(super) type Snapshots = Calls<SnapshotId, SnapshotError>;

impl Device {
    /// Holds changes back; the answer is who is to take the snapshot now.
    pub fn snapshot_begin(
        self: &Rc<Self>,
        core: &Core,
        id: SnapshotId,
        hold_ns: Nanos,
    ) -> oneshot::Receiver<Answer<Vec<ReplicaId>>> {
        let receiver = self.snapshots.borrow_mut().begin(id.clone());
        self.input(core, Input::SnapshotBegin { id, hold_ns });
        receiver
    }

    /// These replicas have it; the answer is the version of the tree that names it.
    pub fn snapshot_commit(
        self: &Rc<Self>,
        core: &Core,
        id: SnapshotId,
        replicas: BTreeSet<ReplicaId>,
    ) -> oneshot::Receiver<Answer<TreeVersion>> {
        let receiver = self.snapshots.borrow_mut().commit(id.clone());
        self.input(core, Input::SnapshotTaken { id, replicas });
        receiver
    }

    /// There will be no such snapshot.
    pub fn snapshot_abort(self: &Rc<Self>, core: &Core, id: SnapshotId) {
        self.input(core, Input::SnapshotAbort { id });
    }
}
