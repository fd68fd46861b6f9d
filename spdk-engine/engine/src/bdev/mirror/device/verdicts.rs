//! The mirror's wait for a verdict on its lost replicas (the faulty side leaves, rule 34), in the types of the RPC
//! interface.

use std::rc::Rc;

use engine_reactor::Core;
use engine_reactor::driver::NANOS_PER_MS;
use mirror_core::{Input, Verdict};

use super::Device;

impl Device {
    /// Delivers the verdict for a round. A round that is over ignores it.
    pub fn set_verdict(self: &Rc<Self>, core: &Core, round: u64, verdict: Verdict) {
        self.input(core, Input::Verdict { round, verdict });
    }

    pub(super) fn describe_wait(&self, core: &Core, wait: &mirror_core::VerdictWait) -> engine_rpc::VerdictWait {
        engine_rpc::VerdictWait {
            round: wait.round,
            lost: wait.lost.iter().map(ToString::to_string).collect(),
            waited_ms: core.now().saturating_sub(self.verdict_needed_at.get()) / NANOS_PER_MS,
            verdict: wait.verdict,
        }
    }
}
