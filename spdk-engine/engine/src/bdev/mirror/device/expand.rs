//! The agent's expansion call and the state machine's response to it (atomic expansion, rule 20).
//!
//! *Invariants.* At most one call is pending, and it gets one response.
//!
//! *Failures.* If the mirror is destroyed, the call ends without a response. The membership record then shows whether
//! the volume was expanded.

use std::collections::BTreeSet;
use std::rc::Rc;

use engine_reactor::Core;
use engine_reactor::driver::Nanos;
use futures::channel::oneshot;
use mirror_core::{ExpandError, Input, ReplicaId};

use super::Device;

/// Result of an expansion.
type Answer = Result<(), ExpandError>;

/// The pending call and the size that it requested.
#[derive(Default)]
pub(super) struct Expansions(Option<(u64, oneshot::Sender<Answer>)>);

impl Expansions {
    /// Drops the pending call without responding.
    pub(super) fn clear(&mut self) {
        self.0 = None;
    }

    pub(super) fn done(&mut self, num_blocks: u64, result: Answer) {
        match self.0.take_if(|(asked, _)| *asked == num_blocks) {
            Some((_, sender)) => drop(sender.send(result)),
            None => tracing::info!(num_blocks, ?result, "expansion finished while no call was pending"),
        }
    }
}

impl Device {
    /// Expands the volume, given the replicas in `grown` that already have the new size. The receiver resolves once
    /// hosts may see that size.
    pub fn expand(
        self: &Rc<Self>,
        core: &Core,
        num_blocks: u64,
        grown: BTreeSet<ReplicaId>,
        hold_ns: Nanos,
    ) -> oneshot::Receiver<Answer> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.expansions.borrow_mut();
        if waiting.0.is_some() {
            drop(sender.send(Err(ExpandError::Busy)));
            return receiver;
        }
        waiting.0 = Some((num_blocks, sender));
        drop(waiting);
        self.input(core, Input::Expand { num_blocks, grown, hold_ns });
        receiver
    }
}
