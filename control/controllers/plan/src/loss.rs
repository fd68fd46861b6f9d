//! What removing a replica would lose. Snapshots count as data (truthful health, rule 26).
//!
//! Every path that removes a replica ends in the deletion of its Replica object or of an orphan, and both consult
//! `snapshot_copies` before they delete data. The volume's plan also calls that function, to avoid starting a
//! deletion that would be blocked.
//!
//! *Invariant.* A replica that holds a snapshot is removed only if another replica also holds the snapshot, and that
//! replica is in sync, healthy and not being deleted. The deletion reads that other replica again from the API server,
//! so of two replicas that are deleted concurrently at most one relies on the other.

use std::collections::BTreeSet;

use addax_api::{Replica, ResourceExt, Snapshot, SnapshotStatus};
use jiff::Timestamp;

use crate::injected::Bug;
use crate::model::action::Action;
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;
use crate::snapshot::is_internal;
use crate::{chain, health, repair_source};

/// The snapshots that only one replica holds, and the other replicas that hold the rest of its snapshots.
#[derive(Debug, Default)]
pub(crate) struct Copies<'a> {
    /// Snapshots that would be lost with the replica.
    pub(crate) last: Vec<&'a Snapshot>,
    /// Other replicas that hold the rest.
    witnesses: Vec<&'a Replica>,
}

/// Finds out which snapshots of `volume` depend on `replica`, which is a Replica object or an orphan. `has` takes a
/// snapshot's UUID and returns whether the replica stores data for that snapshot.
pub(crate) fn snapshot_copies<'a>(
    observed: &'a Observed,
    (volume, replica): (&str, &str),
    has: impl Fn(&str) -> bool,
    now: Timestamp,
) -> Copies<'a> {
    copies_among(observed, (volume, replica), has, |_| true, now)
}

/// As [`snapshot_copies`], but relies only on the other replicas that `counts` accepts.
pub(crate) fn copies_among<'a>(
    observed: &'a Observed,
    (volume, replica): (&str, &str),
    has: impl Fn(&str) -> bool,
    counts: impl Fn(&Replica) -> bool,
    now: Timestamp,
) -> Copies<'a> {
    let mut copies = Copies::default();
    let Some(config) = observed.config_of(volume).filter(|_| !Bug::IgnoreLastSnapshotCopy.is_enabled()) else {
        return copies;
    };
    let others = config.in_sync.iter().filter(|name| *name != replica).filter_map(|name| observed.replicas.get(name));
    let safe: Vec<&Replica> = others
        .filter(|other| counts(other) && !other.is_deleting() && health::fault(observed, other, now).is_none())
        .collect();
    // An automatic move starts only if the snapshots fit, so writes have taken their space since.
    let move_to = observed.replicas.get(replica).and_then(|replica| replica.spec.move_to.as_ref());
    let is_automatic_move = move_to.is_some_and(|to| to.automatic_since.is_some());
    for (snapshot, status) in wanted(observed, volume) {
        if let Some(attempt) = &status.attempt {
            // The membership record lists the holders of a new snapshot before the Snapshot's status does.
            if attempt.uuid == config.snapshots.last && config.snapshots.replicas.iter().any(|name| name == replica) {
                copies.last.push(snapshot);
            }
        } else if !safe.is_empty()
            && safe.iter().all(|other| has_dropped(other, status))
            && (is_internal(snapshot) || is_automatic_move)
        {
            // No other replica has the free space for this droppable snapshot (one account for each disk, rule 41).
        } else if status.replicas.contains_key(replica) || has(&status.uuid) {
            let holders = safe.iter().filter(|other| holds(other, status));
            match holders.min_by_key(|other| repair_source::unrepaired(other, &status.uuid).len()) {
                None => copies.last.push(snapshot),
                Some(other) if copies.witnesses.iter().any(|known| std::ptr::eq(*known, *other)) => {}
                Some(other) => copies.witnesses.push(other),
            }
        }
    }
    copies
}

/// As [`snapshot_copies`], for a Replica object.
pub(crate) fn of_replica<'a>(observed: &'a Observed, replica: &Replica, now: Timestamp) -> Copies<'a> {
    of_replica_among(observed, replica, |_| true, now)
}

/// As [`of_replica`], but relies only on the other replicas that `counts` accepts.
pub(crate) fn of_replica_among<'a>(
    observed: &'a Observed,
    replica: &Replica,
    counts: impl Fn(&Replica) -> bool,
    now: Timestamp,
) -> Copies<'a> {
    let has = |uuid: &str| chain::has_copied(replica, uuid);
    copies_among(observed, (&replica.spec.volume_name, &replica.name_any()), has, counts, now)
}

/// Returns a snapshot that would survive the removal of a healthy in-sync replica, but with fewer copies than the volume
/// requests. [`of_replica`] finds the snapshots that would not survive.
pub(crate) fn awaited_snapshot<'a>(observed: &'a Observed, replica: &Replica, now: Timestamp) -> Option<&'a Snapshot> {
    let volume = replica.spec.volume_name.as_str();
    let requested = observed.volumes.get(volume)?.spec.number_of_replicas as usize;
    let in_sync = observed.config_of(volume)?.in_sync.iter().filter_map(|name| observed.replicas.get(name));
    let safe = in_sync.filter(|member| !member.is_deleting() && health::fault(observed, member, now).is_none());
    let (own, others): (Vec<&Replica>, Vec<&Replica>) =
        safe.partition(|member| member.metadata.name == replica.metadata.name);
    let own = *own.first()?;
    let is_short = |(_, status): &(&Snapshot, &SnapshotStatus)| {
        let remaining = others.iter().filter(|other| holds(other, status) || has_dropped(other, status)).count();
        status.ready && holds(own, status) && (1..requested).contains(&remaining)
    };
    wanted(observed, volume).find(is_short).map(|(snapshot, _)| snapshot)
}

/// Why a quarantined replica has to stay, and what to do; `None` if the replica is not quarantined.
pub(crate) fn of_quarantined(observed: &Observed, volume: &str, replica: &str) -> Option<String> {
    observed.volumes.get(volume)?.status.as_ref()?.is_discarded(replica).then(|| {
        format!(
            "the quarantined replica {replica} may hold writes that no other replica has; to discard them, run \
             `addax volume purge-quarantined {volume} --replica {replica}`"
        )
    })
}

/// The snapshots of a volume that are not being deleted.
pub(crate) fn wanted<'a>(
    observed: &'a Observed,
    volume: &str,
) -> impl Iterator<Item = (&'a Snapshot, &'a SnapshotStatus)> {
    let kept = observed.snapshots.of_volume(volume).filter(|snapshot| !snapshot.is_deleting());
    kept.filter_map(|snapshot| Some((snapshot, snapshot.status.as_ref()?)))
}

fn has_dropped(replica: &Replica, snapshot: &SnapshotStatus) -> bool {
    snapshot.dropped_by.contains(&replica.name_any())
}

/// Whether both the snapshot and the replica report that the replica holds the snapshot.
pub(crate) fn holds(replica: &Replica, snapshot: &SnapshotStatus) -> bool {
    let listed = replica.status.as_ref().and_then(|status| status.snapshots.as_ref());
    chain::has(snapshot, &replica.name_any()) && listed.is_none_or(|listed| listed.contains_key(&snapshot.uuid))
}

impl Copies<'_> {
    /// Actions that end the reconcile if a replica that this result relies on has changed.
    pub(crate) fn confirmations(&self) -> impl Iterator<Item = Action> {
        self.witnesses.iter().map(|witness| Action::Confirm { object: witness.reference() })
    }

    /// Why `replica` has to stay, and what to do; `None` if no snapshot depends on it.
    pub(crate) fn obstacle(&self, observed: &Observed, replica: &str, now: Timestamp) -> Option<String> {
        let names = patch::some(self.last.iter().map(|snapshot| snapshot.name_any()))?;
        let first = self.last.first()?;
        let unreadable = observed.replicas.get(replica).and_then(|found| health::fault(observed, found, now));
        let progress = match (unreadable.filter(|fault| !fault.is_readable()), &first.status) {
            (Some(fault), _) => fault.with_remedy(),
            (None, Some(status)) => match chain::lacking(observed, &first.spec.volume, status, now) {
                lacking if lacking.is_empty() => "it stays until a healthy in-sync replica has a copy".to_owned(),
                lacking => format!("it stays until it has been copied to {}", lacking.join(" or ")),
            },
            (None, None) => String::new(),
        };
        Some(format!(
            "replica {replica} holds the last healthy copy of snapshot {names}: {progress}; to discard the snapshot instead, run \
             `addax snapshot delete {}`",
            first.name_any()
        ))
    }
}

/// The effect on one volume of removing some of its replicas by force.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Loss {
    /// Name of the volume.
    pub volume: String,
    /// The replicas that are removed.
    pub replicas: Vec<String>,
    /// The in-sync replicas that remain. If there is none, the volume's current data is lost.
    pub remaining: Vec<String>,
    /// How many of the remaining replicas are healthy.
    pub healthy: usize,
    /// The snapshots that no remaining healthy replica holds.
    pub snapshots: Vec<String>,
    /// The removed replicas that are quarantined. They may hold writes that no other replica has.
    pub quarantined: Vec<String>,
}

/// Lists, for each volume, the effect of removing all replicas of a node, or of one of its disks.
pub fn of_removal(observed: &Observed, node: &str, disk: Option<&str>, now: Timestamp) -> Vec<Loss> {
    let is_removed =
        |replica: &&Replica| replica.spec.node_id == node && disk.is_none_or(|disk| replica.spec.disk_id == disk);
    let volumes: BTreeSet<&str> =
        observed.replicas.on_node(node).filter(is_removed).map(|replica| replica.spec.volume_name.as_str()).collect();
    let loss = |volume: &str| {
        let (removed, others): (Vec<&Replica>, Vec<&Replica>) =
            observed.replicas.of_volume(volume).partition(is_removed);
        let replicas: Vec<String> = removed.iter().map(|replica| replica.name_any()).collect();
        let is_healthy = |other: &&&Replica| health::fault(observed, other, now).is_none();
        let is_lost = |(_, status): &(&Snapshot, &SnapshotStatus)| {
            replicas.iter().any(|name| status.replicas.contains_key(name))
                && !others.iter().filter(is_healthy).any(|other| holds(other, status))
        };
        let snapshots = wanted(observed, volume).filter(is_lost).map(|(snapshot, _)| snapshot.name_any()).collect();
        let is_in_sync = |other: &&&Replica| {
            other.holds_image() || observed.config_of(volume).is_some_and(|config| config.is_in_sync(&other.name_any()))
        };
        let remaining = others.iter().filter(is_in_sync).filter(|other| !other.spec.confirm_loss);
        let status = observed.volumes.get(volume).and_then(|found| found.status.as_ref());
        let is_quarantined = |name: &&String| status.is_some_and(|status| status.is_discarded(name));
        Loss {
            volume: volume.to_owned(),
            quarantined: replicas.iter().filter(is_quarantined).cloned().collect(),
            healthy: remaining.clone().filter(is_healthy).count(),
            remaining: remaining.map(|other| other.name_any()).collect(),
            replicas,
            snapshots,
        }
    };
    volumes.into_iter().map(loss).collect()
}
