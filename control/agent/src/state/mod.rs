//! The agent's state directory: its disks, its engines, and a cache of its replicas' records.
//!
//! The directory holds the records `disks`, `engines` and `replicas/<name>`, each stored in two files (see [`slots`]).
//! `replicas/<name>` caches a replica's [`ReplicaRecord`], which is stored on the replica's disk as its label. The
//! cached copy lets the agent report and delete a replica while its disk is unavailable, and stands in for the label
//! where the data plane cannot write one. The record `rollbacks` holds the [`EvidenceStore`]. The [`BootFiles`] are in
//! the [`memory`] directory, or else in `boot/`.
//!
//! *Invariants.* Data on intact disks remains usable if this directory is lost (rule 25). Managers declare disks and
//! engines again, and replicas are found on their disks.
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
use mirror_core::format::{Geometry, META_BLOCK_BYTES, MetaError};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use slots::{Slots, SlotsError};

/// Block size of every volume and replica, in bytes.
pub const BLOCK_SIZE: u32 = 4096;

/// Name suffix of meta lvols. Replica names must not end with it.
pub const META_SUFFIX: &str = "-meta";
/// Separates the replica name from the UUID in the name of a snapshot lvol.
const SNAPSHOT_INFIX: &str = "-snap-";
/// Separates the replica name from the UUID in the name of a head created by a revert.
const HEAD_INFIX: &str = "-head-";
/// Separates the replica name from the UUID in the name of a partially copied snapshot.
const PART_INFIX: &str = "-part-";
/// Separates the replica name from the snapshot's UUID in the name of a metadata snapshot.
const META_SNAPSHOT_INFIX: &str = "-meta-";
/// Maximum length of an lvol name.
const LVOL_NAME_MAX: usize = 63;

/// Returns the name of a replica's meta lvol: the replica name, or its hash if it is too long, plus a suffix.
#[must_use]
pub fn meta_lvol_name(replica: &str) -> String {
    if replica.len() + META_SUFFIX.len() <= LVOL_NAME_MAX {
        return format!("{replica}{META_SUFFIX}");
    }
    format!("{}{META_SUFFIX}", Uuid::new_v5(&Uuid::NAMESPACE_OID, replica.as_bytes()).simple())
}

/// Returns the name prefix of a replica's snapshot lvols. The snapshot's UUID follows it.
#[must_use]
pub fn snapshot_lvol_prefix(replica: &str) -> String {
    lvol_prefix(replica, SNAPSHOT_INFIX)
}

/// Returns the replica name, or its hash if it is too long, followed by `infix`.
fn lvol_prefix(replica: &str, infix: &str) -> String {
    let fits = replica.len() + infix.len() + uuid::fmt::Simple::LENGTH <= LVOL_NAME_MAX;
    if fits {
        return format!("{replica}{infix}");
    }
    let made = Uuid::new_v5(&Uuid::NAMESPACE_OID, replica.as_bytes()).simple().to_string();
    format!("{}{infix}", &made[..16])
}

/// Returns the lvol name of a head created by a revert.
#[must_use]
pub fn head_lvol_name(replica: &str, head: &Uuid) -> String {
    format!("{}{}", lvol_prefix(replica, HEAD_INFIX), head.simple())
}

/// Returns the name prefixes of a replica's snapshots, heads, partial copies and metadata snapshots. A UUID follows each
/// prefix.
#[must_use]
pub fn lvol_prefixes(replica: &str) -> [String; 4] {
    [SNAPSHOT_INFIX, HEAD_INFIX, PART_INFIX, META_SNAPSHOT_INFIX].map(|infix| lvol_prefix(replica, infix))
}

/// Returns the head's UUID if the lvol is a head of this replica created by a revert.
#[must_use]
pub fn head_of_lvol(replica: &str, lvol: &str) -> Option<Uuid> {
    lvol.strip_prefix(&lvol_prefix(replica, HEAD_INFIX))?.parse().ok()
}

/// Name of the lvol of a replica's snapshot.
#[must_use]
pub fn snapshot_lvol_name(replica: &str, snapshot: &Uuid) -> String {
    format!("{}{}", snapshot_lvol_prefix(replica), snapshot.simple())
}

/// Returns the name of the lvol into which a missed snapshot is copied.
#[must_use]
pub fn part_lvol_name(replica: &str, snapshot: &Uuid) -> String {
    format!("{}{}", lvol_prefix(replica, PART_INFIX), snapshot.simple())
}

/// Returns the snapshot's UUID if the lvol is a partial copy for this replica.
#[must_use]
pub fn part_of_lvol(replica: &str, lvol: &str) -> Option<Uuid> {
    lvol.strip_prefix(&lvol_prefix(replica, PART_INFIX))?.parse().ok()
}

/// Returns whether an lvol has the name of a replica's snapshot. The name decides, because a data plane of version 0.2
/// does not report a snapshot without children as a snapshot after a restart.
#[must_use]
pub fn is_snapshot_lvol(lvol: &str) -> bool {
    lvol.rsplit_once(SNAPSHOT_INFIX).is_some_and(|(_, id)| id.parse::<Uuid>().is_ok())
}

/// Returns whether an lvol is a partial copy of a snapshot.
#[must_use]
pub fn is_part_lvol(lvol: &str) -> bool {
    lvol.rsplit_once(PART_INFIX).is_some_and(|(_, id)| id.parse::<Uuid>().is_ok())
}

/// Returns the snapshot's UUID if the lvol is a snapshot of this replica.
#[must_use]
pub fn snapshot_of_lvol(replica: &str, lvol: &str) -> Option<Uuid> {
    lvol.strip_prefix(&snapshot_lvol_prefix(replica))?.parse().ok()
}

/// Returns whether an lvol is a metadata area or a metadata snapshot.
#[must_use]
pub fn is_meta_lvol(lvol: &str) -> bool {
    lvol.ends_with(META_SUFFIX)
        || lvol.rsplit_once(META_SNAPSHOT_INFIX).is_some_and(|(_, id)| id.parse::<Uuid>().is_ok())
}

/// Returns the name of the metadata snapshot in which version 0.1 preserved the checksums of a snapshot. Such an
/// lvol is never read, and is deleted together with its snapshot.
#[must_use]
pub fn meta_snapshot_lvol_name(replica: &str, snapshot: &Uuid) -> String {
    format!("{}{}", lvol_prefix(replica, META_SNAPSHOT_INFIX), snapshot.simple())
}

/// Returns the snapshot's UUID if the lvol is a metadata snapshot of this replica.
#[must_use]
pub fn meta_snapshot_of_lvol(replica: &str, lvol: &str) -> Option<Uuid> {
    lvol.strip_prefix(&lvol_prefix(replica, META_SNAPSHOT_INFIX))?.parse().ok()
}

/// Converts a string from a request or a label, in which an absent value is empty.
pub(crate) fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Stores `None` as an empty string, because release 0.2 rejects a label with `null` in these fields.
mod empty_as_none {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(text: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text.as_deref().unwrap_or_default())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
        String::deserialize(deserializer).map(|text| super::non_empty(&text))
    }
}

/// Size of the header of an unused page; see [`MetaArea::bytes_for`].
const UNUSED_PAGE_HEADER_BYTES: u64 = 32;
/// Space in an unused page for each block of its region.
const UNUSED_PAGE_BYTES_PER_BLOCK: u64 = 4;

/// The metadata area of a replica: a small, separate lvol that the engine uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MetaArea {
    /// UUID of the lvol, or `None` until it is created.
    #[serde(default)]
    pub lvol: Option<Uuid>,
}

impl MetaArea {
    /// Returns the size in bytes of the metadata area for a volume of `size` bytes. It ends with one unused page
    /// for each region, which once held checksums, because agents of version 0.2 wait for this size in an expansion.
    ///
    /// # Errors
    /// Fails if the volume size is invalid.
    pub fn bytes_for(size: u64) -> Result<u64, MetaError> {
        let geometry = Geometry::for_volume(size / u64::from(BLOCK_SIZE), BLOCK_SIZE)?;
        let page_bytes = UNUSED_PAGE_HEADER_BYTES + geometry.region_blocks() * UNUSED_PAGE_BYTES_PER_BLOCK;
        let page_blocks = page_bytes.div_ceil(META_BLOCK_BYTES as u64);
        let blocks = geometry.blocks().next_multiple_of(page_blocks) + u64::from(geometry.regions()) * page_blocks;
        Ok(blocks.saturating_mul(META_BLOCK_BYTES as u64))
    }

    /// Returns the minimum size in bytes of the metadata area, without the unused pages.
    ///
    /// # Errors
    /// Fails if the volume size is invalid.
    pub fn min_bytes_for(size: u64) -> Result<u64, MetaError> {
        let geometry = Geometry::for_volume(size / u64::from(BLOCK_SIZE), BLOCK_SIZE)?;
        Ok(geometry.blocks().saturating_mul(META_BLOCK_BYTES as u64))
    }
}

/// A head other than the served one: prepared for a revert, or replaced by one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SpareHead {
    /// ID of the head. `None` for the replica's original head.
    #[serde(with = "empty_as_none")]
    pub head: Option<String>,
    /// UUID of the lvol, or `None` until it is created.
    #[serde(default)]
    pub lvol: Option<Uuid>,
    /// Name of the lvol.
    pub lvol_name: String,
    /// Epoch of the engine that prepared or replaced the head.
    pub epoch: u64,
    /// Whether the head was served before.
    #[serde(default)]
    pub left: bool,
}

/// A snapshot that is being copied from other replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Part {
    /// The snapshot.
    pub snapshot: Uuid,
    /// The base snapshot of the copy, if any.
    #[serde(default)]
    pub base: Option<Uuid>,
    /// The destination lvol.
    pub lvol: Uuid,
    /// Byte offset up to which the copy is durable.
    pub done: u64,
    /// Whether the copy is complete. From then on, an lvol with the snapshot's name is this copy.
    #[serde(default)]
    pub whole: bool,
}

/// The state of a replica before a rebuild that has not completed (rule 37).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fallback {
    /// Location of the data.
    pub contents: FallbackContents,
    /// Epoch and sequence number of the checkpoint in the superblock.
    pub checkpoint: (u64, u64),
    /// Version of the snapshot tree in the superblock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tree_version: Option<u64>,
    /// ID of the served head. `None` for the original head.
    #[serde(with = "empty_as_none")]
    pub head: Option<String>,
    /// Parent snapshot of that head.
    #[serde(with = "empty_as_none")]
    pub head_parent: Option<String>,
    /// The facts that describe the data.
    pub facts: Option<Box<serde_json::Value>>,
    /// Whether all of the data had checksums.
    pub checksums_complete: bool,
    /// Lineage of the latest forced open that has chosen the replica. It may never have been committed.
    pub forced_lineage: Option<String>,
}

/// Location of the last consistent contents of a rebuild target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FallbackContents {
    /// The retained snapshot with this UUID.
    Snapshot(Uuid),
    /// The head, until the rebuild writes to it. The disk had no space for a snapshot.
    InPlace,
    /// The head, which a forced open has accepted as it was or has recreated from the snapshot.
    Restored,
    /// The contents may have been overwritten, or the replica never had any.
    Lost,
}

/// A change of an lvol's parent that preserves its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebase {
    /// Name of the lvol.
    pub lvol: String,
    /// Name of its new parent.
    pub parent: String,
}

/// A snapshot from which a replica is initialized. If `replica` is set, the snapshot is cloned from that replica on the
/// same disk. Otherwise, the snapshot is copied from another disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaSource {
    /// The replica.
    #[serde(with = "empty_as_none")]
    pub replica: Option<String>,
    /// The snapshot.
    pub snapshot: Uuid,
}

/// An lvol of another system that becomes the data of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ForeignLvol {
    /// Its original name.
    pub name: String,
    /// Its UUID.
    pub uuid: Uuid,
}

/// Byte ranges that a replica cannot read, and that another replica may still provide (rule 35).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unrepaired {
    /// The ranges of the head.
    pub head: Vec<std::ops::Range<u64>>,
    /// The ranges of each snapshot that has any.
    pub snapshots: std::collections::BTreeMap<Uuid, Vec<std::ops::Range<u64>>>,
}

/// The durable state of a replica. Its JSON form is the replica label, an on-disk format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaRecord {
    /// Its name.
    pub replica: String,
    /// The volume to which the replica belongs.
    pub volume: String,
    /// Size in bytes.
    pub size: u64,
    /// The disk that it is on, by its name on this node.
    pub disk: String,
    /// The lvstore that it is in.
    pub lvstore: Uuid,
    /// UUID of the data lvol, or `None` until it is created.
    #[serde(default)]
    pub lvol: Option<Uuid>,
    /// The snapshot from which the data was initialized. `None` if the replica was created empty.
    #[serde(default)]
    pub source: Option<ReplicaSource>,
    /// The metadata area. `None` for replicas that predate metadata areas.
    #[serde(default)]
    pub meta: Option<MetaArea>,
    /// UUID of the replica, from which its namespace UUID is derived.
    pub uuid: Uuid,
    /// Lineage of the admitted engine. `None` before the first engine is admitted.
    #[serde(default, with = "empty_as_none")]
    pub lineage: Option<String>,
    /// Epoch of the admitted engine. 0 before the first engine is admitted.
    #[serde(default, rename = "promotedEpoch")]
    pub activated_epoch: u64,
    /// Incarnation ID of the admitted engine. `None` if there is none, or if the record was derived from the lvols.
    #[serde(default, rename = "promotedInstance", with = "empty_as_none")]
    pub activated_incarnation: Option<String>,
    /// Public key of the node that runs the admitted engine, in Base64. `None` for this node, and where keys are not pinned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activated_by: Option<String>,
    /// Whether all data was written with checksums, or has had them computed since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checksums_complete: bool,
    /// Creation time, in seconds since the Unix epoch.
    #[serde(default)]
    pub created: u64,
    /// Whether the replica was created for a standby volume. See [`Self::is_standby`] for its current role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub created_as_standby: bool,
    /// Whether the replica should be exported.
    #[serde(default)]
    pub running: bool,
    /// Whether the replica was deleted while its disk was unavailable. Its lvols are deleted when the disk returns.
    #[serde(default)]
    pub deleted: bool,
    /// ID of the served head. `None` for the original head.
    #[serde(default, with = "empty_as_none")]
    pub head: Option<String>,
    /// Parent snapshot of the served head. `None` for the original head.
    #[serde(default, rename = "headOf", with = "empty_as_none")]
    pub head_parent: Option<String>,
    /// Name of the data lvol, if it differs from the replica's name.
    #[serde(default)]
    pub lvol_name: Option<String>,
    /// Heads other than the served one.
    #[serde(default)]
    pub heads: Vec<SpareHead>,
    /// The snapshot being copied.
    #[serde(default)]
    pub part: Option<Part>,
    /// Missed snapshots that were copied later.
    #[serde(default)]
    pub copied: BTreeSet<Uuid>,
    /// Deleted snapshots whose lvols remain because they have several children.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retained: BTreeSet<Uuid>,
    /// The state before an unfinished rebuild.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<Box<Fallback>>,
    /// The latest rebase, until the clusters that it made unnecessary have been freed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebase: Option<Rebase>,
    /// The unreadable ranges that await a repair. The data plane forgets failed reads when it restarts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unrepaired: Option<Box<Unrepaired>>,
    /// The description of its volume as JSON; see [`addax_api::description`]. It is kept as text, so that the fields of
    /// a later release survive when the record is rewritten.
    #[serde(default, with = "empty_as_none")]
    pub description: Option<String>,
    /// The facts about its volume that an engine last recorded (irreversible facts, rule 30). They are untyped, so that
    /// facts which this release cannot read neither invalidate the record nor change when it is rewritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<Box<serde_json::Value>>,
    /// The lvol that it was adopted from.
    #[serde(default)]
    pub foreign: Option<ForeignLvol>,
    /// Whether the head ID was derived from lvol names and has not yet been confirmed by an engine.
    #[serde(default)]
    pub head_unconfirmed: bool,
    /// Rises with every change other than to `running` and `deleted`.
    #[serde(default)]
    pub sequence: u64,
    /// Whether this version of the record was written to the disk as the label.
    #[serde(default)]
    pub labeled: bool,
}

impl ReplicaRecord {
    /// Returns whether the replica has never admitted an engine, and therefore holds no volume data.
    pub fn is_fresh(&self) -> bool {
        self.activated_epoch == 0
    }

    /// Returns the snapshot from which the data was initialized, once the data lvol exists.
    pub fn source_snapshot_id(&self) -> Option<Uuid> {
        self.lvol.and(self.source.as_ref()).map(|source| source.snapshot)
    }

    /// Returns the snapshot that preserves the contents from before an unfinished rebuild.
    pub fn fallback_snapshot(&self) -> Option<Uuid> {
        match self.fallback.as_ref()?.contents {
            FallbackContents::Snapshot(snapshot) => Some(snapshot),
            _ => None,
        }
    }

    /// Its meta lvol, once that exists.
    pub fn meta_lvol(&self) -> Option<Uuid> {
        self.meta.as_ref()?.lvol
    }

    /// Name of the lvol of its data.
    pub fn data_name(&self) -> &str {
        self.lvol_name.as_deref().unwrap_or(&self.replica)
    }

    /// Returns the admitted engine's incarnation ID as it appears in requests and NQNs, where an unknown ID is empty.
    pub fn incarnation(&self) -> &str {
        self.activated_incarnation.as_deref().unwrap_or_default()
    }

    /// Parses the description of the volume. The result is empty if the record has no readable description.
    pub fn volume_description(&self) -> VolumeDescription {
        self.description.as_deref().map(VolumeDescription::parse).unwrap_or_default()
    }

    /// Whether the replica belongs to a standby volume, according to its description. A new replica has none yet,
    /// and keeps the role with which it was admitted.
    pub fn is_standby(&self) -> bool {
        self.volume_description().spec.map_or(self.created_as_standby, |spec| spec.standby.is_some())
    }

    /// The version of the recorded facts, if this release can parse them.
    pub fn facts_version(&self) -> Option<(u64, u64, u64)> {
        VolumeFacts::deserialize(self.facts.as_deref()?).ok().map(|facts| facts.version())
    }

    /// The recorded facts as JSON, with the failed requests in the description as past requests. Facts that this release
    /// refuses are reported unchanged, so that the engine's agent can decide.
    pub fn reported_facts(&self) -> Option<String> {
        let stored = self.facts.as_ref()?.to_string();
        let Ok(Some(mut facts)) = VolumeFacts::read(&stored) else { return Some(stored) };
        self.volume_description().failed_requests.iter().for_each(|request| facts.remember(request));
        Some(facts.to_json())
    }

    /// The JSON form.
    pub fn to_json(&self) -> String {
        // Structs of strings and numbers always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Parses a label or a cached record. Returns `None` if it is not a record of the replica `name`.
pub fn parse_record(name: &str, bytes: &[u8]) -> Option<ReplicaRecord> {
    let parsed = serde_json::from_slice::<ReplicaRecord>(bytes);
    let parsed =
        parsed.inspect_err(|error| tracing::warn!(replica = name, %error, "ignoring a malformed replica record"));
    parsed.ok().filter(|record| record.replica == name)
}

/// The cached record of a replica, if there is a readable one.
pub fn cached_replica(directory: &Path, name: &str) -> Option<ReplicaRecord> {
    parse_record(name, &Slots::open(directory, name).1?)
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
        assert_eq!(parse_record("r1", record("r2").to_json().as_bytes()), None);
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
        for record in &records {
            assert_eq!(record.reported_facts(), record.facts.as_ref().map(|facts| facts.to_string()));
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
