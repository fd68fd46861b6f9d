//! The volume replicas on this node.
//!
//! [`Replicas`] discovers the replicas on each disk that is opened, and gives each an owner task (see `owner`). Only
//! that task changes the replica's record, lvols and export. Calls go through the owner, so calls for one replica never
//! run concurrently, and calls for different replicas never wait for each other.
//!
//! *Invariants.* Replica names are unique on a node. Every call has a deadline. No host can connect to a replica until
//! it has admitted an engine (session rules 13 and 14).
//!
//! *Failures.* [`AgentError`]. A replica with damaged lvols also has an owner. It is listed with its error and can be
//! deleted, but cannot be started.

mod allocations;
mod chains;
mod checksums;
mod clones;
mod copies;
mod export;
mod fallback;
mod flatten;
mod foreign;
mod grow;
mod heads;
mod label;
mod merge;
mod owner;
mod peers;
mod permit;
mod repair;
mod restore;
mod retained;
mod rollback;
mod snapshots;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use addax_api::description::DESCRIPTION_BYTES_MAX;
use addax_api::facts::VolumeFacts;
use addax_api::{name, nqn};
use addax_credentials::tls::TlsFiles;
use addax_proto::engine_v1 as pb;
use mirror_core::{HeadId, SnapshotId};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::declarations::Declarations;
pub use crate::declarations::Holder;
use crate::disk::{Disks, MIB, ReadyDisk};
use crate::error::{AgentError, blocking};
use crate::extents::append_clusters;
use crate::hub::{Hub, Key};
use crate::job_export::JobExport;
use crate::keys::Keys;
use crate::machine::Machine;
use crate::membership_store::MembershipStore;
use crate::state::{self, ReplicaSource};
use crate::supervise::PlaneStatus;
use chains::Located;
pub use copies::{Copier, CopyRequest, PartRequest};
pub(crate) use export::{serial, wait_drained};
use owner::{Command, ReplicaOwner};
pub use peers::Peers;
pub use permit::Permit;
pub use repair::Repairer;

/// Maximum number of queued calls per replica.
const QUEUE_MAX: usize = 16;
/// Deadline of a call. Fencing may have to drain sessions first.
const CALL_DEADLINE: Duration = Duration::from_secs(40);
/// Delay before a disk is searched again after a search has failed.
const SEARCH_RETRY: Duration = Duration::from_secs(2);
/// Maximum size of the facts as JSON. They share the replica label with the description.
const FACTS_BYTES_MAX: usize = 96 << 10;
/// How long draining old sessions may take.
pub const DRAIN_DEADLINE: Duration = Duration::from_secs(15);

/// State shared by the owner tasks of all replicas.
#[derive(Clone, Debug)]
pub struct ReplicaContext {
    /// Name of the node.
    pub node: String,
    /// The membership store, against which restored fencing state is checked.
    pub membership_store: Arc<dyn MembershipStore>,
    /// Directory of the cached replica records.
    pub directory: PathBuf,
    /// Holds the engine that each replica has admitted during this boot.
    pub boot_files: state::BootFiles,
    /// The data plane.
    pub plane: watch::Receiver<PlaneStatus>,
    /// The hub to which changes are published.
    pub hub: Hub,
    /// NVMe/TCP listen address of the data plane.
    pub data_address: SocketAddr,
    /// This machine, whose boot ID the replicas report.
    pub machine: Machine,
    /// Stops the owner tasks.
    pub shutdown: CancellationToken,
}

/// A request to fence a replica and admit a new engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promotion {
    /// The volume.
    pub volume: String,
    /// The epoch.
    pub epoch: u64,
    /// The engine instance.
    pub instance: String,
    /// The lineage.
    pub lineage: String,
    /// The boot ID that the replica must have, if set (acknowledgement, rule 1).
    pub expected: Option<String>,
    /// The head to serve from now on. `None` keeps the current head.
    pub head: Option<DesiredHead>,
    /// Keys with which the engine must authenticate.
    pub keys: Keys,
}

/// The head that a fenced replica must serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredHead {
    /// The head in the membership record. Empty if the volume was never reverted.
    pub head: String,
    /// The head's parent snapshot. Empty if the volume was never reverted.
    pub of: String,
    /// Whether the membership record lists the replica as in sync.
    pub member: bool,
}

/// An engine's request to prepare a head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeadRequest {
    /// ID of the head.
    pub head: Uuid,
    /// The head's parent snapshot.
    pub snapshot: Uuid,
    /// The engine's epoch.
    pub epoch: u64,
    /// The engine's instance.
    pub instance: String,
}

/// Desired state of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DesiredReplica {
    volume: String,
    size: u64,
    /// The snapshot from which the data is initialized. `None` for an empty replica.
    source: Option<ReplicaSource>,
    /// Name of the unmanaged lvol to adopt as the replica's data, or an empty string if there is none.
    adopt_lvol: String,
    /// Whether a new replica also reserves space for the restore point of a standby volume.
    standby: bool,
}

/// An engine's request to take a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRequest {
    /// ID of the snapshot.
    pub snapshot: Uuid,
    /// The engine's epoch.
    pub epoch: u64,
    /// The engine's instance.
    pub instance: String,
}

#[derive(Clone, Debug)]
struct Handle {
    disk: String,
    commands: mpsc::Sender<Command>,
}

/// The replicas of this node; cheap to clone.
#[derive(Clone, Debug)]
pub struct Replicas {
    disks: Disks,
    context: ReplicaContext,
    owners: Arc<Mutex<BTreeMap<String, Handle>>>,
    /// Permit that allows one snapshot copy at a time.
    copy_permit: Arc<Semaphore>,
    /// The API, and the certificates for other agents. Only tests run without them.
    cluster: Arc<OnceLock<(Declarations, Option<TlsFiles>)>>,
    comparisons: Arc<allocations::Recent>,
    scan_permits: Arc<checksums::Permits>,
    repair_waits: Arc<repair::Waits>,
    /// The public keys of revoked nodes.
    revoked: watch::Sender<BTreeSet<String>>,
}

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

    /// Searches a disk for replicas each time the disk is opened (rule 25).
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
        for replica in restore::replica_names(&lvols) {
            if self.owner(&replica).is_ok_and(|handle| handle.disk == name) {
                continue;
            }
            let found = async { call_owner(&self.owner_on(&replica, name)?, |reply| Command::Find { reply }).await };
            outcome = found.await.and(outcome);
        }
        self.disks.look(name);
        outcome
    }

    /// Whether a replica of that name is on this node.
    pub fn has(&self, name: &str) -> bool {
        self.lock().get(name).is_some_and(|handle| !handle.commands.is_closed())
    }

    /// All replicas.
    pub fn list(&self) -> Vec<pb::Replica> {
        let names: Vec<String> = self.lock().keys().cloned().collect();
        names.iter().filter_map(|name| self.context.hub.replica(name)).collect()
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
        let pb::StartReplicaRequest { volume, size_bytes: size, create, adopt_lvol, standby, .. } = request;
        let desired = DesiredReplica { volume, size, source, adopt_lvol, standby };
        // If no replica is created, the owner task frees the name. This function cannot do that, because it may be
        // cancelled before the response arrives.
        call_owner(&handle, |reply| Command::Start { desired, create, reply }).await
    }

    /// Stores the description of a replica's volume in the replica label.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn set_description(&self, name: &str, description: String) -> Result<pb::Replica, AgentError> {
        if description.len() > DESCRIPTION_BYTES_MAX {
            let allowed = format!("at most {DESCRIPTION_BYTES_MAX} bytes are allowed");
            return Err(invalid("description", &format!("{} bytes", description.len()), allowed));
        }
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Describe { description, reply }).await
    }

    /// Starts or cancels flattening a replica. Flattening continues in the background.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn flatten(&self, name: &str, cancel: bool) -> Result<pb::Replica, AgentError> {
        let handle = self.owner(name)?;
        let copy_permit = self.copy_permit.clone();
        call_owner(&handle, |reply| Command::Flatten { cancel, copy_permit, reply }).await
    }

    /// Enables the comparison and the repair of snapshots, which need the API and the agents of other nodes.
    pub(crate) fn enable_verification(&self, declarations: Declarations, tls: Option<TlsFiles>) {
        self.cluster.get_or_init(|| (declarations, tls));
    }

    /// Starts verifying the snapshots of a replica. The verification continues in the background.
    pub(crate) async fn verify(&self, request: pb::VerifyReplicaRequest) -> Result<pb::Replica, AgentError> {
        let pb::VerifyReplicaRequest { name, id, bytes_per_second } = request;
        if id.is_empty() || id.len() > 64 {
            return Err(invalid("id", &id, "1 to 64 bytes are allowed"));
        }
        call_owner(&self.owner(&name)?, |reply| Command::Verify { id, bytes_per_second, reply }).await
    }

    /// Removes a replica's export.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn stop(&self, name: &str) -> Result<(), AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Stop { reply }).await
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

    /// Fences older engines and admits a new one; see `ActivateReplica` in `engine.proto`.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn promote(&self, name: &str, promotion: Promotion) -> Result<pb::Replica, AgentError> {
        self.promote_by(name, promotion, None).await
    }

    /// Sets the public keys of the revoked nodes. A replica that has admitted an engine of one of them ends its session, and
    /// admits no host until it is fenced again.
    pub(crate) fn set_revoked(&self, keys: BTreeSet<String>) {
        self.revoked.send_replace(keys);
    }

    /// Like [`Self::promote`], for the node whose public key is `caller`.
    pub(crate) async fn promote_by(
        &self,
        name: &str,
        promotion: Promotion,
        caller: Option<String>,
    ) -> Result<pb::Replica, AgentError> {
        if promotion.epoch == 0 {
            return Err(invalid("epoch", "0", "epochs count from 1"));
        }
        if promotion.instance.is_empty() || promotion.instance.contains(':') || promotion.instance.len() > 64 {
            return Err(invalid(
                "engine_incarnation",
                &promotion.instance,
                "1 to 64 characters without ':' are allowed",
            ));
        }
        if promotion.lineage.is_empty() || promotion.lineage.len() > 64 {
            return Err(invalid("lineage", &promotion.lineage, "1 to 64 characters are allowed"));
        }
        if let Some(desired) = promotion.head.as_ref().filter(|desired| !desired.head.is_empty()) {
            HeadId::new(&desired.head).map_err(|error| invalid("head", &desired.head, error))?;
            SnapshotId::new(&desired.of).map_err(|error| invalid("head_parent", &desired.of, error))?;
        }
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Promote { promotion, caller, reply }).await
    }

    /// Stores the facts, given as JSON, that the admitted engine records about a replica's volume.
    ///
    /// # Errors
    /// [`AgentError::Superseded`] for any other engine.
    pub async fn record_facts(&self, name: &str, instance: String, facts: &str) -> Result<(), AgentError> {
        let parsed = if facts.len() <= FACTS_BYTES_MAX { VolumeFacts::read(facts)? } else { None };
        let facts = parsed.map(Box::new).ok_or_else(|| {
            let allowed = format!("a JSON object of at most {FACTS_BYTES_MAX} bytes is required");
            invalid("facts", &format!("{} bytes", facts.len()), allowed)
        })?;
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::RecordFacts { instance, facts, reply }).await
    }

    /// Takes a snapshot of a replica for its admitted engine.
    ///
    /// # Errors
    /// [`AgentError::Superseded`] for any other engine.
    pub async fn snapshot(&self, name: &str, request: SnapshotRequest) -> Result<pb::ReplicaSnapshot, AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Snapshot { request, reply }).await
    }

    /// Creates a head from a snapshot, alongside the served head.
    ///
    /// # Errors
    /// [`AgentError::Superseded`] for any engine but the admitted one; [`AgentError::Forbidden`] if the replica does
    /// not have the snapshot.
    pub async fn prepare_head(&self, name: &str, request: HeadRequest) -> Result<(), AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::PrepareHead { request, reply }).await
    }

    /// See `PrepareFallback` in `engine.proto`.
    pub(crate) async fn prepare_fallback(
        &self,
        request: pb::PrepareFallbackRequest,
    ) -> Result<pb::PrepareFallbackResponse, AgentError> {
        let handle = self.owner(&request.name)?;
        call_owner(&handle, |reply| Command::PrepareFallback { request, reply }).await
    }

    /// Deletes a prepared head. Succeeds if the head does not exist.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn discard_head(&self, name: &str, head: Uuid) -> Result<(), AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::DiscardHead { head, reply }).await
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
        let copier = Copier { peers, turn: self.copy_permit.clone() };
        call_owner(&handle, |reply| Command::Copy { request, copier, reply }).await
    }

    /// Verifies a part of a replica's snapshot, and copies it onto another data plane's namespace.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn send_snapshot(
        &self,
        name: &str,
        mut request: PartRequest,
    ) -> Result<pb::SendSnapshotResponse, AgentError> {
        let handle = self.owner(name)?;
        let snapshot = request.snapshot;
        let base = request.base;
        // Copy outside the owner task, so that it stays responsive.
        let located = call_owner(&handle, |reply| Command::Locate { snapshot, base, reply }).await?;
        let Located { disk, lvol, base } = &located;
        if !self.compares_allocations(name) {
            return self.repairer(name, snapshot).send(&located, request).await;
        }
        // Compare first, because the next source may not overwrite the same clusters of the target.
        let cluster = disk.cluster_bytes.max(1);
        let first = request.first / cluster;
        let mut batch = disk.plane.client.addax_lvol_get_difference(lvol, base.as_deref(), first).await?;
        let most = request.most.min(copies::PART_MAX).div_ceil(cluster).max(1) as usize;
        let end = batch.differing_clusters.get(most).copied().unwrap_or(batch.next_cluster);
        let mut extents = Vec::new();
        append_clusters(&mut extents, &batch.differing_clusters, cluster, end * cluster);
        let window = first * cluster..end * cluster;
        let end = self.check_part(name, (snapshot, request.base), &extents, window).await?.div_ceil(cluster);
        batch.differing_clusters.retain(|index| *index < end);
        if batch.differing_clusters.is_empty() {
            let size_bytes = batch.clusters * cluster;
            return Ok(pb::SendSnapshotResponse { next_byte: end * cluster, size_bytes, copied_bytes: 0 });
        }
        request.most = batch.differing_clusters.len() as u64 * cluster;
        let sent = self.repairer(name, snapshot).send(&located, request).await?;
        Ok(pb::SendSnapshotResponse { next_byte: sent.next_byte.min(end * cluster), ..sent })
    }

    /// Lists the clusters in which a snapshot may differ from a base snapshot or from zeroes. Returns one batch,
    /// starting at byte `first`.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn compare_snapshots(
        &self,
        name: &str,
        (snapshot, base): (Uuid, Option<Uuid>),
        first: u64,
    ) -> Result<pb::CompareSnapshotsResponse, AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Locate { snapshot, base, reply }).await?.compare(first).await
    }

    /// Lists the clusters in which the served head may differ from the former head that the replica's superblock names.
    /// Returns one batch, starting at byte `first`.
    ///
    /// # Errors
    /// [`AgentError::Superseded`] unless the replica was last activated in `epoch`; [`AgentError::Forbidden`] if it has
    /// no such head.
    pub async fn compare_heads(
        &self,
        name: &str,
        epoch: u64,
        first: u64,
    ) -> Result<pb::CompareSnapshotsResponse, AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::LocateHeads { epoch, reply }).await?.compare(first).await
    }

    /// Returns the bdev name of a replica's head.
    pub async fn head_bdev(&self, name: &str) -> Result<String, AgentError> {
        Ok(call_owner(&self.owner(name)?, |reply| Command::LocateHead { reply }).await?.lvol)
    }

    /// Exports a snapshot of a replica, or its head, read-only for a backup job. The export does not delay the deletion
    /// of its lvol, which closes the connection.
    pub async fn export_for_job(&self, name: &str, snapshot: Option<Uuid>) -> Result<JobExport, AgentError> {
        let handle = self.owner(name)?;
        let Located { disk, lvol, .. } = match snapshot {
            Some(snapshot) => call_owner(&handle, |reply| Command::Locate { snapshot, base: None, reply }).await?,
            None => call_owner(&handle, |reply| Command::LocateHead { reply }).await?,
        };
        let export = JobExport::new(disk.plane.clone(), Uuid::new_v4().to_string());
        export.add(&lvol, true).await?;
        Ok(export)
    }

    /// Deletes a snapshot. Succeeds if it does not exist. The space of one with several children is freed later.
    /// A long deletion continues after this call has timed out.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn delete_snapshot(&self, name: &str, snapshot: Uuid) -> Result<(), AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::DeleteSnapshot { snapshot, reply }).await
    }

    /// The snapshots of a replica.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn snapshots(&self, name: &str) -> Result<Vec<pb::ReplicaSnapshot>, AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Snapshots { reply }).await
    }

    fn owner(&self, name: &str) -> Result<Handle, AgentError> {
        let handle = self.lock().get(name).cloned().filter(|handle| !handle.commands.is_closed());
        handle.ok_or_else(|| not_found(name))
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
        let owner = ReplicaOwner::new(name, disk, self.clone());
        tokio::spawn(owner.run(queue));
        let handle = Handle { disk: disk.to_owned(), commands };
        owners.insert(name.to_owned(), handle.clone());
        Ok(handle)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Handle>> {
        locked(&self.owners)
    }
}

async fn call_owner<T>(
    handle: &Handle,
    command: impl FnOnce(oneshot::Sender<Result<T, AgentError>>) -> Command,
) -> Result<T, AgentError> {
    let (reply, answer) = oneshot::channel();
    let exchange = async {
        let ended =
            || AgentError::Unavailable("the replica is being deleted, or the agent is shutting down".to_owned());
        handle.commands.send(command(reply)).await.map_err(|_| ended())?;
        answer.await.map_err(|_| ended())?
    };
    let late = || {
        AgentError::Unavailable(format!("timed out after {CALL_DEADLINE:?}; the operation may still be in progress"))
    };
    tokio::time::timeout(CALL_DEADLINE, exchange).await.map_err(|_| late())?
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn not_found(name: &str) -> AgentError {
    AgentError::NotFound { kind: "replica", name: name.to_owned() }
}

fn invalid(field: &'static str, value: &str, allowed: impl ToString) -> AgentError {
    AgentError::Invalid { field, value: value.to_owned(), allowed: allowed.to_string() }
}

fn check_name(field: &'static str, value: &str) -> Result<(), AgentError> {
    name::validate_label(field, value, name::MAX_LABEL).map_err(|error| invalid(field, value, error))
}

/// Checks that a size is valid for a replica, and therefore for a volume.
pub(crate) fn check_size(size: u64) -> Result<(), AgentError> {
    let max = u64::try_from(addax_api::volume::MAX_SIZE_BYTES).unwrap_or(u64::MAX);
    if size == 0 || !size.is_multiple_of(MIB) || size > max {
        let allowed = format!("a multiple of {MIB} from {MIB} to {max} bytes is allowed");
        return Err(invalid("size_bytes", &size.to_string(), allowed));
    }
    Ok(())
}

/// Returns the host NQN of an admitted engine.
fn host_nqn(volume: &str, epoch: u64, instance: &str) -> String {
    nqn::engine_host_nqn(volume, epoch, instance)
}

#[cfg(test)]
mod tests;
