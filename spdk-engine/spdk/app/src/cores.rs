//! Addax's data cores on SPDK's reactors.
//!
//! Each reactor has one SPDK thread that runs one data core: from a poller in polled mode, and from handlers for the
//! core's driver and a timer in interrupt mode. Under load, the timer stays expired, so the reactor spins through
//! SPDK's event loop instead of sleeping between requests.
//!
//! *Invariants.* SPDK's callbacks only [`queue`] work. The core's clock, on which the read lease (rule 16) depends, is
//! current only inside a poll iteration.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_app::start::{StartConfig, data_core};
use engine_reactor::driver::{Nanos, Waker};
use engine_reactor::hosted::Spin;
use engine_reactor::system::SystemDriver;
use engine_reactor::{Core, CoreId, Peer, Reactor};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

use crate::spdk::thread::{Registration, Thread};

/// The maximum number of poll iterations for one interrupt, after which SPDK's other handlers run.
const ITERATIONS_MAX: usize = 8;
/// A time in the past. It is a constant, so that a spinning reactor sets its timer only once.
const EXPIRED: Nanos = 1;

struct Hosted {
    reactor: RefCell<Reactor>,
    core: Core,
    waker: Arc<dyn Waker>,
    spin: RefCell<Spin>,
    is_asleep: Cell<bool>,
    timer: TimerFd,
    timer_due: Cell<Option<Nanos>>,
    /// `None` once the core has stopped.
    running: RefCell<Option<(Rc<Thread>, Vec<Registration>)>>,
}

thread_local! {
    /// The core is never dropped, because it may refer to SPDK's objects and its thread outlives SPDK.
    static HOSTED: ManuallyDrop<OnceCell<Hosted>> = const { ManuallyDrop::new(OnceCell::new()) };
}

#[inline]
fn with<T>(work: impl FnOnce(&Hosted) -> T) -> Option<T> {
    HOSTED.with(|hosted| hosted.get().map(work))
}

/// Starts a data core on `thread`.
///
/// # Errors
/// Fails if the core's descriptors or callbacks cannot be created, or if the reactor already has a core.
pub fn start(thread: Rc<Thread>, id: CoreId, cpu: u32, config: StartConfig) -> io::Result<Peer> {
    let system = SystemDriver::open(Some(&config.pool))?;
    let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
    let callbacks = if config.options.interrupt_mode {
        let descriptors = [system.events, timer.as_fd().as_raw_fd()];
        descriptors.into_iter().map(|fd| thread.register(Some(fd), on_interrupt)).collect::<io::Result<_>>()?
    } else {
        vec![thread.register(None, || with(|hosted| hosted.reactor.borrow_mut().poll()).unwrap_or(false))?]
    };
    let waker = system.driver.waker();
    let policy = config.spin_policy();
    let (reactor, peer) = data_core(id, Some(cpu), system, config.pool, policy);
    let hosted = Hosted {
        core: reactor.core().clone(),
        reactor: reactor.into(),
        waker,
        spin: Spin::for_this_thread().into(),
        is_asleep: Cell::new(false),
        timer,
        timer_due: Cell::new(None),
        running: Some((thread, callbacks)).into(),
    };
    HOSTED.with(|slot| slot.set(hosted)).map_err(|_| io::Error::other(format!("CPU {cpu} is listed twice")))?;
    if config.options.interrupt_mode {
        // The first iteration arms the wake-up.
        on_interrupt();
    }
    Ok(peer)
}

fn on_interrupt() -> bool {
    let handle = |hosted: &Hosted| {
        let mut reactor = hosted.reactor.borrow_mut();
        hosted.is_asleep.set(false);
        reactor.end_sleep();
        let busy = (0..ITERATIONS_MAX).take_while(|_| reactor.poll()).count();
        let is_idle = hosted.spin.borrow_mut().should_sleep(&mut reactor, busy > 0) && busy < ITERATIONS_MAX;
        let due = if is_idle { reactor.prepare_sleep() } else { Some(EXPIRED) };
        // An expired timer stays readable until it is set again, so a time in the past repeats this handler.
        if hosted.timer_due.replace(due) != due {
            let at = Expiration::OneShot(Duration::from_nanos(due.unwrap_or(0)).into());
            if let Err(error) = hosted.timer.set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME) {
                panic!("cannot set the reactor's timer: {error}");
            }
        }
        hosted.is_asleep.set(is_idle);
    };
    with(handle).is_some()
}

/// Lets `work` queue something on this reactor's core, and wakes the core.
#[inline]
pub fn queue(work: impl FnOnce(&Core)) {
    with(|hosted| {
        work(&hosted.core);
        if hosted.is_asleep.replace(false) {
            hosted.waker.wake();
        }
    });
}

/// Returns the SPDK thread of this reactor's core, unless the core has stopped.
pub fn thread() -> Option<Rc<Thread>> {
    with(|hosted| hosted.running.borrow().as_ref().map(|(thread, _)| Rc::clone(thread))).flatten()
}

/// Stops this reactor's core. Its SPDK thread exits once it has no channels.
pub fn stop() {
    if let Some((thread, callbacks)) = with(|hosted| hosted.running.take()).flatten() {
        // The caller runs inside one of the callbacks.
        thread.defer(move || drop(callbacks));
    }
}
