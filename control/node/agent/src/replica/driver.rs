//! The environment of a replica's owner on this node: the disk, the state files, the membership store and the hub.
//!
//! *Invariants.* The driver never changes the replica's record or the order of the owner's steps.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use addax_api::backing_image::image_of_copy;
use addax_api::name::volume_of_replica;
use addax_api::nqn::{engine_host_nqn, replica_nqn};
use addax_api::reason::DiskReason;
use addax_api::volume::Rollback;
use addax_owner::replica::{
    Access, DiskState, Driver, ExportState, ListedSnapshot, Lvol, Membership, Outage, Owner, OwnerState, belongs_to,
};
use addax_proto::engine_v1 as pb;
use addax_space::Request;
use engine_rpc::lvol::DamagedLvol;
use mirror_core::RecordError;
use mirror_core::format::Superblock;
use tokio::sync::watch;
use uuid::Uuid;

use super::clones::{self, SourceCheck};
use super::copies::{self, Transfer};
use super::findings::{Findings, describe_snapshot};
use super::permit::Permit;
use super::registry::{ReplicaContext, Replicas};
use super::{description, foreign, rollback};
use crate::disk::{self, ChecksumTable, Grant, Ledger, ReadyDisk, Usage};
use crate::error::{AgentError, blocking};
use crate::hub::Key;
use crate::membership_store::describe_rollback;
use crate::state::{
    self, BootFile, Described, ForeignLvol, ReplicaRecord, ReplicaSource, meta_lvol_name, snapshot_lvol_name,
};

/// The owner of a replica on this node.
pub(super) type ReplicaOwner = Owner<AgentDriver>;

pub(super) struct AgentDriver {
    pub(super) name: String,
    pub(super) disk: String,
    pub(super) disk_state: watch::Receiver<disk::DiskState>,
    pub(super) disk_usage: watch::Receiver<Arc<Usage>>,
    pub(super) context: ReplicaContext,
    /// All replicas of the node. The owner task itself must not wait for their calls.
    pub(super) replicas: Replicas,
    /// The origin of the owner's clock.
    started: Instant,
    /// The verification of the snapshot from which a linked clone is to be created.
    source_check: SourceCheck,
    /// The running comparison of the replica's checkpoint with the membership record. `checked` holds the last result.
    pub(super) check: Option<rollback::Check>,
    pub(super) checked: Option<Rollback>,
    pub(super) findings: Findings,
    /// The state of the checksums, as last reported.
    pub(super) integrity: Option<pb::ReplicaIntegrity>,
    /// The progress of flattening, and the [`ReadyDisk::opening`] to which it applies.
    pub(super) flatten: Option<(Uuid, pb::FlattenProgress)>,
}

impl AgentDriver {
    pub(super) fn new(name: &str, disk: &str, replicas: Replicas) -> Self {
        Self {
            name: name.to_owned(),
            disk: disk.to_owned(),
            disk_state: replicas.disks.state(disk),
            disk_usage: replicas.disks.usage(disk),
            context: replicas.context.clone(),
            replicas,
            started: Instant::now(),
            source_check: SourceCheck::NotStarted,
            check: None,
            checked: None,
            findings: Findings::default(),
            integrity: None,
            flatten: None,
        }
    }

    pub(super) fn checksum_table(&self) -> ChecksumTable {
        self.disk_usage.borrow().checksums.clone()
    }

    /// The reservations of the replica's disk.
    pub(super) fn ledger(&self) -> Ledger {
        self.replicas.disks.ledger(&self.disk)
    }

    /// Returns a test for whether a damaged lvol belongs to this replica.
    pub(super) fn owns(&self) -> impl Fn(&DamagedLvol) -> bool {
        let is_own = belongs_to(&self.name);
        move |lvol| lvol.name.as_deref().is_some_and(&is_own)
    }

    fn admission_file(&self) -> BootFile {
        self.context.boot_files.file(&format!("admission-{}", self.name))
    }

    /// Returns whether all data of a new replica with this source has checksums.
    fn starts_with_checksums(&self, source: Option<&ReplicaSource>) -> bool {
        let inherits = |source: &ReplicaSource| {
            let Some(holder) = &source.replica else { return true };
            let report = self.context.hub.replica(holder).and_then(|replica| replica.integrity);
            report.is_some_and(|report| report.checksums() == pb::ChecksumState::Active)
        };
        self.checksum_table() == ChecksumTable::Present && source.is_none_or(inherits)
    }

    /// Returns whether the disk has a volatile cache, and its boot ID. A disk that is no longer open counts as
    /// volatile, with an unknown ID.
    fn cache_and_boot_id(&self, state: &OwnerState<Transfer>) -> (bool, String) {
        match (state.export(), &*self.disk_state.borrow()) {
            (ExportState::Running { opening }, disk::DiskState::Ready(disk)) if *opening == disk.opening => {
                (disk.volatile, disk.instance(&self.context.machine))
            }
            _ => (true, String::new()),
        }
    }

    pub(super) fn describe(&self, state: &OwnerState<Transfer>) -> pb::Replica {
        let (volatile, boot_id) = self.cache_and_boot_id(state);
        let (phase, message, instance) = match state.export() {
            ExportState::Stopped => (pb::State::Stopped, String::new(), String::new()),
            ExportState::Waiting(reason) => (pb::State::Starting, reason.clone(), String::new()),
            // An engine fences a replica again only if this ID has changed, and its node may have joined with a new key.
            ExportState::Running { opening } if state.access() == Access::Revoked => {
                (pb::State::Running, String::new(), format!("{opening}-revoked"))
            }
            // Each opening of the disk can begin with an empty allow-list, even in the same data plane.
            ExportState::Running { opening } => (pb::State::Running, String::new(), opening.to_string()),
            ExportState::Damaged(reason) => (pb::State::Error, reason.clone(), String::new()),
        };
        let address = pb::Address {
            traddr: self.data_address().ip().to_string(),
            trsvcid: u32::from(self.data_address().port()),
            nqn: replica_nqn(&self.name),
        };
        let record = state.record();
        let listing = state.listing();
        let usage = self.disk_usage.borrow().clone();
        let snapshot = |listed: &ListedSnapshot| {
            let freed = usage.freed.get(&snapshot_lvol_name(&self.name, &listed.snapshot)).copied().unwrap_or_default();
            pb::ReplicaSnapshot {
                frees_bytes: freed.free.unsigned_abs(),
                releases_bytes: freed.promised.unsigned_abs(),
                ..describe_snapshot(&self.name, listed, self.findings.unrepaired(record))
            }
        };
        let snapshots = listing.snapshots.as_ref().map(|listed| listed.iter().map(snapshot).collect());
        let flatten = self.flatten.clone().filter(|(opening, _)| Some(*opening) == state.opening());
        pb::Replica {
            name: self.name.clone(),
            volume: record.map(|record| record.volume.clone()).unwrap_or_default(),
            disk: self.disk.clone(),
            size_bytes: record.map_or(0, |record| record.size),
            state: phase.into(),
            message,
            address: Some(address),
            fresh: record.is_some_and(ReplicaRecord::is_fresh),
            activated_epoch: record.map_or(0, |record| record.activated_epoch),
            activated_incarnation: record.and_then(|record| record.activated_incarnation.clone()).unwrap_or_default(),
            data_plane_incarnation: instance,
            allocated_bytes: record.and_then(|record| usage.allocated.get(record.data_name())).copied().unwrap_or(0),
            lineage: record.and_then(|record| record.lineage.clone()).unwrap_or_default(),
            volatile,
            boot_id,
            snapshots: snapshots.map(|snapshots| pb::ListReplicaSnapshotsResponse { snapshots }),
            retained_bytes: listing.retained_bytes,
            head: record.and_then(|record| record.head.clone()).unwrap_or_default(),
            head_parent: record.and_then(|record| record.head_parent.clone()).unwrap_or_default(),
            source_snapshot: record
                .and_then(ReplicaRecord::source_snapshot_id)
                .map(|uuid| uuid.to_string())
                .unwrap_or_default(),
            copying: state.copying.as_ref().map(copies::describe),
            flatten: flatten.map(|(_, progress)| progress),
            description: record.map(|record| record.description.clone().unwrap_or_default()),
            checked: self.checked.map(describe_rollback),
            facts: record.and_then(ReplicaRecord::reported_facts).unwrap_or_default(),
            idle_ns: 0,
            integrity: self.integrity.clone(),
            unreadable: self.findings.describe(&self.name, record),
            inconsistent: state.is_inconsistent(),
            corrupt_source: matches!(self.source_check, SourceCheck::Corrupt(_)),
        }
    }
}

impl Driver for AgentDriver {
    type Disk = ReadyDisk;
    type Grant = Grant;
    type Transfer = Transfer;
    type Permit = Permit;

    fn volume_of(replica: &str) -> Option<&str> {
        volume_of_replica(replica)
    }

    fn is_image(replica: &str) -> bool {
        image_of_copy(replica).is_some()
    }

    fn host_nqn(volume: &str, epoch: u64, instance: &str) -> String {
        engine_host_nqn(volume, epoch, instance)
    }

    fn check_permit(permit: &Permit, record: &ReplicaRecord, found: Option<&Superblock>) -> Result<(), AgentError> {
        permit.check(record, found)
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn new_uuid(&self) -> Uuid {
        Uuid::new_v4()
    }

    fn blank_record(&self, source: Option<&ReplicaSource>) -> ReplicaRecord {
        let created = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        ReplicaRecord { created, checksums_complete: self.starts_with_checksums(source), ..ReplicaRecord::default() }
    }

    fn data_address(&self) -> SocketAddr {
        self.context.plane.borrow().replica_address(self.context.data_address)
    }

    fn is_revoked(&self, key: &str) -> bool {
        self.replicas.revoked.borrow().contains(key)
    }

    fn publish(&self, state: &OwnerState<Transfer>) {
        // Do not publish a replica that was requested but never created.
        if let Some(record) = state.record().filter(|record| !record.deleted) {
            self.ledger().record(record);
            self.context.hub.set(Key::Replica(self.name.clone()), pb::event::Object::Replica(self.describe(state)));
        }
    }

    fn disk_state(&self) -> DiskState<ReadyDisk> {
        match self.disk_state.borrow().clone() {
            disk::DiskState::Ready(disk) => DiskState::Ready(disk),
            disk::DiskState::NotReady(cause) => {
                let outage = match cause.reason {
                    DiskReason::NotConfigured => Outage::Released,
                    _ if cause.lasting => Outage::Lasting,
                    _ => Outage::Transient,
                };
                DiskState::NotReady(outage, cause.message)
            }
        }
    }

    fn boot_id(&self, disk: &ReadyDisk) -> String {
        disk.instance(&self.context.machine)
    }

    fn may_fail_writes(&self) -> bool {
        self.replicas.disks.may_fail_writes(&self.disk)
    }

    fn measure_disk(&self) {
        self.replicas.disks.look(&self.disk);
    }

    fn unregister(&self) {
        self.replicas.disks.unregister(&self.disk, &self.name);
    }

    async fn admit(&self, disk: &ReadyDisk, request: Request<'_>) -> Result<Grant, AgentError> {
        self.ledger().admit(disk, request).await
    }

    async fn require_undamaged(&self, disk: &ReadyDisk, meta: Option<Uuid>) -> Result<(), AgentError> {
        let damaged = disk.damaged().await?;
        let is_own = self.owns();
        let mut found = damaged.iter().find(|lvol| is_own(lvol));
        if let Some(nameless) = damaged.iter().find(|lvol| lvol.name.is_none())
            && let Some(meta) = meta
            && disk.plane.client.find_bdev(&meta.to_string()).await?.is_none()
        {
            found = found.or(Some(nameless));
        }
        let Some(DamagedLvol { name, reason, .. }) = found else { return Ok(()) };
        let name = name.clone().unwrap_or_else(|| meta_lvol_name(&self.name));
        Err(AgentError::Damaged(format!(
            "the metadata of lvol {name} is damaged: {reason}; see `addax disk show {} {}`",
            self.context.node, self.disk
        )))
    }

    async fn delete_damaged(&self, disk: &ReadyDisk) -> Result<(), AgentError> {
        disk.delete_damaged(self.owns()).await
    }

    /// An exited data plane has no export. An unreachable one may still have the export and its sessions.
    async fn unexport(&self) -> Result<(), AgentError> {
        let status = self.context.plane.borrow().clone();
        match status.plane {
            Some(plane) => Ok(plane.client.nvmf_delete_subsystem(&replica_nqn(&self.name)).await?),
            None if status.ended => Ok(()),
            None => {
                let text = format!("the data plane cannot be reached, and may export replica '{}'", self.name);
                Err(AgentError::Unavailable(format!("{text}: {}", status.reason)))
            }
        }
    }

    async fn clone_source(&mut self, disk: &ReadyDisk, source: &ReplicaSource) -> Result<Uuid, AgentError> {
        self.source_check.verify(&self.replicas, disk, source).await?;
        // A snapshot with a second guaranteed clone can no longer be dropped.
        let holder = source.replica.as_deref().unwrap_or_default();
        let _grant = self.admit(disk, Request::Keep(holder, &snapshot_lvol_name(holder, &source.snapshot))).await?;
        clones::clone_lvol(&self.name, disk, source).await
    }

    fn is_verifying_source(&self) -> bool {
        matches!(self.source_check, SourceCheck::Running(_))
    }

    async fn plan_adoption(disk: &ReadyDisk, record: ReplicaRecord, name: &str) -> Result<ReplicaRecord, AgentError> {
        foreign::plan(disk, record, name).await
    }

    async fn adopt(disk: &ReadyDisk, record: &ReplicaRecord, lvol: &ForeignLvol) -> Result<(), AgentError> {
        foreign::take_over(disk, record, lvol).await
    }

    fn describe_derived(record: &mut ReplicaRecord) {
        description::describe_source(record);
    }

    async fn describe_snapshots(
        disk: &ReadyDisk,
        record: &mut ReplicaRecord,
        lvols: &[Lvol],
    ) -> Result<(), AgentError> {
        description::describe_unknown_snapshots(disk, record, lvols).await
    }

    fn check_rollback(&mut self, restored: Option<(Arc<ReadyDisk>, ReplicaRecord)>) {
        let membership_store = self.context.membership_store.clone();
        self.check = restored.and_then(|(disk, record)| rollback::start(membership_store, disk, record));
        self.checked = None;
    }

    async fn cached_record(&self) -> Option<ReplicaRecord> {
        let directory = self.context.directory.clone();
        let name = self.name.clone();
        blocking(move || state::cached_replica(&directory, &name)).await.ok().flatten()
    }

    async fn cache_record(&self, record: ReplicaRecord) -> Result<(), AgentError> {
        let directory = self.context.directory.clone();
        Ok(blocking(move || state::cache_replica(&directory, &record)).await??)
    }

    async fn remove_cached_record(&self) -> Result<(), AgentError> {
        let directory = self.context.directory.clone();
        let name = self.name.clone();
        Ok(blocking(move || state::remove_replica(&directory, &name)).await??)
    }

    async fn admission(&self) -> Option<String> {
        self.admission_file().read().await
    }

    async fn set_admission(&self, admission: Option<String>) -> Result<(), AgentError> {
        self.admission_file().put(admission.as_ref()).await
    }

    async fn read_membership(&self, volume: &str, deadline: Option<Duration>) -> Membership {
        let store = &self.context.membership_store;
        let read = async { tokio::join!(store.read(volume), store.placement(&self.name)) };
        let Some(deadline) = deadline else { return read.await };
        let unavailable = (Err(RecordError::Unavailable), Err(RecordError::Unavailable));
        tokio::time::timeout(deadline, read).await.unwrap_or(unavailable)
    }
}
