//! Counts the errors of a disk, and decides whether it is failing (drives fail in parts, rule 35).
//!
//! The data plane counts from the start of its process. An [`ErrorLog`] adds the increases, and is part of the disk's record.
//!
//! *Invariants.* Only independent errors make a disk failing. Requests that overlap count as one place, so a single bad
//! sector never does, however often and in whatever sizes it is read. The exception is a metadata page that cannot be
//! repaired, because the next load of the disk can lose the replicas that depend on it.
//!
//! *Failures.* The errors since the last check are lost if the data plane crashes.

use addax_proto::engine_v1 as pb;
use engine_rpc::lvol::DiskFaults;
use serde::{Deserialize, Serialize};

/// Number of separate places with failed reads or writes at which a disk is failing.
const FAILING_PLACES: usize = 8;
/// Number of failed flushes at which a disk is failing.
const FAILING_FLUSHES: u64 = 3;

/// The errors of a disk since it was added, or since they were cleared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ErrorLog {
    reads: u64,
    writes: u64,
    flushes: u64,
    repaired_pages: u64,
    /// Whether a scrub has found a metadata page that it could not repair.
    has_damaged_metadata: bool,
    /// Start and end of disjoint byte ranges in which a request has failed.
    places: Vec<(u64, u64)>,
    /// ID of the last request to clear the errors.
    cleared: String,
    /// The last report that was counted, and the incarnation ID of its data plane.
    counted: DiskFaults,
    incarnation: String,
}

impl ErrorLog {
    /// Adds what is new in a report of the data plane.
    pub(crate) fn observe(&mut self, incarnation: &str, faults: &DiskFaults) {
        if *faults == DiskFaults::default() {
            return;
        }
        let counted = std::mem::replace(&mut self.counted, faults.clone());
        let counted = if self.incarnation == incarnation { counted } else { DiskFaults::default() };
        incarnation.clone_into(&mut self.incarnation);
        self.reads += faults.read_errors.saturating_sub(counted.read_errors);
        self.writes += faults.write_errors.saturating_sub(counted.write_errors);
        self.flushes += faults.flush_errors.saturating_sub(counted.flush_errors);
        self.repaired_pages += faults.repaired_pages.saturating_sub(counted.repaired_pages);
        let damaged = faults.damaged_pages.saturating_sub(counted.damaged_pages);
        self.reads += damaged;
        self.has_damaged_metadata |= damaged > 0;
        for (offset, len) in faults.failed_ranges.iter().filter(|range| !counted.failed_ranges.contains(range)) {
            self.add_place(*offset, *len);
        }
    }

    /// Counts a read of a health check, unless its place is known. The checks repeat the same reads forever.
    pub(crate) fn add_unreadable(&mut self, offset: u64, len: u64) {
        self.reads += u64::from(self.add_place(offset, len));
    }

    /// Returns whether a place was added.
    fn add_place(&mut self, start: u64, len: u64) -> bool {
        let end = start.saturating_add(len);
        if let Some(known) = self.places.iter_mut().find(|known| known.0 < end && start < known.1) {
            // Narrow the place, so that one large request does not hide the bad sectors within it.
            *known = (known.0.max(start), known.1.min(end));
            return false;
        }
        let has_room = self.places.len() < FAILING_PLACES;
        self.places.extend(has_room.then_some((start, end)));
        has_room
    }

    /// Resets the counts, once for each request ID.
    pub(crate) fn clear(&mut self, request: &str) {
        if !request.is_empty() && request != self.cleared {
            let Self { counted, incarnation, .. } = std::mem::take(self);
            *self = Self { cleared: request.to_owned(), counted, incarnation, ..Self::default() };
        }
    }

    pub(crate) fn to_message(&self) -> pb::DiskErrors {
        pb::DiskErrors {
            reads: self.reads,
            writes: self.writes,
            flushes: self.flushes,
            repaired_pages: self.repaired_pages,
            failing: self.places.len() >= FAILING_PLACES
                || self.flushes >= FAILING_FLUSHES
                || self.has_damaged_metadata,
            cleared: self.cleared.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_35_metadata_that_cannot_be_repaired_makes_a_disk_failing() {
        let mut log = ErrorLog::default();
        for damaged_pages in [1, 2] {
            let faults = DiskFaults { damaged_pages, ..DiskFaults::default() };
            log.observe("first", &faults);
            assert_eq!((log.reads, log.to_message().failing), (1, true));
            log.clear(&format!("request {damaged_pages}"));
            log.observe("first", &faults);
            assert!(!log.to_message().failing);
        }
    }

    #[test]
    fn rule_35_only_independent_errors_make_a_disk_failing() {
        let mut log = ErrorLog::default();
        let mut faults = DiskFaults { read_errors: 5000, flush_errors: 1, ..DiskFaults::default() };
        faults.failed_ranges = (0..64).map(|block| (block * 4096, (64 - block) * 4096)).collect();
        log.observe("first", &faults);
        log.observe("first", &faults);
        assert_eq!((log.reads, log.to_message().failing), (5000, false));
        faults.failed_ranges = (0..7).map(|block| (block * 4096, 4096)).collect();
        log.observe("first", &faults);
        assert!(log.to_message().failing);
        log.clear("request");
        log.observe("first", &faults);
        assert_eq!((log.reads, log.to_message().failing), (0, false));
        for (incarnation, is_failing) in [("second", false), ("third", false), ("fourth", true)] {
            log.observe(incarnation, &faults);
            log.clear("request");
            assert_eq!(log.to_message().failing, is_failing);
        }
    }
}
