//! Tracks when an I/O queue last completed a command, so that a fenced replica can report its idle time (ADR 44).
//!
//! *Invariants.* The reported time is never earlier than the last completion, because a new engine concludes from it
//! that an older engine's read lease has expired (rule 16). The reactor's cached time cannot be used: the process may
//! have been paused since it was read. To avoid a clock read per command, a completion only sets a flag, and a timer
//! reads the clock afterwards. An idle queue has no timer.

use std::cell::Cell;
use std::rc::Rc;

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};

/// Delay between a completion and the clock read. A failover can take this much longer than necessary.
const RESOLUTION_NS: Nanos = 100 * NANOS_PER_MS;

/// The activity of one I/O queue.
#[derive(Debug, Default)]
pub struct Activity {
    /// A command has completed since `sampled_at`, and the timer is running.
    is_recent: Cell<bool>,
    sampled_at: Cell<Nanos>,
}

impl Activity {
    /// Records that a command has completed.
    #[inline]
    pub fn record(self: &Rc<Self>, core: &Core) {
        if !self.is_recent.get() {
            self.sample_later(core);
        }
    }

    #[cold]
    fn sample_later(self: &Rc<Self>, core: &Core) {
        self.is_recent.set(true);
        let activity = Rc::clone(self);
        let sample = move |core: &Core| {
            activity.sampled_at.set(core.clock());
            activity.is_recent.set(false);
        };
        core.after(RESOLUTION_NS, Rc::new(sample));
    }

    /// Returns a time after which no command has completed.
    pub fn idle_since(&self, core: &Core) -> Nanos {
        if self.is_recent.get() { core.clock() } else { self.sampled_at.get() }
    }
}
