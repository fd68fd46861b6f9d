//! The node's limit on rebuilds, shared by its mirrors.
//!
//! *What it is.* One number of bytes per second for the process, the lower one of `--rebuild-mib-per-s` and what its agent
//! tells (`addax_set_rebuild_limit`), and a count of mirrors that rebuild.
//! Each of these gets an equal part, told to its core, which holds to it (`mirror_core`'s pace). Mirrors are on several data
//! cores: what they share is atomic.
//!
//! *Invariants.* A mirror is counted at most once, and not after it is gone. Between a mirror's begin and the next window of
//! the others the sum may be above the limit: by one window each.
//!
//! *When things fail.* Nothing here does. A mirror whose rebuild stands still keeps its part.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mirror_core::Input;

use super::Device;
use crate::reactor::Core;

/// See the module.
#[derive(Debug, Default)]
pub struct RebuildLimit {
    /// Bytes in a second by the command line, and by RPC; 0: any number.
    given: u64,
    told: AtomicU64,
    rebuilding: AtomicU64,
}

impl RebuildLimit {
    /// So many MiB in a second; 0: any number.
    #[must_use]
    pub fn new(mib_per_s: u32) -> Self {
        Self { given: u64::from(mib_per_s) << 20, ..Self::default() }
    }

    /// So many bytes in a second from the next window on, unless the command line allows less; 0: any number.
    pub fn set(&self, bytes_per_s: u64) {
        self.told.store(bytes_per_s, Ordering::Relaxed);
    }

    /// The limit that holds.
    #[must_use]
    pub fn bytes_per_s(&self) -> Option<u64> {
        [self.given, self.told.load(Ordering::Relaxed)].into_iter().filter(|limit| *limit > 0).min()
    }

    /// How long somebody else on the node may take at least to copy that much, in nanoseconds.
    #[must_use]
    pub fn time_for(&self, bytes: u64) -> u64 {
        let sharing = self.rebuilding.load(Ordering::Relaxed).saturating_add(1);
        let Some(limit) = self.bytes_per_s() else { return 0 };
        u64::try_from(u128::from(bytes) * u128::from(sharing) * 1_000_000_000 / u128::from(limit)).unwrap_or(u64::MAX)
    }

    /// The part of each mirror that rebuilds.
    fn part(&self) -> u64 {
        let sharing = self.rebuilding.load(Ordering::Relaxed).max(1);
        self.bytes_per_s().map_or(0, |limit| (limit / sharing).max(1))
    }
}

/// A mirror's part.
#[derive(Debug)]
pub(super) struct Share {
    limit: Arc<RebuildLimit>,
    counted: Cell<bool>,
    told: Cell<u64>,
}

impl Share {
    pub(super) fn new(limit: Arc<RebuildLimit>) -> Self {
        Self { limit, counted: Cell::new(false), told: Cell::new(0) }
    }

    pub(super) fn set_rebuilding(&self, rebuilds: bool) {
        match (self.counted.replace(rebuilds), rebuilds) {
            (false, true) => self.limit.rebuilding.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.limit.rebuilding.fetch_sub(1, Ordering::Relaxed),
            _ => return,
        };
    }

    /// What the core is to be told, when it is something new.
    fn news(&self) -> Option<u64> {
        let part = self.limit.part();
        (self.told.replace(part) != part).then_some(part)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set_rebuilding(false);
    }
}

impl Device {
    /// A window is copied: others may have begun or ended since the last one.
    pub(super) fn look_at_share(self: &Rc<Self>, core: &Core) {
        if let Some(bytes_per_s) = self.share.news() {
            let device = Rc::clone(self);
            core.defer(move |core| device.input(core, Input::CopyLimit { bytes_per_s }));
        }
    }

    /// A leg's rebuild, or a scrub, has begun or ended.
    pub(super) fn count_rebuilds(&self) {
        let rebuilds = self.legs.borrow().values().any(|leg| leg.state == "rebuilding");
        let rebuilds = rebuilds || self.machine.borrow().is_scrubbing();
        self.share.set_rebuilding(rebuilds);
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
        assert_eq!((one.news(), one.news()), (Some(100 << 20), None));
        two.set_rebuilding(true);
        assert_eq!((one.news(), two.news()), (Some(50 << 20), Some(50 << 20)));
        drop(two);
        assert_eq!(one.news(), Some(100 << 20));
        limit.set(10 << 20);
        assert_eq!(one.news(), Some(10 << 20));
        limit.set(500 << 20);
        assert_eq!(one.news(), Some(100 << 20), "the command line's limit holds");
        one.set_rebuilding(false);
        assert_eq!(limit.rebuilding.load(Ordering::Relaxed), 0);
        assert_eq!(limit.time_for(50 << 20), 500_000_000);
        assert_eq!(RebuildLimit::new(0).time_for(50 << 20), 0);
        assert_eq!(Share::new(Arc::new(RebuildLimit::new(0))).news(), None);
    }
}
