//! Checks the steps of the agents against knowledge that no crash or lost file can erase.
//!
//! A broken rule of the owner usually corrupts data only after several further faults, so these checks report the step
//! itself. They never influence an agent.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use mirror_core::{Config, OpenParams};

use crate::node::Node;
use crate::replica::machine_of;
use crate::site::Site;

/// The checks of one run.
#[derive(Default)]
pub(crate) struct Checks {
    /// The first violation.
    pub(crate) violation: RefCell<Option<String>>,
    /// Number of mirrors that were reopened from the engine log.
    pub(crate) reopens: Cell<u64>,
    /// Number of mirrors that a restarted agent has adopted.
    pub(crate) adoptions: Cell<u64>,
    /// The count of reopens with which the last mirror of each epoch was created.
    mirrors: RefCell<BTreeMap<u64, u8>>,
    /// The latest host that each epoch has admitted.
    admitted: RefCell<BTreeMap<u64, u64>>,
    /// The host that was attached when an epoch found that all replicas had lost their caches.
    exposed: RefCell<BTreeMap<u64, u64>>,
}

impl Checks {
    pub(crate) fn ensure(&self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.violation.borrow_mut().get_or_insert_with(violation);
        }
    }

    /// An opener is about to write the membership record.
    pub(crate) fn record_sent(&self, node: &Node, instance: &str) {
        let is_stored = node.rows.borrow().last().is_some_and(|row| row.instances.iter().any(|id| id == instance));
        self.ensure(is_stored, || format!("{instance} writes the record before the engines table lists it"));
    }

    /// A mirror's update is about to reach the replicas or the membership store (rules 33 and 39).
    pub(crate) fn update_sent(&self, node: &Node, next: &Config) {
        let instance = next.engine_incarnation.as_str();
        let is_outdated = node.log.borrow().as_ref().is_some_and(|logged| {
            logged.instance() == instance && logged.updates.latest().config_number < next.config_number
        });
        self.ensure(!is_outdated, || format!("{instance} sends an update that its valid log lacks"));
    }

    /// A mirror is about to be created (rules 1 and 33).
    pub(crate) fn mirror_created(&self, site: &Site, params: &OpenParams) {
        let epoch = params.config.epoch.0;
        let reopens = params.log.as_ref().map_or(0, |log| log.reopens);
        self.reopens.set(self.reopens.get() + u64::from(reopens > 0));
        let before = self.mirrors.borrow_mut().insert(epoch, reopens);
        self.ensure(before < Some(reopens), || format!("epoch {epoch} repeats the count of reopens {reopens}"));
        let in_sync = params.legs.iter().filter(|leg| params.config.in_sync.contains(&leg.replica));
        for machine in in_sync.filter_map(|leg| machine_of(leg.replica.as_str())) {
            let is_justified =
                !params.hosts_must_detach || site.boot(machine) > 1 || site.count_cache_losses(machine) > 0;
            self.ensure(is_justified, || format!("hosts are denied although r{machine} kept its cache"));
        }
    }

    /// A mirror is about to erase the evidence that all replicas have lost their caches.
    pub(crate) fn evidence_cleared(&self, epoch: u64) {
        let attached = self.admitted.borrow().range(..=epoch).map(|(_, host)| *host).max();
        self.exposed.borrow_mut().extend(attached.map(|host| (epoch, host)));
    }

    /// An engine is about to admit a host (rules 1 and 30).
    pub(crate) fn host_admitted(&self, epoch: u64, host: u64) {
        self.admitted.borrow_mut().insert(epoch, host);
        let is_exposed = self.exposed.borrow().range(..=epoch).any(|(_, exposed)| *exposed == host);
        self.ensure(!is_exposed, || format!("epoch {epoch} admits host {host}, which may have seen lost writes"));
    }
}
