//! The agent's state directory: its disks, its engines, and a cache of its replicas' records.
//!
//! The directory holds the records `disks`, `engines` and `replicas/<name>`, each stored in two files (see [`slots`]).
//! `replicas/<name>` caches a replica's [`ReplicaRecord`], which is stored on the replica's disk as its label. The
//! cached copy lets the agent report and delete a replica while its disk is unavailable, and stands in for the label
//! where the data plane cannot write one. The record `rollbacks` holds the [`EvidenceStore`]. The [`BootFiles`] are in
//! the [`memory`] directory, or else in `boot/`.
//!
//! *Invariants.* Data on intact disks remains usable if this directory is lost (self-describing disks, rule 25).
//! Managers declare disks and engines again, and replicas are found on their disks.
//!
//! *Failures.* A file that cannot be read or parsed counts as absent.

mod access_policy;
mod boot_files;
mod disk_errors;
mod disks;
mod engines;
mod evidence;
pub mod memory;
pub(crate) mod reserve;
pub mod slots;
pub mod system_disk;
mod table;

pub use access_policy::AccessPolicy;
pub(crate) use boot_files::BootFile;
pub use boot_files::BootFiles;
pub use disk_errors::ErrorLog;
pub use disks::{DesiredDisk, DiskIdentity, DiskRecord, DiskStore, PendingFormat, Place};
pub use engines::{DesiredEngine, DesiredMember, EngineStore, Served};
pub use evidence::{EvidenceStore, StoredEvidence};

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use addax_api::description::VolumeDescription;
use addax_api::facts::VolumeFacts;
pub use addax_owner::replica::record::*;

use slots::{Slots, SlotsError};

/// The parts of a [`ReplicaRecord`] that depend on the description of its volume.
pub trait Described {
    /// Parses the description of the volume. The result is empty if the record has no readable description.
    fn volume_description(&self) -> VolumeDescription;
    /// Whether the replica belongs to a standby volume, according to its description. A new replica has none yet,
    /// and keeps the role with which it was admitted.
    fn is_standby(&self) -> bool;
    /// The recorded facts as JSON, with the failed requests in the description as past requests. Facts that this release
    /// refuses are reported unchanged, so that the engine's agent can decide.
    fn reported_facts(&self) -> Option<String>;
}

impl Described for ReplicaRecord {
    fn volume_description(&self) -> VolumeDescription {
        self.description.as_deref().map(VolumeDescription::parse).unwrap_or_default()
    }

    fn is_standby(&self) -> bool {
        self.volume_description().spec.map_or(self.created_as_standby, |spec| spec.standby.is_some())
    }

    fn reported_facts(&self) -> Option<String> {
        let stored = self.facts.as_ref()?.to_string();
        let Ok(Some(mut facts)) = VolumeFacts::read(&stored) else { return Some(stored) };
        self.volume_description().failed_requests.iter().for_each(|request| facts.remember(request));
        Some(facts.to_json())
    }
}

/// The cached record of a replica, if there is a readable one.
pub fn cached_replica(directory: &Path, name: &str) -> Option<ReplicaRecord> {
    ReplicaRecord::parse(name, &Slots::open(directory, name).1?)
}

/// Writes a record to the cache durably.
///
/// # Errors
/// See [`SlotsError`].
pub fn cache_replica(directory: &Path, record: &ReplicaRecord) -> Result<(), SlotsError> {
    // The directory may have been deleted under the running agent. If it cannot be created, the write reports why.
    if !directory.exists() {
        let missing = directory.to_owned();
        let _ = system_disk::write(directory, move || fs::create_dir_all(missing));
    }
    Slots::open(directory, &record.replica).0.write(record.to_json().as_bytes())
}

/// Removes the cached record of a replica, whatever is in its files.
///
/// # Errors
/// See [`SlotsError`].
pub fn remove_replica(directory: &Path, name: &str) -> Result<(), SlotsError> {
    if directory.exists() { Slots::open(directory, name).0.remove() } else { Ok(()) }
}

/// Returns the directory of the cached records within an agent's state directory.
#[must_use]
pub fn replica_cache_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("replicas")
}

/// All readable records in the cache.
pub fn cached_replicas(directory: &Path) -> Vec<ReplicaRecord> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let name = |file: fs::DirEntry| Some(file.file_name().to_str()?.rsplit_once('.')?.0.to_owned());
    let names: BTreeSet<String> = files.filter_map(name).collect();
    names.iter().filter_map(|name| cached_replica(directory, name)).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use uuid::Uuid;

    use super::*;

    pub(crate) fn record(name: &str) -> ReplicaRecord {
        ReplicaRecord {
            replica: name.to_owned(),
            volume: "v".to_owned(),
            size: 1 << 20,
            disk: "d".to_owned(),
            lvstore: Uuid::new_v4(),
            uuid: Uuid::new_v4(),
            ..ReplicaRecord::default()
        }
    }

    #[test]
    fn a_record_is_made_found_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(cached_replica(dir.path(), "r1"), None);
        let mut record = record("r1");
        cache_replica(dir.path(), &record).unwrap();
        record.activated_epoch = 3;
        cache_replica(dir.path(), &record).unwrap();
        assert_eq!(cached_replicas(dir.path()), [record]);
        remove_replica(dir.path(), "r1").unwrap();
        remove_replica(dir.path(), "r1").unwrap();
        assert!(cached_replicas(dir.path()).is_empty());
    }

    #[test]
    fn a_record_from_before_there_were_meta_areas_has_none() {
        let mut value = serde_json::to_value(record("r1")).unwrap();
        value.as_object_mut().unwrap().remove("meta").unwrap();
        assert_eq!(serde_json::from_value::<ReplicaRecord>(value).unwrap().meta, None);
    }

    #[test]
    fn names_and_sizes_of_meta_lvols_are_what_lvols_may_have() {
        assert_eq!(meta_lvol_name("v-r-1"), "v-r-1-meta");
        let long = "a".repeat(63);
        let other = "a".repeat(62);
        assert!(meta_lvol_name(&long).len() <= LVOL_NAME_MAX && meta_lvol_name(&long).ends_with(META_SUFFIX));
        assert_ne!(meta_lvol_name(&long), meta_lvol_name(&other));
        let snapshot = Uuid::from_u128(7);
        for replica in ["v-r-1", &long, &other] {
            let name = snapshot_lvol_name(replica, &snapshot);
            assert!(name.len() <= LVOL_NAME_MAX, "{name}");
            assert_eq!(snapshot_of_lvol(replica, &name), Some(snapshot));
            assert_eq!(snapshot_of_lvol("v-r-2", &name), None);
            let head = head_lvol_name(replica, &snapshot);
            assert!(head.len() <= LVOL_NAME_MAX && snapshot_of_lvol(replica, &head).is_none(), "{head}");
            assert_eq!((head_of_lvol(replica, &head), head_of_lvol(replica, &name)), (Some(snapshot), None));
            let part = part_lvol_name(replica, &snapshot);
            assert!(part.len() <= LVOL_NAME_MAX && snapshot_of_lvol(replica, &part).is_none(), "{part}");
            assert_eq!((part_of_lvol(replica, &part), part_of_lvol(replica, &name)), (Some(snapshot), None));
        }
        assert_ne!(snapshot_lvol_name(&long, &snapshot), snapshot_lvol_name(&other, &snapshot));
        // Two superblock slots, one bitmap block, and one block of region generations.
        assert_eq!(
            (MetaArea::min_bytes_for(1 << 20).unwrap(), MetaArea::bytes_for(1 << 20).unwrap()),
            (4 * 4096, 5 * 4096)
        );
        assert!(MetaArea::min_bytes_for(1 << 40).unwrap() < 9 << 20, "the most regions that there are");
        assert!(MetaArea::bytes_for(1 << 40).unwrap() < (1 << 40) / 250, "of which only what is written takes space");
        assert!(MetaArea::bytes_for(0).is_err());
    }

    #[test]
    fn a_record_of_another_replica_is_ignored() {
        assert_eq!(ReplicaRecord::parse("r1", record("r2").to_json().as_bytes()), None);
    }

    /// Release 0.1.0 wrote the first two labels. The third has every field, and a description and facts with unknown
    /// fields. The fourth has every string that can be absent. Only the obsolete field `legacyEngine` is dropped.
    #[test]
    fn labels_are_rewritten_byte_for_byte() {
        let labels: Vec<&str> = include_str!("labels.jsonl").lines().collect();
        let records: Vec<ReplicaRecord> = labels.iter().map(|label| serde_json::from_str(label).unwrap()).collect();
        let expected: Vec<String> = labels.iter().map(|label| label.replace(r#""legacyEngine":true,"#, "")).collect();
        assert_eq!(records.iter().map(ReplicaRecord::to_json).collect::<Vec<_>>(), expected);
        for record in &records[..2] {
            assert_eq!(Some(record.volume_description().to_json()), record.description);
        }
        // The facts about the sockets of virtual machines belong to a removed feature (ADR 99), and are not reported.
        let sockets = r#","sockets":[{"boot":"b","frontend":"nbd","outdated":true,"minPeerStartMs":5}]"#;
        for record in &records {
            let stored = record.facts.as_ref().map(|facts| facts.to_string().replace(sockets, ""));
            assert_eq!(record.reported_facts(), stored);
        }

        let sparse = &records[3];
        let fallback = sparse.fallback.as_ref().unwrap();
        let strings = [
            &sparse.lineage,
            &sparse.activated_incarnation,
            &sparse.head,
            &sparse.head_parent,
            &sparse.description,
            &sparse.heads[0].head,
            &sparse.source.as_ref().unwrap().replica,
            &fallback.head,
            &fallback.head_parent,
        ];
        assert!(strings.iter().all(|text| text.is_none()), "{strings:?}");
    }
}
