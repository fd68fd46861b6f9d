//! Calls of the agent about a revert, and what the core answers to them (rules 9 and 19).
//!
//! *What it is.* The agent begins a revert, has replicas prepare the new head once nobody can join any more, and then says who
//! has it. Both calls are answered when the core has come so far ([`calls`](super::calls)). One that takes too long ends by
//! itself. After a commit that succeeded the mirror is stopped.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures::channel::oneshot;
use mirror_core::{Head, HeadId, Input, ReplicaId, RevertError, TreeVersion};

use super::Device;
use super::calls::Calls;
use crate::reactor::Core;
use crate::reactor::driver::Nanos;

/// The answer to a call.
type Answer<T> = Result<T, RevertError>;

/// The calls that wait.
pub(super) type Reverts = Calls<HeadId, RevertError>;

impl Device {
    /// Keeps joiners and hosts out; the answer is who is to prepare the head now.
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

    /// These replicas have prepared it; the answer is the version of the tree that has it.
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

    /// There will be no such revert.
    pub fn revert_abort(self: &Rc<Self>, core: &Core, id: HeadId) {
        self.input(core, Input::RevertAbort { id });
    }
}
