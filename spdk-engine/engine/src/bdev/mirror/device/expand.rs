//! The call of the agent that makes a volume larger, and what the core answers to it (rule 20).
//!
//! *Invariants.* One call waits at a time; it is answered once.
//!
//! *When things fail.* A call whose mirror goes away ends without an answer: the record tells whether it has the size.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures::channel::oneshot;
use mirror_core::{ExpandError, Input, ReplicaId};

use super::Device;
use crate::reactor::Core;
use crate::reactor::driver::Nanos;

/// The answer to a call.
type Answer = Result<(), ExpandError>;

/// The call that waits, with the size that it asked for.
#[derive(Default)]
pub(super) struct Expansions(Option<(u64, oneshot::Sender<Answer>)>);

impl Expansions {
    /// Ends the call without an answer.
    pub(super) fn clear(&mut self) {
        self.0 = None;
    }

    pub(super) fn done(&mut self, num_blocks: u64, result: Answer) {
        match self.0.take_if(|(asked, _)| *asked == num_blocks) {
            Some((_, sender)) => drop(sender.send(result)),
            None => tracing::info!(num_blocks, ?result, "an expansion for which nobody waits has ended"),
        }
    }
}

impl Device {
    /// These replicas have room for the size; the answer comes when hosts may see it.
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
