//! The volume replicas on this node.
//!
//! [`Replicas`] discovers the replicas on each disk that is opened, and gives each an owner task. That task runs
//! [`addax_owner::replica`], which decides every change to the replica's record, lvols and export. Calls for one replica
//! therefore never run concurrently, and calls for different replicas never wait for each other.
//!
//! Each module imports only from the layers below it:
//!
//! 1. `owner` is the task.
//! 2. `checksums`, `flatten` and `tree` are its background work.
//! 3. `driver` and `lvstore` perform the I/O that the owner requests.
//! 4. `copies`, `repair`, `allocations`, `clones` and `peers` work with other replicas.
//! 5. `registry` and `commands` pass calls to the tasks.
//! 6. The remaining modules have no state of the node.
//!
//! *Invariants.* Replica names are unique on a node. Every call has a deadline. No host can connect to a replica until
//! it has admitted an engine (single session, rule 13; engine identity, rule 14).
//!
//! *Failures.* [`AgentError`]. A replica with damaged lvols also has an owner. It is listed with its error and can be
//! deleted, but cannot be started.

mod allocations;
mod channels;
mod checksums;
mod clones;
mod commands;
mod copies;
mod description;
mod driver;
mod export;
mod findings;
mod flatten;
mod foreign;
mod lvstore;
mod owner;
mod peers;
mod permit;
mod registry;
mod repair;
mod requests;
mod rollback;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use addax_api::name;
pub use addax_owner::replica::{DesiredHead, HeadRequest, SnapshotRequest};
use addax_owner::replica::{DesiredReplica, replica_names};
use addax_proto::engine_v1 as pb;
use tokio::sync::{Semaphore, mpsc, watch};
use uuid::Uuid;

pub use crate::declarations::Holder;
use crate::disk::{Disks, ReadyDisk};
use crate::error::{AgentError, blocking};
use crate::hub::Key;
use crate::state;
use commands::{Command, Handle, call_owner};
pub use export::DRAIN_DEADLINE;
pub(crate) use export::{serial, wait_drained};
use owner::OwnerTask;
pub use peers::Peers;
pub use permit::Permit;
pub use registry::{ReplicaContext, Replicas};
pub use repair::Repairer;
pub(crate) use requests::check_size;
pub use requests::{CopyRequest, PartRequest, Promotion};
use requests::{check_name, invalid};

/// Maximum number of queued calls per replica.
const QUEUE_MAX: usize = 16;
/// Delay before a disk is searched again after a search has failed.
const SEARCH_RETRY: Duration = Duration::from_secs(2);

impl Replicas {
    /// Starts an owner for each cached replica of a declared disk, and from then on for each replica that is found on a
    /// disk.
    ///
    /// # Errors
    /// [`AgentError::Internal`] when the runtime is shutting down.
    pub async fn open(disks: Disks, context: ReplicaContext) -> Result<Self, AgentError> {
        let directory = context.directory.clone();
        let replicas = Self {
            disks,
            context,
            owners: Arc::default(),
            copy_permit: Arc::new(Semaphore::new(1)),
            cluster: Arc::default(),
            comparisons: Arc::default(),
            scan_permits: Arc::default(),
            repair_waits: Arc::default(),
            revoked: watch::Sender::new(BTreeSet::new()),
        };
        for record in blocking(move || state::cached_replicas(&directory)).await? {
            if check_name("name", &record.replica).is_ok() && replicas.owner_on(&record.replica, &record.disk).is_ok() {
                replicas.disks.look(&record.disk);
            }
        }
        tokio::spawn(replicas.context.shutdown.clone().run_until_cancelled_owned(replicas.clone().discover()));
        Ok(replicas)
    }

    /// Searches a disk for replicas each time the disk is opened (self-describing disks, rule 25).
    async fn discover(self) {
        let mut openings = self.disks.openings();
        let mut searched: BTreeMap<String, Uuid> = BTreeMap::new();
        loop {
            let mut failed = false;
            for (name, disk) in self.disks.ready() {
                if searched.get(&name) == Some(&disk.opening) {
                    continue;
                }
                match self.search(&name, &disk).await {
                    Ok(()) => drop(searched.insert(name, disk.opening)),
                    Err(error) => {
                        tracing::warn!(disk = name, %error, "not all replicas on the disk are available yet");
                        failed = true;
                    }
                }
            }
            tokio::select! {
                changed = openings.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(SEARCH_RETRY), if failed => {}
            }
        }
    }

    async fn search(&self, name: &str, disk: &ReadyDisk) -> Result<(), AgentError> {
        let lvols = disk.plane.client.lvols_of(&disk.store).await?;
        let mut outcome = Ok(());
        for replica in replica_names(&lvols, name::volume_of_replica) {
            if self.owner(&replica).is_ok_and(|handle| handle.disk == name) {
                continue;
            }
            let found = async { call_owner(&self.owner_on(&replica, name)?, |reply| Command::Find { reply }).await };
            outcome = found.await.and(outcome);
        }
        self.disks.look(name);
        outcome
    }

    /// Creates and exports a replica, or expands an existing one.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn start(&self, request: pb::StartReplicaRequest) -> Result<pb::Replica, AgentError> {
        check_name("name", &request.name)?;
        name::validate_volume_name(&request.volume).map_err(|error| invalid("volume", &request.volume, error))?;
        check_size(request.size_bytes)?;
        let source = request.source.map(clones::parse).transpose()?;
        let known = self.has(&request.name);
        if !known && request.name.ends_with(state::META_SUFFIX) {
            let allowed = format!("names that end in '{}' are reserved for metadata areas", state::META_SUFFIX);
            return Err(invalid("name", &request.name, allowed));
        }
        let handle = self.owner_on(&request.name, &request.disk)?;
        let pb::StartReplicaRequest { volume, size_bytes: size, create, adopt_lvol, standby, snapshot_bytes, .. } =
            request;
        let desired = DesiredReplica { volume, size, source, adopt_lvol, standby, snapshot_bytes };
        // If no replica is created, the owner task frees the name. This function cannot do that, because it may be
        // cancelled before the response arrives.
        call_owner(&handle, |reply| Command::Start { desired, create, reply }).await
    }

    /// Deletes a replica and its data unconditionally. Succeeds if the replica does not exist.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn delete(&self, name: &str, disk: &str) -> Result<(), AgentError> {
        self.delete_by(name, disk, None).await
    }

    /// Deletes a replica and its data. If `permit` is given, its membership record must be newer than the replica's
    /// superblock and admitted epoch. Succeeds if the replica does not exist.
    ///
    /// # Errors
    /// [`AgentError::Forbidden`] if the replica is at least as recent as the record.
    pub async fn delete_by(&self, name: &str, disk: &str, permit: Option<Permit>) -> Result<(), AgentError> {
        check_name("name", name)?;
        let handle = match self.owner_on(name, disk) {
            Err(AgentError::NotFound { .. }) => return Ok(()),
            handle => handle?,
        };
        call_owner(&handle, |reply| Command::Delete { permit, reply }).await?;
        self.context.hub.remove(Key::Replica(name.to_owned()));
        Ok(())
    }

    /// Starts copying a snapshot that the replica missed or is initialized from. The copy continues in the background.
    ///
    /// # Errors
    /// [`AgentError::Unavailable`] while another snapshot is being copied.
    pub async fn copy_snapshot(&self, name: &str, request: CopyRequest, peers: Peers) -> Result<(), AgentError> {
        check_size(request.size)?;
        if request.holders.is_empty() {
            return Err(invalid("holders", "", "at least one replica that has the snapshot is required"));
        }
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Copy { request, channels: peers.channels, reply }).await
    }

    /// Returns the owner task of a replica on the given disk. Starts a new task if the name is not in use.
    fn owner_on(&self, name: &str, disk: &str) -> Result<Handle, AgentError> {
        let mut owners = self.lock();
        if let Some(handle) = owners.get(name).filter(|handle| !handle.commands.is_closed()) {
            if handle.disk != disk {
                let text = format!("replica '{name}' is on disk '{}', not on '{disk}'", handle.disk);
                return Err(AgentError::Exists(text));
            }
            return Ok(handle.clone());
        }
        // From here on the disk cannot be removed, unless its replicas are released.
        self.disks.register(disk, name)?;
        owners.retain(|_, handle| !handle.commands.is_closed());
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        let owner = OwnerTask::new(name, disk, self.clone());
        tokio::spawn(owner.run(queue));
        let handle = Handle { disk: disk.to_owned(), commands };
        owners.insert(name.to_owned(), handle.clone());
        Ok(handle)
    }
}

#[cfg(test)]
mod tests;
