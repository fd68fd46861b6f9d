//! Tracks whether lvstore metadata is durable. A forced-unit-access write must not depend on metadata that is not.
//!
//! *Invariants.* A flush covers the changes that had completed when it was submitted. While a change is in progress,
//! metadata counts as volatile, because the new clusters may already be visible in the map. Every operation that
//! copies data into a volume while its I/O continues is such a change.

use std::sync::atomic::{AtomicU64, Ordering};

/// Durability state of one lvstore's metadata, shared by all cores.
#[derive(Debug, Default)]
pub struct Durability {
    /// Number of completed changes.
    written: AtomicU64,
    in_progress: AtomicU64,
    /// Number of changes covered by a successful flush.
    durable: AtomicU64,
}

/// Guard held while metadata is being written.
#[derive(Debug)]
pub struct Change<'a>(&'a Durability);

/// Identifies the changes that a flush covers.
#[derive(Debug, Clone, Copy)]
pub struct Mark(u64);

impl Durability {
    /// Marks the start of a metadata change.
    #[must_use]
    pub fn change(&self) -> Change<'_> {
        self.in_progress.fetch_add(1, Ordering::AcqRel);
        Change(self)
    }

    /// Whether a power failure could currently lose metadata.
    #[must_use]
    pub fn is_volatile(&self) -> bool {
        self.in_progress.load(Ordering::Acquire) > 0
            || self.durable.load(Ordering::Acquire) < self.written.load(Ordering::Acquire)
    }

    /// Returns the mark for a flush. Must be called before the flush is submitted.
    #[must_use]
    pub fn mark(&self) -> Mark {
        Mark(self.written.load(Ordering::Acquire))
    }

    /// Records that the flush submitted after taking `mark` has succeeded.
    pub fn flushed(&self, mark: Mark) {
        self.durable.fetch_max(mark.0, Ordering::AcqRel);
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        // The order matters: a reader that sees no change in progress must also see this one counted as written.
        self.0.written.fetch_add(1, Ordering::AcqRel);
        self.0.in_progress.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flush_sent_after_a_change_covers_it() {
        let durability = Durability::default();
        assert!(!durability.is_volatile());
        let early = durability.mark();
        let change = durability.change();
        assert!(durability.is_volatile());
        let during = durability.mark();
        drop(change);
        durability.flushed(early);
        durability.flushed(during);
        assert!(durability.is_volatile());
        let after = durability.mark();
        drop(durability.change());
        durability.flushed(after);
        assert!(durability.is_volatile(), "another change came after the flush was sent");
        durability.flushed(durability.mark());
        assert!(!durability.is_volatile());
    }
}
