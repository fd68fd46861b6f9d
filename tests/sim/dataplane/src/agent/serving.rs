//! Serves an open mirror: records its facts, exports it, performs its membership updates and restores its legs.
//!
//! The product's recorder and engine log decide when a host may be admitted and an update may be sent. The restoration
//! of legs is simulated, and includes the manager's decision to rebuild every replica that has left.
//!
//! *Failures.* Every step is retried while the mirror runs. A superseded engine is not notified, and must detect that.

use std::cell::RefCell;
use std::rc::Rc;

use addax_facts::VolumeFacts;
use addax_owner::recorder::{Action, Input, Outcome, Recorder, Response, Urgency};
use addax_owner::{hosts, lifecycle};
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::{LegState, MirrorConfig, MirrorState, MirrorStatus, PendingUpdate};
use mirror_core::{ConfigNumber, UpdateOutcome};
use serde_json::json;

use super::Agent;
use crate::disk::BLOCK_BYTES;
use crate::node::{Log, Row, Task};
use crate::replica::{controller, machine_of, name};
use crate::volume::{Engine, MIRROR, Serving, Volume, host_nqn, parse};

/// Interval between repairs of the export and the legs.
const REPAIR_NS: Nanos = 200 * NANOS_PER_MS;

/// Returns the machine and the state of each leg.
fn legs(mirror: &MirrorStatus) -> impl Iterator<Item = (usize, LegState)> {
    let legs = mirror.legs.iter().filter(|leg| leg.state != LegState::Out);
    legs.filter_map(|leg| Some((machine_of(&leg.replica)?, leg.state)))
}

impl Agent<'_> {
    pub(super) fn serve(&mut self) {
        let updater =
            Updater { volume: Rc::clone(self.volume), engine: self.engine.clone(), log: Rc::clone(&self.log) };
        self.updater = Some(Task::spawn(&self.volume.core, updater.run()));
        self.recorder = Recorder::default();
        self.was_requested = false;
        self.repair_at = 0;
    }

    /// Repairs the export and the legs. Returns an input for the lifecycle if the mirror has ended.
    pub(super) async fn repair(&mut self, is_suspected: bool) -> Option<lifecycle::Input<u64>> {
        let volume = self.volume;
        let Engine { machine, epoch, .. } = self.engine;
        self.repair_at = volume.core.now() + REPAIR_NS;
        let mirror = volume.mirror(machine).await.ok()?;
        let record = mirror.as_ref().and_then(|mirror| parse(&mirror.config).ok());
        let ended =
            |reason: &str| lifecycle::Input::Ended { record: record.clone().map(Box::new), reason: reason.to_owned() };
        let Some(mirror) = mirror.filter(|mirror| mirror.state != MirrorState::Stopped) else {
            return Some(ended("the mirror has stopped"));
        };
        let is_fenced = volume
            .replicas
            .iter()
            .any(|(there, replica)| volume.reaches_agent(machine, *there) && replica.epoch() > epoch);
        if (is_suspected || is_fenced) && volume.read_record(machine).await.is_ok_and(|stored| stored.epoch.0 > epoch) {
            return Some(ended("the membership record has a newer epoch"));
        }
        if self.node.exported.borrow().as_ref().is_none_or(|serving| serving.host != volume.host.get()) {
            let exported = self.export(mirror.hosts_must_detach).await;
            self.tolerate(exported);
        }
        if let Some(record) = &record {
            self.log.borrow_mut().add_checkpoints(record);
            if !volume.membership_store.record_checkpoints(&volume.site, machine, record) {
                self.tolerate(self.node.save_log(&volume.core, &self.log).await);
            }
        }
        for there in volume.replicas.keys().filter(|there| volume.reaches_agent(machine, **there)) {
            let restored = match legs(&mirror).find(|(leg, _)| leg == there) {
                None => self.add_leg(*there).await,
                Some((_, LegState::Lost)) => self.reconnect_leg(*there).await,
                Some(_) => Ok(()),
            };
            self.tolerate(restored.map_err(|error| format!("r{there} is not back: {error}")));
        }
        None
    }

    async fn export(&mut self, hosts_must_detach: bool) -> Result<(), String> {
        let volume = self.volume;
        let Engine { machine, epoch, .. } = self.engine;
        if hosts_must_detach {
            self.record_facts(self.row.facts.clone()).await?;
            volume.checks.evidence_cleared(epoch);
            volume.call(machine, "addax_mirror_hosts_detached", json!({ "name": MIRROR })).await?;
        }
        let host = volume.host.get();
        let mut facts = self.row.facts.clone();
        hosts::allow(&mut facts, &[host_nqn(host)], &Default::default()).map_err(|error| error.to_string())?;
        self.record_facts(facts).await?;
        let admitted = Some(host_nqn(host)).filter(|nqn| self.row.facts.admits(nqn));
        if admitted.is_some() {
            volume.checks.host_admitted(epoch, host);
            let mirror = volume.state(&self.engine).await.ok_or("the mirror has stopped")?;
            for (there, _) in legs(&mirror) {
                let has_facts = volume.replicas[&there].knows(&self.row.facts);
                volume.checks.ensure(has_facts, || format!("host {host} is admitted before r{there} has the facts"));
            }
        }
        volume.export(&self.engine, admitted).await?;
        let denied = self.row.facts.denied_hosts.clone();
        self.node.exported.replace(Some(Serving { engine: self.engine.clone(), host, denied }));
        Ok(())
    }

    async fn record_facts(&mut self, next: VolumeFacts) -> Result<(), String> {
        let volume = self.volume;
        let mut response = Some(Input::Change {
            kept: Box::new(self.row.facts.clone()),
            is_recorded: self.row.facts_recorded,
            next: Box::new(next),
            urgency: Urgency::Awaited,
        });
        while let Some(input) = response.take() {
            let mut actions = Vec::new();
            self.recorder.apply(volume.core.now(), input, &mut actions);
            assert_eq!(self.recorder.check_invariants(), Ok(()));
            for action in actions {
                match action {
                    Action::Store(facts) => {
                        let row = Row { facts: *facts, facts_recorded: false, ..self.row.clone() };
                        response = Some(if self.node.put_row(&volume.core, &row).await.is_ok() {
                            self.row = row;
                            Input::Stored
                        } else {
                            Input::Failed
                        });
                    }
                    Action::Write => response = Some(self.write_facts().await),
                    Action::Confirm => {
                        self.row.facts_recorded = true;
                        self.tolerate(self.node.put_row(&volume.core, &self.row).await);
                    }
                    Action::Eject(replica) => {
                        let leg = json!({ "name": MIRROR, "replica": replica });
                        self.tolerate(volume.call(self.engine.machine, "addax_mirror_remove_leg", leg).await);
                    }
                    // The next repair is always scheduled.
                    Action::ScheduleRetry => {}
                    Action::Fail => return Err("the facts are not recorded yet".to_owned()),
                }
            }
        }
        Ok(())
    }

    async fn write_facts(&self) -> Input {
        let Some(mirror) = self.volume.state(&self.engine).await else { return Input::Failed };
        let mut responses = Vec::new();
        for (there, state) in legs(&mirror) {
            let outcome = self.write_facts_to(there).await;
            responses.push(Response { replica: name(there), is_in_sync: state == LegState::InSync, outcome });
        }
        Input::Written(responses)
    }

    async fn write_facts_to(&self, there: usize) -> Outcome {
        self.node.crash_point().await;
        self.volume.core.sleep(NANOS_PER_MS).await;
        if !self.volume.reaches_agent(self.engine.machine, there) {
            return Outcome::Failed;
        }
        self.volume.record_facts(there, self.engine.instance.clone(), self.row.facts.clone()).await
    }

    async fn add_leg(&self, there: usize) -> Result<(), String> {
        let Engine { machine, epoch, .. } = self.engine;
        let found = self.volume.connect(&self.engine, there, &self.fenced).await.map_err(|error| error.to_string())?;
        if self.write_facts_to(there).await != Outcome::Confirmed {
            return Err("the replica has not stored the facts".to_owned());
        }
        let device = controller(there, epoch);
        let leg = json!({ "name": MIRROR, "replica": name(there), "bdev_name": format!("{device}n1"),
            "meta_bdev_name": format!("{device}n2"), "local": there == machine, "boot_id": found.instance });
        self.volume.call(machine, "addax_mirror_add_leg", leg).await.map(drop)
    }

    async fn reconnect_leg(&self, there: usize) -> Result<(), String> {
        let volume = self.volume;
        let Engine { machine, epoch, .. } = self.engine;
        let replica = &volume.replicas[&there];
        let run = replica.incarnation();
        let Some(run) = run.filter(|run| self.fenced.borrow().get(&there) != Some(run)) else { return Ok(()) };
        // The replica was exported again and admits no engine. The mirror must learn the new boot ID before the
        // replica is fenced (rule 1).
        let boot_id = replica.instance(&volume.site);
        let boot = json!({ "name": MIRROR, "replica": name(there), "boot_id": boot_id });
        volume.call(machine, "addax_mirror_set_boot_id", boot).await?;
        volume.fence(&self.engine, there, Some(boot_id)).await.map_err(|error| error.to_string())?;
        self.fenced.borrow_mut().insert(there, run);
        // The controller's reconnects were rejected until now. Without a reset it would wait for its full reconnect
        // delay, which exceeds the mirror's grace window.
        volume.call(machine, "bdev_nvme_reset_controller", json!({ "name": controller(there, epoch) })).await.map(drop)
    }
}

/// Performs the membership updates of one mirror.
#[derive(Clone)]
struct Updater {
    volume: Rc<Volume>,
    engine: Engine,
    log: Rc<RefCell<Log>>,
}

impl Updater {
    async fn run(self) {
        let mut request: Option<(u64, Task)> = None;
        while let Some(mirror) = self.volume.state(&self.engine).await {
            if let Some(pending) = &mirror.pending_update
                && request.as_ref().is_none_or(|(update, _)| *update != pending.update)
                && let Ok(task) = self.clone().start(&mirror.config, pending).await
            {
                request = Some((pending.update, task));
            }
            self.volume.tick(10 * NANOS_PER_MS).await;
        }
    }

    async fn save_log(&self) -> Result<(), String> {
        self.volume.nodes[&self.engine.machine].save_log(&self.volume.core, &self.log).await
    }

    /// Logs an update, lets the mirror commit it on the replicas, and starts the request to the membership store.
    async fn start(self, current: &MirrorConfig, pending: &PendingUpdate) -> Result<Task, String> {
        let machine = self.engine.machine;
        let update = pending.update;
        let next = parse(&pending.next)?;
        let mut expect = parse(current)?.version();
        expect.config_number = pending.expect_config_number.map_or(expect.config_number, ConfigNumber);
        self.log.borrow_mut().append(&expect, pending.committed.map_or(expect.config_number, ConfigNumber), &next);
        self.save_log().await?;
        self.volume.checks.update_sent(&self.volume.nodes[&machine], &next);
        self.volume.site.log_event(|| format!("{} requests {}", self.engine.instance, pending.reason));
        if pending.committed.is_some() {
            self.volume
                .call(machine, "addax_mirror_update_logged", json!({ "name": MIRROR, "update": update }))
                .await?;
        }
        let core = self.volume.core.clone();
        Ok(Task::spawn(&core, async move {
            let outcome = self.volume.update_record(machine, expect, next.clone()).await;
            let mut answer = json!({ "name": MIRROR, "update": update, "outcome": "committed" });
            match &outcome {
                UpdateOutcome::Committed => {}
                UpdateOutcome::Unknown => answer["outcome"] = json!("unknown"),
                UpdateOutcome::Refused { current } => {
                    answer["outcome"] = json!("refused");
                    answer["config"] = json!(MirrorConfig::of(current, BLOCK_BYTES as u32));
                }
            }
            let completed = self.volume.call(machine, "addax_mirror_complete_update", answer).await;
            if completed.is_ok() && outcome == UpdateOutcome::Committed {
                self.log.borrow_mut().settle(&next);
                // The next update repeats the write.
                let _ = self.save_log().await;
            }
        }))
    }
}
