//! The heads of a replica, which a revert changes.
//!
//! These steps prepare a head from a snapshot alongside the served head, switch to it when the replica is fenced, and
//! delete obsolete heads. A head is an lvol. One created by a revert is named after the replica and the head's UUID.
//! [`mirror_core::ops::heads`] decides when to switch and what to delete.
//!
//! *Invariants.*
//! - Only the admitted engine can prepare a head, and doing so does not change the served data.
//! - A head is added to the record before its lvol is created, and removed after its lvol is deleted, so no lvol is
//!   leaked.
//! - The served head and the admitted epoch change in one update of the record. An export that still serves the
//!   previous head is recreated before any host is admitted.
//! - A former head is droppable before any host is admitted, because the served head takes over its reservation (rule 41).
//!
//! *Failures.* [`AgentError`]. A head left by a failed call is in the record, and is deleted once an engine with a
//! higher epoch is admitted. A failed deletion is retried every [`HEAD_CLEANUP_INTERVAL`].

use std::time::Duration;

use addax_space::{DropRank, Request};
use mirror_core::ops::heads::{Over, Spare, change_over, may_go};
use mirror_core::{ConfigError, Epoch, HeadId};
use uuid::Uuid;

use super::chains::Located;
use super::driver::{Disk, Driver};
use super::lvols::{fit, is_dropped, read_superblock, set_rank};
use super::owner::Owner;
use super::record::{ReplicaRecord, SpareHead, head_lvol_name, head_of_lvol, non_empty, snapshot_lvol_name};
use super::requests::{DesiredHead, HeadRequest};
use crate::error::AgentError;

/// Interval between attempts to delete obsolete heads.
pub(super) const HEAD_CLEANUP_INTERVAL: Duration = Duration::from_millis(500);

/// Converts a head's name to the mirror's ID type.
fn head_id(head: Option<&str>) -> Result<Option<HeadId>, ConfigError> {
    head.map(HeadId::new).transpose()
}

fn damaged(error: ConfigError) -> AgentError {
    AgentError::Damaged(error.to_string())
}

/// Updates the record for the head that a new engine requests. Returns whether the served lvol changes.
pub(super) fn promoted_to(record: &mut ReplicaRecord, desired: &DesiredHead, epoch: u64) -> Result<bool, AgentError> {
    let head = non_empty(&desired.head);
    let index = record.heads.iter().position(|spare| spare.head == head && spare.lvol.is_some());
    if std::mem::take(&mut record.head_unconfirmed) {
        // The recorded head ID was derived from an lvol name. It may be outdated, because a rebuild assigns a new head
        // ID without renaming the lvol. If the replica has only one head, assume that it is the requested one.
        if record.heads.is_empty() || record.head == head {
            record.head.clone_from(&head);
            record.head_parent = non_empty(&desired.of);
        }
        record.heads.iter_mut().for_each(|spare| spare.epoch = epoch);
    }
    let serves = head_id(record.head.as_deref()).map_err(damaged)?;
    let wanted = head_id(head.as_deref()).map_err(damaged)?;
    match change_over(serves.as_ref(), wanted.as_ref(), index.is_some(), desired.member) {
        Over::Stays => return Ok(false),
        Over::Renames => {
            record.head = head;
            record.head_parent = non_empty(&desired.of);
            return Ok(false);
        }
        Over::Changes => {}
        Over::Refused => {
            let served = record.head.as_deref().unwrap_or_default();
            let text = format!("replica '{}' has the head '{served}', and not '{}'", record.replica, desired.head);
            return Err(AgentError::Forbidden(text));
        }
    }
    let Some(index) = index else { return Ok(false) };
    let spare = record.heads.swap_remove(index);
    let left = SpareHead {
        head: std::mem::replace(&mut record.head, spare.head),
        lvol: std::mem::replace(&mut record.lvol, spare.lvol),
        lvol_name: record.data_name().to_owned(),
        epoch,
        left: true,
    };
    record.lvol_name = (spare.lvol_name != record.replica).then_some(spare.lvol_name);
    record.heads.push(left);
    record.head_parent = non_empty(&desired.of);
    Ok(true)
}

/// Returns the head that the replica's superblock names, or `None` if there is no superblock. The original head is
/// `Some(None)`.
async fn stored_head(disk: &impl Disk, record: &ReplicaRecord) -> Result<Option<Option<String>>, AgentError> {
    let superblock = read_superblock(disk, record).await?;
    Ok(superblock.map(|s| s.record.tree.head.map(|head| head.id.to_string())))
}

impl<D: Driver> Owner<D> {
    /// Locates the served head, and as its base the former head that the superblock names. The region generations
    /// describe that head.
    pub async fn locate_heads(&mut self, epoch: u64) -> Result<Located<D::Disk>, AgentError> {
        let served = self.locate_head()?;
        let record = self.known_record()?.clone();
        if record.activated_epoch != epoch {
            let text = format!("replica '{}' has admitted epoch {}, not {epoch}", self.name, record.activated_epoch);
            return Err(AgentError::Superseded(text));
        }
        let stored = stored_head(&*served.disk, &record).await?;
        let former = record.heads.iter().find(|spare| spare.left && Some(&spare.head) == stored.as_ref());
        let Some(former) = former.and_then(|spare| spare.lvol) else {
            let text = format!("the superblock of replica '{}' names none of its former heads", self.name);
            return Err(AgentError::Forbidden(text));
        };
        Ok(Located { base: Some(former.to_string()), ..served })
    }

    /// Creates a head from a snapshot.
    pub async fn prepare_head(&mut self, request: &HeadRequest) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        self.check_owner(&record, request.epoch, &request.instance)?;
        let disk = self.require_disk()?;
        self.data_lvol(&record)?;
        if record.fallback_snapshot() != Some(request.snapshot) {
            self.require_not_retained(&request.snapshot)?;
        }
        let head = Some(request.head.to_string());
        let spare = record.heads.iter().find(|spare| spare.head == head);
        if record.head == head || spare.is_some_and(|spare| spare.left) {
            return Err(AgentError::Exists(format!("replica '{}' has served head {}", self.name, request.head)));
        }
        // A head prepared in an older epoch may be deleted at any time, so it is recreated.
        if spare.is_some_and(|spare| spare.lvol.is_some() && spare.epoch == request.epoch) {
            return Ok(());
        }
        let snapshot = disk.lvol_alias(&snapshot_lvol_name(&self.name, &request.snapshot));
        if disk.find_bdev(&snapshot).await?.is_none() {
            let text = format!("replica '{}' does not have snapshot {}", self.name, request.snapshot);
            return Err(AgentError::Forbidden(text));
        }
        // The space of a fallback snapshot cannot be refused (a way out, rule 37).
        let is_fallback = record.fallback_snapshot() == Some(request.snapshot);
        let rank = if is_fallback { None } else { self.reserve_revert(&disk, &request.snapshot).await? };
        let name = head_lvol_name(&self.name, &request.head);
        let mut spare = SpareHead { head, lvol: None, lvol_name: name, epoch: request.epoch, left: false };
        self.keep_spare(spare.clone()).await?;
        // Delete any lvol left by an interrupted call.
        disk.delete_lvol(&disk.lvol_alias(&spare.lvol_name)).await?;
        let lvol = disk.clone_lvol(&snapshot, &spare.lvol_name, rank).await?;
        fit(&*disk, lvol, record.size).await?;
        spare.lvol = Some(lvol);
        self.keep_spare(spare).await?;
        tracing::info!(replica = %self.name, head = %request.head, snapshot = %request.snapshot, "prepared");
        Ok(())
    }

    /// Keeps the snapshot of a revert from being dropped. Returns the rank of the prepared head until it is served.
    async fn reserve_revert(&self, disk: &D::Disk, snapshot: &Uuid) -> Result<Option<DropRank>, AgentError> {
        match self.rank_snapshot(snapshot, None).await {
            Err(AgentError::NoSpace(_)) => {
                let name = snapshot_lvol_name(&self.name, snapshot);
                let _grant = self.driver.admit(disk, Request::Revert(&self.name, &name)).await?;
                Ok(Some(DropRank::LastResort))
            }
            guaranteed => guaranteed.map(|()| None),
        }
    }

    /// Deletes a prepared head, if it exists. Call this only after the revert has definitely failed.
    pub async fn discard_head(&mut self, head: &Uuid) -> Result<(), AgentError> {
        let id = Some(head.to_string());
        let spare = self.known_record()?.heads.iter().find(|spare| spare.head == id).cloned();
        match spare {
            Some(spare) if spare.left => {
                Err(AgentError::Forbidden(format!("head {head} has been served and cannot be discarded")))
            }
            Some(spare) => self.delete_head(&spare).await,
            None => Ok(()),
        }
    }

    /// Makes the former heads droppable, and forgets those that have been dropped.
    pub(super) async fn release_former_heads(&mut self, disk: &D::Disk) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        for spare in record.heads.iter().filter(|spare| spare.left && !record.head_unconfirmed) {
            match set_rank(disk, &disk.lvol_alias(&spare.lvol_name), Some(DropRank::LastResort)).await {
                Err(_) if is_dropped(disk, &spare.lvol_name, record.data_name()).await? => {
                    self.delete_head(spare).await?
                }
                ranked => ranked?,
            }
        }
        Ok(())
    }

    /// Deletes heads that can no longer be needed.
    pub(super) async fn delete_obsolete_heads(&mut self) {
        if let Err(error) = self.try_delete_obsolete_heads().await {
            tracing::debug!(replica = %self.name, %error, "cannot delete obsolete heads yet");
        }
    }

    async fn try_delete_obsolete_heads(&mut self) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        if record.heads.is_empty() || record.head_unconfirmed {
            return Ok(());
        }
        let disk = self.require_disk()?;
        self.data_lvol(&record)?;
        let is_head_confirmed = match &record.meta {
            Some(_) => {
                // An unreadable superblock does not confirm the head.
                let head = stored_head(&*disk, &record).await.unwrap_or_default();
                Some(head.as_ref() == Some(&record.head))
            }
            None => None,
        };
        for spare in &record.heads {
            let of = Spare { epoch: Epoch(spare.epoch), left: spare.left };
            if may_go(of, Epoch(record.activated_epoch), is_head_confirmed) {
                self.delete_head(spare).await?;
            }
        }
        self.release_former_heads(&disk).await
    }

    pub(super) async fn delete_head(&mut self, spare: &SpareHead) -> Result<(), AgentError> {
        let disk = self.require_disk()?;
        tracing::info!(replica = %self.name, head = spare.head.as_deref(), lvol = spare.lvol_name, "deleting a head");
        disk.delete_lvol(&disk.lvol_alias(&spare.lvol_name)).await?;
        let mut record = self.known_record()?.clone();
        record.heads.retain(|other| other.head != spare.head);
        self.save(record).await?;
        self.driver.measure_disk();
        Ok(())
    }

    async fn keep_spare(&mut self, spare: SpareHead) -> Result<(), AgentError> {
        let mut record = self.known_record()?.clone();
        record.heads.retain(|other| other.head != spare.head);
        record.heads.push(spare);
        self.save(record).await
    }

    /// Deletes all heads of a replica that is being deleted.
    pub(super) async fn destroy_heads(&self, disk: &D::Disk) -> Result<(), AgentError> {
        let left =
            self.state.record.iter().flat_map(|record| &record.heads).map(|spare| disk.lvol_alias(&spare.lvol_name));
        for alias in left {
            disk.delete_lvol(&alias).await?;
        }
        // An interrupted revert may have left a head that the record does not name.
        for lvol in disk.lvols().await? {
            if head_of_lvol(&self.name, &lvol.name).is_some() {
                disk.delete_lvol(&lvol.uuid.to_string()).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> ReplicaRecord {
        let mut record = ReplicaRecord { replica: "r".to_owned(), ..ReplicaRecord::default() };
        record.lvol = Some(Uuid::from_u128(1));
        let lvol = Some(Uuid::from_u128(2));
        let lvol_name = "r-head-x".to_owned();
        record.heads = vec![SpareHead { head: Some("h".to_owned()), lvol, lvol_name, epoch: 3, left: false }];
        record
    }

    fn desired(head: &str, member: bool) -> DesiredHead {
        DesiredHead { head: head.to_owned(), of: if head.is_empty() { String::new() } else { "s".to_owned() }, member }
    }

    #[test]
    fn rule_19_fencing_switches_to_a_prepared_head_and_back() {
        let mut changed = record();
        assert!(promoted_to(&mut changed, &desired("h", true), 4).unwrap());
        assert_eq!((changed.head.as_deref(), changed.head_parent.as_deref()), (Some("h"), Some("s")));
        assert_eq!(changed.lvol, Some(Uuid::from_u128(2)));
        assert_eq!(changed.data_name(), "r-head-x");
        let left = &changed.heads[0];
        assert_eq!((left.head.as_deref(), left.lvol, left.left, left.epoch), (None, Some(Uuid::from_u128(1)), true, 4));
        assert_eq!(left.lvol_name, "r");
        assert!(!promoted_to(&mut changed, &desired("h", true), 5).unwrap());
        assert!(promoted_to(&mut changed, &desired("", true), 6).unwrap());
        assert_eq!((changed.data_name(), changed.lvol, changed.lvol_name.as_ref()), ("r", record().lvol, None));
    }

    #[test]
    fn rule_19_a_member_without_the_head_is_refused_and_another_replica_takes_the_name() {
        for unmade in [false, true] {
            let mut given = record();
            given.heads[0].lvol = given.heads[0].lvol.filter(|_| !unmade);
            let head = if unmade { "h" } else { "other" };
            let before = given.clone();
            assert!(matches!(promoted_to(&mut given, &desired(head, true), 4), Err(AgentError::Forbidden(_))));
            assert_eq!(given, before);
            assert!(!promoted_to(&mut given, &desired(head, false), 4).unwrap());
            assert_eq!((given.head.as_deref(), given.lvol, given.data_name()), (Some(head), before.lvol, "r"));
        }
    }
}
