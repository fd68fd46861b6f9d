//! The agent's snapshot calls and the state machine's responses to them (consistent snapshots, rule 19).
//!
//! The agent begins a snapshot, has the replicas take it once writes are held, and then commits with the list of
//! replicas that have it. Both calls complete when the state machine reaches the corresponding step
//! ([`calls`](super::calls)). A hold that lasts too long expires.

use std::collections::BTreeSet;
use std::rc::Rc;

use engine_reactor::Core;
use engine_reactor::driver::Nanos;
use futures::channel::oneshot;
use mirror_core::{Input, ReplicaId, SnapshotError, SnapshotId, TreeVersion};

use super::Device;
use super::calls::Calls;

/// Result of a snapshot call.
type Answer<T> = Result<T, SnapshotError>;

/// Pending snapshot calls.
pub(super) type Snapshots = Calls<SnapshotId, SnapshotError>;

impl Device {
    /// Holds host writes. The result lists the replicas that must take the snapshot.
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

    /// Commits the snapshot with the replicas that have it. The result is the version of the snapshot tree that
    /// contains it.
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

    /// Aborts the snapshot.
    pub fn snapshot_abort(self: &Rc<Self>, core: &Core, id: SnapshotId) {
        self.input(core, Input::SnapshotAbort { id });
    }
}
