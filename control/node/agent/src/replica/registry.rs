//! The table of this node's replicas, and the calls that it passes to their owner tasks.
//!
//! *Invariants.* A request is validated before it is queued. An owner task never waits for one of these calls.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use addax_api::description::DESCRIPTION_BYTES_MAX;
use addax_api::facts::VolumeFacts;
use addax_credentials::tls::TlsFiles;
use addax_owner::replica::{HeadRequest, SnapshotRequest};
use addax_proto::engine_v1 as pb;
use mirror_core::{HeadId, SnapshotId};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::commands::{Command, Handle, Located, call_owner};
use super::requests::{Promotion, invalid, not_found};
use crate::declarations::{Declarations, Holder};
use crate::disk::Disks;
use crate::error::AgentError;
use crate::hub::Hub;
use crate::job_export::JobExport;
use crate::machine::Machine;
use crate::membership_store::MembershipStore;
use crate::state;
use crate::supervise::PlaneStatus;

/// Maximum size of the facts as JSON. They share the replica label with the description.
const FACTS_BYTES_MAX: usize = 96 << 10;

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

/// Compares one snapshot of one replica with its other holders.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) replica: String,
    pub(super) snapshot: Uuid,
    /// The other holders, each with whether it has failed to list its clusters.
    pub(super) holders: Vec<(Holder, AtomicBool)>,
}

/// The comparisons of recent snapshot copies by replica and snapshot, with their creation times.
pub(super) type Recent = Mutex<HashMap<(String, Uuid), (Instant, Arc<Comparison>)>>;

/// The permit to read one batch, by disk.
pub(super) type Permits = Mutex<HashMap<String, Arc<Semaphore>>>;

/// The times since which copies have been waiting for holders, by replica and snapshot.
pub(super) type Waits = Mutex<HashMap<(String, Uuid), Instant>>;

/// The replicas of this node; cheap to clone.
#[derive(Clone, Debug)]
pub struct Replicas {
    pub(super) disks: Disks,
    pub(super) context: ReplicaContext,
    pub(super) owners: Arc<Mutex<BTreeMap<String, Handle>>>,
    /// Permit that allows one snapshot copy at a time.
    pub(super) copy_permit: Arc<Semaphore>,
    /// The API, and the certificates for other agents. Only tests run without them.
    pub(super) cluster: Arc<OnceLock<(Declarations, Option<TlsFiles>)>>,
    pub(super) comparisons: Arc<Recent>,
    pub(super) scan_permits: Arc<Permits>,
    pub(super) repair_waits: Arc<Waits>,
    /// The public keys of revoked nodes.
    pub(super) revoked: watch::Sender<BTreeSet<String>>,
}

impl Replicas {
    /// Whether a replica of that name is on this node.
    pub fn has(&self, name: &str) -> bool {
        self.lock().get(name).is_some_and(|handle| !handle.commands.is_closed())
    }

    /// All replicas.
    pub fn list(&self) -> Vec<pb::Replica> {
        let names: Vec<String> = self.lock().keys().cloned().collect();
        names.iter().filter_map(|name| self.context.hub.replica(name)).collect()
    }

    /// Writes what a snapshot of the replica would otherwise have to write while its hosts wait.
    ///
    /// # Errors
    /// Fails if the replica's disk is not open, or cannot be flushed.
    pub async fn prepare_snapshot(&self, name: &str) -> Result<(), AgentError> {
        let own = self.context.hub.replica(name).map(|replica| replica.disk);
        let disk = self.disks.ready().into_iter().find(|(disk, _)| Some(disk) == own.as_ref());
        let (_, disk) = disk.ok_or_else(|| AgentError::Unavailable(format!("replica '{name}' is on no open disk")))?;
        Ok(disk.plane.client.addax_lvol_checkpoint(&disk.store).await?)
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
        call_owner(&handle, |reply| Command::Flatten { cancel, reply }).await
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
        compare(call_owner(&handle, |reply| Command::Locate { snapshot, base, reply }).await?, first).await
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
        compare(call_owner(&handle, |reply| Command::LocateHeads { epoch, reply }).await?, first).await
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

    /// Makes a snapshot droppable or guaranteed.
    ///
    /// # Errors
    /// [`AgentError::NoSpace`] if the disk cannot reserve the space of a guaranteed snapshot.
    pub async fn rank_snapshot(
        &self,
        name: &str,
        snapshot: Uuid,
        rank: Option<addax_space::DropRank>,
    ) -> Result<(), AgentError> {
        call_owner(&self.owner(name)?, |reply| Command::RankSnapshot { snapshot, rank, reply }).await
    }

    /// The snapshots of a replica.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn snapshots(&self, name: &str) -> Result<Vec<pb::ReplicaSnapshot>, AgentError> {
        let handle = self.owner(name)?;
        call_owner(&handle, |reply| Command::Snapshots { reply }).await
    }

    pub(super) fn owner(&self, name: &str) -> Result<Handle, AgentError> {
        let handle = self.lock().get(name).cloned().filter(|handle| !handle.commands.is_closed());
        handle.ok_or_else(|| not_found(name))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Handle>> {
        locked(&self.owners)
    }
}

/// Returns the batch of differing clusters that starts at byte `first`.
async fn compare(located: Located, first: u64) -> Result<pb::CompareSnapshotsResponse, AgentError> {
    let Located { disk, lvol, base } = located;
    let cluster_bytes = disk.cluster_bytes.max(1);
    let found = disk.plane.client.addax_lvol_get_difference(&lvol, base.as_deref(), first / cluster_bytes).await?;
    Ok(pb::CompareSnapshotsResponse {
        cluster_bytes,
        clusters: found.differing_clusters,
        next_byte: found.next_cluster.saturating_mul(cluster_bytes),
        size_bytes: found.clusters.saturating_mul(cluster_bytes),
    })
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
