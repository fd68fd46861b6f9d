//! The interface through which the replica owner observes and changes its environment.
//!
//! A [`Disk`] is one opening of an lvstore in one data-plane process. The [`Driver`] provides everything else: the clock,
//! the state files, the membership store and the space accounting.
//!
//! *Invariants.* Every method completes within a deadline. No method calls back into the owner.
//!
//! *Failures.* After [`Reason::Unknown`], a call may or may not have taken effect.
#![allow(async_fn_in_trait, reason = "the agent's futures are `Send`, and those of the simulator are not")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use addax_space::{DropRank, Request};
use mirror_core::format::Superblock;
use mirror_core::{Config, RecordError};
use serde::Deserialize;
use uuid::Uuid;

use super::record::{ForeignLvol, ReplicaRecord, ReplicaSource};
use super::state::OwnerState;
use crate::error::AgentError;

/// Why a call to the data plane has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The object does not exist.
    NotFound,
    /// The object to create already exists.
    Exists,
    /// The object is busy with another operation.
    Busy,
    /// The disk is full.
    NoSpace,
    /// A copy has met an unreadable block.
    Unreadable,
    /// The data plane has returned another error.
    Rejected,
    /// No valid response has arrived.
    Unknown,
}

/// A failed call to the data plane.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{error}")]
pub struct CallError {
    /// The reason, on which the owner may branch.
    pub reason: Reason,
    /// The error that the owner's caller receives.
    pub error: AgentError,
}

impl From<CallError> for AgentError {
    fn from(failed: CallError) -> Self {
        failed.error
    }
}

/// An lvol.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Lvol {
    /// Its UUID, which is the name of its device too.
    pub uuid: Uuid,
    /// Its name within its lvstore.
    pub name: String,
    /// Whether it is a snapshot.
    #[serde(default)]
    pub is_snapshot: bool,
    /// Number of clusters allocated to this lvol.
    #[serde(default)]
    pub num_allocated_clusters: u64,
    /// The first byte ranges that are marked as lost, or in which a read has failed.
    #[serde(default, rename = "addax_suspected")]
    pub suspected: Vec<Range<u64>>,
    /// The number of its [`DropRank`], if it is droppable.
    #[serde(default, rename = "addax_drop_rank")]
    pub drop_rank: Option<u8>,
    /// Whether its content is undefined, because it is being dropped.
    #[serde(default, rename = "addax_dropped")]
    pub is_dropped: bool,
    /// Its lvstore.
    pub lvs: LvolStore,
}

/// The lvstore of an lvol.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct LvolStore {
    /// Its UUID.
    pub uuid: Uuid,
}

/// The parent and children of an lvol, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct LvolRelatives {
    /// The parent snapshot.
    pub base_snapshot: Option<String>,
    /// The children.
    pub clones: Vec<String>,
    /// Whether its parent is a device outside the lvstore.
    pub esnap_clone: bool,
    /// Its own size in bytes.
    #[serde(skip)]
    pub size: u64,
}

/// The block device of an lvol.
#[derive(Clone, Debug)]
pub struct Bdev {
    /// Its UUID, as the data plane reports it.
    pub uuid: String,
    /// Size in bytes.
    pub size: u64,
}

/// The NVMe-oF subsystem that exports a replica.
#[derive(Clone, Debug)]
pub struct Subsystem {
    /// The NQNs of the hosts that may connect.
    pub hosts: BTreeSet<String>,
    /// The bdev name of each namespace, by NSID.
    pub namespaces: BTreeMap<u32, String>,
    /// Whether it listens at the requested address.
    pub is_listening: bool,
}

/// The properties of one opening of an lvstore.
#[derive(Clone, Copy, Debug)]
pub struct DiskInfo {
    /// UUID of the lvstore.
    pub store: Uuid,
    /// Changes each time the lvstore is opened, which invalidates earlier bdevs and exports.
    pub opening: Uuid,
    /// Cluster size in bytes.
    pub cluster_bytes: u64,
    /// Block size of the lvols, in bytes.
    pub block_bytes: u32,
    /// Whether the lvstore had a checksum table when it was opened.
    pub had_checksums: bool,
    /// Whether the data plane supports droppable lvols. No call may give an lvol a rank otherwise.
    pub can_drop: bool,
}

/// An open lvstore, and the NVMe-oF target of its data plane. A `&str` names an lvol by its alias or its UUID.
pub trait Disk {
    /// The keys with which an engine must authenticate.
    type Keys;

    /// Returns the properties of this opening.
    fn info(&self) -> DiskInfo;
    /// Returns the name by which the data plane knows an lvol.
    fn lvol_alias(&self, name: &str) -> String;

    /// Lists the lvols.
    async fn lvols(&self) -> Result<Vec<Lvol>, CallError>;
    /// Returns the bdev of an lvol, if it exists.
    async fn find_bdev(&self, lvol: &str) -> Result<Option<Bdev>, CallError>;
    /// Returns the parent and children of an existing lvol.
    async fn relatives_of(&self, lvol: &str) -> Result<LvolRelatives, CallError>;
    /// Creates a thin-provisioned lvol.
    async fn create_lvol(&self, name: &str, size_mib: u64) -> Result<Uuid, CallError>;
    /// Takes a snapshot of an lvol, which becomes a clone of it.
    async fn snapshot_lvol(&self, lvol: &str, name: &str, rank: Option<DropRank>) -> Result<Uuid, CallError>;
    /// Clones a snapshot.
    async fn clone_lvol(&self, snapshot: &str, name: &str, rank: Option<DropRank>) -> Result<Uuid, CallError>;
    /// Makes an lvol droppable or guaranteed. Fails with [`Reason::NotFound`] if it has been dropped.
    async fn set_drop_rank(&self, lvol: &str, rank: Option<DropRank>) -> Result<(), CallError>;
    /// Expands or shrinks an lvol.
    async fn resize_lvol(&self, lvol: &str, size_mib: u64) -> Result<(), CallError>;
    /// Deletes an lvol, if it exists.
    async fn delete_lvol(&self, lvol: &str) -> Result<(), CallError>;
    /// Copies at most `max` of the clusters that a deletion would copy. Returns the cluster at which to continue.
    async fn prepare_delete(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, CallError>;
    /// Abandons the content of a snapshot, which makes its deletion cheaper.
    async fn abandon(&self, lvol: &str) -> Result<(), CallError>;
    /// Disables the checksums of an lvol.
    async fn disable_checksums(&self, lvol: &Uuid) -> Result<(), CallError>;
    /// Allocates the first `bytes` of a new lvol, as zeroes.
    async fn preallocate(&self, lvol: &Uuid, bytes: u64) -> Result<(), CallError>;
    /// Returns the label of an lvol, which is empty if there is none.
    async fn label(&self, lvol: &Uuid) -> Result<String, CallError>;
    /// Replaces the label of an lvol durably.
    async fn set_label(&self, lvol: &Uuid, label: &str) -> Result<(), CallError>;
    /// Reads the first blocks of a meta lvol.
    async fn read_metadata(&self, lvol: &Uuid, blocks: u32) -> Result<Vec<u8>, CallError>;
    /// Returns the number of completed commands that may have changed an lvol.
    async fn write_count(&self, lvol: &Uuid) -> Result<u64, CallError>;

    /// Returns the subsystem of a replica, if it exists.
    async fn find_export(&self, replica: &str, address: SocketAddr) -> Result<Option<Subsystem>, CallError>;
    /// Creates the subsystem of a replica without hosts. Its serial number is derived from `uuid`.
    async fn create_export(&self, replica: &str, uuid: &Uuid, max_namespaces: u32) -> Result<(), CallError>;
    /// Adds an lvol to that subsystem as a namespace with the given UUID.
    async fn add_namespace(&self, replica: &str, nsid: u32, lvol: &Uuid, uuid: Uuid) -> Result<(), CallError>;
    /// Adds a listener to that subsystem.
    async fn add_listener(&self, replica: &str, address: SocketAddr) -> Result<(), CallError>;
    /// Adds a host to the allow-list of that subsystem.
    async fn add_host(&self, replica: &str, host: &str, keys: &Self::Keys) -> Result<(), AgentError>;
    /// Removes `hosts` other than `keep` from the allow-list, and waits until only `keep` has sessions or queue pairs.
    async fn drain(&self, replica: &str, hosts: BTreeSet<String>, keep: Option<&str>) -> Result<(), AgentError>;
    /// Returns the nanoseconds for which that subsystem has completed no command.
    async fn idle_ns(&self, replica: &str) -> Result<u64, CallError>;
    /// Deletes that subsystem and ends its sessions, if it exists.
    async fn delete_export(&self, replica: &str) -> Result<(), CallError>;
    /// Deletes the subsystem through which a replica receives a snapshot, if it exists.
    async fn delete_copy_export(&self, replica: &str) -> Result<(), CallError>;
}

/// The availability of a replica's disk.
#[derive(Debug)]
pub enum DiskState<T> {
    /// The lvstore is open.
    Ready(Arc<T>),
    /// The disk is unavailable. The text gives the reason.
    NotReady(Outage, String),
}

/// The kind of a disk's outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The disk returns without intervention, as after a restart of the data plane.
    Transient,
    /// The disk is missing or was replaced.
    Lasting,
    /// The disk was removed from this node with the replica on it.
    Released,
}

/// The membership record of a volume, and the node and disk that the Replica object names.
pub type Membership = (Result<Config, RecordError>, Result<(String, String), RecordError>);

/// The environment of one replica's owner.
pub trait Driver {
    /// An open lvstore.
    type Disk: Disk;
    /// Space that an operation may allocate until the grant is dropped.
    type Grant;
    /// A running snapshot copy. Dropping it aborts the copy.
    type Transfer;
    /// The membership record on which a caller bases a deletion.
    type Permit;

    /// Returns the volume of a replica, or `None` if the name is not that of a replica.
    fn volume_of(replica: &str) -> Option<&str>;
    /// Returns whether a replica holds a backing image.
    fn is_image(replica: &str) -> bool;
    /// Returns the host NQN of an engine.
    fn host_nqn(volume: &str, epoch: u64, instance: &str) -> String;
    /// Checks that a replica's data may be deleted (safe deletion, rule 22).
    fn check_permit(
        permit: &Self::Permit,
        record: &ReplicaRecord,
        found: Option<&Superblock>,
    ) -> Result<(), AgentError>;

    /// Returns the time on a monotonic clock.
    fn now(&self) -> Duration;
    /// Returns a new, unique UUID.
    fn new_uuid(&self) -> Uuid;
    /// Returns an empty record with the creation time and the checksum state of a new replica.
    fn blank_record(&self, source: Option<&ReplicaSource>) -> ReplicaRecord;
    /// Returns the address at which the data plane serves replicas.
    fn data_address(&self) -> SocketAddr;
    /// Returns whether the node with this public key was revoked.
    fn is_revoked(&self, key: &str) -> bool;
    /// Reports the state of the replica.
    fn publish(&self, state: &OwnerState<Self::Transfer>);

    /// Returns the current state of the disk.
    fn disk_state(&self) -> DiskState<Self::Disk>;
    /// Returns an ID that changes whenever the disk may have lost unflushed writes (acknowledgement, rule 1).
    fn boot_id(&self, disk: &Self::Disk) -> String;
    /// Returns whether the disk is known to fail writes.
    fn may_fail_writes(&self) -> bool;
    /// Schedules a measurement of the disk after the replica's space usage has changed.
    fn measure_disk(&self);
    /// Allows the removal of the disk although the replica is on it.
    fn unregister(&self);
    /// Grants space, or fails with [`AgentError::NoSpace`].
    async fn admit(&self, disk: &Self::Disk, request: Request<'_>) -> Result<Self::Grant, AgentError>;
    /// Fails if an lvol of the replica is damaged. `meta` is its meta lvol, whose name may be lost too.
    async fn require_undamaged(&self, disk: &Self::Disk, meta: Option<Uuid>) -> Result<(), AgentError>;
    /// Deletes the damaged lvols of the replica.
    async fn delete_damaged(&self, disk: &Self::Disk) -> Result<(), AgentError>;
    /// Removes the export, even while the disk is unavailable. Fails if the export may still exist.
    async fn unexport(&self) -> Result<(), AgentError>;
    /// Verifies the snapshot of another replica on the disk, and clones it as this replica's data lvol.
    async fn clone_source(&mut self, disk: &Self::Disk, source: &ReplicaSource) -> Result<Uuid, AgentError>;
    /// Returns whether [`Self::clone_source`] fails only because the verification is still running.
    fn is_verifying_source(&self) -> bool;

    /// Completes the record of a new replica that adopts the unmanaged lvol `name`. The disk is not changed.
    async fn plan_adoption(disk: &Self::Disk, record: ReplicaRecord, name: &str) -> Result<ReplicaRecord, AgentError>;
    /// Renames the adopted lvol and its snapshots, so that they belong to the replica.
    async fn adopt(disk: &Self::Disk, record: &ReplicaRecord, lvol: &ForeignLvol) -> Result<(), AgentError>;
    /// Completes the volume description of a record that was derived from the lvols.
    fn describe_derived(record: &mut ReplicaRecord);
    /// Adds unlisted snapshot lvols to the volume description of a restored record.
    async fn describe_snapshots(
        disk: &Self::Disk,
        record: &mut ReplicaRecord,
        lvols: &[Lvol],
    ) -> Result<(), AgentError>;
    /// Starts comparing a restored record with the membership record (rollback detection, rule 24), and abandons an
    /// earlier comparison.
    fn check_rollback(&mut self, restored: Option<(Arc<Self::Disk>, ReplicaRecord)>);

    /// Reads the cached record.
    async fn cached_record(&self) -> Option<ReplicaRecord>;
    /// Replaces the cached record durably.
    async fn cache_record(&self, record: ReplicaRecord) -> Result<(), AgentError>;
    /// Removes the cached record.
    async fn remove_cached_record(&self) -> Result<(), AgentError>;
    /// Reads the admission file, which is absent after a reboot.
    async fn admission(&self) -> Option<String>;
    /// Replaces or removes the admission file.
    async fn set_admission(&self, admission: Option<String>) -> Result<(), AgentError>;
    /// Reads from the membership store. After `deadline`, both results are [`RecordError::Unavailable`].
    async fn read_membership(&self, volume: &str, deadline: Option<Duration>) -> Membership;
}
