//! Lets a restore job write to an open volume.
//!
//! *Invariants.* A restore and a host never have access at the same time: the export is created only while the
//! allow-list is empty, and is removed before a host is added. At most one restore writes to a volume. The export is
//! removed with its mirror, so a restore never continues across a reopen, which may lose unflushed writes. The replicas
//! record a restore before its first write, and refuse one that would overwrite later data (irreversible facts,
//! rule 30).
//!
//! *Failures.* [`AgentError`]. The job is repeated later.

use std::sync::Arc;

use addax_api::facts::{Binding, PartialRestore};

use super::{EngineOwner, Phase};
use crate::engine::build::mirror_name;
use crate::engine::{BegunRestore, SettledReplicas};
use crate::error::AgentError;
use crate::job_export::JobExport;
use crate::rpc::LegState;
use crate::supervise::Plane;

impl EngineOwner {
    pub(super) async fn export_for_restore(&mut self) -> Result<JobExport, AgentError> {
        let plane = self.plane_without_hosts()?;
        self.desired.facts.check(&Binding::default(), &self.desired.facts.lineage)?;
        self.replace_restore_export(plane).await
    }

    pub(super) async fn begin_restore(
        &mut self,
        binding: &Binding,
        partial: PartialRestore,
    ) -> Result<(JobExport, BegunRestore), AgentError> {
        let plane = self.plane_without_hosts()?;
        let before = self.desired.facts.clone();
        self.record_facts(|facts| facts.begin_restore(binding, partial)).await?;
        let export = self.replace_restore_export(plane).await?;
        Ok((
            export,
            BegunRestore {
                before,
                is_in_place: !binding.request.is_empty(),
                generation: self.desired.facts.generation,
            },
        ))
    }

    pub(super) async fn finish_restore(&mut self, generation: u64) -> Result<(), AgentError> {
        if self.desired.facts.generation != generation {
            let volume = &self.desired.volume;
            return Err(AgentError::Forbidden(format!("volume '{volume}' was reverted or restored again meanwhile")));
        }
        self.record_facts(|facts| {
            facts.finish_restore();
            Ok(())
        })
        .await
    }

    /// Returns the data plane of the volume if it is open and admits no hosts.
    pub(super) fn plane_without_hosts(&self) -> Result<Arc<Plane>, AgentError> {
        let volume = &self.desired.volume;
        if let Some(host) = self.desired.allowed_hosts.first() {
            return Err(AgentError::Forbidden(format!("volume '{volume}' still admits host {host}; detach it first")));
        }
        match &self.phase {
            Phase::Open(open) if !open.closing => Ok(open.plane.clone()),
            _ => Err(self.not_open()),
        }
    }

    async fn replace_restore_export(&mut self, plane: Arc<Plane>) -> Result<JobExport, AgentError> {
        let export = self.restore_export(plane);
        export.remove().await?;
        // Remember the export first, because a call that times out may still create it.
        self.restore_exported = true;
        export.add(&mirror_name(&self.desired.volume), false).await?;
        Ok(export)
    }

    /// Closes the connection of a restore, if any, and waits for its writes.
    pub(super) async fn end_restore(&mut self) -> Result<(), AgentError> {
        if self.restore_exported {
            let plane = self.context.plane.borrow().plane.clone();
            let down = || AgentError::Unavailable("a restore cannot be ended until the data plane is back".to_owned());
            self.restore_export(plane.ok_or_else(down)?).remove().await?;
            self.restore_exported = false;
        }
        Ok(())
    }

    pub(super) async fn settled_replicas(&self) -> Result<SettledReplicas, AgentError> {
        let Phase::Open(open) = &self.phase else { return Err(self.not_open()) };
        let mirror = open.device.get().await?.ok_or_else(|| self.not_open())?;
        let is_settled = |state| state == LegState::InSync && !mirror.resyncing;
        let legs = mirror.legs.iter().filter(|leg| is_settled(leg.state));
        Ok(SettledReplicas {
            version: (open.identity.epoch, mirror.config.config_number),
            replicas: legs.map(|leg| leg.replica.clone()).collect(),
        })
    }

    fn restore_export(&self, plane: Arc<Plane>) -> JobExport {
        JobExport::new(plane, format!("restore-{}", self.desired.volume))
    }

    pub(super) fn not_open(&self) -> AgentError {
        AgentError::Unavailable(format!("volume '{}' is not open now", self.desired.volume))
    }
}
