//! The unreadable ranges that a replica reports (drives fail in parts, rule 35). The task in `repair` finds them.

use std::ops::Range;

use addax_api::integrity::DAMAGED_RANGES_MAX;
use addax_owner::replica::ListedSnapshot;
use addax_proto::engine_v1::{Corruption, CorruptionOutcome, ReplicaSnapshot};
use uuid::Uuid;

use crate::state::{ReplicaRecord, Unrepaired};

/// Maximum number of ranges that are reported for the head, and for the snapshots.
const REPORTED_MAX: usize = DAMAGED_RANGES_MAX / 2;
/// Number of unrepaired ranges that the snapshots of a replica share. Each snapshot keeps at least one.
const UNREPAIRED_MAX: usize = 256;

/// The unreadable ranges that a replica reports.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The latest ranges of snapshots that were repaired or are lost.
    decided: Vec<Corruption>,
    /// Takes precedence over the replica record, which a failing disk may not be able to store.
    unrepaired: Option<Unrepaired>,
}

fn describe(replica: &str, outcome: CorruptionOutcome, ranges: &[Range<u64>]) -> Vec<Corruption> {
    let describe = |range: &Range<u64>| Corruption {
        replica: replica.to_owned(),
        offset: range.start,
        length: range.end - range.start,
        outcome: outcome.into(),
    };
    ranges.iter().take(REPORTED_MAX).map(describe).collect()
}

impl Findings {
    /// Adds ranges of a snapshot that were repaired or are lost.
    pub(super) fn record(&mut self, replica: &str, outcome: CorruptionOutcome, ranges: &[Range<u64>]) {
        for new in describe(replica, outcome, ranges) {
            match self.decided.iter_mut().find(|old| old.offset == new.offset) {
                Some(old) => *old = new,
                None => self.decided.push(new),
            }
        }
        self.decided.drain(..self.decided.len().saturating_sub(REPORTED_MAX));
    }

    /// Returns the ranges that await a repair.
    pub(super) fn unrepaired<'a>(&'a self, record: Option<&'a ReplicaRecord>) -> Option<&'a Unrepaired> {
        self.unrepaired.as_ref().or(record.and_then(|record| record.unrepaired.as_deref()))
    }

    /// Keeps the first ranges of the head, and of each snapshot that still exists. Returns them as the record stores them.
    pub(super) fn set_unrepaired(
        &mut self,
        mut found: Unrepaired,
        listed: Option<&[ListedSnapshot]>,
    ) -> Option<Box<Unrepaired>> {
        let exists = |uuid: &Uuid| listed.is_none_or(|listed| listed.iter().any(|one| one.snapshot == *uuid));
        found.snapshots.retain(|uuid, ranges| !ranges.is_empty() && exists(uuid));
        let most = (UNREPAIRED_MAX / found.snapshots.len().max(1)).clamp(1, REPORTED_MAX);
        found.snapshots.values_mut().for_each(|ranges| ranges.truncate(most));
        found.head.truncate(REPORTED_MAX);
        let unrepaired = (found != Unrepaired::default()).then(|| Box::new(found.clone()));
        self.unrepaired = Some(found);
        unrepaired
    }

    pub(super) fn describe(&self, replica: &str, record: Option<&ReplicaRecord>) -> Vec<Corruption> {
        let head = self.unrepaired(record).map(|found| describe(replica, CorruptionOutcome::Undecided, &found.head));
        self.decided.iter().cloned().chain(head.unwrap_or_default()).collect()
    }
}

/// Describes a snapshot with its ranges among `unrepaired`.
pub(super) fn describe_snapshot(
    replica: &str,
    listed: &ListedSnapshot,
    unrepaired: Option<&Unrepaired>,
) -> ReplicaSnapshot {
    let ranges = unrepaired.and_then(|found| found.snapshots.get(&listed.snapshot));
    ReplicaSnapshot {
        snapshot: listed.snapshot.to_string(),
        allocated_bytes: listed.allocated_bytes,
        copied: listed.copied,
        drop_rank: listed.drop_rank,
        unrepaired: describe(replica, CorruptionOutcome::Undecided, ranges.map_or(&[], Vec::as_slice)),
        ..ReplicaSnapshot::default()
    }
}
