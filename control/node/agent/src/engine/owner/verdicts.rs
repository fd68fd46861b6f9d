//! Reports that a mirror has lost half or more of its replicas, and passes the planner's verdict to it (the faulty side
//! leaves, rule 34).
//!
//! *Invariants.* Every mirror counts its rounds from the start, so the rounds that managers see have a random offset.
//! A verdict that was meant for an earlier mirror of the volume therefore has no effect.
//!
//! *Failures.* Managers repeat a verdict that does not reach the mirror.

use addax_proto::engine_v1 as pb;
use engine_rpc::request::{SetVerdict, Verdict};
use engine_rpc::{VerdictWait, method};
use uuid::Uuid;

use super::{EngineOwner, Phase};
use crate::error::AgentError;

/// What the owner last read from one mirror.
pub(super) struct Verdicts {
    round_offset: u64,
    wait: Option<VerdictWait>,
}

impl Verdicts {
    pub(super) fn new() -> Self {
        Self { round_offset: Uuid::new_v4().as_u64_pair().1, wait: None }
    }

    pub(super) fn observe(&mut self, wait: Option<VerdictWait>) {
        self.wait = wait;
    }

    /// Returns whether the mirror has lost half or more of its replicas, and has not ejected them.
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    pub(super) fn describe(&self) -> Option<pb::VerdictWait> {
        let wait = self.wait.as_ref()?;
        let verdict = match wait.verdict {
            None => pb::Verdict::Unspecified,
            Some(Verdict::Eject) => pb::Verdict::Eject,
            Some(Verdict::EjectWhenAwaited) => pb::Verdict::EjectWhenAwaited,
        };
        Some(pb::VerdictWait {
            round: wait.round.wrapping_add(self.round_offset),
            lost: wait.lost.clone(),
            waited_ms: wait.waited_ms,
            verdict: verdict.into(),
        })
    }
}

impl EngineOwner {
    pub(super) async fn set_verdict(&mut self, round: u64, verdict: Verdict) -> Result<(), AgentError> {
        let Phase::Open(open) = &self.phase else { return Ok(()) };
        let round = round.wrapping_sub(open.verdicts.round_offset);
        tracing::info!(volume = %self.desired.volume, round, ?verdict, "verdict on the lost replicas");
        let params = SetVerdict { name: open.device.name.clone(), round, verdict };
        open.device.client.request(method::addax_mirror_set_verdict, &params).await?;
        self.refresh(true).await;
        Ok(())
    }
}
