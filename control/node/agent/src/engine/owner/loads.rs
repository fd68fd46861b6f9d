//! Keeps the gate of a loading volume in agreement with its facts (irreversible facts, rule 30; ADR 73).
//!
//! *Invariants.*
//! - A mirror is gated before the facts say that the volume is loading, and is created gated from then on.
//! - A unit becomes writable only after every connected replica has recorded it. Facts that only some replicas have
//!   could be lost, and the source would then overwrite a host's data.
//!
//! *Failures.* No host is admitted until the gate is settled, which is retried with the export.

use addax_api::facts::{LoadState, Refusal, VolumeFacts};
use addax_owner::recorder::Urgency;

use super::{EngineOwner, Open, Phase};
use crate::engine::{Fill, Gate, LoadChange, invalid};
use crate::error::AgentError;
use crate::job_export::JobExport;
use crate::state::BLOCK_SIZE;

impl EngineOwner {
    pub(super) async fn change_load(&mut self, change: LoadChange) -> Result<VolumeFacts, AgentError> {
        self.serving()?;
        match change {
            // A job must be able to attach while a commit of the background copy waits for a replica.
            LoadChange::None if self.desired.facts.loading.is_some() && !self.has_awaited_facts() => {}
            LoadChange::None => self.record_facts_with(Urgency::Background, |_| Ok(())).await?,
            LoadChange::Begin { backup, source_id, size_bytes, evidence } => {
                let size_bytes = size_bytes.next_multiple_of(BLOCK_SIZE.into());
                if self.desired.facts.is_unwritten() {
                    self.close_gate(size_bytes).await?;
                }
                self.record_facts(|facts| {
                    let is_new = facts.is_unwritten();
                    facts.begin_load(&backup, &source_id, size_bytes)?;
                    if is_new {
                        facts.set_evidence(evidence);
                    }
                    Ok(())
                })
                .await?;
            }
            LoadChange::Abandon => {
                self.record_facts(|facts| {
                    facts.abandon_load();
                    Ok(())
                })
                .await?;
            }
            LoadChange::Evidence { source_id, evidence } => {
                self.record_facts_with(Urgency::Background, |facts| {
                    if facts.loading.as_ref().is_some_and(|loading| loading.source_id == source_id) {
                        facts.revise_evidence(evidence);
                    }
                    Ok(())
                })
                .await?;
            }
            LoadChange::Commit { ended, .. } if ended.is_cancelled() => return Err(self.not_open()),
            LoadChange::Commit { ranges, missing_bytes, is_awaited, evidence, .. } => {
                let urgency = if is_awaited { Urgency::Awaited } else { Urgency::Background };
                self.record_facts_with(urgency, |facts| {
                    let before = facts.version();
                    facts.commit_load(&ranges, missing_bytes);
                    facts.update_evidence(before, evidence);
                    Ok(())
                })
                .await?;
            }
        }
        if self.desired.facts.loading.is_none() {
            self.settle_gate().await?;
        }
        Ok(self.desired.facts.clone())
    }

    pub(super) async fn fill(&mut self, source_id: &str) -> Result<Option<Fill>, AgentError> {
        // Until a loader runs, nothing shows whether a host waits for the recorded units.
        self.serving()?;
        self.record_facts(|_| Ok(())).await?;
        let Some(loading) = self.change_load(LoadChange::None).await?.loading else { return Ok(None) };
        if loading.source_id != source_id {
            return Err(Refusal::OtherSource.into());
        }
        self.settle_gate().await?;
        let open = self.serving()?;
        let export = JobExport::new(open.plane.clone(), format!("fill-{}", self.desired.volume));
        export.remove().await?;
        export.add_below_gate(&open.device.name).await?;
        let ended = open.stop_updates.child_token();
        let gate = Gate { device: open.device.clone(), ended, _lease: self.gates.subscribe() };
        Ok(Some(Fill { loading, export, gate }))
    }

    /// Releases what the facts record as loaded. The facts must be durable on the replicas.
    pub(super) async fn settle_gate(&self) -> Result<(), AgentError> {
        let Phase::Open(open) = &self.phase else { return Err(self.not_open()) };
        let client = &open.device.client;
        let mirror = &open.device.name;
        match self.desired.facts.load_state() {
            LoadState::NotStarted => {}
            LoadState::Loading(loading) => {
                client.addax_mirror_gate_close(mirror, loading.size_bytes).await?;
                client.addax_mirror_gate_update(mirror, &[], &loading.loaded_ranges(), &[]).await?;
            }
            LoadState::Loaded(_) => {
                client.open_closed_gate(mirror).await?;
            }
        }
        Ok(())
    }

    /// Gates a volume that nothing has written to. This fails if the engine image has no gates.
    async fn close_gate(&mut self, size_bytes: u64) -> Result<(), AgentError> {
        self.plane_without_hosts()?;
        self.end_restore().await?;
        let open = self.serving()?;
        if !(1..=open.config.size).contains(&size_bytes) {
            let allowed = format!("1 to {} bytes fit into volume '{}'", open.config.size, self.desired.volume);
            return Err(invalid("the size of the source", size_bytes, allowed));
        }
        Ok(open.device.client.addax_mirror_gate_close(&open.device.name, size_bytes).await?)
    }

    fn serving(&self) -> Result<&Open, AgentError> {
        match &self.phase {
            Phase::Open(open) if !open.closing => Ok(open),
            _ => Err(self.not_open()),
        }
    }
}
