//! The durable state of a replica, and the names of its lvols.
//!
//! *Invariants.* The JSON form of a [`ReplicaRecord`] and the names are on-disk formats. No lvol name exceeds 63 bytes.

use std::collections::BTreeSet;

use addax_facts::VolumeFacts;
pub use mirror_core::format::META_SUFFIX;
use mirror_core::format::{Geometry, META_BLOCK_BYTES, MetaError};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The unit in which lvols are sized, in bytes.
pub const MIB: u64 = 1 << 20;
/// Block size of every volume and replica, in bytes.
pub const BLOCK_SIZE: u32 = 4096;

/// Separates the replica name from the UUID in the name of a snapshot lvol.
const SNAPSHOT_INFIX: &str = "-snap-";
/// Separates the replica name from the UUID in the name of a head created by a revert.
const HEAD_INFIX: &str = "-head-";
/// Separates the replica name from the UUID in the name of a partially copied snapshot.
const PART_INFIX: &str = "-part-";
/// Separates the replica name from the snapshot's UUID in the name of a metadata snapshot.
const META_SNAPSHOT_INFIX: &str = "-meta-";
/// Maximum length of an lvol name.
pub const LVOL_NAME_MAX: usize = 63;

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
pub fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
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
    /// The number of the snapshot's [`DropRank`](addax_space::DropRank), or 0 if the snapshot is guaranteed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub drop_rank: u32,
    /// Whether the copy is complete. From then on, an lvol with the snapshot's name is this copy.
    #[serde(default)]
    pub whole: bool,
}

/// The state of a replica before a rebuild that has not completed (a way out, rule 37).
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
    /// The head, until the rebuild writes to it. The lvstore could not take a droppable snapshot.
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

/// Byte ranges that a replica cannot read, and that another replica may still provide (drives fail in parts, rule 35).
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
    /// Whether the replica was created for a standby volume. Its description gives its current role.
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
    /// Space that is reserved for the guaranteed snapshots that have yet to be copied, in bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bytes_to_copy: u64,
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
    /// The description of its volume as JSON; see `addax_api::description`. It is kept as text, so that the fields of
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
    /// Parses a label or a cached record. Returns `None` if it is not a record of the replica `name`.
    pub fn parse(name: &str, bytes: &[u8]) -> Option<Self> {
        let parsed = serde_json::from_slice::<Self>(bytes);
        let parsed =
            parsed.inspect_err(|error| tracing::warn!(replica = name, %error, "ignoring a malformed replica record"));
        parsed.ok().filter(|record| record.replica == name)
    }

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

    /// Returns what the replica reserves on its disk. `standby` and `trashed` come from its description.
    pub fn reservation(&self, standby: bool, trashed: bool) -> addax_space::Reservation {
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        addax_space::Reservation {
            head: self.data_name().to_owned(),
            meta: meta_lvol_name(&self.replica),
            prefixes: lvol_prefixes(&self.replica).into(),
            size: signed(self.size),
            to_copy: signed(self.bytes_to_copy),
            part: self.part.as_ref().map(|part| part_lvol_name(&self.replica, &part.snapshot)),
            standby,
            trashed,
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

    /// The version of the recorded facts, if this release can parse them.
    pub fn facts_version(&self) -> Option<(u64, u64, u64)> {
        VolumeFacts::deserialize(self.facts.as_deref()?).ok().map(|facts| facts.version())
    }

    /// The JSON form.
    pub fn to_json(&self) -> String {
        // Structs of strings and numbers always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }
}
