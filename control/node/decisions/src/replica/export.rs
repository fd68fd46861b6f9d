//! A replica's export: its subsystem, listener and allow-list.
//!
//! These steps reconcile the export from any state, and drain old sessions before every new one. Namespace 1 is the
//! data, and namespace 2 is the metadata area if the replica has one.
//!
//! *Invariants.* A subsystem is created without hosts. [`Disk::drain`] returns only when the subsystem has no session
//! or queue pair left, so no I/O of an older engine can still reach the disk (single session, rule 13).
//!
//! *Failures.* Every step can be repeated from any intermediate state.

use std::net::SocketAddr;

use uuid::Uuid;

use super::driver::Disk;
use super::record::ReplicaRecord;
use crate::error::AgentError;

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
    disk: &impl Disk,
    record: &ReplicaRecord,
    lvols: Lvols,
    address: SocketAddr,
    keep: Option<&str>,
) -> Result<bool, AgentError> {
    let replica = &record.replica;
    if let Some(found) = disk.find_export(replica, address).await?
        && found.namespaces.get(&DATA_NSID).is_some_and(|bdev| *bdev != lvols.data.to_string())
    {
        // The replica's head has changed, so remove the export of the old one.
        disk.drain(replica, found.hosts, None).await?;
        disk.delete_export(replica).await?;
    }
    if disk.find_export(replica, address).await?.is_none() {
        disk.create_export(replica, &record.uuid, META_NSID).await?;
    }
    let found = disk.find_export(replica, address).await?;
    let found = found.ok_or_else(|| {
        AgentError::Internal(format!("the subsystem of replica '{replica}' was not found after it was created"))
    })?;
    // If the namespace disappeared with its device, the engine must fence the replica again, so keep no session.
    let has = |nsid| found.namespaces.contains_key(&nsid);
    let keep = keep.filter(|_| has(DATA_NSID));
    disk.drain(replica, found.hosts.clone(), keep).await?;
    // Give each namespace a UUID that differs from that of its lvol. This node's data plane may attach the namespace
    // itself, and it cannot have two bdevs with the same UUID. Add the metadata area first, so that a host that sees
    // the data sees it too.
    if let Some(meta) = lvols.meta
        && !has(META_NSID)
    {
        let uuid = Uuid::new_v5(&record.uuid, b"meta");
        disk.add_namespace(replica, META_NSID, &meta, uuid).await?;
    }
    if !has(DATA_NSID) {
        let uuid = Uuid::new_v5(&record.uuid, b"namespace");
        disk.add_namespace(replica, DATA_NSID, &lvols.data, uuid).await?;
    }
    if !found.is_listening {
        disk.add_listener(replica, address).await?;
    }
    Ok(keep.is_some_and(|host| found.hosts.contains(host)))
}

/// Ends and drains every session of a replica, and empties its allow-list.
pub(super) async fn drain_all(disk: &impl Disk, replica: &str, address: SocketAddr) -> Result<(), AgentError> {
    let found = disk.find_export(replica, address).await?;
    let found = found.ok_or_else(|| AgentError::Unavailable(format!("replica '{replica}' is not exported")))?;
    disk.drain(replica, found.hosts, None).await
}

/// Returns the nanoseconds for which a drained replica has completed no command. Returns 0 if the data plane cannot
/// tell, in which case the new engine waits for a full read lease (rule 16).
pub(super) async fn idle_ns(disk: &impl Disk, replica: &str) -> u64 {
    disk.idle_ns(replica).await.unwrap_or_else(|error| {
        tracing::warn!(replica, %error, "cannot read the replica's idle time; a failover waits for the full read lease");
        0
    })
}
