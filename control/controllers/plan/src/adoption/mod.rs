//! The volumes that orphans belong to, according to the descriptions on their disks (self-describing disks, rule 25).
//!
//! `addax volume adopt` lists these, and the volume's plan recreates the objects from them (see `volume::adopt`).
//!
//! *Invariants.* Volumes that had the same name at different times are kept apart by their UUIDs. Each [`Role`] is only
//! a prediction: the recovery that completes an adoption determines the actual roles from the replicas' superblocks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use addax_api::backing_image::COPY_PREFIX;
use addax_api::description::{SnapshotDescription, VolumeDescription};
use addax_api::orphan::ReplicaLabel;
use addax_api::recovery::RecordSummary;
use addax_api::snapshot::{DELETED_SNAPSHOTS_MAX, DeletedSnapshot};
use addax_api::volume::Adoption;
use addax_api::{NAMESPACE, Orphan, ResourceExt, Volume, VolumeSpec};

/// The orphans of one volume.
#[derive(Clone, Debug)]
pub struct FoundVolume<'a> {
    /// Name of the volume.
    pub name: &'a str,
    /// Its UUID; empty if no disk records it.
    pub uuid: &'a str,
    /// Its replicas, including failed ones, the one with the newest description first.
    pub replicas: Vec<FoundReplica<'a>>,
}

/// An orphan whose label was read.
#[derive(Clone, Debug)]
pub struct FoundReplica<'a> {
    /// Name of the replica.
    pub name: &'a str,
    /// The orphan.
    pub orphan: &'a Orphan,
    /// Its label.
    pub label: &'a ReplicaLabel,
    /// Its size in bytes.
    pub size: i64,
    /// The description in its label.
    pub description: VolumeDescription,
}

/// The role of a replica according to the newest description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It has every acknowledged write.
    InSync,
    /// It has missed writes, and will be rebuilt.
    Stale,
    /// It belongs to a lineage that a recovery or a forced open has ended, and will be quarantined.
    Superseded,
    /// No replica has a description from which the role can be determined.
    Unknown,
}

impl Role {
    /// The role in words.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InSync => "in sync",
            Self::Stale => "stale",
            Self::Superseded => "superseded",
            Self::Unknown => "unknown",
        }
    }
}

impl<'a> FoundVolume<'a> {
    /// All volumes that these orphans belong to, by name and UUID. Volumes in the trash are omitted.
    pub fn all(orphans: &'a [Orphan]) -> Vec<Self> {
        let is_trashed = crate::trash::volume_test(orphans);
        let kept: Vec<&'a Orphan> = orphans.iter().filter(|orphan| !is_trashed(orphan)).collect();
        let kept = || kept.iter().copied();
        let identity = |o: &'a Orphan| Some((o.spec.volume_name.as_str(), label(o)?.volume_uuid.as_str()));
        let all: BTreeSet<(&str, &str)> =
            kept().filter_map(identity).filter(|(name, _)| !name.starts_with(COPY_PREFIX)).collect();
        let has_uuid = |name: &str| all.iter().any(|(other, uuid)| *other == name && !uuid.is_empty());
        let distinct = all.iter().filter(|(name, uuid)| !uuid.is_empty() || !has_uuid(name));
        distinct.map(|(name, uuid)| Self::of(kept(), name, uuid)).collect()
    }

    /// The orphans of the volume `name` whose labels do not contradict `uuid`. An empty `uuid` matches all.
    pub fn of(orphans: impl IntoIterator<Item = &'a Orphan>, name: &'a str, uuid: &'a str) -> Self {
        let found = |orphan: &'a Orphan| {
            let label =
                label(orphan).filter(|label| uuid.is_empty() || ["", uuid].contains(&label.volume_uuid.as_str()))?;
            let name = orphan.metadata.name.as_deref()?;
            let size = orphan.status.as_ref()?.size;
            Some(FoundReplica { name, orphan, label, size, description: VolumeDescription::parse(&label.description) })
        };
        let own = orphans.into_iter().filter(|orphan| orphan.spec.volume_name == name);
        let mut replicas: Vec<FoundReplica<'a>> = own.filter_map(found).collect();
        replicas.sort_by_key(|replica| {
            let VolumeDescription { record, former_lineages, .. } = &replica.description;
            Reverse((former_lineages.len(), record.as_ref().map(|record| record.config_number), replica.label.epoch))
        });
        let uuid = replicas
            .first()
            .map(|newest| newest.label.volume_uuid.as_str())
            .filter(|_| uuid.is_empty())
            .unwrap_or(uuid);
        Self { name, uuid, replicas }
    }

    /// The newest membership record that a description holds.
    pub fn record(&self) -> Option<&RecordSummary> {
        self.replicas.first()?.description.record.as_ref()
    }

    /// The replicas that the newest membership record names but that were not found. They may hold writes that no other
    /// replica has: a rebuild target may have become the only in-sync replica since.
    pub fn missing(&self) -> Vec<&str> {
        let named = self
            .record()
            .into_iter()
            .flat_map(|record| record.in_sync.iter().chain(&record.rebuilding))
            .map(String::as_str);
        named.filter(|name| self.replica(name).is_none()).collect()
    }

    /// The sector size that the descriptions record. Replicas without a label record none.
    pub fn sector_size(&self) -> Option<u32> {
        let mut specs = self.replicas.iter().filter_map(|replica| replica.description.spec.as_ref());
        specs.find_map(|spec| addax_api::volume::valid_sector_size(spec.sector_size))
    }

    /// The replica of that name.
    pub fn replica(&self, name: &str) -> Option<&FoundReplica<'a>> {
        self.replicas.iter().find(|replica| replica.name == name)
    }

    /// The role of one of the replicas.
    pub fn role(&self, replica: &FoundReplica<'_>) -> Role {
        let Some((newest, record)) = self.replicas.first().zip(self.record()) else { return Role::Unknown };
        let is_over = |own: &RecordSummary| newest.description.former_lineages.contains(&own.lineage);
        if record.in_sync.iter().any(|name| name == replica.name) {
            Role::InSync
        } else if replica.description.record.as_ref().is_some_and(is_over) {
            Role::Superseded
        } else {
            Role::Stale
        }
    }

    /// The deleted snapshots that the newest descriptions remember. There can be several such descriptions, because the
    /// membership record of a detached volume does not change when a replica becomes unavailable.
    pub fn deleted_snapshots(&self) -> BTreeMap<String, DeletedSnapshot> {
        let newest = self.replicas.iter().filter(|replica| replica.description.record.as_ref() == self.record());
        let mut all: BTreeMap<String, DeletedSnapshot> = BTreeMap::new();
        for (uuid, entry) in newest.flat_map(|replica| &replica.description.deleted_snapshots) {
            all.entry(uuid.clone()).or_insert_with(|| entry.clone()).pending |= entry.pending;
        }
        all.into_iter().take(DELETED_SNAPSHOTS_MAX).collect()
    }

    /// The snapshots by UUID, each with the replicas that hold it. Those that were deleted while a replica was
    /// unavailable are omitted.
    pub fn snapshots(&self) -> BTreeMap<&str, (&SnapshotDescription, Vec<&'a str>)> {
        let mut all: BTreeMap<&str, (&SnapshotDescription, Vec<&str>)> = BTreeMap::new();
        // An entry without a creation time was derived from an lvol, not written by a manager. That lvol may be left
        // over from a snapshot attempt that this replica completed too late. Such an entry therefore counts as holding
        // the snapshot in only two cases: all entries for the snapshot are derived, or this replica's whole description
        // is derived.
        for derived in [false, true] {
            for replica in &self.replicas {
                let entries = replica.description.snapshots.iter();
                for (uuid, entry) in entries.filter(|(_, entry)| entry.created_at.is_none() == derived) {
                    let (first, holders) = all.entry(uuid).or_insert((entry, Vec::new()));
                    if !derived || first.created_at.is_none() || replica.description.uuid.is_empty() {
                        holders.push(replica.name);
                    }
                }
            }
        }
        let deleted = self.deleted_snapshots();
        all.retain(|uuid, _| !deleted.get(*uuid).is_some_and(|entry| entry.pending));
        all
    }

    /// The Volume object that adopts the replicas.
    pub fn volume(&self) -> Volume {
        let newest = self.replicas.first().map(|replica| &replica.description);
        let spec = newest.and_then(|newest| newest.spec.clone()).unwrap_or_else(|| VolumeSpec {
            number_of_replicas: u32::try_from(self.replicas.len().clamp(1, 20)).unwrap_or(1),
            ..VolumeSpec::with_size(self.replicas.iter().map(|replica| replica.size).min().unwrap_or(addax_api::MIB))
        });
        let adoption = Some(Adoption { uuid: self.uuid.to_owned(), lvol: None });
        let mut volume = Volume::new(self.name, VolumeSpec { adoption, ..spec });
        volume.metadata.namespace = Some(NAMESPACE.to_owned());
        volume.labels_mut().extend(newest.into_iter().flat_map(|newest| newest.labels.clone()));
        volume
    }
}

fn label(orphan: &Orphan) -> Option<&ReplicaLabel> {
    orphan.status.as_ref()?.label.as_ref()
}

#[cfg(test)]
mod tests;
