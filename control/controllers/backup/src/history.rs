//! Builds the [`History`] of a volume name from a listing or from Backup objects, and assigns the ancestry of new backups.
//!
//! *Invariant.* A listing is untrusted, so every identity that is taken from it is bounded in size.

use addax_api::backup::BackupState;
use addax_api::history::{ANCESTORS_MAX, Ancestor, BackupIdentity, Entry, History, UNKNOWN_VOLUME, sequence};
use addax_api::restore::RestoreStatus;
use addax_api::{Backup, SnapshotStatus, Volume};
use addax_proto::backup_v1::{BackupInfo, VolumeInfo};
use sha2::{Digest, Sha256};

use crate::observed::{Observed, name};

/// Maximum length of an ID or a volume UID.
const ID_BYTES_MAX: usize = 64;
/// Maximum number of backups that a message names.
const NAMES_MAX: usize = 5;

/// Returns the UID, or a digest of one that is too long for the API.
fn volume_uid(recorded: &str) -> String {
    match recorded.len() {
        0 => UNKNOWN_VOLUME.to_owned(),
        1..=ID_BYTES_MAX => recorded.to_owned(),
        _ => Sha256::digest(recorded).iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}

/// The identity of a stored backup.
pub fn identity(info: &BackupInfo) -> BackupIdentity {
    let ancestors = info.ancestors.iter().take(ANCESTORS_MAX);
    BackupIdentity {
        id: info.id.chars().take(ID_BYTES_MAX).collect(),
        volume_uid: volume_uid(&info.volume_uid),
        sequence: if info.sequence > 0 { info.sequence } else { info.snapshot_created_unix_ms / 1000 },
        ancestors: ancestors
            .map(|point| Ancestor { volume_uid: volume_uid(&point.volume_uid), sequence: point.sequence })
            .collect(),
    }
}

/// The complete backups of a listed volume.
pub fn of_listing(volume: &VolumeInfo) -> History<&BackupInfo> {
    let complete = volume.backups.iter().filter(|info| info.complete);
    let entries = complete.map(|info| Entry {
        backup: info,
        identity: identity(info),
        taken: info.snapshot_created_unix_ms / 1000,
        completed: info.completed_unix_ms / 1000,
        is_last: info.name == volume.last_backup,
    });
    entries.collect()
}

/// The completed backups among the objects. `last` is the name of the store's last backup, if it is known.
pub fn of_objects<'a>(backups: impl IntoIterator<Item = &'a Backup>, last: &str) -> History<&'a Backup> {
    let completed = backups.into_iter().filter(|backup| backup.state() == BackupState::Completed);
    let entries = completed.filter_map(Backup::history_entry);
    entries.map(|entry| Entry { is_last: entry.backup.location().backup == last, ..entry }).collect()
}

/// The identity of a new backup of the snapshot, without its ID.
pub fn of_snapshot(observed: &Observed, volume: &Volume, snapshot: &SnapshotStatus) -> BackupIdentity {
    let sequence = sequence(snapshot.epoch, snapshot.tree_version);
    let all: Vec<&SnapshotStatus> = observed.snapshots.of(name(volume)).filter_map(|one| one.status.as_ref()).collect();
    let restore = volume.status.as_ref().and_then(|status| status.restore.as_ref());
    let origin = restore.filter(|restore| continues(restore, snapshot, &all)).and_then(|found| found.restored.as_ref());
    let mut ancestors = origin.map(BackupIdentity::as_ancestors).unwrap_or_default();
    // The superseded histories come before the remote ancestors, which the limit may cut off.
    let position = ancestors.len().min(1);
    ancestors.splice(position..position, volume.superseded());
    ancestors.truncate(ANCESTORS_MAX);
    BackupIdentity { id: String::new(), volume_uid: volume.uuid().to_owned(), sequence, ancestors }
}

/// Whether the snapshot continues the restored backup. It does not if it precedes a restore in place, or if a revert
/// has undone that restore. A revert to a snapshot that no longer exists counts as undoing it.
fn continues(restore: &RestoreStatus, snapshot: &SnapshotStatus, all: &[&SnapshotStatus]) -> bool {
    let reverted_to = |child: &&SnapshotStatus| {
        all.iter().copied().find(|parent| parent.uuid == child.head_parent && parent.tree_version < child.tree_version)
    };
    std::iter::successors(Some(snapshot), reverted_to)
        .take_while(|one| sequence(one.epoch, one.tree_version) > restore.restored_sequence)
        .any(|one| restore.restored_head.as_ref().is_none_or(|head| *head == one.head))
}

/// Names the first few backups, each with the UID of its volume.
pub fn list<T>(entries: &[&Entry<T>], name: impl Fn(&T) -> String) -> String {
    let describe = |entry: &&Entry<T>| format!("{} (volume UID {})", name(&entry.backup), entry.identity.volume_uid);
    let names: Vec<String> = entries.iter().take(NAMES_MAX).map(describe).collect();
    names.join(", ") + if entries.len() > NAMES_MAX { " and more" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revert_to_a_snapshot_before_a_restore_in_place_ends_the_ancestry() {
        let snapshot = |version: u64, head: &str, parent: &str| SnapshotStatus {
            uuid: format!("s{version}"),
            epoch: version,
            tree_version: version,
            head: head.to_owned(),
            head_parent: parent.to_owned(),
            ..SnapshotStatus::default()
        };
        let restore = RestoreStatus {
            restored_sequence: sequence(1, 1),
            restored_head: Some(String::new()),
            ..RestoreStatus::default()
        };
        let all = [snapshot(1, "", ""), snapshot(2, "", ""), snapshot(3, "undone", "s1"), snapshot(4, "kept", "s2")];
        let all = all.each_ref();
        assert_eq!(all.map(|one| continues(&restore, one, &all)), [false, true, false, true]);
    }
}
