//! The capacity check that the CLI and the CSI driver run before they create a volume. It reserves nothing.

use addax_api::VolumeSpec;
use jiff::Timestamp;

use crate::model::observed::Observed;
use crate::scheduler::{MAKE_SPACE, Request, Scheduler, Unschedulable};
use crate::source::{self, Unready};
use crate::space::relief;

/// Why a new volume cannot be placed.
#[derive(Debug, thiserror::Error)]
pub enum CapacityError {
    /// The volume's source cannot be used.
    #[error("{}", .0.message)]
    Source(Unready),
    /// No disk is eligible for a replica.
    #[error("replica {number} of {count} cannot be scheduled: {why}; {MAKE_SPACE}")]
    Unschedulable {
        /// Position of the replica, starting at 1.
        number: u32,
        /// Number of replicas of the volume.
        count: u32,
        /// The scheduler's explanation.
        why: Unschedulable,
    },
}

impl CapacityError {
    /// Whether a disk lacks space for a replica of an empty volume, so that [`can_make_room`] may hold.
    pub fn is_about_space(&self) -> bool {
        matches!(self, Self::Unschedulable { why, .. } if why.is_about_space())
    }
}

/// Whether the managers would make room for a new volume by moving replicas. The observed state must include the Volumes.
pub fn can_make_room(observed: &Observed, volume: &str, spec: &VolumeSpec, now: Timestamp) -> bool {
    relief::for_new_volume(observed, volume, spec, now).is_some()
}

/// Simulates the placement of a new volume's replicas.
///
/// # Errors
/// Explains why a replica cannot be scheduled, or why the volume's source cannot be used.
pub fn check(observed: &Observed, volume: &str, spec: &VolumeSpec, now: Timestamp) -> Result<(), CapacityError> {
    let settings = observed.settings_in_force();
    if spec.source.is_some() {
        // Replicas that are not created on the snapshot's disks wait for space later, like replacement replicas.
        return source::places(observed, &settings, volume, spec, &[], now).map(drop).map_err(CapacityError::Source);
    }
    let mut scheduler = Scheduler::new(observed, &settings, now);
    let mut request = Request::new(volume, spec, &settings);
    let count = spec.number_of_replicas;
    for number in 1..=count {
        let place = scheduler.place(&request);
        request.beside.push(place.map_err(|why| CapacityError::Unschedulable { number, count, why })?);
    }
    Ok(())
}
