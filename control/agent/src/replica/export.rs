//! A replica's export: its subsystem, listener and allow-list.
//!
//! These steps reconcile the export from any state, and drain old sessions before every new one. Namespace 1 is the
//! data, and namespace 2 is the metadata area if the replica has one.
//!
//! *Invariants.* A subsystem is created without hosts. [`drain`] returns only when the subsystem has no session or
//! queue pair left, so no I/O of an older engine can still reach the disk (one session per replica, rule 13). It polls
//! the data plane instead of relying on `nvmf_subsystem_remove_host`, because a killed agent may have left that
//! call unfinished.
//!
//! *Failures.* Every step can be repeated from any intermediate state.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use addax_api::nqn::replica_nqn;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::DRAIN_DEADLINE;
use crate::error::AgentError;
use crate::rpc::{Client, Listener, NewSubsystem, RpcError};
use crate::state::ReplicaRecord;
use crate::supervise::Plane;

const DRAIN_POLL: Duration = Duration::from_millis(20);

const DATA_NSID: u32 = 1;
const META_NSID: u32 = 2;

/// The lvols of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lvols {
    pub(super) data: Uuid,
    pub(super) meta: Option<Uuid>,
}

/// Creates the export of a replica and removes every host except `keep`. Returns whether `keep` is still allowed.
pub(super) async fn make(
    plane: &Plane,
    record: &ReplicaRecord,
    lvols: Lvols,
    address: SocketAddr,
    keep: Option<&str>,
) -> Result<bool, AgentError> {
    let client = &plane.client;
    let nqn = replica_nqn(&record.replica);
    if let Some(found) = client.find_subsystem(&nqn).await?
        && found.namespaces.iter().any(|ns| ns.nsid == DATA_NSID && ns.bdev_name != lvols.data.to_string())
    {
        // The replica's head has changed, so remove the export of the old one.
        drain(client, &nqn, found.hosts(), None).await?;
        unexport(plane, &record.replica).await?;
    }
    if client.find_subsystem(&nqn).await?.is_none() {
        let serial = serial(&record.uuid);
        let model = "Addax Replica";
        let max_namespaces = META_NSID;
        let new = NewSubsystem { nqn: &nqn, serial: &serial, model, max_namespaces, path: None };
        client.nvmf_create_subsystem(&new).await?;
    }
    let found = client.find_subsystem(&nqn).await?;
    let found =
        found.ok_or_else(|| AgentError::Internal(format!("subsystem {nqn} was not found after it was created")))?;
    // If the namespace disappeared with its device, the engine must fence the replica again, so keep no session.
    let has = |nsid| found.namespaces.iter().any(|namespace| namespace.nsid == nsid);
    let keep = keep.filter(|_| has(DATA_NSID));
    drain(client, &nqn, found.hosts(), keep).await?;
    // Give each namespace a UUID that differs from that of its lvol. This node's data plane may attach the namespace
    // itself, and it cannot have two bdevs with the same UUID. Add the metadata area first, so that a host that sees
    // the data sees it too.
    if let Some(meta) = lvols.meta
        && !has(META_NSID)
    {
        let uuid = Uuid::new_v5(&record.uuid, b"meta");
        client.nvmf_subsystem_add_ns(&nqn, META_NSID, &meta.to_string(), uuid).await?;
    }
    if !has(DATA_NSID) {
        let uuid = Uuid::new_v5(&record.uuid, b"namespace");
        client.nvmf_subsystem_add_ns(&nqn, DATA_NSID, &lvols.data.to_string(), uuid).await?;
    }
    let listener = Listener::tcp(address);
    if !found.listens(&listener) {
        client.nvmf_subsystem_add_listener(&nqn, &listener).await?;
    }
    Ok(keep.is_some_and(|host| found.hosts().contains(host)))
}

/// Removes the export and ends all of its sessions.
pub(super) async fn unexport(plane: &Plane, replica: &str) -> Result<(), AgentError> {
    Ok(plane.client.nvmf_delete_subsystem(&replica_nqn(replica)).await?)
}

/// Ends and drains every session of a replica, and empties its allow-list.
pub(super) async fn drain_all(plane: &Plane, replica: &str) -> Result<(), AgentError> {
    let nqn = replica_nqn(replica);
    let found = plane.client.find_subsystem(&nqn).await?;
    let found = found.ok_or_else(|| AgentError::Unavailable(format!("replica '{replica}' is not exported")))?;
    drain(&plane.client, &nqn, found.hosts(), None).await
}

/// Returns the nanoseconds for which a drained replica has completed no command. Returns 0 if the data plane cannot
/// tell, in which case the new engine waits for a full read lease (rule 16).
pub(super) async fn idle_ns(plane: &Plane, replica: &str) -> u64 {
    plane.client.addax_nvmf_get_idle_ns(&replica_nqn(replica)).await.unwrap_or_else(|error| {
        tracing::warn!(replica, %error, "cannot read the replica's idle time; a failover waits for the full read lease");
        0
    })
}

/// Ends all sessions except those of `keep`. This includes sessions of hosts that were already removed, in case the
/// agent was killed between removing a host and the end of its sessions.
async fn drain(client: &Client, nqn: &str, hosts: BTreeSet<String>, keep: Option<&str>) -> Result<(), AgentError> {
    let end = Instant::now() + DRAIN_DEADLINE;
    for host in hosts.iter().filter(|host| Some(host.as_str()) != keep) {
        client.nvmf_subsystem_remove_host(nqn, host, DRAIN_DEADLINE).await?;
    }
    wait_drained(client, nqn, end, |host| Some(host) == keep).await
}

/// Waits until `end` for a subsystem to have only sessions of hosts that `is_kept` accepts.
pub(crate) async fn wait_drained(
    client: &Client,
    nqn: &str,
    end: Instant,
    is_kept: impl Fn(&str) -> bool,
) -> Result<(), AgentError> {
    while !is_drained(client, nqn, &is_kept).await? {
        if Instant::now() >= end {
            return Err(AgentError::Unavailable(format!(
                "old sessions of {nqn} were not drained within {DRAIN_DEADLINE:?}; their I/O may still reach the disk"
            )));
        }
        sleep(DRAIN_POLL).await;
    }
    Ok(())
}

async fn is_drained(client: &Client, nqn: &str, is_kept: impl Fn(&str) -> bool) -> Result<bool, RpcError> {
    let controllers = client.nvmf_subsystem_get_controllers(nqn).await?;
    if !controllers.iter().all(|controller| is_kept(&controller.hostnqn)) {
        return Ok(false);
    }
    Ok(client.nvmf_subsystem_qpair_hosts(nqn).await?.iter().all(|host| is_kept(host)))
}

/// Derives a serial number from a UUID. NVMe allows 20 characters.
pub(crate) fn serial(uuid: &Uuid) -> String {
    uuid.simple().to_string().chars().take(20).collect()
}
