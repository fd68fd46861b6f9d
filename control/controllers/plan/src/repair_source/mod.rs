//! Keeps a replica that may have the last readable copy of a block, until the other replicas have been repaired (drives
//! fail in parts, rule 35).
//!
//! Each replica reports the ranges that it cannot read. A replica is the *repair source* of a block if all replicas that would
//! remain without it report that block, and it does not. The repair itself is independent of this module: an agent repairs a
//! snapshot from every holder, and a verification repairs the head from the in-sync replicas.
//!
//! *Invariants.*
//! - Only a replica that the repair would read is kept.
//! - A block that no replica can read keeps no replica. An agent stops reporting it for a snapshot once every holder has
//!   answered. For the head, the volume's plan consults this module only until a verification has ended.
//! - `spec.confirmLoss` of the Replica overrides every decision.

use std::ops::Range;

use addax_api::integrity::{Corruption, CorruptionOutcome};
use addax_api::{NAMESPACE, Replica, ResourceExt};
use jiff::Timestamp;

use crate::health::{self, named};
use crate::loss;
use crate::model::observed::{Observed, Tabled};

/// Reason of the conditions that report a kept replica.
pub(crate) const REASON: &str = "RepairSource";

/// Returns the first offset that is in the ranges of each of the `others`, and not in `own`.
fn first_exclusive(own: &[Range<u64>], others: &[Vec<Range<u64>>]) -> Option<u64> {
    let covers = |ranges: &[Range<u64>], offset: &u64| ranges.iter().any(|range| range.contains(offset));
    let is_exclusive = |offset: &u64| !covers(own, offset) && others.iter().all(|ranges| covers(ranges, offset));
    let borders = others.iter().flatten().map(|range| range.start).chain(own.iter().map(|range| range.end));
    borders.filter(|_| !others.is_empty()).filter(is_exclusive).min()
}

fn unreadable(replica: &Replica, outcome: CorruptionOutcome) -> Vec<Range<u64>> {
    let all = replica.status.iter().flat_map(|status| &status.unreadable);
    all.filter(|range| range.outcome == outcome).map(Corruption::range).collect()
}

/// Returns the ranges of a snapshot for which the replica awaits a repair.
pub(crate) fn unrepaired(replica: &Replica, uuid: &str) -> Vec<Range<u64>> {
    let copy = replica.status.as_ref().and_then(|status| status.snapshots.as_ref()?.get(uuid));
    copy.iter().flat_map(|copy| &copy.unrepaired).map(Corruption::range).collect()
}

/// Whether the replica awaits a repair of its head or of a snapshot.
pub(crate) fn awaits_repair(replica: &Replica) -> bool {
    let mut snapshots = replica.status.iter().flat_map(|status| status.snapshots.iter().flatten());
    !unreadable(replica, CorruptionOutcome::Undecided).is_empty()
        || snapshots.any(|(_, copy)| !copy.unrepaired.is_empty())
}

/// The command that lets the replica be removed regardless.
fn confirmation(replica: &Replica) -> String {
    let name = replica.name_any();
    format!(
        r#"`kubectl -n {NAMESPACE} patch replicas.addax.io {name} --type merge -p '{{"spec":{{"confirmLoss":true}}}}'`"#
    )
}

/// Why the replica has to stay for the repair of a snapshot, and what to do. It need not be in sync, or running.
pub(crate) fn of_snapshots(observed: &Observed, replica: &Replica, now: Timestamp) -> Option<String> {
    let volume = &replica.spec.volume_name;
    let config =
        observed.config_of(volume).filter(|config| !replica.spec.confirm_loss && !replica.is_rolled_back(config))?;
    let in_sync = config.in_sync.iter().filter_map(|name| observed.replicas.get(name));
    let stays = |other: &&Replica| {
        other.metadata.name != replica.metadata.name
            && !other.is_deleting()
            && health::fault(observed, other, now).is_none()
    };
    let others: Vec<&Replica> = in_sync.filter(stays).collect();
    if !others.iter().copied().any(awaits_repair) {
        return None;
    }
    let mut held = loss::wanted(observed, volume).filter(|(_, status)| loss::holds(replica, status));
    let (snapshot, offset) = held.find_map(|(snapshot, status)| {
        let holders = others.iter().filter(|other| loss::holds(other, status));
        let theirs: Vec<_> = holders.map(|other| unrepaired(other, &status.uuid)).collect();
        let own = [unrepaired(replica, &status.uuid), unreadable(replica, CorruptionOutcome::Lost)].concat();
        Some((snapshot.name_any(), first_exclusive(&own, &theirs)?))
    })?;
    let progress = match health::fault(observed, replica, now).filter(|fault| !fault.is_readable()) {
        Some(fault) => fault.with_remedy(),
        None => "it stays until another replica has been repaired, which is retried automatically".to_owned(),
    };
    Some(format!(
        "{} may have the last readable copy of the block at offset {offset} of snapshot {snapshot}: {progress}; to accept \
         the loss instead, run `addax snapshot delete {snapshot}` or {}",
        named(replica),
        confirmation(replica)
    ))
}

/// Why an in-sync replica has to stay for the repair of the head on the `others`, and what to do.
pub(crate) fn of_head(replica: &Replica, others: &[&Replica]) -> Option<String> {
    let ranges = |one: &Replica| unreadable(one, CorruptionOutcome::Undecided);
    let theirs: Vec<_> = others.iter().copied().map(ranges).collect();
    let offset = first_exclusive(&ranges(replica), &theirs).filter(|_| !replica.spec.confirm_loss)?;
    Some(format!(
        "{} has the last readable copy of the block at offset {offset}, and stays until a verification has repaired another \
         replica; if that fails, free space on the other replicas' disks and run `addax volume verify {}`; to accept the loss \
         instead, run {}",
        named(replica),
        replica.spec.volume_name,
        confirmation(replica)
    ))
}

/// Why the volume cannot choose between an in-sync replica and the `others`, and what to do. The `findings` show where the
/// replicas differ without a checksum.
pub(crate) fn of_difference(replica: &Replica, others: &[&Replica], findings: &[Corruption]) -> Option<String> {
    let of = |one: &Replica| -> Vec<Range<u64>> {
        let own = findings.iter().filter(|found| Some(&found.replica) == one.metadata.name.as_ref());
        own.filter(|found| found.outcome == CorruptionOutcome::Undecided).map(Corruption::range).collect()
    };
    let named_with = |other: &&Replica| first_exclusive(&[], &[of(replica), of(other)]);
    let offset = others.iter().filter_map(named_with).min().filter(|_| !replica.spec.confirm_loss)?;
    Some(format!(
        "the replicas differ at offset {offset}, and {} may have the only correct data; overwrite the block or delete the \
         Replica that is wrong, and run `addax volume verify {}`; to remove this replica regardless, run {}",
        named(replica),
        replica.spec.volume_name,
        confirmation(replica)
    ))
}

#[cfg(test)]
mod tests;
