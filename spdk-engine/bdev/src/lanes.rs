//! Lanes: the cores that move the data of one volume, while its mirror decides on one of them (ADR 108).
//!
//! *Flow.* A host's I/O arrives on a lane, and goes to the mirror's home core without its data. The mirror submits it to its
//! legs there. A leg's channel returns it to the same lane, which has its own queue in the leg's session. Metadata, copies and
//! probes name no lane, and stay at home.
//!
//! *Invariants.* The home core's queue alone reports the state of the path. A lane submits an I/O only in the session that the
//! home core had when the mirror submitted it, so the mirror never misses a reconnection (host reconnection, rule 17). A lane
//! that is not connected in that session returns the I/O to the home core.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;

use engine_reactor::{Core, CoreId};

use super::remote::RemoteChannel;
use super::{Bdev, Chan, Channel, Io, PathWatcher};

/// Number of cores from which the home core serves no host queue, because it would be the busiest one.
const DEDICATED_HOME_FROM: usize = 4;

/// Returns the lanes of a volume that may use `reactors` cores, beginning with its home core. Fewer cores are used if the
/// process has fewer.
#[must_use]
pub fn choose(core: &Core, home: CoreId, reactors: u32) -> Vec<CoreId> {
    select(&core.data_cores(), home, reactors as usize)
}

fn select(cores: &[CoreId], home: CoreId, count: usize) -> Vec<CoreId> {
    let Some(first) = cores.iter().position(|core| *core == home) else { return Vec::new() };
    let count = count.clamp(1, cores.len());
    cores.iter().copied().cycle().skip(first).take(count).skip(usize::from(count >= DEDICATED_HOME_FROM)).collect()
}

/// A leg's channel on the home core, with its proxies on the other lanes.
struct Lanes {
    home: Rc<dyn Channel>,
    bdev: Arc<dyn Bdev>,
    /// A proxy opens with its first I/O. The home core therefore gets the first queue of a target that has too few.
    others: Vec<(CoreId, OnceCell<Rc<RemoteChannel>>)>,
    allows_direct_io: Cell<bool>,
}

impl Chan {
    /// Returns this channel such that each I/O that names one of `lanes` is performed on that core.
    #[must_use]
    pub fn with_lanes(self, core: &Core, lanes: &[CoreId]) -> Self {
        let others: Vec<_> =
            lanes.iter().filter(|lane| **lane != core.id()).map(|lane| (*lane, OnceCell::new())).collect();
        if others.is_empty() {
            return self;
        }
        let lanes =
            Lanes { home: self.channel, bdev: Arc::clone(&self.bdev), others, allows_direct_io: Cell::new(false) };
        Self { channel: Rc::new(lanes), ..self }
    }
}

impl Channel for Lanes {
    fn submit(&self, core: &Core, io: Io) {
        let lane = self.others.iter().find(|(lane, _)| io.lane == Some(*lane));
        let Some(((lane, proxy), session)) = lane.zip(self.home.session()) else { return self.home.submit(core, io) };
        let open = || {
            let fallback = Some(Rc::clone(&self.home));
            RemoteChannel::open(core, Arc::clone(&self.bdev), *lane, fallback, self.allows_direct_io.get())
        };
        proxy.get_or_init(open).submit_in(core, io, Some(session));
    }

    fn close(&self, core: &Core) {
        self.others.iter().filter_map(|(_, proxy)| proxy.get()).for_each(|proxy| proxy.close(core));
        self.home.close(core);
    }

    fn extent(&self, lba: u64, most: u64) -> (u64, bool) {
        self.home.extent(lba, most)
    }

    fn watch_path(&self, core: &Core, watcher: PathWatcher) {
        self.home.watch_path(core, watcher);
    }

    fn allow_direct_io(&self) {
        self.allows_direct_io.set(true);
        self.home.allow_direct_io();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_follow_the_home_core_which_serves_no_host_from_four_on() {
        let cores = [1, 2, 3, 4, 5].map(CoreId);
        for (count, expected) in [(0, &[4][..]), (1, &[4]), (3, &[4, 5, 1]), (4, &[5, 1, 2]), (9, &[5, 1, 2, 3])] {
            let lanes: Vec<_> = select(&cores, CoreId(4), count).iter().map(|lane| lane.0).collect();
            assert_eq!(lanes, expected, "{count} reactors");
        }
    }
}
