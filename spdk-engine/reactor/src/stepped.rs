//! Reactors that a simulator runs in one thread, one poll iteration at a time.
//!
//! *Invariants.* Each reactor behaves as if it had its own thread. Its tasks run only in its own iterations, and a
//! wake-up from anywhere else arrives as a message.

use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::BufPool;

use super::driver::{Driver, Nanos};
use super::idle::Policy;
use super::{Core, CoreId, Reactor};

/// A reactor that shares its thread with others.
#[derive(Debug)]
pub struct SteppedReactor(Reactor);

impl SteppedReactor {
    /// Creates the reactors of one process: the control core on the first driver, and a data core on each other one.
    #[must_use]
    pub fn for_process(drivers: impl IntoIterator<Item = Box<dyn Driver>>, pool: &BufPool) -> Vec<Self> {
        let create = |(id, driver)| Reactor::new(CoreId(id), driver, pool.partition(id as usize), Policy::SLEEP);
        let (reactors, peers): (Vec<_>, Vec<_>) = (0..).zip(drivers).map(create).unzip();
        let peers = Arc::new(peers);
        for reactor in &reactors {
            reactor.set_peers(Arc::clone(&peers));
            reactor.core.0.tasks.isolate();
        }
        reactors.into_iter().map(Self).collect()
    }

    /// The handle for code on this core.
    #[must_use]
    pub fn core(&self) -> &Core {
        &self.0.core
    }

    fn enter<T>(&mut self, work: impl FnOnce(&mut Reactor) -> T) -> T {
        self.0.core.0.tasks.enter();
        let result = work(&mut self.0);
        self.0.core.0.tasks.leave();
        result
    }

    /// Runs one poll iteration. Returns true if it did any work.
    pub fn step(&mut self) -> bool {
        self.enter(Reactor::turn)
    }

    /// See [`Reactor::prepare_sleep`].
    pub fn prepare_sleep(&mut self) -> Option<Nanos> {
        self.enter(Reactor::prepare_sleep)
    }

    /// See [`Reactor::end_sleep`].
    pub fn end_sleep(&mut self) {
        self.0.end_sleep();
    }

    /// Destroys the reactor as a process exit would: nothing more runs, and pending work is dropped. Otherwise,
    /// reference cycles through pending work would leak.
    pub fn dismantle(mut self) {
        self.enter(|reactor| {
            let inner = Rc::clone(&reactor.core.0);
            // Destructors can create more pending work.
            for _ in 0..2 {
                drop(inner.timers.take());
                drop(inner.deferred.take());
                drop(inner.done.take());
                drop(inner.flushes.take());
                drop(inner.watches.take());
                drop(inner.disks.take());
                while reactor.mail.take().is_some() {}
                drop(inner.locals.take());
                inner.tasks.cancel_ready();
            }
        });
    }
}
