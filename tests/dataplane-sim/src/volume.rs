//! The simulated agent of an engine's machine. It opens the volume with the product's own [`Opener`], forwards
//! membership updates to the membership store, and reconnects or rebuilds replicas.
//!
//! *Invariants.* A replica counts as fenced only once it is also connected. A superseded engine is not notified and
//! must detect that itself.
//!
//! *Failures.* A failed open is retried on the machine that the operator selects at that time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use addax_engine::reactor::Core;
use addax_engine::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_rpc::{MirrorConfig, RequestConfig};
use futures::future::LocalBoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use mirror_core::{
    Config, ConfigNumber, EngineIncarnation, LegId, MetaUnreadable, OpenAction, OpenEvent, OpenInput, OpenParams,
    OpenWaits, Opener, OpenerParams, Options, PromoteError, ReplicaFacts, ReplicaId, UpdateOutcome, VolumeId,
};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::disk::BLOCK_BYTES;
use crate::membership_store::MembershipStore;
use crate::net::address;
use crate::replica::{Replica, controller, machine_of, name};
use crate::site::{CallError, Site};

/// Port on which the volume is exported to hosts.
pub const PORT: u16 = 4421;
/// Subsystem NQN of the volume.
pub const NQN: &str = "nqn.2026-11.io.addax:volume:v";
pub(crate) const MIRROR: &str = "v.v";

/// An engine that serves the volume, as far as its agent knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Serving {
    pub machine: usize,
    pub epoch: u64,
    pub instance: String,
    run: u64,
    /// Previously attached hosts must detach first.
    pub hosts_must_detach: bool,
    /// Machines of the replicas that were in sync when the engine opened the volume.
    pub members: Vec<usize>,
}

/// The engine-side agents of the volume.
pub struct Volume {
    pub core: Core,
    pub site: Rc<Site>,
    pub membership_store: MembershipStore,
    pub replicas: BTreeMap<usize, Replica>,
    /// The `options` of `addax_mirror_create`.
    pub options: Value,
    openings: Cell<u64>,
    /// The [`Replica::incarnation`] of each replica when the replica was fenced.
    runs: RefCell<BTreeMap<usize, u64>>,
    /// Whether replicas have been damaged. One whose newest superblock is unreadable appears to be rolled back.
    pub expects_corruption: Cell<bool>,
    /// Corruption or a rollback that an opener or a mirror has reported without a cause.
    pub false_alarm: RefCell<Option<String>>,
}

fn describe(error: &CallError) -> String {
    format!("{error:?}")
}

fn parse(record: &Value) -> Result<Config, String> {
    let RequestConfig(json) = serde_json::from_value(record.clone()).map_err(|e| e.to_string())?;
    json.parse(BLOCK_BYTES as u32).map_err(|e| e.to_string())
}

impl Volume {
    #[must_use]
    pub fn new(
        core: Core,
        site: Rc<Site>,
        membership_store: MembershipStore,
        replicas: BTreeMap<usize, Replica>,
    ) -> Self {
        Self {
            core,
            site,
            membership_store,
            replicas,
            options: json!({}),
            openings: Cell::new(0),
            runs: RefCell::default(),
            expects_corruption: Cell::new(false),
            false_alarm: RefCell::default(),
        }
    }

    async fn call(&self, machine: usize, method: &str, params: Value) -> Result<Value, CallError> {
        self.site.call(&self.core, machine, method, params).await
    }

    /// Opens the volume on a machine, superseding any engine that currently serves it.
    ///
    /// # Errors
    /// Returns the reason why the open failed.
    pub async fn open(&self, machine: usize) -> Result<Serving, String> {
        self.openings.set(self.openings.get() + 1);
        let instance = format!("e{}-{}", machine, self.openings.get());
        self.site.log_event(|| format!("{instance} opens"));
        let run = self.site.process(machine).ok_or("its engine does not run")?.run;
        self.sweep(machine).await.map_err(|e| describe(&e))?;
        let params = self.decide(machine, &instance).await?;
        let serving = Serving {
            machine,
            epoch: params.config.epoch.0,
            instance,
            run,
            hosts_must_detach: params.hosts_must_detach,
            members: params.config.in_sync.iter().filter_map(|replica| machine_of(replica.as_str())).collect(),
        };
        self.create(&serving, &params).await.map_err(|e| describe(&e))?;
        self.site.log_event(|| format!("{} serves: {:?}", serving.instance, params.config));
        Ok(serving)
    }

    /// Removes the objects that earlier engines of the volume left in the process.
    async fn sweep(&self, machine: usize) -> Result<(), CallError> {
        // Delete the mirror first, because host I/O that is stuck in it would keep the hosts' sessions from ending.
        let _ = self.call(machine, "addax_mirror_delete", json!({ "name": MIRROR })).await;
        let _ = self.call(machine, "nvmf_delete_subsystem", json!({ "nqn": NQN })).await;
        let controllers = self.call(machine, "bdev_nvme_get_controllers", json!({})).await?;
        for old in controllers.as_array().into_iter().flatten() {
            self.call(machine, "bdev_nvme_detach_controller", json!({ "name": old["name"] })).await?;
        }
        Ok(())
    }

    async fn decide(&self, machine: usize, instance: &str) -> Result<OpenParams, String> {
        let text = |e: mirror_core::ConfigError| e.to_string();
        let unreachable = self.replicas.keys().filter(|there| !self.site.network.joined(machine, **there));
        let mut opener = Opener::new(OpenerParams {
            volume: VolumeId::new("v").map_err(text)?,
            block_size: BLOCK_BYTES as u32,
            engine_incarnation: EngineIncarnation::new(instance).map_err(text)?,
            min_in_sync: 0,
            lineage: None,
            local: [ReplicaId::new(&name(machine)).map_err(text)?].into(),
            unreachable: unreachable
                .map(|there| ReplicaId::new(&name(*there)))
                .collect::<Result<_, _>>()
                .map_err(text)?,
            log: None,
            dead_engines: Default::default(),
            unserved: None,
            previous: None,
            options: Options::default(),
            waits: OpenWaits::default(),
        });
        let mut pending: FuturesUnordered<LocalBoxFuture<'_, OpenInput>> = FuturesUnordered::new();
        let mut input = OpenInput::Start;
        let mut wake_at = Nanos::MAX;
        let mut epoch = 0;
        let mut legs: BTreeMap<LegId, usize> = BTreeMap::new();
        loop {
            let mut actions = Vec::new();
            opener.apply(self.core.now(), input, &mut actions);
            if let Err(violation) = opener.check_invariants() {
                panic!("opener: {violation}");
            }
            for action in actions {
                match action {
                    OpenAction::ReadRecord => pending.push(Box::pin(async move {
                        OpenInput::RecordRead {
                            result: self.membership_store.read(&self.core, &self.site, machine).await,
                        }
                    })),
                    OpenAction::DoCas { cas, expect, next } => {
                        epoch = next.epoch.0;
                        pending.push(Box::pin(async move {
                            let change = (&expect, &next);
                            OpenInput::CasAnswer {
                                cas,
                                outcome: self.membership_store.update(&self.core, &self.site, machine, change).await,
                            }
                        }));
                    }
                    OpenAction::Promote { replica, epoch, .. } => pending.push(Box::pin(async move {
                        let result = self.promote((machine, epoch.0, instance), &replica).await;
                        OpenInput::Promoted { replica, result }
                    })),
                    OpenAction::Connect { leg, replica } => {
                        legs.extend(machine_of(replica.as_str()).map(|there| (leg, there)));
                        pending.push(Box::pin(async move { OpenInput::Connected { leg, up: true } }));
                    }
                    OpenAction::ReadMeta { leg, block, blocks } => {
                        let there = legs.get(&leg).copied().unwrap_or_default();
                        pending.push(Box::pin(async move {
                            let device = format!("{}n2", controller(there, epoch));
                            let read = json!({ "bdev_name": device, "block": block, "blocks": blocks });
                            let read = self.call(machine, "addax_mirror_read_metadata", read).await;
                            let data = read.ok().and_then(|answer| BASE64.decode(answer["data"].as_str()?).ok());
                            OpenInput::MetaRead { leg, result: data.map(Into::into).ok_or(MetaUnreadable) }
                        }));
                    }
                    OpenAction::WakeAt { at } => wake_at = at,
                    OpenAction::Event(OpenEvent::RolledBack(rollback)) if !self.expects_corruption.get() => {
                        self.false_alarm.replace(Some(format!("{instance} reports a rollback: {rollback}")));
                    }
                    OpenAction::Event(event) => self.site.log_event(|| format!("{instance}: {event:?}")),
                    OpenAction::Ready(params) => return Ok(*params),
                    OpenAction::Failed { reason } => return Err(reason.to_string()),
                }
            }
            let waits = wake_at.saturating_sub(self.core.now());
            input = if pending.is_empty() {
                self.core.sleep(waits).await;
                OpenInput::Tick
            } else {
                self.core.timeout(waits, pending.next()).await.flatten().unwrap_or(OpenInput::Tick)
            };
        }
    }

    async fn promote(
        &self,
        (machine, epoch, instance): (usize, u64, &str),
        replica: &ReplicaId,
    ) -> Result<ReplicaFacts, PromoteError> {
        let there = machine_of(replica.as_str()).and_then(|there| self.replicas.get_key_value(&there));
        let (there, replica) = there.ok_or(PromoteError::Unusable)?;
        let facts = replica.promote(&self.core, &self.site, (machine, epoch, instance)).await?;
        let run = replica.incarnation(&self.site).unwrap_or(0);
        let old = json!({ "name": controller(*there, epoch) });
        let _ = self.call(machine, "bdev_nvme_detach_controller", old).await;
        let attached = self.call(machine, "bdev_nvme_attach_controller", replica.attach_params(epoch, instance)).await;
        attached.map_err(|error| {
            self.site.log_event(|| format!("{instance} cannot connect r{there}: {error:?}"));
            PromoteError::Unreachable
        })?;
        self.runs.borrow_mut().insert(*there, run);
        Ok(facts)
    }

    async fn create(&self, serving: &Serving, params: &OpenParams) -> Result<(), CallError> {
        let leg = |leg: &mirror_core::LegInit| {
            let there = machine_of(leg.replica.as_str()).unwrap_or_default();
            let device = controller(there, serving.epoch);
            json!({ "replica": leg.replica.as_str(), "bdev_name": format!("{device}n1"),
                "meta_bdev_name": format!("{device}n2"), "local": leg.local,
                "boot_id": leg.instance, "changed": leg.changed })
        };
        let legs: Vec<Value> = params.legs.iter().map(leg).collect();
        let meta = &params.meta;
        let request = json!({ "name": MIRROR, "uuid": Uuid::from_u128(0xA), "volume": "v",
            "block_size": params.block_size, "size_bytes": params.num_blocks * u64::from(params.block_size),
            "config": MirrorConfig::of(&params.config, params.block_size), "legs": legs,
            "dirty_regions": BASE64.encode(meta.inherited.to_bytes()),
            "served_epoch": meta.served.map(|epoch| epoch.0),
            "reverted": meta.reverted,
            "outdated": meta.outdated, "flushed": params.flushed,
            "hosts_must_detach": params.hosts_must_detach, "options": self.options });
        self.call(serving.machine, "addax_mirror_create", request).await?;
        // Each engine uses a different range of controller IDs from its predecessors.
        let first = 1 + (serving.epoch % 60) * 1000;
        let subsystem = json!({ "nqn": NQN, "serial_number": "V", "allow_any_host": true, "max_namespaces": 1,
            "ana_reporting": true, "min_cntlid": first, "max_cntlid": first + 999 });
        let _ = self.call(serving.machine, "nvmf_create_transport", json!({ "trtype": "TCP" })).await;
        self.call(serving.machine, "nvmf_create_subsystem", subsystem).await?;
        let namespace = json!({ "nqn": NQN, "namespace": { "nsid": 1, "bdev_name": MIRROR, "uuid": Uuid::from_u128(0xB),
            "nguid": Uuid::from_u128(0xB).simple().to_string().to_uppercase() } });
        self.call(serving.machine, "nvmf_subsystem_add_ns", namespace).await?;
        let listen = json!({ "trtype": "TCP", "adrfam": "IPv4",
            "traddr": address(serving.machine, PORT).ip().to_string(), "trsvcid": PORT.to_string() });
        self.call(serving.machine, "nvmf_subsystem_add_listener", json!({ "nqn": NQN, "listen_address": listen }))
            .await?;
        Ok(())
    }

    /// Returns the state of an engine's mirror, if it is still running in its original process.
    pub async fn state(&self, serving: &Serving) -> Option<Value> {
        let same = self.site.process(serving.machine).is_some_and(|p| p.run == serving.run);
        if !same {
            return None;
        }
        let list = self.call(serving.machine, "addax_mirror_get", json!({ "name": MIRROR })).await.ok()?;
        let mirror = list.get(0).cloned()?;
        if !self.expects_corruption.get() && mirror["rollbacks"].as_object().is_some_and(|found| !found.is_empty()) {
            self.false_alarm.replace(Some(format!("{} reports a rollback: {}", serving.instance, mirror["rollbacks"])));
        }
        let corruptions = &mirror["integrity"]["corruptions"];
        let is_corrupt = corruptions.as_array()?.iter().any(|range| range["outcome"] != "accepted");
        if !self.expects_corruption.get() && is_corrupt {
            self.false_alarm.replace(Some(format!("{} reports corruption: {corruptions}", serving.instance)));
        }
        let ours = mirror["config"]["engine_incarnation"] == json!(serving.instance);
        (ours && mirror["state"] != json!("stopped")).then_some(mirror)
    }

    /// Forwards the engine's membership updates to the membership store for as long as the engine serves.
    pub async fn serve_updates(&self, serving: Serving) {
        let mut answered = None;
        while let Some(mirror) = self.state(&serving).await {
            let pending = &mirror["pending_update"];
            match pending["update"].as_u64() {
                Some(update) if answered != Some(update) => {
                    answered = Some(update);
                    if let Err(error) = self.update(&serving, &mirror, pending).await {
                        self.site.log_event(|| format!("{}: update {update}: {error}", serving.instance));
                    }
                }
                _ => self.core.sleep(5 * NANOS_PER_MS).await,
            }
        }
    }

    /// Lets the engine commit its ejections on the replicas (rule 33). This must not wait for the membership store. The
    /// simulated agent never reopens a volume from its log, so it does not store one.
    pub async fn release_updates(&self, serving: Serving) {
        while let Some(mirror) = self.state(&serving).await {
            if let Some(update) = mirror["pending_update"]["update"].as_u64() {
                let logged = json!({ "name": MIRROR, "update": update });
                // The update may have been answered in the meantime.
                let _ = self.call(serving.machine, "addax_mirror_update_logged", logged).await;
            }
            self.core.sleep(50 * NANOS_PER_MS).await;
        }
    }

    async fn update(&self, serving: &Serving, mirror: &Value, pending: &Value) -> Result<(), String> {
        let now = parse(&mirror["config"])?;
        let next = parse(&pending["next"])?;
        let mut expect = now.version();
        if let Some(number) = pending["expect_config_number"].as_u64() {
            expect.config_number = ConfigNumber(number);
        }
        self.site.log_event(|| format!("{} asks for {}", serving.instance, pending["reason"]));
        let outcome = self.membership_store.update(&self.core, &self.site, serving.machine, (&expect, &next)).await;
        let mut answer = json!({ "name": MIRROR, "update": pending["update"], "outcome": "committed" });
        match outcome {
            UpdateOutcome::Committed => {}
            UpdateOutcome::Unknown => answer["outcome"] = json!("unknown"),
            UpdateOutcome::Refused { current } => {
                answer["outcome"] = json!("refused");
                answer["config"] = json!(MirrorConfig::of(&current, BLOCK_BYTES as u32));
            }
        }
        let answered = self.call(serving.machine, "addax_mirror_complete_update", answer).await;
        answered.map(drop).map_err(|e| describe(&e))
    }

    /// Reconnects or rebuilds replicas and records checkpoints for as long as the engine serves.
    pub async fn maintain_replicas(&self, serving: Serving) {
        while let Some(mirror) = self.state(&serving).await {
            if let Ok(record) = parse(&mirror["config"]) {
                self.membership_store.record_checkpoints(&self.site, serving.machine, &record);
            }
            for (there, replica) in &self.replicas {
                let leg =
                    mirror["legs"].as_array().into_iter().flatten().find(|leg| leg["replica"] == name(*there).as_str());
                if let Err(error) = self.restore_leg(&serving, (*there, replica), leg).await {
                    self.site.log_event(|| format!("{}: r{there} is not back: {error}", serving.instance));
                }
            }
            self.core.sleep(200 * NANOS_PER_MS).await;
        }
    }

    async fn restore_leg(
        &self,
        serving: &Serving,
        (there, replica): (usize, &Replica),
        leg: Option<&Value>,
    ) -> Result<(), String> {
        let who = (serving.machine, serving.epoch, serving.instance.as_str());
        let id = ReplicaId::new(&name(there)).map_err(|e| e.to_string())?;
        let Some(leg) = leg.filter(|leg| leg["state"] != json!("out")) else {
            let facts = self.promote(who, &id).await.map_err(|e| e.to_string())?;
            let device = controller(there, serving.epoch);
            let leg = json!({ "name": MIRROR, "replica": name(there), "bdev_name": format!("{device}n1"),
                "meta_bdev_name": format!("{device}n2"), "local": there == serving.machine, "boot_id": facts.instance });
            return self.call(serving.machine, "addax_mirror_add_leg", leg).await.map(drop).map_err(|e| describe(&e));
        };
        let run = replica.incarnation(&self.site);
        if leg["state"] != json!("lost") || run.is_none() || run == self.runs.borrow().get(&there).copied() {
            return Ok(());
        }
        // The replica was exported again and admits no engine. The mirror must learn the new boot ID before the
        // replica is fenced (rule 1).
        let instance = replica.instance(&self.site);
        let told = json!({ "name": MIRROR, "replica": name(there), "boot_id": instance });
        self.call(serving.machine, "addax_mirror_set_boot_id", told).await.map_err(|e| describe(&e))?;
        replica.promote(&self.core, &self.site, who).await.map_err(|e| e.to_string())?;
        self.runs.borrow_mut().extend(run.map(|run| (there, run)));
        // The controller's reconnects were rejected until now. Without a reset it would wait for its full reconnect
        // delay, which exceeds the mirror's grace window.
        let connection = json!({ "name": controller(there, serving.epoch) });
        self.call(serving.machine, "bdev_nvme_reset_controller", connection).await.map(drop).map_err(|e| describe(&e))
    }

    /// Closes the volume cleanly.
    ///
    /// # Errors
    /// Fails if the engine does not close it.
    pub async fn close(&self, serving: &Serving) -> Result<(), CallError> {
        self.call(serving.machine, "addax_mirror_close", json!({ "name": MIRROR })).await.map(drop)
    }
}

/// Time after the last fault within which the volume must have recovered.
pub const RECOVERY_TIMEOUT_NS: Nanos = 120 * NANOS_PER_S;
