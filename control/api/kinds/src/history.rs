//! The identity and ancestry of stored backups ("identity, not names", rule 29).
//!
//! A store files backups under the name of their volume, and both names can be reused. Each backup therefore records the
//! UUID of its volume, its sequence number in that volume's history, and the backups from which the volume was restored.
//! Everything that needs "the same backup", "the same volume" or "the newest backup" decides with this module.
//!
//! *Invariants.* No function here reads a clock. Times order only backups that record no sequence number, such as those
//! of Longhorn, and backups of the same snapshot.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The volume UID of a backup that records none. All such backups under one volume name count as one history.
pub const UNKNOWN_VOLUME: &str = "unknown";
/// Maximum number of ancestors of a backup.
pub const ANCESTORS_MAX: usize = 16;
/// Maximum number of volume UIDs in a list of the API.
pub const VOLUMES_MAX: usize = 64;
/// The lowest recorded sequence number. A backup without one has the time of its snapshot in Unix seconds, which is lower.
pub const FIRST_SEQUENCE: i64 = 1 << 40;

/// Returns the sequence number of a snapshot. The epoch comes first, because adoption can lower the tree version.
pub fn sequence(epoch: u64, tree_version: u64) -> i64 {
    const VERSIONS: u64 = 1 << 24;
    let offset = epoch.saturating_mul(VERSIONS).saturating_add(tree_version.min(VERSIONS - 1));
    FIRST_SEQUENCE.saturating_add_unsigned(offset)
}

/// A point in the history of a volume from which another history continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Ancestor {
    /// UUID of the volume.
    #[serde(rename = "volumeUID")]
    pub volume_uid: String,
    /// Sequence number of the backup that was restored.
    pub sequence: i64,
}

/// The identity of a stored backup, and its position in the history of its volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupIdentity {
    /// Digest of the backup's name, volume, snapshot and block map. Empty until the backup is complete.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// UUID of the volume that was backed up, or `unknown` if the backup does not record it.
    #[serde(rename = "volumeUID")]
    pub volume_uid: String,
    /// Position among the backups of that volume. A backup of a later snapshot has a higher number.
    pub sequence: i64,
    /// The backup from which the volume was last restored, followed by the ancestors of that backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Ancestor>,
}

impl BackupIdentity {
    /// Whether this backup continues the history that led to `other`.
    pub fn descends_from(&self, other: &Self) -> bool {
        if self.volume_uid == other.volume_uid {
            return self.sequence > other.sequence;
        }
        self.ancestors.iter().any(|point| point.volume_uid == other.volume_uid && point.sequence >= other.sequence)
    }

    /// The ancestors of the backups of a volume that was restored from this backup.
    pub fn as_ancestors(&self) -> Vec<Ancestor> {
        if self.volume_uid.is_empty() {
            return Vec::new();
        }
        let own = Ancestor { volume_uid: self.volume_uid.clone(), sequence: self.sequence };
        let earlier = self.ancestors.iter().filter(|point| point.volume_uid != self.volume_uid).cloned();
        std::iter::once(own).chain(earlier).take(ANCESTORS_MAX).collect()
    }
}

/// The volume whose backups a standby volume applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StandbySource {
    /// UUID of the volume, as in `status.identity.volumeUID` of its backups.
    #[serde(rename = "volumeUID")]
    #[schemars(length(min = 1, max = 64))]
    pub volume_uid: String,

    /// UUIDs of other volumes of the same name, whose backups are ignored.
    #[serde(default, rename = "ignoredVolumeUIDs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 64)))]
    pub ignored_volume_uids: Vec<String>,

    /// ID of an applied backup that an older backup of the same volume may replace, for example after the source volume
    /// was rolled back. See `status.restore.restored.id`.
    #[serde(default, rename = "discardedBackupID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub discarded_backup_id: String,
}

/// A complete backup in a [`History`].
#[derive(Clone, Debug)]
pub struct Entry<T> {
    /// The caller's description of the backup.
    pub backup: T,
    /// The identity.
    pub identity: BackupIdentity,
    /// Time of the snapshot in Unix seconds.
    pub taken: i64,
    /// Time of the completion in Unix seconds.
    pub completed: i64,
    /// Whether the store names this backup as the last one.
    pub is_last: bool,
}

/// The complete backups under one volume name.
#[derive(Clone, Debug)]
pub struct History<T>(Vec<Entry<T>>);

impl<T> FromIterator<Entry<T>> for History<T> {
    fn from_iter<I: IntoIterator<Item = Entry<T>>>(entries: I) -> Self {
        let mut entries: Vec<_> = entries.into_iter().collect();
        entries.sort_by_key(|entry| (entry.identity.sequence, entry.completed, entry.is_last));
        Self(entries)
    }
}

impl<T> History<T> {
    /// The backups of a volume, from the oldest to the newest.
    pub fn of<'a>(&'a self, volume_uid: &str) -> Vec<&'a Entry<T>> {
        self.0.iter().filter(|entry| entry.identity.volume_uid == volume_uid).collect()
    }

    /// The newest backup of a volume.
    pub fn newest_of(&self, volume_uid: &str) -> Option<&Entry<T>> {
        let own = self.of(volume_uid);
        let newest = *own.last()?;
        // Without sequence numbers, only the store's last backup shows that another backup was dated into the future.
        let is_later = |entry: &&Entry<T>| {
            entry.is_last && newest.identity.sequence < FIRST_SEQUENCE && entry.completed < newest.completed
        };
        Some(own.into_iter().find(is_later).unwrap_or(newest))
    }

    /// The newest backup of each volume.
    fn newest_by_volume(&self) -> Vec<&Entry<T>> {
        let volumes: BTreeSet<&str> = self.0.iter().map(|entry| entry.identity.volume_uid.as_str()).collect();
        volumes.into_iter().filter_map(|volume| self.newest_of(volume)).collect()
    }

    /// The backups that no other backup continues. There are several after a fork, or if the name was reused.
    pub fn tips(&self) -> Vec<&Entry<T>> {
        let newest = self.newest_by_volume();
        let is_tip = |entry: &&Entry<T>| !newest.iter().any(|other| other.identity.descends_from(&entry.identity));
        newest.iter().copied().filter(is_tip).collect()
    }

    /// The newest backup, if exactly one backup is not continued by another.
    pub fn newest(&self) -> Option<&Entry<T>> {
        match self.tips()[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// The newest backups of the other volumes about which a standby volume must ask: those that are not ignored, and
    /// that the followed volume does not continue. `applied` is the backup that the standby volume holds.
    pub fn rivals(&self, source: &StandbySource, applied: Option<&BackupIdentity>) -> Vec<&Entry<T>> {
        let stored = self.of(&source.volume_uid).into_iter().map(|entry| &entry.identity);
        let own: Vec<_> = stored.chain(applied.filter(|applied| applied.volume_uid == source.volume_uid)).collect();
        let is_rival = |entry: &&Entry<T>| {
            let other = &entry.identity;
            other.volume_uid != source.volume_uid
                && !source.ignored_volume_uids.contains(&other.volume_uid)
                && !own.iter().any(|own| own.descends_from(other))
        };
        self.newest_by_volume().into_iter().filter(is_rival).collect()
    }

    /// The source of a standby volume whose operator has chosen the volume over all others in this history.
    pub fn choose(&self, volume_uid: &str) -> StandbySource {
        self.source(volume_uid, |_| true)
    }

    /// The source of a new standby volume that was created from a backup of the volume. It does not ignore a volume that
    /// was restored from that volume, because the operator may have named a backup from before a failover.
    pub fn first_choice(&self, volume_uid: &str) -> StandbySource {
        self.source(volume_uid, |rival| rival.ancestors.iter().all(|point| point.volume_uid != volume_uid))
    }

    fn source(&self, volume_uid: &str, ignores: impl Fn(&BackupIdentity) -> bool) -> StandbySource {
        let source = StandbySource { volume_uid: volume_uid.to_owned(), ..StandbySource::default() };
        let ignored =
            self.rivals(&source, None).into_iter().map(|rival| &rival.identity).filter(|rival| ignores(rival));
        let ignored_volume_uids = ignored.map(|rival| rival.volume_uid.clone()).take(VOLUMES_MAX).collect();
        StandbySource { ignored_volume_uids, ..source }
    }

    /// Returns a backup and a later one of the same history whose snapshot has an earlier time, if there are any.
    pub fn clock_contradiction(&self) -> Option<[&Entry<T>; 2]> {
        let mut latest: BTreeMap<&str, &Entry<T>> = BTreeMap::new();
        for entry in &self.0 {
            let earlier = latest.insert(&entry.identity.volume_uid, entry);
            let contradicts =
                |earlier: &&Entry<T>| earlier.taken > entry.taken && entry.identity.descends_from(&earlier.identity);
            if let Some(earlier) = earlier.filter(contradicts) {
                return Some([earlier, entry]);
            }
        }
        self.newest_by_volume().into_iter().find_map(|newest| {
            let precedes = |entry: &&Entry<T>| {
                entry.identity.volume_uid == newest.identity.volume_uid
                    || newest.identity.descends_from(&entry.identity)
            };
            let earlier = self.0.iter().filter(precedes).find(|entry| entry.taken > newest.taken)?;
            Some([earlier, newest])
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backup whose name is its volume followed by its position, such as `a1`.
    fn entry(name: &'static str, taken: i64, restored_from: Option<&Entry<&str>>) -> Entry<&'static str> {
        let (volume, position) = name.split_at(1);
        let identity = BackupIdentity {
            id: name.to_owned(),
            volume_uid: volume.to_owned(),
            sequence: sequence(1, position.parse().unwrap()),
            ancestors: restored_from.map(|from| from.identity.as_ancestors()).unwrap_or_default(),
        };
        Entry { backup: name, identity, taken, completed: taken, is_last: false }
    }

    fn history(entries: &[&Entry<&'static str>]) -> History<&'static str> {
        entries.iter().copied().cloned().collect()
    }

    fn names(entries: Vec<&Entry<&'static str>>) -> Vec<&'static str> {
        entries.into_iter().map(|entry| entry.backup).collect()
    }

    #[test]
    fn the_newest_backup_follows_ancestry_and_a_contradicting_time_is_found() {
        let future = entry("a1", 900, None);
        let second = entry("a2", 20, None);
        let restored = entry("b1", 10, Some(&second));
        assert!(history(&[&future]).clock_contradiction().is_none());
        for (all, expected) in [([&second, &future], ["a1", "a2"]), ([&restored, &second], ["a2", "b1"])] {
            let all = history(&all);
            assert_eq!(all.newest().unwrap().backup, expected[1]);
            assert_eq!(names(all.clock_contradiction().unwrap().into()), expected);
        }
        assert!(sequence(2, 0) > sequence(1, u64::MAX));
    }

    #[test]
    fn without_sequence_numbers_the_last_backup_of_the_store_overrides_a_future_time() {
        let undated = |name, taken, completed, is_last| {
            let identity = BackupIdentity { sequence: taken, ..BackupIdentity::default() };
            Entry { backup: name, identity, taken, completed, is_last }
        };
        let skewed = history(&[&undated("future", 900, 900, false), &undated("final", 20, 20, true)]);
        assert_eq!(skewed.newest_of("").unwrap().backup, "final");
        assert_eq!(skewed.newest().unwrap().backup, "final");
        assert!(skewed.clock_contradiction().is_some());
        let old_snapshot = history(&[&undated("new", 20, 20, false), &undated("old", 10, 30, true)]);
        assert_eq!(old_snapshot.newest().unwrap().backup, "new");
        assert!(old_snapshot.clock_contradiction().is_none());
    }

    #[test]
    fn a_fork_or_a_namesake_is_a_rival_and_an_ancestor_is_not() {
        let before = entry("a1", 10, None);
        let second = entry("b1", 20, Some(&before));
        let outdated = entry("a2", 30, None);
        let namesake = entry("c1", 40, None);
        let failed_over = history(&[&before, &second]);
        let source = failed_over.first_choice("b");
        assert!(source.ignored_volume_uids.is_empty() && failed_over.rivals(&source, None).is_empty());
        assert_eq!(names(failed_over.rivals(&failed_over.first_choice("a"), None)), ["b1"]);
        assert!(history(&[&before]).rivals(&source, Some(&second.identity)).is_empty());

        let forked = history(&[&before, &second, &outdated, &namesake]);
        assert!(forked.newest().is_none());
        assert_eq!(names(forked.rivals(&source, None)), ["a2", "c1"]);
        assert_eq!(forked.first_choice("b").ignored_volume_uids, ["a", "c"]);
        assert_eq!(forked.first_choice("a").ignored_volume_uids, ["c"]);
        assert!(forked.rivals(&forked.choose("a"), None).is_empty());
    }

    #[test]
    fn a_restore_in_place_continues_the_restored_history() {
        let before = entry("a1", 10, None);
        let second = entry("b1", 20, Some(&before));
        let back = entry("a2", 30, Some(&second));
        assert_eq!(history(&[&before, &second, &back]).newest().unwrap().backup, "a2");
    }
}
