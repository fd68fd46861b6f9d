//! Jobs on targets with object lock: the conversion of locks, and the job that extends them.

use addax_backup_store::{BackingImageReference, KnownBackup, LockMode, ObjectLock, Store};
use addax_proto::backup_v1 as pb;
use tonic::Status;

use super::catalog::parse_time;
use super::{Job, store_error};

fn parse_lock(lock: Option<pb::ObjectLock>) -> Result<Option<ObjectLock>, Status> {
    let Some(lock) = lock else { return Ok(None) };
    let mode = if lock.compliance { LockMode::Compliance } else { LockMode::Governance };
    Ok(Some(ObjectLock { mode, until: parse_time("until_unix_ms", lock.until_unix_ms)? }))
}

/// Returns the lock that a store applies.
pub(super) fn describe_lock(store: &Store) -> Option<pb::ObjectLock> {
    let ObjectLock { mode, until } = store.object_lock()?;
    Some(pb::ObjectLock { compliance: mode == LockMode::Compliance, until_unix_ms: until.as_millisecond() })
}

pub(super) fn parse_known(pb::KnownBackup { name, id, lock }: pb::KnownBackup) -> Result<KnownBackup, Status> {
    Ok(KnownBackup { name, id, lock: parse_lock(lock)? })
}

/// Applies the lock or the time of a job's target to its store.
pub(super) fn configure(store: Store, lock: Option<pb::ObjectLock>, as_of_unix_ms: i64) -> Result<Store, Status> {
    Ok(match (as_of_unix_ms, parse_lock(lock)?) {
        (0, None) => store,
        (0, Some(lock)) => store.with_object_lock(lock),
        (time, _) => store.as_of(parse_time("as_of_unix_ms", time)?),
    })
}

impl Job<'_> {
    pub(super) async fn lock(&self, task: pb::LockTask) -> Result<pb::JobUpdate, Status> {
        let store = configure(self.store.clone(), task.lock, 0)?;
        let mut outcome = Ok(());
        if !task.system_backup.is_empty() {
            outcome = store.lock_system_backup(&task.system_backup).await;
        }
        for pb::ImageToLock { name, checksum, lock } in task.images {
            let image = BackingImageReference { name, checksum };
            let known = parse_lock(lock)?;
            outcome = outcome.and(Box::pin(store.lock_backing_image(&image, known, &self.transfer)).await);
        }
        for pb::BackupToLock { volume, backup, others } in task.backups {
            let backup = parse_known(backup.unwrap_or_default())?;
            let others = others.into_iter().map(parse_known).collect::<Result<Vec<_>, _>>()?;
            outcome = outcome.and(store.lock_backup(&volume, &backup, &others, &self.transfer).await);
        }
        outcome.map_err(store_error)?;
        Ok(pb::JobUpdate { object_lock: describe_lock(&store), ..Default::default() })
    }
}
