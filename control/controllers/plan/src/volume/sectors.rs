//! Sets `spec.sectorSize` of a volume that omits it (ADR 46).
//!
//! *Invariant.* The field is set before the first membership record is written, so every engine of the volume uses the
//! same size. The backup controller sets it for a volume that is restored or imported, because only that controller reads
//! those sources.
//!
//! *Failures.* The `Initialized` condition says which source the volume is waiting for.

use addax_api::description::VolumeDescription;
use addax_api::volume::{CONDITION_INITIALIZED, CONDITION_SCHEDULED, DEFAULT_SECTOR_SIZE, Origin, valid_sector_size};

use super::Pass;
use crate::adoption::FoundVolume;
use crate::model::action::Severity;
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::{image, source};

/// Takes a missing sector size from the volume's source. Returns false if the volume has to wait for that source.
pub(super) fn inherit(pass: &mut Pass<'_>) -> bool {
    let volume = pass.old;
    let spec = &volume.spec;
    let inherited = if spec.sector_size != 0 {
        return true;
    } else if pass.config().is_some() {
        // The volume is older than the field.
        Ok(DEFAULT_SECTOR_SIZE)
    } else if let Some(recorded) = recorded(pass) {
        Ok(recorded)
    } else {
        match spec.origin() {
            Origin::Backup(_) => return wait(pass, "backup"),
            Origin::Import(_) => return wait(pass, "source"),
            Origin::Snapshot => source::sector_size(pass.observed, spec),
            Origin::BackingImage => image::sector_size_for(pass.observed, volume),
            Origin::Adoption | Origin::Empty => Ok(DEFAULT_SECTOR_SIZE),
        }
    };
    match inherited {
        Ok(size) => {
            pass.new.spec.sector_size = size;
            true
        }
        Err(why) => {
            pass.set_condition(CONDITION_SCHEDULED, false, why.reason, &why.message);
            wait(pass, "source")
        }
    }
}

/// Returns the sector size on an existing replica, which a volume has if its object was recreated from a manifest. The
/// source may have been deleted or replaced since.
fn recorded(pass: &Pass<'_>) -> Option<u32> {
    pass.replicas.iter().filter(|(_, replica)| !replica.is_deleting()).find_map(|(name, replica)| {
        let label = pass.observed.agents.get(&replica.spec.node_id)?.replicas.get(name)?.label.as_ref()?;
        valid_sector_size(VolumeDescription::parse(&label.description).spec?.sector_size)
    })
}

fn wait(pass: &mut Pass<'_>, source: &str) -> bool {
    let advice = if pass.replicas.is_empty() { "" } else { "; to recover the existing replicas, set that field" };
    let message = format!("waiting for the volume's {source} to determine spec.sectorSize{advice}");
    pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", &message);
    false
}

/// Takes a missing sector size from the data that the volume adopts, and warns if the spec contradicts the replicas.
pub(super) fn adopt(pass: &mut Pass<'_>, found: &FoundVolume<'_>) {
    let volume = pass.old;
    let requested = volume.spec.sector_size;
    if requested == 0 {
        let observed = pass.observed;
        let of_lvol = || {
            let lvol = volume.spec.adoption.as_ref()?.lvol.as_ref()?;
            let disk = observed.nodes.get(&lvol.node)?.status.as_ref()?.disk_status.get(&lvol.disk)?;
            valid_sector_size(disk.block_size)
        };
        pass.new.spec.sector_size = found.sector_size().or_else(of_lvol).unwrap_or(DEFAULT_SECTOR_SIZE);
    } else if let Some(recorded) = found.sector_size().filter(|recorded| *recorded != requested) {
        let message = format!(
            "the replicas record {recorded}-byte sectors, but sectorSize is {requested}; hosts may be unable to use the data"
        );
        pass.actions.push(patch::event(volume, Severity::Warning, "SectorSizeMismatch", message));
    }
}
