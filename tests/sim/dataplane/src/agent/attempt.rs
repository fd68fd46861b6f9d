//! Drives the product's [`Opener`] through one attempt to open the volume.
//!
//! *Invariants.* A replica counts as fenced only once it is also connected.
//!
//! *Failures.* The attempt ends with its data-plane process, and the lifecycle decides whether it is retried.

use std::cell::RefCell;
use std::collections::BTreeMap;

use addax_owner::attempt::Plan;
use addax_owner::hosts;
use addax_owner::lifecycle::{Failure, Input};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_reactor::driver::Nanos;
use futures::future::LocalBoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use mirror_core::{
    LegId, MetaUnreadable, OpenAction, OpenError, OpenEvent, OpenInput, OpenParams, Opener, OpenerParams, ReplicaId,
};
use serde_json::json;

use super::Agent;
use crate::disk::BLOCK_BYTES;
use crate::replica::{controller, machine_of, name};
use crate::volume::Engine;

/// The findings of an attempt.
#[derive(Default)]
struct Progress {
    has_raised: bool,
    error: Option<OpenError>,
    /// The facts on the in-sync replicas that were fenced.
    reported: RefCell<Vec<String>>,
}

impl Agent<'_> {
    pub(super) async fn attempt(&mut self, plan: &Plan<u64>) -> Input<u64> {
        let volume = self.volume;
        let engine = self.engine.clone();
        let mut progress = Progress::default();
        let result = volume.while_running(&engine, self.open(plan, &mut progress)).await;
        let is_plane_up = result.is_some();
        let reason = match result {
            Some(Ok(opened)) => return opened,
            Some(Err(reason)) => reason,
            None => "the data plane has exited".to_owned(),
        };
        self.tolerate(volume.sweep(engine.machine).await);
        let Progress { has_raised, error, .. } = progress;
        Input::OpenFailed(Box::new(Failure { error, reason, has_raised, is_plane_up }))
    }

    async fn open(&mut self, plan: &Plan<u64>, progress: &mut Progress) -> Result<Input<u64>, String> {
        let volume = self.volume;
        let machine = self.engine.machine;
        volume.sweep(machine).await?;
        let decided = self.run_opener(plan, progress).await;
        let params = decided.map_err(|error| progress.error.insert(error).to_string())?;
        if plan.reopen.is_some() {
            self.log.borrow_mut().reopen(plan);
            self.node.save_log(&volume.core, &self.log).await?;
        }
        let facts = self.facts_of(&params.config, progress.reported.get_mut()).await?;
        self.node.crash_point().await;
        volume.checks.mirror_created(&volume.site, &params);
        volume.create(machine, &params, hosts::must_detach(&params, false)).await?;
        let mirror = volume.mirror(machine).await?.ok_or("the new mirror does not exist")?;
        self.take_over(&mirror, plan.reopen.is_none(), facts)
    }

    fn opener_params(&self, plan: &Plan<u64>) -> Result<OpenerParams, OpenError> {
        let machine = self.engine.machine;
        let mut params = plan.opener_params("v", BLOCK_BYTES as u32, &self.failed, None)?;
        params.local.insert(ReplicaId::new(&name(machine))?);
        for there in self.volume.replicas.keys() {
            // Only a manager's request names the replicas that are unreachable.
            if self.was_requested && !self.volume.site.network.joined(machine, *there) {
                params.unreachable.insert(ReplicaId::new(&name(*there))?);
            }
        }
        Ok(params)
    }

    async fn run_opener(&mut self, plan: &Plan<u64>, progress: &mut Progress) -> Result<OpenParams, OpenError> {
        let volume = self.volume;
        let machine = self.engine.machine;
        let instance = &plan.instance;
        let params = self.opener_params(plan)?;
        let incarnation = params.engine_incarnation.clone();
        let mut opener = Opener::new(params);
        let fenced = &self.fenced;
        let reported = &progress.reported;
        let mut pending: FuturesUnordered<LocalBoxFuture<'_, OpenInput>> = FuturesUnordered::new();
        let mut input = OpenInput::Start;
        let mut wake_at = Nanos::MAX;
        let mut epoch = 0;
        let mut legs: BTreeMap<LegId, usize> = BTreeMap::new();
        loop {
            let mut actions = Vec::new();
            opener.apply(volume.core.now(), input, &mut actions);
            assert_eq!(opener.check_invariants(), Ok(()));
            self.failed.note(&incarnation, &opener, &actions);
            for action in actions {
                match action {
                    OpenAction::ReadRecord => pending.push(Box::pin(async move {
                        OpenInput::RecordRead { result: volume.read_record(machine).await }
                    })),
                    OpenAction::DoCas { cas, expect, next } => {
                        volume.checks.record_sent(self.node, instance);
                        pending.push(Box::pin(async move {
                            OpenInput::CasAnswer { cas, outcome: volume.update_record(machine, expect, next).await }
                        }));
                    }
                    OpenAction::Promote { replica, epoch: raised, member, .. } => {
                        epoch = raised.0;
                        let engine = Engine { machine, run: self.engine.run, epoch, instance: instance.clone() };
                        let there = machine_of(replica.as_str()).unwrap_or_default();
                        pending.push(Box::pin(async move {
                            let result = volume.connect(&engine, there, fenced).await;
                            if member && result.is_ok() {
                                reported.borrow_mut().push(volume.replicas[&there].reported_facts());
                            }
                            OpenInput::Promoted { replica, result }
                        }));
                    }
                    OpenAction::Connect { leg, replica } => {
                        legs.extend(machine_of(replica.as_str()).map(|there| (leg, there)));
                        pending.push(Box::pin(async move { OpenInput::Connected { leg, up: true } }));
                    }
                    OpenAction::ReadMeta { leg, block, blocks } => {
                        let there = legs.get(&leg).copied().unwrap_or_default();
                        pending.push(Box::pin(async move {
                            let device = format!("{}n2", controller(there, epoch));
                            let read = json!({ "bdev_name": device, "block": block, "blocks": blocks });
                            let read = volume.call(machine, "addax_mirror_read_metadata", read).await;
                            let data = read.ok().and_then(|answer| BASE64.decode(answer["data"].as_str()?).ok());
                            OpenInput::MetaRead { leg, result: data.map(Into::into).ok_or(MetaUnreadable) }
                        }));
                    }
                    OpenAction::WakeAt { at } => wake_at = at,
                    OpenAction::Event(event) => {
                        progress.has_raised |= matches!(event, OpenEvent::EpochRaised { .. });
                        let has_cause = volume.expects_corruption.get() || !matches!(event, OpenEvent::RolledBack(_));
                        volume.checks.ensure(has_cause, || format!("{instance} reports a rollback: {event:?}"));
                        volume.site.log_event(|| format!("{instance}: {event:?}"));
                    }
                    OpenAction::Ready(params) => return Ok(*params),
                    OpenAction::Failed { reason } => return Err(reason),
                }
            }
            let waits = wake_at.saturating_sub(volume.core.now());
            input = if pending.is_empty() {
                volume.core.sleep(waits).await;
                OpenInput::Tick
            } else {
                volume.core.timeout(waits, pending.next()).await.flatten().unwrap_or(OpenInput::Tick)
            };
        }
    }
}
