//! Tells a stalled lane from hung replicas (failure detection, rule 12; ADR 108).
//!
//! A leg's I/O waits for its lane as well as for its replica. While hosts have I/O in flight, the home core therefore pings
//! the lanes. One that does not respond counts as a suspension of the engine, so no replica is ejected for it. The agent restarts a
//! process whose reactor stays blocked.

use std::cell::Cell;
use std::rc::Rc;

use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::{Core, CoreId};
use futures::future::join_all;
use mirror_core::Input;

use super::Device;

/// Interval between pings, and the time after which a lane counts as stalled.
const PING_NS: Nanos = 200 * NANOS_PER_MS;

/// The lanes of a mirror.
pub(super) struct LaneWatch {
    lanes: Vec<CoreId>,
    is_running: Cell<bool>,
}

impl LaneWatch {
    pub(super) fn new(lanes: Vec<CoreId>) -> Self {
        Self { is_running: Cell::new(lanes.len() < 2), lanes }
    }
}

impl Device {
    /// Starts pinging the lanes, unless that has begun or there is only one.
    #[inline]
    pub(super) fn watch_lanes(self: &Rc<Self>, core: &Core) {
        if !self.lane_watch.is_running.replace(true) {
            core.spawn(Rc::clone(self).ping_lanes(core.clone()));
        }
    }

    async fn ping_lanes(self: Rc<Self>, core: Core) {
        loop {
            core.sleep(PING_NS).await;
            if self.hosts.borrow().is_empty() {
                return self.lane_watch.is_running.set(false);
            }
            let mut answers = join_all(self.lane_watch.lanes.iter().map(|lane| core.call(*lane, |_| ())));
            while core.timeout(PING_NS, &mut answers).await.is_none() && !self.dead.get() {
                self.input(&core, Input::Suspended);
            }
        }
    }
}
