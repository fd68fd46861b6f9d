//! The node's rebuild rate limit, shared by its mirrors.
//!
//! The limit is the lower of `--rebuild-mib-per-s` and the value that the agent sets with `addax_set_rebuild_limit`.
//! Each rebuilding mirror gets an equal share, which its state machine enforces with the rebuild throttle of
//! `mirror_core`. Mirrors run on several data cores, so the shared state is atomic.
//!
//! *Invariants.* A mirror is counted at most once, and not after it is dropped. When a mirror starts to rebuild, the
//! others adjust their shares at their next copy window, so the total may exceed the limit by one window each.
//!
//! *Failures.* None. A mirror whose rebuild is stalled keeps its share.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The process-wide rebuild rate limit. See the module documentation.
#[derive(Debug, Default)]
pub struct RebuildLimit {
    /// Limit from the command line in bytes per second. 0 means unlimited.
    given: u64,
    /// Limit set by RPC in bytes per second. 0 means unlimited.
    requested: AtomicU64,
    rebuilding: AtomicU64,
}

impl RebuildLimit {
    /// Creates a limit of `mib_per_s` MiB/s. 0 means unlimited.
    #[must_use]
    pub fn new(mib_per_s: u32) -> Self {
        Self { given: u64::from(mib_per_s) << 20, ..Self::default() }
    }

    /// Sets the limit in bytes per second, effective from the next copy window. A lower command-line limit takes
    /// precedence. 0 means unlimited.
    pub fn set(&self, bytes_per_s: u64) {
        self.requested.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Returns the effective limit.
    #[must_use]
    pub fn bytes_per_s(&self) -> Option<u64> {
        [self.given, self.requested.load(Ordering::Relaxed)].into_iter().filter(|limit| *limit > 0).min()
    }

    /// Returns the minimum time in nanoseconds for copying `bytes` outside a mirror. The caller gets the share that one
    /// more rebuilding mirror would get.
    #[must_use]
    pub fn time_for(&self, bytes: u64) -> u64 {
        let sharing = self.rebuilding.load(Ordering::Relaxed).saturating_add(1);
        let Some(limit) = self.bytes_per_s() else { return 0 };
        u64::try_from(u128::from(bytes) * u128::from(sharing) * 1_000_000_000 / u128::from(limit)).unwrap_or(u64::MAX)
    }

    /// Returns the share of each rebuilding mirror.
    fn part(&self) -> u64 {
        let sharing = self.rebuilding.load(Ordering::Relaxed).max(1);
        self.bytes_per_s().map_or(0, |limit| (limit / sharing).max(1))
    }
}

/// One mirror's share of the limit.
#[derive(Debug)]
pub struct Share {
    limit: Arc<RebuildLimit>,
    counted: Cell<bool>,
    requested: Cell<u64>,
}

impl Share {
    /// Creates a share that does not count as rebuilding yet.
    pub fn new(limit: Arc<RebuildLimit>) -> Self {
        Self { limit, counted: Cell::new(false), requested: Cell::new(0) }
    }

    /// Sets whether the mirror counts toward the division of the limit.
    pub fn set_rebuilding(&self, rebuilds: bool) {
        match (self.counted.replace(rebuilds), rebuilds) {
            (false, true) => self.limit.rebuilding.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.limit.rebuilding.fetch_sub(1, Ordering::Relaxed),
            _ => return,
        };
    }

    /// Returns the share if it has changed since it was last passed to the state machine.
    pub fn changed_share(&self) -> Option<u64> {
        let part = self.limit.part();
        (self.requested.replace(part) != part).then_some(part)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set_rebuilding(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_that_rebuild_share_the_limit_and_the_others_do_not_count() {
        let limit = Arc::new(RebuildLimit::new(100));
        let [one, two] = [(); 2].map(|()| Share::new(Arc::clone(&limit)));
        one.set_rebuilding(true);
        one.set_rebuilding(true);
        assert_eq!((one.changed_share(), one.changed_share()), (Some(100 << 20), None));
        two.set_rebuilding(true);
        assert_eq!((one.changed_share(), two.changed_share()), (Some(50 << 20), Some(50 << 20)));
        drop(two);
        assert_eq!(one.changed_share(), Some(100 << 20));
        limit.set(10 << 20);
        assert_eq!(one.changed_share(), Some(10 << 20));
        limit.set(500 << 20);
        assert_eq!(one.changed_share(), Some(100 << 20), "the command line's limit holds");
        one.set_rebuilding(false);
        assert_eq!(limit.rebuilding.load(Ordering::Relaxed), 0);
        assert_eq!(limit.time_for(50 << 20), 500_000_000);
        assert_eq!(RebuildLimit::new(0).time_for(50 << 20), 0);
        assert_eq!(Share::new(Arc::new(RebuildLimit::new(0))).changed_share(), None);
    }
}
