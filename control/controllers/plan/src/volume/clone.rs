//! Creates a volume from a snapshot of another volume, with as many replicas as can be cloned.
//!
//! *Rules.* The first membership record names exactly the replicas that their agents report as initialized from the
//! snapshot, because hosts would read zeroes from any other. There may be fewer than requested, but at least
//! `minInSync`. The remaining replicas are created and rebuilt when the volume is attached, like lost ones.
//!
//! *Failures.* The `Scheduled` condition reports why the volume cannot be created yet. A replica that cannot be created
//! is skipped if enough others can. One whose snapshot is corrupt is kept until the record is written, so that its disk
//! is not chosen again.

use addax_api::Snapshot;
use addax_api::volume::{CONDITION_INITIALIZED, CONDITION_SCHEDULED};

use super::Pass;
use super::create::{initialise, is_fresh};
use super::replenish;
use crate::model::observed::Tabled;
use crate::model::predicates::owns;
use crate::{loss, source};

/// Advances toward the first membership record. `doomed` lists the replicas that cannot be created on their disks, and
/// `good` lists those that exist or are being created.
pub(super) fn step(pass: &mut Pass<'_>, doomed: &[String], mut good: Vec<String>) {
    doomed.iter().for_each(|name| pass.delete_replica(name));
    // A replica can never be filled from a snapshot that has been dropped, lost or deleted, so it gives up its reservation.
    let origin = pass.new.spec.source.as_ref().and_then(|source| pass.observed.snapshots.get(&source.snapshot));
    let is_lost = |origin: &Snapshot| {
        let Some(status) = origin.status.as_ref().filter(|status| status.is_taken() && !status.ready) else {
            return false;
        };
        // A snapshot whose deletion waits for this clone is not ready, but its replicas still hold it.
        let mut replicas = pass.observed.replicas.of_volume(&origin.spec.volume);
        !(origin.is_deleting() && replicas.any(|replica| loss::holds(replica, status)))
    };
    if origin.is_none_or(is_lost) {
        let is_unfilled = |name: &mut String| {
            let replica = &pass.replicas[name.as_str()];
            owns(pass.old, replica) && !source::is_initialized(replica) && is_fresh(replica) != Some(false)
        };
        let unfilled: Vec<String> = good.extract_if(.., is_unfilled).collect();
        unfilled.iter().for_each(|name| pass.delete_replica(name));
    }
    let is_rejected = |name: &mut String| pass.replicas.get(name.as_str()).and_then(source::corruption).is_some();
    let rejected: Vec<String> = good.extract_if(.., is_rejected).collect();
    // All replicas must be cloned from the same snapshot, or their data would differ.
    let snapshot = good.iter().find_map(|name| source::first(pass.replicas.get(name)?)).map(str::to_owned);
    let has_same_source = |name: &String| {
        let copy = pass.replicas.get(name);
        copy.is_some_and(|copy| snapshot.is_some() && source::first(copy) == snapshot.as_deref())
    };
    let others: Vec<String> = good.extract_if(.., |name| !has_same_source(name)).collect();
    // A replica that this volume did not create may hold data, so delete it only after its agent has reported that it
    // was never used (missing record, rule 21).
    let (known, unknown): (Vec<&String>, Vec<&String>) =
        others.iter().partition(|name| pass.replicas.get(*name).and_then(is_fresh) == Some(true));
    known.into_iter().for_each(|name| pass.delete_replica(name));
    if !unknown.is_empty() {
        let message = format!(
            "waiting for the agents to report the contents of the replicas {}",
            unknown.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ")
        );
        return pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", &message);
    }
    let wanted = pass.new.spec.number_of_replicas as usize;
    let present: Vec<_> = good.iter().filter_map(|name| pass.observed.replicas.get(name)).collect();
    let places = source::places(pass.observed, &pass.settings, pass.name, &pass.new.spec, &present, pass.now);
    match places {
        Ok(places) if places.is_empty() => {
            pass.scheduled(Ok(()));
            let (first, surplus) = good.split_at(good.len().min(wanted));
            surplus.iter().for_each(|name| pass.delete_replica(name));
            initialise(pass, first);
            if pass.status().config.is_some() {
                rejected.iter().for_each(|name| pass.delete_replica(name));
            }
        }
        Ok(places) => {
            replenish::make(pass, places);
            pass.scheduled(Ok(()));
            pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", "the replicas are being created");
        }
        Err(why) => {
            pass.set_condition(CONDITION_SCHEDULED, false, why.reason, &why.message);
            pass.set_condition(
                CONDITION_INITIALIZED,
                false,
                "Waiting",
                "the volume cannot be created from its source snapshot yet",
            );
        }
    }
}
