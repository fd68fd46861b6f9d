//! The scope of a listing: the stored entries that the cluster knows, and how many others it may import (ADR 58).
//!
//! *Invariants.* An entry is known if it has an object or is in the previous listing, so later entries cannot displace
//! it. Every known entry that this cluster did not write counts against the target's limits. The number of objects
//! therefore stays bounded even if the names in the store keep changing.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::BackupTarget;
use addax_api::backup_target::ImportLimits;
use addax_proto::backup_v1 as pb;

use crate::observed::{Observed, name};

/// The names of stored entries.
#[derive(Default)]
struct Known<'a> {
    all: BTreeSet<&'a str>,
    /// The entries that this cluster wrote, or that a user named.
    own: BTreeSet<&'a str>,
}

impl<'a> Known<'a> {
    fn add(&mut self, name: &'a str, is_own: bool) {
        self.all.insert(name);
        self.own.extend(is_own.then_some(name));
    }

    /// Adds an object that names an entry in `stored_name`, unless it wrote that entry under its own name.
    fn add_object(&mut self, object: &'a str, stored_name: &'a str) {
        self.add(if stored_name.is_empty() { object } else { stored_name }, stored_name.is_empty());
    }

    fn imported(&self) -> usize {
        self.all.len() - self.own.len()
    }

    fn names(&self) -> Vec<String> {
        self.all.iter().map(|name| (*name).to_owned()).collect()
    }
}

fn remaining(limit: u32, used: usize) -> u32 {
    limit.saturating_sub(u32::try_from(used).unwrap_or(u32::MAX))
}

/// Returns how many more Backup objects the target's listings may create.
pub fn free_imports(observed: &Observed, target: &BackupTarget) -> usize {
    let in_target = observed.backups.iter().filter(|backup| backup.spec.backup_target == name(target));
    remaining(target.spec.import_limit, in_target.filter(|backup| !backup.spec.stored_name.is_empty()).count()) as usize
}

/// Returns the scope of a listing of the target, or of its volume `only` unless that is empty.
pub fn of(observed: &Observed, target: &BackupTarget, only: &str) -> pb::ListScope {
    let limits = ImportLimits::new(target.spec.import_limit);
    let target = name(target);
    let mut volumes = BTreeMap::<&str, Known>::new();
    let mut system = Known::default();
    let mut images = Known::default();
    for backup in observed.backups.iter().filter(|backup| backup.spec.backup_target == target) {
        volumes.entry(&backup.spec.volume).or_default().add(backup.name_in_store(), backup.spec.stored_name.is_empty());
    }
    for stored in observed.backup_volumes.iter().filter(|stored| stored.spec.backup_target == target) {
        volumes.entry(&stored.spec.volume).or_default();
    }
    for backup in observed.system_backups.of(target) {
        system.add_object(name(backup), &backup.spec.stored_name);
    }
    for backup in observed.image_backups.of(target) {
        images.add(backup.stored_name().unwrap_or(&backup.spec.backing_image), !backup.spec.imported);
    }
    if let Some(listing) = observed.listings.get(target) {
        for (volume, info) in &listing.volumes {
            volumes.entry(volume).or_default().all.extend(info.backups.iter().map(|backup| backup.name.as_str()));
        }
        system.all.extend(listing.system_backups.iter().map(|info| info.name.as_str()));
        images.all.extend(listing.image_backups.iter().map(|info| info.name.as_str()));
    }
    let is_foreign = |(volume, known): &(&&str, &Known)| known.own.is_empty() && observed.volumes.get(volume).is_none();
    let new_volumes = remaining(limits.volumes, volumes.iter().filter(is_foreign).count());
    let new_backups = remaining(limits.backups, volumes.values().map(Known::imported).sum());

    let mut sources = BTreeSet::from([only]);
    for volume in observed.volumes.iter() {
        // The Backup objects of this volume may have been lost.
        volumes.entry(name(volume)).or_default();
        let requests = volume.spec.from_backup.iter().chain(volume.spec.restore.iter().map(|request| &request.from));
        for from in requests.filter(|from| from.backup_target == target) {
            let known = volumes.entry(&from.volume).or_default();
            if !from.backup.is_empty() {
                known.add(&from.backup, true);
            }
            sources.extend((volume.is_restoring() || volume.is_loading()).then_some(from.volume.as_str()));
        }
    }
    if !only.is_empty() {
        volumes.entry(only).or_default();
        volumes.retain(|volume, _| *volume == only);
    }
    let volume_scope = |(volume, known): (&str, Known)| {
        let new_backups = remaining(limits.backups_per_volume, known.imported());
        (
            volume.to_owned(),
            pb::VolumeScope { backups: known.names(), new_backups, is_source: sources.contains(volume) },
        )
    };
    pb::ListScope {
        volumes: volumes.into_iter().map(volume_scope).collect(),
        system_backups: system.names(),
        image_backups: images.names(),
        new_volumes,
        new_backups,
        new_backups_per_volume: limits.backups_per_volume,
        new_system_backups: remaining(limits.others, system.imported()),
        new_image_backups: remaining(limits.others, images.imported()),
    }
}

#[cfg(test)]
mod tests {
    use addax_api::backup::BackupState;
    use addax_api::backup_target::DEFAULT;

    use super::*;
    use crate::observed::Listing;
    use crate::recurring::tests::{backup, cluster};

    #[test]
    fn imported_entries_count_against_the_limits_even_after_they_have_left_the_store() {
        let mut observed = cluster(&["a", "b"]);
        let mut target = observed.target(DEFAULT).unwrap().clone();
        target.spec.import_limit = 20;
        observed.backups.insert(backup("own", 0, BackupState::Completed));
        let mut gone = backup("object", 0, BackupState::Unavailable);
        gone.spec.stored_name = "gone".to_owned();
        observed.backups.insert(gone);
        let listed = |volume: &str, backup: &str| {
            let backups = vec![pb::BackupInfo { name: backup.to_owned(), ..Default::default() }];
            (volume.to_owned(), pb::VolumeInfo { backups, ..Default::default() })
        };
        let volumes = [listed("a", "own"), listed("foreign", "new")].into();
        observed.listings.insert(DEFAULT.to_owned(), Listing { volumes, ..Listing::default() });

        let scope = of(&observed, &target, "");
        assert_eq!((scope.new_backups, scope.new_volumes, scope.new_system_backups), (18, 3, 1));
        assert_eq!(scope.volumes["a"].backups, ["gone", "own"]);
        assert_eq!(["a", "b", "foreign"].map(|volume| scope.volumes[volume].new_backups), [3, 4, 3]);
        assert_eq!(free_imports(&observed, &target), 19);
        let scope = of(&observed, &target, "other");
        assert!(scope.volumes.len() == 1 && scope.volumes["other"].is_source);
    }
}
