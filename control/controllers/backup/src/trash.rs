//! The backups on which deleted volumes depend (ADR 95).
//!
//! *Invariant.* A volume that was deleted during a load or a restore keeps its backup for as long as it can return from
//! the trash. Its Volume and its Orphans overlap in the API, but have separate watches. A [`Handover`] covers the time
//! in which the controller sees neither.

use addax_api::restore::BackupReference;
use addax_api::volume::VolumeState;
use addax_api::{Orphan, Volume};
use addax_plan::description::spec_for_adoption;
use jiff::Timestamp;

use crate::observed::{Observed, name};
use crate::plan::{Key, Plan, after};
use crate::store::Wakes;

/// Time in seconds by which one watch is assumed to lag behind another at most.
const HANDOVER_SECONDS: i64 = 300;

/// A volume that has entered or left the trash, and whose new object has not been observed yet.
pub struct Handover {
    source: BackupReference,
    /// Time at which the controller stops expecting the object.
    pub until: Timestamp,
}

/// Whether the volume is being deleted, and is known to bypass the trash.
pub fn is_discarded(volume: &Volume) -> bool {
    let status = volume.status.as_ref();
    let has_no_period = status.is_some_and(|status| status.state == VolumeState::Deleting && status.trash.is_none());
    volume.is_being_erased() && (has_no_period || volume.spec.trash_retention_seconds == Some(0))
}

/// The backup that the orphan's volume needs after it has left the trash.
fn source(orphan: &Orphan) -> Option<BackupReference> {
    // The search saves parsing the many volumes that need no backup.
    let trash = orphan.spec.trash.as_ref().filter(|trash| trash.volume.contains("fromBackup"))?;
    let spec = serde_json::from_str::<Volume>(&trash.volume).ok()?.spec;
    spec.from_backup.filter(|_| spec.standby.is_none())
}

fn belongs_to(orphan: &Orphan, volume: &Volume) -> bool {
    orphan.spec.trash.as_ref().is_some_and(|trash| trash.uuid == volume.uuid())
}

/// Whether the orphan's volume has a Volume again, which then says what it needs.
fn is_restored(observed: &Observed, orphan: &Orphan) -> bool {
    let volume = observed.volumes.get(&orphan.spec.volume_name);
    volume.is_some_and(|volume| belongs_to(orphan, volume) && !volume.is_being_erased())
}

fn hand_over(observed: &mut Observed, uuid: &str, source: Option<BackupReference>) {
    let now = observed.time;
    let until = after(now, HANDOVER_SECONDS);
    observed.handovers.retain(|_, handover| handover.until > now);
    observed.handovers.extend(source.map(|source| (uuid.to_owned(), Handover { source, until })));
}

/// Records a change of a Volume.
pub fn observe_volume(observed: &mut Observed, volume: &Volume, is_gone: bool) {
    observed.handovers.remove(volume.uuid());
    let is_trashed = volume.status.as_ref().is_some_and(|status| status.trash.is_some()) && !is_discarded(volume);
    if is_gone && is_trashed && !observed.orphans.of(name(volume)).any(|orphan| belongs_to(orphan, volume)) {
        hand_over(observed, volume.uuid(), spec_for_adoption(volume, volume.spec.size).from_backup);
    }
}

impl Wakes for Orphan {
    fn wakes(observed: &mut Observed, orphan: &Self, old: Option<&Self>, new: Option<&Self>) -> Vec<Key> {
        if let Some(trash) = &orphan.spec.trash {
            observed.handovers.remove(&trash.uuid);
            if new.is_none() && !trash.restored_by.is_empty() && !is_restored(observed, orphan) {
                hand_over(observed, &trash.uuid, source(orphan));
            }
        }
        old.into_iter().chain(new).filter_map(source).map(|from| Key::Catalog(from.volume)).collect()
    }
}

/// Why the trash delays the deletion of the stored backup.
pub fn deletion_obstacle(plan: &mut Plan, backup: &BackupReference) -> Option<String> {
    let observed = plan.observed;
    let is_same = |from: &BackupReference| {
        (&from.backup_target, &from.volume, &from.backup) == (&backup.backup_target, &backup.volume, &backup.backup)
    };
    let mut kept = observed.orphans.iter().filter(|orphan| !orphan.spec.delete_data && !is_restored(observed, orphan));
    if let Some(orphan) = kept.find(|orphan| source(orphan).as_ref().is_some_and(is_same)) {
        let volume = &orphan.spec.volume_name;
        return Some(format!(
            "volume {volume} is in the trash, and still needs the backup; wait until the volume expires, or erase it \
             with `addax trash rm {volume}`"
        ));
    }
    let handover = observed.handovers.values().find(|found| found.until > plan.now && is_same(&found.source))?;
    plan.wake_at(handover.until);
    Some("a volume that needs the backup is entering or leaving the trash".to_owned())
}
