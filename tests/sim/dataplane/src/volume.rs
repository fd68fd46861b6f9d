//! The volume of a run, and the calls from its agents to data planes, replicas and the membership store.
//!
//! *Invariants.* This module makes no decisions. A request to another machine continues if its sender crashes.
//!
//! *Failures.* Corruption or a rollback that a mirror reports without a cause is a violation.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use addax_facts::VolumeFacts;
use addax_owner::recorder::Outcome;
use addax_owner::replica::Activation;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_rpc::{CorruptionOutcome, MirrorConfig, MirrorState, MirrorStatus, UpdateLog};
use futures::channel::oneshot;
use futures::future::{Either, select};
use mirror_core::{Config, ConfigVersion, OpenParams, PromoteError, RecordError, ReplicaFacts, UpdateOutcome};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::checks::Checks;
use crate::disk::BLOCK_BYTES;
use crate::membership_store::MembershipStore;
use crate::net::address;
use crate::node::Node;
use crate::replica::{Replica, controller, machine_of};
use crate::run::REPLICAS;
use crate::site::Site;

/// Port on which the volume is exported to hosts.
pub const PORT: u16 = 4421;
/// Subsystem NQN of the volume.
pub const NQN: &str = "nqn.2026-11.io.addax:volume:v";
pub(crate) const MIRROR: &str = "v.v";
/// Time after the last fault within which the volume must have recovered.
pub const RECOVERY_TIMEOUT_NS: Nanos = 120 * NANOS_PER_S;

/// An engine in one data-plane process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Engine {
    pub machine: usize,
    /// The [`crate::site::Process::run`] of the process.
    pub run: u64,
    pub epoch: u64,
    pub instance: String,
}

/// An export of the volume, as its agent reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Serving {
    pub engine: Engine,
    /// Number of the allowed host.
    pub host: u64,
    /// NQNs of the hosts that are denied, because they may have seen writes that all replicas have lost (rule 1).
    pub denied: Vec<String>,
}

/// The volume, and the machines that can serve it.
pub struct Volume {
    pub core: Core,
    pub site: Rc<Site>,
    pub membership_store: Rc<MembershipStore>,
    pub replicas: BTreeMap<usize, Replica>,
    pub(crate) nodes: BTreeMap<usize, Rc<Node>>,
    pub(crate) checks: Checks,
    /// The `options` of `addax_mirror_create`.
    pub options: Value,
    /// Number of the host that the manager allows.
    pub host: Cell<u64>,
    instances: Cell<u64>,
    /// Whether replicas have been damaged. One whose newest superblock is unreadable appears to be rolled back.
    pub expects_corruption: Cell<bool>,
}

pub(crate) fn host_nqn(host: u64) -> String {
    format!("nqn.2026-11.io.addax:fleet:host{host}")
}

pub(crate) fn parse(record: &MirrorConfig) -> Result<Config, String> {
    record.parse(BLOCK_BYTES as u32).map_err(|error| error.to_string())
}

impl Volume {
    #[must_use]
    pub fn new(
        core: Core,
        site: Rc<Site>,
        membership_store: MembershipStore,
        replicas: BTreeMap<usize, Replica>,
    ) -> Self {
        let node = |machine| replicas.get(&machine).map(|replica| Rc::clone(&replica.node)).unwrap_or_default();
        Self {
            core,
            site,
            membership_store: Rc::new(membership_store),
            nodes: REPLICAS.map(|machine| (machine, node(machine))).collect(),
            replicas,
            checks: Checks::default(),
            options: json!({}),
            host: Cell::new(0),
            instances: Cell::new(0),
            expects_corruption: Cell::new(false),
        }
    }

    /// Runs the agent of a machine's replica.
    pub(crate) async fn supervise_replica(self: Rc<Self>, machine: usize) {
        self.replicas[&machine].supervise(&self.core, &self.site, Some(&self.membership_store)).await;
    }

    /// Sleeps until the next multiple of `period`. Tasks that poll together cost fewer steps of the clock.
    pub(crate) async fn tick(&self, period: Nanos) {
        self.core.sleep(period - self.core.now() % period).await;
    }

    pub(crate) fn unused_instance(&self, machine: usize) -> String {
        self.instances.set(self.instances.get() + 1);
        format!("e{machine}-{}", self.instances.get())
    }

    pub(crate) fn reaches_agent(&self, from: usize, there: usize) -> bool {
        self.site.network.joined(from, there) && self.nodes[&there].is_running()
    }

    pub(crate) async fn call(&self, machine: usize, method: &str, params: Value) -> Result<Value, String> {
        let result = self.site.call(&self.core, machine, method, params).await;
        result.map_err(|error| format!("machine {machine}: {error:?}"))
    }

    /// Runs `work` until the engine's process ends.
    pub(crate) async fn while_running<T>(&self, engine: &Engine, work: impl Future<Output = T>) -> Option<T> {
        let ended = self.site.process(engine.machine).filter(|process| process.run == engine.run)?.ended;
        match select(ended, pin!(work)).await {
            Either::Left(_) => None,
            Either::Right((result, _)) => Some(result),
        }
    }

    /// Runs a request in its own task, so that it continues if the caller is aborted.
    async fn send<T: 'static>(&self, request: impl Future<Output = T> + 'static) -> Option<T> {
        let (sender, response) = oneshot::channel();
        self.core.spawn(async move { drop(sender.send(request.await)) });
        response.await.ok()
    }

    pub(crate) async fn read_record(&self, from: usize) -> Result<Config, RecordError> {
        self.membership_store.read(&self.core, &self.site, from).await
    }

    pub(crate) async fn update_record(
        self: &Rc<Self>,
        from: usize,
        expect: ConfigVersion,
        next: Config,
    ) -> UpdateOutcome {
        let this = Rc::clone(self);
        let request = async move { this.membership_store.update(&this.core, &this.site, from, (&expect, &next)).await };
        self.send(request).await.unwrap_or(UpdateOutcome::Unknown)
    }

    /// Fences a replica, if it has the `expected` boot ID or none is given.
    pub(crate) async fn fence(
        self: &Rc<Self>,
        engine: &Engine,
        there: usize,
        expected: Option<String>,
    ) -> Result<ReplicaFacts, PromoteError> {
        if !self.nodes[&there].is_running() {
            return Err(PromoteError::Unreachable);
        }
        let this = Rc::clone(self);
        let from = engine.machine;
        let activation = Activation { expected, ..Replica::activation(engine.epoch, &engine.instance) };
        let request = async move { this.replicas[&there].promote(&this.core, &this.site, from, activation).await };
        self.send(request).await.unwrap_or(Err(PromoteError::Unreachable))
    }

    pub(crate) async fn record_facts(self: &Rc<Self>, there: usize, instance: String, facts: VolumeFacts) -> Outcome {
        let this = Rc::clone(self);
        let request = async move { this.replicas[&there].record_facts(&instance, &facts).await };
        self.send(request).await.unwrap_or(Outcome::Failed)
    }

    /// Fences and connects a replica, and adds its [`Replica::incarnation`] to `fenced`.
    pub(crate) async fn connect(
        self: &Rc<Self>,
        engine: &Engine,
        there: usize,
        fenced: &RefCell<BTreeMap<usize, Uuid>>,
    ) -> Result<ReplicaFacts, PromoteError> {
        let replica = &self.replicas[&there];
        let facts = self.fence(engine, there, None).await?;
        let run = replica.incarnation().unwrap_or_default();
        let old = json!({ "name": controller(there, engine.epoch) });
        let _ = self.call(engine.machine, "bdev_nvme_detach_controller", old).await;
        let params = replica.attach_params(engine.epoch, &engine.instance);
        self.call(engine.machine, "bdev_nvme_attach_controller", params).await.map_err(|error| {
            self.site.log_event(|| format!("{} cannot connect r{there}: {error}", engine.instance));
            PromoteError::Unreachable
        })?;
        fenced.borrow_mut().insert(there, run);
        Ok(facts)
    }

    /// Removes the objects that earlier engines of the volume left in the process.
    pub(crate) async fn sweep(&self, machine: usize) -> Result<(), String> {
        // Delete the mirror first, because host I/O that is stuck in it would keep the hosts' sessions from ending.
        let _ = self.call(machine, "addax_mirror_delete", json!({ "name": MIRROR })).await;
        let _ = self.call(machine, "nvmf_delete_subsystem", json!({ "nqn": NQN })).await;
        let controllers = self.call(machine, "bdev_nvme_get_controllers", json!({})).await?;
        for old in controllers.as_array().into_iter().flatten() {
            self.call(machine, "bdev_nvme_detach_controller", json!({ "name": old["name"] })).await?;
        }
        Ok(())
    }

    pub(crate) async fn create(&self, machine: usize, params: &OpenParams, must_detach: bool) -> Result<(), String> {
        let leg = |leg: &mirror_core::LegInit| {
            let there = machine_of(leg.replica.as_str()).unwrap_or_default();
            let device = controller(there, params.config.epoch.0);
            json!({ "replica": leg.replica.as_str(), "bdev_name": format!("{device}n1"),
                "meta_bdev_name": format!("{device}n2"), "local": leg.local,
                "boot_id": leg.instance, "changed": leg.changed, "rolled_back": leg.rolled_back })
        };
        let legs: Vec<Value> = params.legs.iter().map(leg).collect();
        let log = params.log.as_ref().map(|log| UpdateLog::of(log, params.block_size));
        let meta = &params.meta;
        let request = json!({ "name": MIRROR, "uuid": Uuid::from_u128(0xA), "volume": "v",
            "block_size": params.block_size, "size_bytes": params.num_blocks * u64::from(params.block_size),
            "config": MirrorConfig::of(&params.config, params.block_size), "legs": legs,
            "dirty_regions": BASE64.encode(meta.inherited.to_bytes()),
            "served_epoch": meta.served.map(|epoch| epoch.0),
            "reverted": meta.reverted, "log": log,
            "outdated": meta.outdated, "flushed": params.flushed,
            "hosts_must_detach": must_detach, "options": self.options });
        self.call(machine, "addax_mirror_create", request).await.map(drop)
    }

    /// Creates the missing parts of the mirror's subsystem, and admits a host.
    pub(crate) async fn export(&self, engine: &Engine, host: Option<String>) -> Result<(), String> {
        let machine = engine.machine;
        let found = self.call(machine, "nvmf_get_subsystems", json!({ "nqn": NQN })).await.unwrap_or_default();
        let found = &found[0];
        if found.is_null() {
            // Each engine uses a different range of controller IDs from its predecessors.
            let first = 1 + (engine.epoch % 60) * 1000;
            let subsystem = json!({ "nqn": NQN, "serial_number": "V", "max_namespaces": 1, "ana_reporting": true,
                "min_cntlid": first, "max_cntlid": first + 999 });
            let _ = self.call(machine, "nvmf_create_transport", json!({ "trtype": "TCP" })).await;
            self.call(machine, "nvmf_create_subsystem", subsystem).await?;
        }
        if found["namespaces"][0].is_null() {
            let namespace = json!({ "nsid": 1, "bdev_name": MIRROR, "uuid": Uuid::from_u128(0xB),
                "nguid": Uuid::from_u128(0xB).simple().to_string().to_uppercase() });
            self.call(machine, "nvmf_subsystem_add_ns", json!({ "nqn": NQN, "namespace": namespace })).await?;
        }
        if let Some(host) = host
            && found["hosts"].as_array().into_iter().flatten().all(|known| known["nqn"] != host.as_str())
        {
            self.call(machine, "nvmf_subsystem_add_host", json!({ "nqn": NQN, "host": host })).await?;
        }
        if found["listen_addresses"][0].is_null() {
            let listen = json!({ "trtype": "TCP", "adrfam": "IPv4",
                "traddr": address(machine, PORT).ip().to_string(), "trsvcid": PORT.to_string() });
            self.call(machine, "nvmf_subsystem_add_listener", json!({ "nqn": NQN, "listen_address": listen })).await?;
        }
        Ok(())
    }

    /// Returns the mirror on a machine, whichever engine it belongs to.
    pub(crate) async fn mirror(&self, machine: usize) -> Result<Option<MirrorStatus>, String> {
        let list = self.call(machine, "addax_mirror_get", json!({})).await?;
        let mut list: Vec<MirrorStatus> = serde_json::from_value(list).map_err(|error| error.to_string())?;
        let Some(mirror) = list.pop() else { return Ok(None) };
        if !self.expects_corruption.get() {
            let instance = &mirror.config.engine_incarnation;
            let rollbacks = &mirror.rollbacks;
            self.checks.ensure(rollbacks.is_empty(), || format!("{instance} reports a rollback: {rollbacks:?}"));
            for range in mirror.integrity.iter().flat_map(|integrity| &integrity.corruptions) {
                let is_accepted = range.outcome == CorruptionOutcome::Accepted;
                self.checks.ensure(is_accepted, || format!("{instance} reports corruption: {range:?}"));
            }
        }
        Ok(Some(mirror))
    }

    /// Returns the state of an engine's mirror, if it is still running in its original process.
    pub(crate) async fn state(&self, engine: &Engine) -> Option<MirrorStatus> {
        let mirror = self.while_running(engine, self.mirror(engine.machine)).await?.ok()??;
        (mirror.config.engine_incarnation == engine.instance && mirror.state != MirrorState::Stopped).then_some(mirror)
    }

    /// Makes the agent of a machine close the volume. It is a violation if the close fails.
    pub(crate) async fn close(&self, machine: usize) {
        let node = &self.nodes[&machine];
        node.must_close.set(true);
        while node.must_close.get() {
            self.tick(10 * NANOS_PER_MS).await;
        }
    }
}
