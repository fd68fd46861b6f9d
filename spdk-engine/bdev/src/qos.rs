//! QoS rate limits of a bdev, shared by all its channels on all cores.
//!
//! Each limit uses the generic cell rate algorithm: a timestamp records until when the rate has been used up. A channel
//! has one queue for reads and one for writes. The I/O at the head of a queue reserves its cost and waits until it is
//! due. The queues therefore take turns, and a write limit does not delay reads. Unused rate accumulates for up to the
//! burst duration.
//!
//! *Invariants.* There are no locks and no messages between cores, and a bdev without limits costs one atomic load per
//! I/O. Flushes are never delayed. Unmap and write-zeroes count as writes of zero bytes. The queue depths of the upper
//! layers bound the queues. A reset or a close releases all waiting I/O. I/O that its submitter aborts is never
//! executed.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::timer::TimerId;
pub use engine_rpc::bdev::Limits;

use super::{Chan, Io, IoOp, Withdrawal};

/// Minimum burst duration, so that a short delay on a core or a host does not reduce the throughput.
const SLACK_MS: u64 = 20;

#[derive(Debug, Default)]
struct Rate {
    per_second: AtomicU64,
    spent_until: AtomicU64,
}

impl Rate {
    /// Charges `amount` against a limit of `per_second * unit` per second, and returns the earliest time at which the
    /// I/O may start. Credit from before `since` has expired.
    fn book(&self, amount: u64, unit: u64, since: Nanos) -> Nanos {
        let per_second = self.per_second.load(Relaxed).saturating_mul(unit);
        if per_second == 0 || amount == 0 {
            return 0;
        }
        let cost = amount.saturating_mul(NANOS_PER_S).div_ceil(per_second);
        self.spent_until.update(Relaxed, Relaxed, |until| until.max(since).saturating_add(cost))
    }
}

/// The limits of one bdev. The control core updates them.
#[derive(Debug, Default)]
pub struct Qos {
    is_on: AtomicBool,
    /// Limits for reads, for writes, and for both combined.
    ios: [Rate; 3],
    mbytes: [Rate; 3],
    burst_ms: AtomicU64,
}

const BOTH: usize = 2;

impl Qos {
    /// The limits in force.
    #[must_use]
    pub fn limits(&self) -> Limits {
        let rates = |rates: &[Rate; 3]| rates.each_ref().map(|rate| rate.per_second.load(Relaxed));
        let [r_ios_per_sec, w_ios_per_sec, rw_ios_per_sec] = rates(&self.ios);
        let [r_mbytes_per_sec, w_mbytes_per_sec, rw_mbytes_per_sec] = rates(&self.mbytes);
        let burst_ms = self.burst_ms.load(Relaxed);
        Limits {
            rw_ios_per_sec,
            r_ios_per_sec,
            w_ios_per_sec,
            rw_mbytes_per_sec,
            r_mbytes_per_sec,
            w_mbytes_per_sec,
            burst_ms,
        }
    }

    pub fn set(&self, limits: Limits, now: Nanos) {
        let ios = [limits.r_ios_per_sec, limits.w_ios_per_sec, limits.rw_ios_per_sec];
        let mbytes = [limits.r_mbytes_per_sec, limits.w_mbytes_per_sec, limits.rw_mbytes_per_sec];
        for (rate, per_second) in self.ios.iter().zip(ios).chain(self.mbytes.iter().zip(mbytes)) {
            if rate.per_second.swap(per_second, Relaxed) != per_second {
                rate.spent_until.store(now, Relaxed);
            }
        }
        self.burst_ms.store(limits.burst_ms, Relaxed);
        self.is_on.store([ios, mbytes] != [[0; 3]; 2], Relaxed);
    }

    fn book(&self, line: usize, bytes: u64, now: Nanos) -> Nanos {
        let since = now.saturating_sub(self.burst_ms.load(Relaxed).max(SLACK_MS).saturating_mul(NANOS_PER_MS));
        let due = |of: usize| self.ios[of].book(1, 1, since).max(self.mbytes[of].book(bytes, 1 << 20, since));
        due(line).max(due(BOTH))
    }
}

/// Throttled I/O of one channel.
pub(super) struct Throttle {
    qos: Arc<Qos>,
    lines: [IoQueue; 2],
}

#[derive(Default)]
struct IoQueue {
    waiting: RefCell<VecDeque<Io>>,
    /// Timer for the I/O at the head of the queue, whose cost is already reserved.
    timer: Cell<Option<TimerId>>,
}

impl Throttle {
    pub(super) fn new(qos: &Arc<Qos>) -> Rc<Self> {
        Rc::new(Self { qos: Arc::clone(qos), lines: Default::default() })
    }

    #[inline]
    pub(super) fn is_on(&self) -> bool {
        self.qos.is_on.load(Relaxed)
    }
}

impl Chan {
    #[inline(never)]
    pub(super) fn submit_limited(&self, core: &Core, io: Io) {
        let which = usize::from(matches!(io.op, IoOp::Write { .. } | IoOp::Unmap | IoOp::WriteZeroes));
        let line = &self.throttle.lines[which];
        line.waiting.borrow_mut().push_back(io);
        if line.timer.get().is_none() {
            self.advance(core, which);
        }
    }

    fn advance(&self, core: &Core, which: usize) {
        let line = &self.throttle.lines[which];
        loop {
            let Some(bytes) = line.waiting.borrow().front().map(Io::bytes) else { return };
            let wait = self.throttle.qos.book(which, bytes as u64, core.now()).saturating_sub(core.now());
            if wait > 0 {
                let chan = self.clone();
                let due = move |core: &Core| {
                    chan.release_first(core, &chan.throttle.lines[which]);
                    chan.advance(core, which);
                };
                return line.timer.set(Some(core.after(wait, Rc::new(due))));
            }
            self.release_first(core, line);
        }
    }

    fn release_first(&self, core: &Core, line: &IoQueue) -> bool {
        if let Some(timer) = line.timer.take() {
            core.cancel(timer);
        }
        let first = line.waiting.borrow_mut().pop_front();
        first.map(|io| self.submit_range(core, io)).is_some()
    }

    pub(super) fn withdraw_waiting(&self, core: &Core, which: Withdrawal) -> bool {
        let mut any = false;
        for (number, line) in self.throttle.lines.iter().enumerate() {
            // The reservation of an aborted head I/O is not reused, because the next I/O may cost more.
            let booked = line.waiting.borrow().front().is_some_and(|io| which.means(io));
            let (meant, rest): (VecDeque<Io>, _) = line.waiting.take().into_iter().partition(|io| which.means(io));
            line.waiting.replace(rest);
            any |= !meant.is_empty();
            meant.into_iter().for_each(|io| core.complete(io, which.status));
            if booked {
                line.timer.take().into_iter().for_each(|timer| core.cancel(timer));
                self.advance(core, number);
            }
        }
        any
    }

    /// Releases all I/O that is currently throttled.
    pub fn release_all(&self, core: &Core) {
        for line in &self.throttle.lines {
            while self.release_first(core, line) {}
        }
    }
}
