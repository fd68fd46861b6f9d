//! Detects a data core that no longer runs its loop, on behalf of the agent's ping (`addax_get_liveness`).
//!
//! A ping starts a *check*, which sends a message to each data core that is awake and ends when all have handled it. A
//! core that is asleep gets no message, so an idle process wakes only its control core, and the I/O loop does no extra
//! work. The agent decides when to restart the process. Before that, the process stops responding to probes, so that
//! its volumes fail over even if it cannot be killed.
//!
//! *Invariants.* At most one check is in progress, so messages do not accumulate on a hung core. A check lasts until a
//! ping has seen its end. Consecutive pings that report a stall therefore refer to the same message, and a core that
//! is slow but makes progress interrupts the series.
//!
//! *Failures.* A core whose thread is blocked on a lock after it has announced its sleep is noticed only once another
//! message is sent to it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::{CONTROL, Core, Peer};
use engine_rpc::Liveness;
use futures::FutureExt;
use futures::future::{LocalBoxFuture, Shared, join_all};

/// How long a ping waits for the data cores. It is shorter than the agent's deadline.
const WAIT_NS: Nanos = 500 * NANOS_PER_MS;
/// The number of waits after which a data core counts as hung. Waits are counted instead of time, so that a suspension
/// of the whole process counts only once.
const WAITS_MAX: u32 = 16;

/// The state of the control core.
#[derive(Default)]
struct Monitor {
    /// Resolves at the end of the current check.
    check: RefCell<Option<Shared<LocalBoxFuture<'static, ()>>>>,
    /// The index and the thread ID of each core that has not handled its message.
    pending: RefCell<BTreeSet<(u32, u64)>>,
    /// The number of waits for which the current check has lasted.
    waits: Cell<u32>,
}

/// Starts a check unless one is in progress, and waits briefly for its end.
pub async fn check(core: &Core) -> Liveness {
    let monitor = core.local(Monitor::default);
    let check = monitor.check.borrow_mut().get_or_insert_with(|| start(core, &monitor)).clone();
    if core.timeout(WAIT_NS, check).await.is_some() {
        // A concurrent ping may have started the next check already.
        monitor.check.borrow_mut().take_if(|current| current.peek().is_some());
        return Liveness::default();
    }
    let stalled = monitor.pending.borrow().first().copied();
    Liveness { stalled_thread: stalled.and_then(|(_, thread)| i32::try_from(thread).ok()) }
}

/// Returns whether a data core has not handled a message for so long that the node's volumes should fail over.
pub fn has_hung_core(core: &Core) -> bool {
    core.local(Monitor::default).waits.get() >= WAITS_MAX
}

fn start(core: &Core, monitor: &Rc<Monitor>) -> Shared<LocalBoxFuture<'static, ()>> {
    let ask = |peer: &Peer| {
        let key = (peer.id.0, thread_id(peer));
        monitor.pending.borrow_mut().insert(key);
        let monitor = Rc::clone(monitor);
        core.call(peer.id, |_| ()).map(move |_| monitor.pending.borrow_mut().remove(&key))
    };
    let peers = core.peers();
    let calls: Vec<_> = peers.iter().filter(|peer| peer.id != CONTROL && !is_asleep(peer)).map(ask).collect();
    let check = join_all(calls).map(drop).boxed_local().shared();
    core.spawn(count_waits(core.clone(), Rc::clone(monitor), check.clone()));
    check
}

async fn count_waits(core: Core, monitor: Rc<Monitor>, check: Shared<LocalBoxFuture<'static, ()>>) {
    while core.timeout(WAIT_NS, check.clone()).await.is_none() {
        monitor.waits.set(monitor.waits.get().saturating_add(1));
        if monitor.waits.get() == WAITS_MAX {
            let cores_and_threads = monitor.pending.borrow().clone();
            tracing::error!(?cores_and_threads, "a data reactor hangs; the process ignores probes until it resumes");
        }
    }
    if monitor.waits.take() >= WAITS_MAX {
        tracing::warn!("the data reactors have resumed; the process responds to probes again");
    }
}

fn thread_id(peer: &Peer) -> u64 {
    peer.stats.tid.load(Ordering::Relaxed)
}

/// Returns whether a core waits for work. Its own flag is not enough, because the thread can be stopped, be stuck in
/// the kernel or run SPDK's code while the flag is set.
fn is_asleep(peer: &Peer) -> bool {
    let stat = || std::fs::read_to_string(format!("/proc/self/task/{}/stat", thread_id(peer)));
    peer.mail.is_parked() && stat().ok().is_none_or(|stat| is_interruptible_sleep(&stat))
}

fn is_interruptible_sleep(stat: &str) -> bool {
    stat.rsplit_once(')').is_some_and(|(_, fields)| fields.starts_with(" S"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    fn is_stalled(world: &mut World) -> bool {
        let core = world.core(0);
        world.run(async move { check(&core).await }).stalled_thread.is_some()
    }

    #[test]
    fn a_hung_core_is_reported_at_once_and_stops_the_probes_later() {
        let mut world = World::new(2, |_| {});
        assert!(!is_stalled(&mut world));
        world.hung_core = Some(2);
        assert!((1..WAITS_MAX).all(|_| is_stalled(&mut world) && !has_hung_core(&world.core(0))));
        assert!(is_stalled(&mut world) && is_stalled(&mut world) && has_hung_core(&world.core(0)));
        world.hung_core = None;
        world.rounds(10);
        assert!(!has_hung_core(&world.core(0)) && !is_stalled(&mut world));
    }

    #[test]
    fn a_core_that_is_always_late_does_not_count_as_hung() {
        let mut world = World::new(1, |_| {});
        for _ in 0..=WAITS_MAX {
            world.hung_core = Some(1);
            assert!(is_stalled(&mut world));
            world.hung_core = None;
            world.rounds(10);
            world.hung_core = Some(1);
            assert!(!is_stalled(&mut world) && !has_hung_core(&world.core(0)));
        }
    }

    #[test]
    fn only_an_interruptible_sleep_counts_as_waiting_for_work() {
        let states = ["S", "R", "D", "t"].map(|state| is_interruptible_sleep(&format!("7 (a) S) {state} 1 7")));
        assert_eq!(states, [true, false, false, false]);
    }
}
