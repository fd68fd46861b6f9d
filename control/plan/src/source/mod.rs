//! Volumes that begin as a snapshot of another one: where their first copies go, and what grows out of what.
//!
//! *Rules.* Each first copy is a clone of the snapshot on the disk of a replica that has it, so nothing is copied. One
//! that is made elsewhere gets everything by a rebuild, like any. A replica's data rests on the nearest of its
//! `spec.sources` whose replica is still there: when a replica goes, what others need of its snapshots goes to them on
//! the disk.
//!
//! *Invariants.*
//! - The copies of one volume begin as the same snapshot, each on the disk of another holder.
//! - A snapshot that a copy of another volume rests on is not deleted ([`clones`]).
//! - A replica goes only when one copy at most rests on its snapshots, and that is made ([`keeps`]): a disk cannot give
//!   the data of one snapshot to two.
//!
//! A volume with `source.full` begins on any disks instead: each copy gets all of the snapshot ([`crate::chain`]) and rests on
//! nothing once it has it.
//!
//! *When things fail.* [`Unready`] says why a volume cannot begin yet; it is asked again when anything of it changes.

use std::collections::BTreeSet;

use addax_api::replica::{ReplicaSource, SOURCES_MAX};
use addax_api::setting::Settings;
use addax_api::snapshot::CONDITION_READY;
use addax_api::{NAMESPACE, Replica, ResourceExt, SnapshotStatus, VolumeSpec, condition};
use jiff::Timestamp;

use crate::model::observed::{Observed, Tabled};
use crate::scheduler::{MAKE_SPACE, Place, Request, Scheduler};

const CHOOSE_ANOTHER: &str = "delete the volume and create it from a snapshot that `addax snapshot list` shows";

/// Why a volume cannot begin as its source now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unready {
    /// In one word.
    pub reason: &'static str,
    /// In one sentence.
    pub message: String,
}

fn unready<T>(reason: &'static str, message: String) -> Result<T, Unready> {
    Err(Unready { reason, message })
}

/// A place for a copy, and what it begins as there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Begin {
    /// The place.
    pub place: Place,
    /// `spec.sources` of the copy.
    pub sources: Vec<ReplicaSource>,
    /// `spec.copyOf` of the copy.
    pub full_clone_of: String,
}

impl Begin {
    /// Empty, to be rebuilt or written.
    pub(crate) fn empty(place: Place) -> Self {
        Self { place, sources: Vec::new(), full_clone_of: String::new() }
    }
}

/// The snapshot that the volume begins as.
fn snapshot<'a>(observed: &'a Observed, spec: &VolumeSpec) -> Result<&'a SnapshotStatus, Unready> {
    let name = spec.source.as_ref().map_or("", |source| source.snapshot.as_str());
    let Some(found) = observed.snapshots.get(name) else {
        return unready(
            "NoSnapshot",
            format!("source.snapshot is {name:?}: there is no such snapshot; {CHOOSE_ANOTHER}"),
        );
    };
    if found.is_deleting() {
        return unready(
            "SnapshotDeleting",
            format!("source.snapshot is {name:?}: it is being deleted; {CHOOSE_ANOTHER}"),
        );
    }
    let Some(status) = found.status.as_ref().filter(|status| status.is_taken() && status.ready) else {
        let conditions = found.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let why =
            condition::get(conditions, CONDITION_READY).map(|ready| format!("{}: {}", ready.reason, ready.message));
        let why = why.unwrap_or_else(|| "nobody has looked at it yet".to_owned());
        return unready("SnapshotNotReady", format!("source.snapshot is {name:?}, which is not ready ({why})"));
    };
    if spec.size < status.size {
        let (size, least) = (spec.size, status.size);
        return unready(
            "TooSmall",
            format!(
                "size is {size}: at least the {least} bytes of snapshot {name} are required; `kubectl -n {NAMESPACE} edit axv` changes spec.size"
            ),
        );
    }
    Ok(status)
}

/// Places for more copies of a volume that begins as a snapshot, beside those that it has: as many as are wanted and
/// can be.
///
/// # Errors
/// Why there are fewer in all than the volume needs to begin.
pub fn places(
    observed: &Observed,
    settings: &Settings,
    volume: &str,
    spec: &VolumeSpec,
    present: &[&Replica],
    now: Timestamp,
) -> Result<Vec<Begin>, Unready> {
    let wanted = (spec.number_of_replicas as usize).saturating_sub(present.len());
    let least = (spec.min_in_sync.max(1) as usize).saturating_sub(present.len());
    let status = match snapshot(observed, spec) {
        Ok(status) if present.iter().all(|copy| first(copy) == Some(status.uuid.as_str())) => status,
        // It can begin without it, or with another one of that name: it has copies.
        Ok(_) | Err(_) if least == 0 => return Ok(Vec::new()),
        Ok(_) => return unready("SourceMismatch", "the copies that are there began as another snapshot".to_owned()),
        Err(why) => return Err(why),
    };
    let beside = observed.replicas.of_volume(volume).map(Place::of).collect();
    let mut request = Request { beside, ..Request::new(volume, spec, settings) };
    let mut scheduler = Scheduler::new(observed, settings, now);
    if spec.source.as_ref().is_some_and(|source| source.full) {
        let whole = |place| Begin { full_clone_of: status.uuid.clone(), ..Begin::empty(place) };
        return match scheduler.place_all(request, wanted) {
            Ok(places) => Ok(places.into_iter().map(whole).collect()),
            Err(no_place) => unready("Unschedulable", format!("{no_place}; {MAKE_SPACE}")),
        };
    }
    let taken = |holder: &str| {
        present.iter().any(|copy| copy.spec.sources.first().is_some_and(|source| source.replica == holder))
    };
    let usable = |holder: &&Replica| !holder.is_deleting() && holder.spec.sources.len() < SOURCES_MAX;
    let holders = status.replicas.keys().filter(|holder| !taken(holder)).filter_map(|name| observed.replicas.get(name));
    let mut holders: Vec<&Replica> = holders.filter(usable).collect();
    let (mut begin, mut refusal) = (Vec::new(), None);
    while begin.len() < wanted && !holders.is_empty() {
        let only: Vec<Place> = holders.iter().map(|holder| Place::of(holder)).collect();
        let place = match scheduler.place(&Request { only: Some(&only), ..request.clone() }) {
            Ok(place) => place,
            Err(no_place) => {
                refusal = Some(no_place.to_string());
                break;
            }
        };
        let Some(index) = only.iter().position(|other| *other == place) else { break };
        let holder = holders.swap_remove(index);
        request.beside.push(place.clone());
        let sources = sources(observed, holder, &status.uuid);
        begin.push(Begin { place, sources, full_clone_of: String::new() });
    }
    if begin.len() < least {
        let least = spec.min_in_sync.max(1);
        let has: Vec<&str> = status.replicas.keys().map(String::as_str).collect();
        let why = refusal.map(|why| format!(": {why}")).unwrap_or_default();
        let message = format!(
            "a volume begins on the disks that have its snapshot, those of the copies {}; {} of them can be used, and at least \
             {least} are required (minInSync){why}; {MAKE_SPACE}, or create a full clone",
            has.join(", "),
            begin.len()
        );
        return unready("Unschedulable", message);
    }
    Ok(begin)
}

/// UUID of the snapshot that a copy begins as.
pub(crate) fn first(copy: &Replica) -> Option<&str> {
    let copied = Some(copy.spec.full_clone_of.as_str()).filter(|uuid| !uuid.is_empty());
    copy.spec.sources.first().map(|source| source.snapshot.as_str()).or(copied)
}

/// Whether the copy's agent has said that it began as the snapshot that it should.
pub(crate) fn is_made(copy: &Replica) -> bool {
    let told = copy.status.as_ref().map(|status| status.source.as_str());
    told.is_some_and(|told| !told.is_empty()) && told == first(copy)
}

/// What a copy rests on that begins as a holder's snapshot.
fn sources(observed: &Observed, holder: &Replica, snapshot: &str) -> Vec<ReplicaSource> {
    let own = ReplicaSource { replica: holder.name_any(), snapshot: snapshot.to_owned() };
    let there = |source: &&ReplicaSource| observed.replicas.get(&source.replica).is_some();
    [own].into_iter().chain(holder.spec.sources.iter().filter(there).cloned()).collect()
}

/// The snapshot that a replica's data rests on now.
fn base<'a>(observed: &Observed, replica: &'a Replica) -> Option<&'a ReplicaSource> {
    replica.spec.sources.iter().find(|source| observed.replicas.get(&source.replica).is_some())
}

/// The volumes of which a copy rests on the snapshot, or is being made from it.
pub(crate) fn clones(observed: &Observed, snapshot: &str) -> BTreeSet<String> {
    // One that was never taken has no UUID, and a copy that begins empty names none: these two do not belong together.
    let is_of = |copy: &Replica| !snapshot.is_empty() && copy.spec.full_clone_of == snapshot;
    let gets = |copy: &Replica| is_of(copy) && !is_made(copy) && !copy.is_deleting();
    let rests = |copy: &&Replica| base(observed, copy).is_some_and(|base| base.snapshot == snapshot) || gets(copy);
    observed.replicas.notable().filter(rests).map(|copy| copy.spec.volume_name.clone()).collect()
}

/// Whether the copy shares data on its disk with one of another volume: moved, it would take that room once more.
pub(crate) fn is_linked(observed: &Observed, copy: &Replica) -> bool {
    let name = copy.name_any();
    let rests = |other| base(observed, other).is_some_and(|base| base.replica == name);
    base(observed, copy).is_some() || observed.replicas.notable().any(rests)
}

/// Why a replica cannot go yet: others rest on its snapshots.
pub(crate) fn keeps(observed: &Observed, replica: &str) -> Option<String> {
    let rests = |copy: &&Replica| base(observed, copy).is_some_and(|base| base.replica == replica);
    let copies: Vec<&Replica> = observed.replicas.notable().filter(rests).collect();
    let names: Vec<String> =
        copies.iter().map(|copy| format!("{} of volume {}", copy.name_any(), copy.spec.volume_name)).collect();
    match &copies[..] {
        [] => None,
        [one] if is_made(one) => None,
        [one] => Some(format!(
            "replica {} is being created from one of its snapshots; `addax volume show {}` shows the progress",
            names.join(""),
            one.spec.volume_name
        )),
        [first, ..] => Some(format!(
            "its snapshots back the replicas {}, and can be merged into only one of them; remove the other clones, as with \
             `addax volume rm {}`",
            names.join(" and "),
            first.spec.volume_name
        )),
    }
}

#[cfg(test)]
mod tests;
