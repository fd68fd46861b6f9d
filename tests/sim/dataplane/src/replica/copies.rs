//! The transfer of a snapshot between two simulated data planes, over NVMe/TCP.
//!
//! The product's [`Destination`] sizes the lvol and orders the steps. Unlike the agent, this source does not limit its rate.
//! A guaranteed snapshot reserves its whole size, and not only its clusters.

use std::cell::Cell;
use std::rc::Rc;

use addax_owner::error::AgentError;
use addax_owner::replica::{CopyStatus, Destination, Disk, Driver, Located, Source};
use addax_space::Request;
use engine_rpc::lvol::{CopiedPart, CopyDifference};
use serde_json::{Value, json};
use uuid::Uuid;

use super::driver::{PORT, SimDriver, Transfer};
use super::lvstore::{Lvstore, copy_export, replica_nqn};
use crate::net::address;
use crate::node::Task;

/// Host NQN of a source.
const HOST: &str = "nqn.2026-11.io.addax:copier:source";
/// Name of the source's NVMe controller.
const CONTROLLER: &str = "copy";
/// Number of clusters in a part.
const PART_CLUSTERS: u64 = 2;

struct Holder<'a> {
    snapshot: &'a Located<Lvstore>,
    destination: &'a Destination<Lvstore>,
    status: &'a Cell<CopyStatus>,
}

/// Starts copying a snapshot that another replica has located.
pub(crate) fn start(driver: &SimDriver, snapshot: Located<Lvstore>, destination: Destination<Lvstore>) -> Transfer {
    let status = Rc::new(Cell::new(CopyStatus::Running { done: destination.done }));
    let reported = Rc::clone(&status);
    let SimDriver { node, site, .. } = driver.clone();
    let admitter = driver.clone();
    // A crash of the source's agent must not suspend the task of the destination.
    let disk = Lvstore { node: Rc::clone(&node), ..Lvstore::clone(&snapshot.disk) };
    let snapshot =
        Located { disk: disk.into(), base: snapshot.base.filter(|_| destination.base.is_some()), ..snapshot };
    let task = Task::spawn(&driver.core, async move {
        let mut holder = Holder { snapshot: &snapshot, destination: &destination, status: &reported };
        let copy = async {
            let request = Request::Copy(&destination.replica, destination.size.saturating_sub(destination.done));
            let _grant =
                if destination.needs_grant { Some(admitter.admit(&destination.disk, request).await?) } else { None };
            destination.receive(&mut holder).await
        };
        let copied = node.until_crash(copy).await;
        match copied {
            Some(Ok(())) => reported.set(CopyStatus::Complete),
            Some(Err(AgentError::NoSpace(_))) => reported.set(CopyStatus::Refused),
            Some(Err(error)) => {
                site.log_event(|| format!("the copy to {} has failed: {error}", destination.replica));
                reported.set(CopyStatus::Failed { done: holder.done() });
            }
            None => {}
        }
    });
    Transfer { status, _task: task }
}

impl Holder<'_> {
    fn done(&self) -> u64 {
        match self.status.get() {
            CopyStatus::Running { done } | CopyStatus::Failed { done } => done,
            CopyStatus::Refused => 0,
            CopyStatus::Complete => self.destination.size,
        }
    }

    async fn detach(&self) {
        // The controller usually does not exist.
        let _ = self.snapshot.disk.perform("bdev_nvme_detach_controller", json!({ "name": CONTROLLER })).await;
    }
}

impl Source for Holder<'_> {
    async fn size(&mut self) -> Result<u64, AgentError> {
        Ok(self.snapshot.disk.relatives_of(&self.snapshot.lvol).await?.size)
    }

    async fn export(&mut self) -> Result<(), AgentError> {
        let Destination { disk, replica, lvol, .. } = self.destination;
        let export = copy_export(replica);
        disk.create_export(&export, lvol, 1).await?;
        disk.add_namespace(&export, 1, lvol, Uuid::new_v5(lvol, b"copy")).await?;
        disk.add_listener(&export, address(disk.machine, PORT)).await?;
        disk.add_host(&export, HOST, &()).await
    }

    async fn send(&mut self) -> Result<(), AgentError> {
        let Located { disk, lvol, base } = self.snapshot;
        let target = address(self.destination.disk.machine, PORT);
        self.detach().await;
        let controller = json!({ "name": CONTROLLER, "trtype": "TCP", "adrfam": "ipv4",
            "traddr": target.ip().to_string(), "trsvcid": PORT.to_string(), "hostnqn": HOST,
            "subnqn": replica_nqn(&copy_export(&self.destination.replica)), "ctrlr_loss_timeout_sec": 0,
            "reconnect_delay_sec": 0, "fast_io_fail_timeout_sec": 0, "addax_no_replay": true });
        disk.call::<Value>("bdev_nvme_attach_controller", controller).await?;
        loop {
            let part = CopyDifference {
                lvol_name: lvol.clone(),
                base_name: base.clone(),
                bdev_name: format!("{CONTROLLER}n1"),
                first_cluster: self.done() / disk.info.cluster_bytes,
                max_clusters: PART_CLUSTERS,
                mark_unreadable: false,
            };
            let sent: CopiedPart = disk.call("addax_lvol_copy_difference", json!(part)).await?;
            self.status.set(CopyStatus::Running { done: sent.next_cluster * disk.info.cluster_bytes });
            if sent.next_cluster >= sent.clusters {
                self.detach().await;
                return Ok(());
            }
        }
    }
}
