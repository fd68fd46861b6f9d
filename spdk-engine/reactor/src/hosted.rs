//! Runs a reactor from another event loop, such as SPDK's, instead of [`Reactor::run`].
//!
//! A polling loop only calls [`Reactor::poll`]. A loop that sleeps calls [`Reactor::prepare_sleep`], waits until the
//! driver's descriptor is readable or the returned time has come, and then calls [`Reactor::end_sleep`].

use super::contention::{Contention, WaitTime};
use super::driver::Nanos;
use super::{Reactor, add};

/// Decides when a hosted reactor stops spinning, by the same rules as [`Reactor::run`].
pub struct Spin {
    wait_time: WaitTime,
    contention: Contention,
}

impl Spin {
    /// Creates the state for the reactor of the calling thread.
    #[must_use]
    pub fn for_this_thread() -> Self {
        Self { wait_time: WaitTime::open(), contention: Contention::default() }
    }

    /// Records whether the latest poll iterations did any work, and returns whether the reactor should sleep.
    pub fn should_sleep(&mut self, reactor: &mut Reactor, worked: bool) -> bool {
        let now = reactor.core.now();
        if worked {
            reactor.idle.worked(now);
        }
        reactor.has_spun_enough(now) || self.contention.check(now, || self.wait_time.read())
    }
}

impl Reactor {
    /// Runs one poll iteration and updates the core's statistics. Returns true if it did any work.
    pub fn poll(&mut self) -> bool {
        let before = self.core.now();
        let was_working = self.stale_iterations == 0;
        let worked = self.turn();
        self.stats.count(was_working, self.core.now() - before, self.core.now());
        worked
    }

    /// Arms all wake-ups after an idle iteration. Returns the time at which the reactor must be polled again, which has
    /// already passed if there is new work, or `None` if no timer is set.
    pub fn prepare_sleep(&mut self) -> Option<Nanos> {
        {
            let mut driver = self.core.0.driver.borrow_mut();
            self.core.0.hot.cool_all(|fd, token| driver.watch_once(fd, token));
            // The second call submits the watches that the first one had to rearm.
            driver.poll(&mut self.events);
            driver.poll(&mut self.events);
        }
        // Polling the driver consumes wake-ups, so messages must be checked afterwards.
        self.mail.announce_park(true);
        if self.run_messages() || !self.events.is_empty() {
            return Some(self.core.now());
        }
        self.core.0.timers.borrow_mut().next_due()
    }

    /// Resumes after [`Self::prepare_sleep`].
    pub fn end_sleep(&mut self) {
        self.mail.announce_park(false);
        let before = self.core.now();
        self.refresh_clock();
        add(&self.stats.parked_ns, self.core.now() - before);
    }
}
