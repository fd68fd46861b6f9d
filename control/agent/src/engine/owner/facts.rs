//! Records the facts of an open volume on its replicas (irreversible facts, rule 30).
//!
//! *Invariants.*
//! - The owner acts on a change only when every replica that has a leg has confirmed it. Any other replica can take
//!   part again only through `connect_leg`, which gives it the facts first.
//! - A change is in the desired state before any replica has it, and is never taken back. After a failure or a restart,
//!   the owner completes the change before it admits a host.
//!
//! *Failures.* The change is retried. A replica whose agent has not confirmed it for [`EJECT_AFTER`] is removed from
//! the mirror if the in-sync set may shrink, as it would be during an open. The progress of a load is exempt while no
//! host waits for it: the loader retries it, and the gate holds the writes to its units until then.

use std::time::Duration;

use addax_api::access::Frontend;
use addax_api::facts::{Refusal, VolumeFacts};
use futures::future::join_all;
use nix::time::ClockId;
use tokio::time::Instant;

use super::{Owner, Phase, REMOVE_DEADLINE};
use crate::error::AgentError;
use crate::rpc::LegState;
use crate::state::DesiredEngine;

/// Time for which a replica may fail to store the facts before the volume continues without it.
const EJECT_AFTER: Duration = Duration::from_secs(3);

/// Whether a change to the facts justifies the removal of a replica that does not store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// A host or a request waits for the change, so the owner retries it and may remove the replica.
    Awaited,
    /// Only the background copy of a load waits, and it retries the change itself.
    Background,
}

/// Reads the clock by which the kernel reports the start time of a process.
fn milliseconds_since_boot() -> Result<u64, AgentError> {
    let now = ClockId::CLOCK_BOOTTIME.now();
    let now = now.map_err(|error| AgentError::Internal(format!("cannot read the time since the boot: {error}")))?;
    Ok(u64::try_from(Duration::from(now).as_millis()).unwrap_or(u64::MAX))
}

impl Owner {
    /// Records the facts that must be durable before the allow-list is applied.
    pub(super) async fn settle_facts(&mut self) -> Result<(), AgentError> {
        if matches!(&self.phase, Phase::Open(open) if open.hosts_must_detach) {
            // Until the denial is durable, the superblocks must show the power loss to the next engine (rule 1).
            self.record_facts(|_| Ok(())).await?;
            if let Phase::Open(open) = &mut self.phase {
                open.device.client.addax_mirror_hosts_detached(&open.device.name).await?;
                open.hosts_must_detach = false;
            }
        }
        let allowed = self.desired.allowed_hosts.clone();
        let declared = self.desired.access_policy.handovers.clone();
        let frontend = self.desired.frontend;
        let has_owned_socket =
            matches!(frontend, Frontend::Nbd | Frontend::Vhost) && !self.desired.access_policy.socket_owner.is_empty();
        let boot = self.context.machine.boot().to_owned();
        let now_ms = milliseconds_since_boot()?;
        self.record_facts(|facts| {
            if !allowed.is_empty() {
                facts.admit_hosts()?;
            }
            facts.caches.allow(&allowed, &declared, facts.epoch);
            facts.attach_hosts(&allowed);
            match allowed.iter().any(|host| facts.admits(host)) {
                true if has_owned_socket => facts.caches.serve_socket(&boot, frontend, now_ms),
                true => facts.caches.outdate_sockets(),
                false => {}
            }
            Ok(())
        })
        .await
    }

    /// Changes the facts, and returns once they are durable on the replicas. A change that is refused must leave the
    /// facts as they are.
    pub(super) async fn record_facts(
        &mut self,
        change: impl FnOnce(&mut VolumeFacts) -> Result<(), Refusal>,
    ) -> Result<(), AgentError> {
        self.record_facts_with(Urgency::Awaited, change).await
    }

    /// Whether something waits for facts that the replicas have not confirmed.
    pub(super) fn has_awaited_facts(&self) -> bool {
        !self.desired.facts_recorded
            && matches!(&self.phase, Phase::Open(open) if open.facts_urgency == Urgency::Awaited)
    }

    /// Like [`Self::record_facts`]. An earlier change that is still awaited makes this one awaited, too.
    pub(super) async fn record_facts_with(
        &mut self,
        urgency: Urgency,
        change: impl FnOnce(&mut VolumeFacts) -> Result<(), Refusal>,
    ) -> Result<(), AgentError> {
        let urgency = if self.has_awaited_facts() { Urgency::Awaited } else { urgency };
        let Phase::Open(open) = &mut self.phase else { return Err(self.not_open()) };
        open.facts_urgency = urgency;
        let mut facts = self.desired.facts.clone();
        let verdict = change(&mut facts);
        if facts != self.desired.facts {
            facts.sequence += u64::from(facts.clone().summary() != self.desired.facts.clone().summary());
            let desired = DesiredEngine { facts, facts_recorded: false, ..self.desired.clone() };
            self.requests.put(&desired).await?;
            self.desired = desired;
        }
        if !self.desired.facts_recorded {
            let written = self.write_facts().await;
            if written.is_err() && urgency == Urgency::Awaited {
                self.schedule_repair();
            }
            written?;
            self.desired.facts_recorded = true;
            if let Err(error) = self.requests.put(&self.desired).await {
                // A restarted agent writes the same facts again.
                tracing::warn!(volume = %self.desired.volume, %error, "cannot persist that the facts are recorded");
            }
        }
        Ok(verdict?)
    }

    async fn write_facts(&mut self) -> Result<(), AgentError> {
        let Phase::Open(open) = &self.phase else { return Err(self.not_open()) };
        let mirror = open.device.get().await?.ok_or_else(|| self.not_open())?;
        let legs: Vec<_> = mirror.legs.iter().filter(|leg| leg.state != LegState::Out).collect();
        let writes = legs.iter().map(|leg| {
            let member = self.desired.members.get(&leg.replica);
            let peers = &self.context.peers;
            let facts = &self.desired.facts;
            let instance = &open.identity.instance;
            async move {
                let member = member.ok_or_else(|| AgentError::Internal("the replica's agent is unknown".to_owned()))?;
                peers.record_facts(member, instance, facts).await
            }
        });
        let results = join_all(writes).await;
        let is_on_in_sync_replica =
            legs.iter().zip(&results).any(|(leg, result)| leg.state == LegState::InSync && result.is_ok());
        let failure = legs.iter().zip(results).find_map(|(leg, result)| Some((&leg.replica, result.err()?)));
        let Phase::Open(open) = &mut self.phase else { return Ok(()) };
        let Some((replica, error)) = failure else {
            open.facts_failing_since = None;
            return Ok(());
        };
        let is_overdue = open.facts_urgency == Urgency::Awaited
            && open.facts_failing_since.get_or_insert_with(Instant::now).elapsed() >= EJECT_AFTER;
        if is_on_in_sync_replica && is_overdue && !matches!(error, AgentError::Superseded(_)) {
            tracing::warn!(volume = %self.desired.volume, replica, %error, "removing a replica that does not store the facts");
            open.device.client.addax_mirror_remove_leg(&open.device.name, replica, REMOVE_DEADLINE).await?;
        }
        Err(AgentError::Unavailable(format!("replica '{replica}' has not stored the volume's facts yet: {error}")))
    }
}
