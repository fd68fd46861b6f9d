//! How a volume begins as a snapshot of another one: with the copies that can be made of it on the disks that have it.
//!
//! *Rules.* The first record names exactly the copies whose agents say that they began as the snapshot: in any other
//! one hosts would read zeroes. There may be fewer of them than are wanted, but not than `minInSync`; the rest are made
//! and rebuilt when the volume is attached, like lost ones.
//!
//! *When things fail.* The condition `Scheduled` says why the volume cannot begin yet. A copy that cannot be made is
//! done without when others can.

use addax_api::volume::{CONDITION_INITIALIZED, CONDITION_SCHEDULED};

use super::Pass;
use super::create::{initialise, is_fresh};
use super::replenish;
use crate::source;

/// Goes on towards the record. `doomed` copies cannot be made where they are, `good` ones are there or on their way.
pub(super) fn step(pass: &mut Pass<'_>, doomed: &[String], mut good: Vec<String>) {
    doomed.iter().for_each(|name| pass.delete_replica(name));
    // All begin as the same snapshot, or they would differ.
    let begun = good.iter().find_map(|name| source::first(pass.replicas.get(name)?)).map(str::to_owned);
    let is_one = |name: &String| {
        let copy = pass.replicas.get(name);
        copy.is_some_and(|copy| begun.is_some() && source::first(copy) == begun.as_deref())
    };
    let others: Vec<String> = good.extract_if(.., |name| !is_one(name)).collect();
    // Of a copy that this volume has not made nobody knows what it holds before its agent was asked (rule 21).
    let (known, unknown): (Vec<&String>, Vec<&String>) =
        others.iter().partition(|name| pass.replicas.get(*name).and_then(is_fresh) == Some(true));
    known.into_iter().for_each(|name| pass.delete_replica(name));
    if !unknown.is_empty() {
        let message = format!("waiting to hear what the copies {unknown:?} hold");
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
        }
        Ok(places) => {
            replenish::make(pass, places);
            pass.scheduled(Ok(()));
            pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", "the copies are being made");
        }
        Err(why) => {
            pass.set_condition(CONDITION_SCHEDULED, false, why.reason, &why.message);
            pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", "the volume cannot begin as its source yet");
        }
    }
}
