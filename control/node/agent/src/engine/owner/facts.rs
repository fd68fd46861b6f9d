//! Records the facts of an open volume on its replicas (irreversible facts, rule 30).
//!
//! This module drives the mirror's [`addax_owner::recorder::Recorder`].
//!
//! *Invariants.* The owner acts on a change only after it has succeeded. A replica without a leg can take part again
//! only through `connect_leg`, which gives it the facts first.
//!
//! *Failures.* The caller gets the error of the step that failed, and an awaited change is retried with the export.

use addax_api::facts::{Refusal, VolumeFacts};
use addax_owner::hosts;
use addax_owner::recorder::{Action, Input, Outcome, Response, Urgency};
use engine_rpc::method;
use engine_rpc::nvme::OutdatedDevice;
use engine_rpc::request::Name;
use futures::future::join_all;

use super::{EngineOwner, Phase, REMOVE_DEADLINE};
use crate::engine::device::Device;
use crate::engine::frontend::set_outdated_hosts;
use crate::error::AgentError;
use crate::rpc::LegState;
use crate::state::DesiredEngine;

impl EngineOwner {
    /// Records the facts that must be durable before the allow-list is applied.
    pub(super) async fn settle_facts(&mut self) -> Result<(), AgentError> {
        if matches!(&self.phase, Phase::Open(open) if open.hosts_must_detach) {
            // Until the denial is durable, the superblocks must show the power loss to the next engine
            // (acknowledgement, rule 1).
            self.record_facts(|_| Ok(())).await?;
            if let Phase::Open(open) = &mut self.phase {
                open.device.client.request(method::addax_mirror_hosts_detached, &Name::new(&open.device.name)).await?;
                open.hosts_must_detach = false;
            }
        }
        let allowed = self.desired.allowed_hosts.clone();
        let declared = self.desired.access_policy.handovers.clone();
        let mut next = self.desired.facts.clone();
        let is_accepted = hosts::allow(&mut next, &allowed, &declared).is_ok();
        let mut unobserved = next.undeclared_devices.outdated.clone();
        unobserved.retain(|host| is_accepted && allowed.contains(host) && next.admits(host));
        if !self.serves_outdated_hosts() {
            unobserved.clear();
        }
        self.record_facts(|facts| {
            hosts::allow(facts, &allowed, &declared)?;
            unobserved.iter().for_each(|host| facts.undeclared_devices.record_new_device(host));
            Ok(())
        })
        .await
    }

    /// Whether the target would serve the new device of an outdated host without waiting for it to be recorded (ADR 92).
    fn serves_outdated_hosts(&self) -> bool {
        matches!(&self.phase, Phase::Open(open) if open.plane.spdk.is_some()) && !self.desired.frontend.is_local()
    }

    /// Records which outdated hosts the target has refused, and which have created a new device (ADR 92).
    pub(super) async fn settle_outdated_devices(&mut self) -> Result<(), AgentError> {
        let Phase::Open(open) = &self.phase else { return Ok(()) };
        let facts = &self.desired.facts;
        let mut hosts = facts.undeclared_devices.outdated.clone();
        hosts.retain(|host| self.desired.allowed_hosts.contains(host) && facts.admits(host));
        if hosts.is_empty() || open.closing || open.unexported.is_some() || self.desired.frontend.is_local() {
            return Ok(());
        }
        let plane = open.plane.clone();
        let mut devices = facts.undeclared_devices.clone();
        let states = set_outdated_hosts(&plane, &self.desired).await?;
        for host in &hosts {
            match states.get(host) {
                Some(OutdatedDevice::Refused) => devices.record_refusal(host),
                Some(OutdatedDevice::Replaced) => devices.record_new_device(host),
                Some(OutdatedDevice::Absent) | None => {}
            }
        }
        if devices == self.desired.facts.undeclared_devices {
            return Ok(());
        }
        let mut result = self
            .record_facts(|facts| {
                facts.undeclared_devices.clone_from(&devices);
                Ok(())
            })
            .await;
        if result.is_ok() {
            result = set_outdated_hosts(&plane, &self.desired).await.map(drop);
        }
        if let Err(error) = &result
            && devices == self.desired.facts.undeclared_devices
            && let Phase::Open(open) = &mut self.phase
        {
            // The next call would find no change. An export confirms the facts, and only then updates the target.
            open.unexported.get_or_insert_with(|| error.to_string());
            self.schedule_repair();
        }
        result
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
        matches!(&self.phase, Phase::Open(open) if open.recorder.is_awaited(self.desired.facts_recorded))
    }

    /// Like [`Self::record_facts`]. An earlier change that is still awaited makes this one awaited, too.
    pub(super) async fn record_facts_with(
        &mut self,
        urgency: Urgency,
        change: impl FnOnce(&mut VolumeFacts) -> Result<(), Refusal>,
    ) -> Result<(), AgentError> {
        let Phase::Open(open) = &self.phase else { return Err(self.not_open()) };
        let Device { client, name: mirror } = open.device.clone();
        let kept = Box::new(self.desired.facts.clone());
        let mut next = kept.clone();
        let verdict = change(&mut next);
        let mut response = Some(Input::Change { kept, is_recorded: self.desired.facts_recorded, next, urgency });
        let mut failure = None;
        while let Some(input) = response.take() {
            for action in self.apply_to_recorder(input) {
                match action {
                    Action::Store(facts) => {
                        failure = self.store_facts(*facts).await.err();
                        response = Some(if failure.is_some() { Input::Failed } else { Input::Stored });
                    }
                    Action::Write => {
                        let (written, error) =
                            self.write_facts().await.unwrap_or_else(|error| (Input::Failed, Some(error)));
                        response = Some(written);
                        failure = error;
                    }
                    Action::Confirm => {
                        self.desired.facts_recorded = true;
                        if let Err(error) = self.requests.put(&self.desired).await {
                            tracing::warn!(volume = %self.desired.volume, %error, "cannot persist that the facts are recorded");
                        }
                    }
                    Action::Eject(replica) => {
                        tracing::warn!(volume = %self.desired.volume, replica, ?failure, "removing a replica that does not store the facts");
                        if let Err(error) = client.addax_mirror_remove_leg(&mirror, &replica, REMOVE_DEADLINE).await {
                            failure = Some(error.into());
                        }
                    }
                    Action::ScheduleRetry => self.schedule_repair(),
                    Action::Fail => return Err(failure.unwrap_or_else(|| self.not_open())),
                }
            }
        }
        Ok(verdict?)
    }

    fn apply_to_recorder(&mut self, input: Input) -> Vec<Action> {
        let now = self.now();
        let Phase::Open(open) = &mut self.phase else { return vec![Action::Fail] };
        let mut actions = Vec::new();
        open.recorder.apply(now, input, &mut actions);
        debug_assert_eq!(open.recorder.check_invariants(), Ok(()));
        actions
    }

    async fn store_facts(&mut self, facts: VolumeFacts) -> Result<(), AgentError> {
        let desired = DesiredEngine { facts, facts_recorded: false, ..self.desired.clone() };
        self.requests.put(&desired).await?;
        self.desired = desired;
        Ok(())
    }

    /// Returns the responses of the replicas, and the error of the first one that has failed.
    async fn write_facts(&self) -> Result<(Input, Option<AgentError>), AgentError> {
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
        let responses = legs.iter().zip(&results).map(|(leg, result)| Response {
            replica: leg.replica.clone(),
            is_in_sync: leg.state == LegState::InSync,
            outcome: match result {
                Ok(()) => Outcome::Confirmed,
                Err(AgentError::Superseded(_)) => Outcome::Superseded,
                Err(_) => Outcome::Failed,
            },
        });
        let written = Input::Written(responses.collect());
        let failure = legs.iter().zip(results).find_map(|(leg, result)| Some((&leg.replica, result.err()?)));
        let failure = failure.map(|(replica, error)| {
            AgentError::Unavailable(format!("replica '{replica}' has not stored the volume's facts yet: {error}"))
        });
        Ok((written, failure))
    }
}
