//! Gives the lvols of a replica the shape of the volume's snapshot tree, so that shared blocks are stored once (ADR 21).
//!
//! A rebuilt head has no parent, or the wrong one, and a copied snapshot has no child. The owner therefore rebases one lvol
//! at a time onto its proper parent, and then frees the clusters that equal that parent's. [`plan`] chooses the next task
//! from the lvols and the volume description.
//!
//! *Invariants.*
//! - No step changes the content of an lvol, so an outdated description can cost only space and time.
//! - A rebase is recorded before it starts, and stays in the record until the duplicates have been freed.
//! - No rebase keeps a droppable snapshot from being dropped (one account for each disk, rule 41).
//! - Each step is bounded, and is followed by a pause of at least the same length.
//!
//! *Failures.* A task that the data plane rejects is skipped until another one succeeds or the disk is reopened. Others are retried after [`PAUSE`].

mod plan;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use addax_owner::replica::read_superblock;
use addax_space::Request;
use uuid::Uuid;

use self::plan::{Parents, Task, Tree};
use super::copies::PAUSE;
use super::driver::ReplicaOwner;
use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::rpc::RpcError;
use crate::state::{Described, Rebase, ReplicaRecord, snapshot_of_lvol};

/// Size of a step. It is small because a snapshot request waits for the step while host I/O is paused.
const STEP_BYTES: u64 = 8 << 20;
/// Minimum pause between steps.
const STEP_PAUSE: Duration = Duration::from_millis(20);

/// The progress of the work on a replica's tree.
#[derive(Debug, Default)]
pub(super) struct Reshaping {
    task: Option<Task>,
    /// The cluster at which a deduplication continues.
    next: u64,
    pause: Duration,
    /// The lvols whose tasks the data plane has rejected under this [`ReadyDisk::opening`].
    rejected: BTreeSet<String>,
    opening: Option<Uuid>,
}

impl Reshaping {
    /// Returns the delay before the next step, or `None` if there is nothing to do.
    pub(super) fn pause(&self, owner: &ReplicaOwner) -> Option<Duration> {
        (owner.state.tree.is_outdated || self.task.is_some()).then(|| self.pause.max(STEP_PAUSE))
    }

    fn end_task(&mut self, owner: &mut ReplicaOwner) {
        self.task = None;
        owner.state.tree.is_outdated = true;
    }

    /// Performs one step and schedules the next.
    pub(super) async fn step(&mut self, owner: &mut ReplicaOwner) {
        let began = Instant::now();
        self.pause = match self.try_step(owner).await {
            Ok(()) => began.elapsed().min(PAUSE),
            Err(error) => {
                tracing::debug!(replica = owner.name(), %error, "cannot rebase or deduplicate an lvol yet");
                owner.state.tree.is_outdated = true;
                PAUSE
            }
        };
    }

    async fn try_step(&mut self, owner: &mut ReplicaOwner) -> Result<(), AgentError> {
        let disk = owner.require_disk()?;
        if self.opening.replace(disk.opening) != Some(disk.opening) {
            self.rejected.clear();
            self.end_task(owner);
        }
        if owner.state.tree.is_outdated {
            let task = self.choose_task(owner, &disk).await?;
            if task != self.task {
                self.task = task;
                self.next = 0;
            }
            owner.state.tree.is_outdated = false;
            return Ok(());
        }
        match self.task.clone() {
            Some(Task::Rebase(rebase)) => self.rebase_step(owner, &disk, rebase).await,
            Some(Task::Deduplicate { lvol, ends_rebase }) => {
                self.deduplicate_step(owner, &disk, lvol, ends_rebase).await
            }
            None => Ok(()),
        }
    }

    async fn choose_task(&mut self, owner: &mut ReplicaOwner, disk: &ReadyDisk) -> Result<Option<Task>, AgentError> {
        // Unless a snapshot was copied or the volume was reverted, the lvols have the right shape by construction.
        let may_differ =
            |record: &&ReplicaRecord| !record.copied.is_empty() || record.head.is_some() || record.rebase.is_some();
        let Some(record) = owner.state.record().filter(|record| !record.deleted).filter(may_differ) else {
            return Ok(None);
        };
        // The head must be compared with its proper parent, not with a snapshot that is about to be merged into it.
        if record.fallback_snapshot().is_some() || owner.state.is_merging() {
            return Ok(None);
        }
        let description = record.volume_description();
        if description.snapshots.is_empty() {
            return Ok(None);
        }
        let client = &disk.plane.client;
        let mut parents = Parents::new();
        for lvol in client.lvols_of(&disk.store).await? {
            if lvol.name == record.data_name() || snapshot_of_lvol(owner.name(), &lvol.name).is_some() {
                // A snapshot that is being dropped has no bdev, so the step fails and is repeated.
                let relatives = client.relatives_of(&disk.lvol_alias(&lvol.name)).await?;
                parents.insert(lvol.name, relatives.base_snapshot);
            }
        }
        let record = record.clone();
        owner.state.tree.unchecked.retain(|lvol| parents.contains_key(lvol));
        let tree = Tree::new(&record, &description, &parents);
        Ok(tree.next_task(&owner.state.tree.unchecked, &self.rejected))
    }

    async fn rebase_step(
        &mut self,
        owner: &mut ReplicaOwner,
        disk: &ReadyDisk,
        rebase: Rebase,
    ) -> Result<(), AgentError> {
        if makes_fork(disk, &rebase).await? {
            self.rejected.insert(rebase.lvol);
            self.end_task(owner);
            return Ok(());
        }
        let record = owner.known_record()?.clone();
        if record.rebase.as_ref() != Some(&rebase) {
            require_rebuilt(disk, &record).await?;
            owner.save(ReplicaRecord { rebase: Some(rebase.clone()), ..record }).await?;
        }
        let lvol = disk.lvol_alias(&rebase.lvol);
        let parent = disk.lvol_alias(&rebase.parent);
        let client = &disk.plane.client;
        let ledger = owner.driver.ledger();
        // The head's full size is reserved already. A snapshot needs a grant for the clusters that it copies, but often copies none.
        let is_charged =
            snapshot_of_lvol(owner.name(), &rebase.lvol).is_some() && owner.state.has_guaranteed_snapshot();
        let cluster = disk.cluster_bytes.max(1);
        let step = STEP_BYTES.div_ceil(cluster);
        let mut left = client.addax_lvol_rebase(&lvol, &parent, if is_charged { 0 } else { step }).await;
        if let Some(&clusters) = left.as_ref().ok().filter(|clusters| is_charged && **clusters > 0) {
            let _grant = ledger.admit(disk, Request::Growth(owner.name(), clusters * cluster)).await?;
            left = client.addax_lvol_rebase(&lvol, &parent, step).await;
        }
        match left {
            Ok(0) => {
                tracing::info!(replica = owner.name(), lvol, parent, "rebased");
                // The former parent may now accept the lvol that would have been its second clone.
                self.rejected.clear();
                self.end_task(owner);
                owner.free_retained().await;
                Ok(())
            }
            Ok(_) => Ok(()),
            Err(error) => self.task_failed(owner, rebase.lvol, error),
        }
    }

    async fn deduplicate_step(
        &mut self,
        owner: &mut ReplicaOwner,
        disk: &ReadyDisk,
        lvol: String,
        ends_rebase: bool,
    ) -> Result<(), AgentError> {
        let record = owner.known_record()?;
        if !ends_rebase && self.next == 0 && lvol == record.data_name() {
            require_rebuilt(disk, record).await?;
        }
        let clusters = STEP_BYTES.div_ceil(disk.cluster_bytes.max(1));
        match disk.plane.client.addax_lvol_deduplicate(&disk.lvol_alias(&lvol), self.next, clusters).await {
            Ok(Some(next)) => self.next = next,
            Ok(None) => {
                if ends_rebase {
                    let record = owner.known_record()?.clone();
                    owner.save(ReplicaRecord { rebase: None, ..record }).await?;
                }
                tracing::debug!(replica = owner.name(), lvol, "freed the clusters that equal the parent's");
                owner.state.tree.unchecked.remove(&lvol);
                self.end_task(owner);
                owner.refresh_snapshots().await;
            }
            Err(error) => return self.task_failed(owner, lvol, error),
        }
        Ok(())
    }

    fn task_failed(&mut self, owner: &mut ReplicaOwner, lvol: String, error: RpcError) -> Result<(), AgentError> {
        if error.is_busy() {
            return Ok(());
        }
        if !is_rejection(&error) {
            return Err(error.into());
        }
        tracing::warn!(replica = owner.name(), lvol, %error, "cannot store the lvol's shared blocks only once");
        self.rejected.insert(lvol);
        self.end_task(owner);
        Ok(())
    }
}

/// Whether a rebase gives a droppable snapshot a second guaranteed clone, so that it can no longer be dropped.
async fn makes_fork(disk: &ReadyDisk, rebase: &Rebase) -> Result<bool, AgentError> {
    let lvols = disk.plane.client.lvols_of(&disk.store).await?;
    let is_droppable = |name: &String| lvols.iter().any(|lvol| lvol.name == *name && lvol.drop_rank.is_some());
    if !is_droppable(&rebase.parent) || is_droppable(&rebase.lvol) {
        return Ok(false);
    }
    let clones = disk.plane.client.relatives_of(&disk.lvol_alias(&rebase.parent)).await?.clones;
    Ok(clones.iter().any(|clone| !is_droppable(clone)))
}

/// Whether repeating the call is pointless.
fn is_rejection(error: &RpcError) -> bool {
    error.code().is_some() && !error.is_busy() && !error.is_out_of_space() && !error.is_not_found()
}

/// Fails while a replica that missed a revert is being rebuilt. Its head does not have the content to compare yet.
async fn require_rebuilt(disk: &ReadyDisk, record: &ReplicaRecord) -> Result<(), AgentError> {
    let Some(served) = &record.head else { return Ok(()) };
    let Some(superblock) = read_superblock(disk, record).await? else { return Ok(()) };
    let has_head = superblock.record.tree.head.as_ref().is_some_and(|head| head.id.as_str() == served.as_str());
    if has_head && !superblock.record.rebuilding.contains(&superblock.replica) {
        return Ok(());
    }
    Err(AgentError::Unavailable(format!("replica '{}' has not been rebuilt yet", record.replica)))
}
