//! Maintains the queue depth of a `Workload` on one core and measures its I/O.
//!
//! *Flow.* Request I/O from the workload until all slots are in use → `Workload::flush` → submit → … →
//! `Workload::done`. Slots are refilled once per poll iteration, so that I/Os that complete together are replaced in
//! one batch.
//!
//! *Measurements.* Latency runs from the first submission to the final completion, including retries and reconnects. A
//! *pause* is an interval of at least [`PAUSE_MIN_NS`] in which I/O was outstanding and none completed.
//!
//! *Failures.* I/O errors are counted here and interpreted by the workload. When `max_errors` is reached or the
//! workload cannot continue, no new I/O is issued and the report gives the reason.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use addax_hugepages::{Buf, BufSlice};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::net::KernelNet;
use futures::channel::oneshot;
use hdrhistogram::Histogram;
use nvme_initiator::HostError;
use serde::Serialize;

use crate::pace::RateLimiter;
use crate::session::{IoError, IoSink, Op, Session, SessionIo, SessionParams, SessionStats};

/// Shortest time without completions that is listed as a pause.
pub const PAUSE_MIN_NS: Nanos = 100 * NANOS_PER_MS;
/// Length of an interval of a [`Timeline`].
const INTERVAL_NS: Nanos = 100 * NANOS_PER_MS;
/// Maximum number of pauses recorded.
const PAUSES_MAX: usize = 10_000;
/// Maximum number of errors reported in detail.
const ERROR_SAMPLES: usize = 16;
/// Delay before polling a workload again when it had no I/O to issue and none was outstanding.
const IDLE_POLL_NS: Nanos = NANOS_PER_MS;
/// Maximum time between two checks of the stop flag while rate-limited.
const STOP_CHECK_NS: Nanos = 100 * NANOS_PER_MS;

/// An I/O requested by a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    pub write: bool,
    /// Byte offset on the namespace; whole blocks.
    pub offset: u64,
    pub bytes: u32,
}

/// The next step of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    Io(Request),
    /// Issue nothing until an I/O completes.
    Wait,
    /// The workload has finished.
    Done,
}

/// Decides which I/O to issue. The worker performs it.
pub(crate) trait Workload: Send + 'static {
    /// Initializes the content of a buffer.
    fn prepare(&mut self, buffer: &mut [u8]);
    /// The next I/O for `slot`; the data of a write goes into `buffer`. `elapsed` is the time since the start.
    fn next(&mut self, slot: usize, buffer: &mut [u8], elapsed: Nanos) -> Next;
    /// Called after a batch of [`Self::next`] calls, before any I/O of the batch is sent.
    ///
    /// # Errors
    /// On error, no I/O of the batch is sent.
    fn flush(&mut self) -> Result<(), String>;
    /// Called when the I/O of `slot` completes. For a read, `buffer` contains the data.
    fn done(&mut self, slot: usize, request: &Request, buffer: &[u8], result: Result<(), &IoError>);
    /// The completed fraction, from 0 to 1.
    fn progress(&self, elapsed: Nanos) -> f64;
    /// Whether [`Self::done`] needs the data of reads.
    fn wants_data(&self) -> bool;
}

/// Counters that other threads read while a worker runs.
#[derive(Debug, Default)]
pub struct Live {
    pub read_ios: AtomicU64,
    pub read_bytes: AtomicU64,
    pub write_ios: AtomicU64,
    pub write_bytes: AtomicU64,
    pub errors: AtomicU64,
    /// Progress in millionths.
    pub progress_ppm: AtomicU64,
    /// The connection is down.
    pub down: AtomicBool,
    /// Set by another thread to stop the worker early.
    pub stop: AtomicBool,
}

/// Worker configuration.
#[derive(Debug, Clone)]
pub struct WorkerParams {
    pub session: SessionParams,
    /// Total number of in-flight I/Os.
    pub depth: usize,
    /// Bytes of the largest I/O.
    pub io_bytes: usize,
    /// Number of errors after which no new I/O is issued; 0 means no limit.
    pub max_errors: u64,
    /// Rate limit.
    pub pace: RateLimiter,
    /// Whether to record a [`Timeline`].
    pub has_timeline: bool,
    /// Whether each write is followed by a flush, and counts only when that has completed.
    pub flushes_writes: bool,
    pub live: Arc<Live>,
}

/// An interval without completions, in nanoseconds since the start of the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Pause {
    pub start_ns: Nanos,
    pub length_ns: Nanos,
}

/// The number of successful I/Os in consecutive intervals of 100 ms.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Timeline {
    /// The start of the first interval in Unix time, which relates it to events in other processes.
    pub start_s: f64,
    pub ios: Vec<u32>,
}

impl Timeline {
    fn start() -> Self {
        Self { start_s: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64(), ios: Vec::new() }
    }

    fn count(&mut self, elapsed: Nanos) {
        let interval = (elapsed / INTERVAL_NS) as usize;
        self.ios.resize(self.ios.len().max(interval + 1), 0);
        self.ios[interval] += 1;
    }
}

/// Measurements for reads or for writes.
#[derive(Debug, Clone)]
pub struct Measurements {
    pub bytes: u64,
    /// Latencies in nanoseconds, one for each I/O that succeeded.
    pub latency: Histogram<u64>,
}

impl Default for Measurements {
    fn default() -> Self {
        Self { bytes: 0, latency: histogram() }
    }
}

/// Creates a histogram from 1 ns to one hour with three significant digits. Larger values are recorded as the maximum.
fn histogram() -> Histogram<u64> {
    let made = Histogram::new_with_bounds(1, 3_600_000_000_000, 3);
    // The bounds are constants that the constructor accepts.
    made.unwrap_or_else(|error| unreachable!("histogram bounds: {error}"))
}

/// Results of one worker.
#[derive(Debug, Clone, Default)]
pub struct WorkerReport {
    pub read: Measurements,
    pub write: Measurements,
    pub elapsed_ns: Nanos,
    pub errors: u64,
    pub error_samples: Vec<String>,
    pub pauses: Vec<Pause>,
    pub timeline: Option<Timeline>,
    pub session: SessionStats,
    /// I/O queues that were connected at the start.
    pub queues: usize,
    /// Why it ended early, if it did.
    pub aborted: Option<String>,
}

/// Detects pauses from the times of submissions and completions.
#[derive(Debug, Default)]
pub struct PauseFinder {
    outstanding: u64,
    quiet_since: Nanos,
    pauses: Vec<Pause>,
}

impl PauseFinder {
    /// Records a submission.
    pub fn issued(&mut self, now: Nanos) {
        if self.outstanding == 0 {
            self.quiet_since = now;
        }
        self.outstanding += 1;
    }

    /// Records a completion.
    pub fn ended(&mut self, now: Nanos) {
        let length_ns = now.saturating_sub(self.quiet_since);
        if length_ns >= PAUSE_MIN_NS && self.pauses.len() < PAUSES_MAX {
            self.pauses.push(Pause { start_ns: self.quiet_since, length_ns });
        }
        self.quiet_since = now;
        self.outstanding = self.outstanding.saturating_sub(1);
    }

    /// The pauses detected so far.
    #[must_use]
    pub fn pauses(&self) -> &[Pause] {
        &self.pauses
    }
}

struct Slot {
    buffer: Buf,
    request: Option<(Request, Nanos)>,
    /// Whether a flush must follow the command in flight.
    needs_flush: bool,
}

struct WorkerState<W> {
    workload: W,
    slots: Vec<Slot>,
    free: Vec<usize>,
    report: WorkerReport,
    pauses: PauseFinder,
    pace: RateLimiter,
    /// Nothing new is issued.
    ending: bool,
}

/// A worker; see the module.
struct Worker<W> {
    session: Rc<Session>,
    params: WorkerParams,
    block_size: u64,
    began: Nanos,
    inner: RefCell<WorkerState<W>>,
    issue_queued: Cell<bool>,
    /// Whether a timer for the next issue attempt is pending.
    waits: Cell<bool>,
    finished: RefCell<Option<oneshot::Sender<()>>>,
}

/// Runs a workload to completion on this core. `check` inspects the session before the first I/O and may reject it.
///
/// # Errors
/// The initial connection or `check` failed. The workload is returned in either case.
pub(crate) async fn run<W: Workload>(
    core: Core,
    params: WorkerParams,
    workload: W,
    check: impl FnOnce(&Session) -> Result<(), String>,
) -> (Result<WorkerReport, String>, W) {
    let opened = Session::open(&core, Rc::new(KernelNet), params.session.clone()).await;
    let session = match opened {
        Ok(session) => session,
        Err(error) => return (Err(describe(&params, &error)), workload),
    };
    if let Err(error) = check(&session) {
        session.close().await;
        return (Err(error), workload);
    }
    let (sender, finished) = oneshot::channel();
    let worker = Worker::new(&core, session, params, workload, sender);
    worker.session.set_sink(Rc::clone(&worker) as Rc<dyn IoSink>);
    worker.queue_issue(&core);
    let _ = finished.await;
    worker.session.close().await;
    let began = worker.began;
    // Work deferred in this poll iteration may still hold a reference to the worker.
    let mut worker = worker;
    let inner = loop {
        match Rc::try_unwrap(worker) {
            Ok(worker) => break worker.inner.into_inner(),
            Err(shared) => worker = shared,
        }
        core.sleep(IDLE_POLL_NS).await;
    };
    let _ = began;
    (Ok(inner.report), inner.workload)
}

fn describe(params: &WorkerParams, error: &HostError) -> String {
    let controller = &params.session.controller;
    format!("connect to {} at {} as {}: {error}", controller.subnqn, controller.address, controller.hostnqn)
}

impl<W: Workload> Worker<W> {
    fn new(
        core: &Core,
        session: Rc<Session>,
        params: WorkerParams,
        mut workload: W,
        finished: oneshot::Sender<()>,
    ) -> Rc<Self> {
        let slots = (0..params.depth).map(|_| {
            let mut buffer = Buf::alloc_unpooled(params.io_bytes);
            if let Some(bytes) = buffer.get_mut() {
                workload.prepare(bytes);
            }
            Slot { buffer, request: None, needs_flush: false }
        });
        let slots: Vec<_> = slots.collect();
        let timeline = params.has_timeline.then(Timeline::start);
        let report = WorkerReport { queues: session.queues(), timeline, ..WorkerReport::default() };
        let inner = WorkerState {
            workload,
            free: (0..slots.len()).rev().collect(),
            slots,
            report,
            pauses: PauseFinder::default(),
            pace: params.pace,
            ending: false,
        };
        Rc::new(Self {
            block_size: u64::from(session.namespace().limits.block_size),
            session,
            params,
            began: core.now(),
            inner: RefCell::new(inner),
            issue_queued: Cell::new(false),
            waits: Cell::new(false),
            finished: RefCell::new(Some(finished)),
        })
    }

    fn elapsed(&self, core: &Core) -> Nanos {
        core.now().saturating_sub(self.began)
    }

    fn queue_issue(self: &Rc<Self>, core: &Core) {
        if !self.issue_queued.replace(true) {
            let worker = Rc::clone(self);
            core.defer(move |core| {
                worker.issue_queued.set(false);
                worker.issue(core);
            });
        }
    }

    /// Schedules an issue attempt after `time`, unless one is already scheduled.
    fn issue_after(self: &Rc<Self>, core: &Core, time: Nanos) {
        if !self.waits.replace(true) {
            let worker = Rc::clone(self);
            core.after(
                time,
                Rc::new(move |core| {
                    worker.waits.set(false);
                    worker.queue_issue(core);
                }),
            );
        }
    }

    /// Fills the free slots, and finishes when no work remains.
    fn issue(self: &Rc<Self>, core: &Core) {
        let elapsed = self.elapsed(core);
        let live = &self.params.live;
        let mut inner = self.inner.borrow_mut();
        inner.ending |= live.stop.load(Ordering::Relaxed);
        let (batch, turn) = inner.choose(elapsed);
        let flushed = inner.workload.flush();
        match flushed {
            Ok(()) => self.submit(&mut inner, &batch, elapsed),
            Err(error) => {
                inner.abort(error);
                inner.take_back(&batch);
            }
        }
        live.progress_ppm.store((inner.workload.progress(elapsed) * 1e6) as u64, Ordering::Relaxed);
        live.down.store(!self.session.is_up(), Ordering::Relaxed);
        if let Some(turn) = turn {
            // Cap the delay so that a stop request is noticed promptly.
            self.issue_after(core, turn.min(STOP_CHECK_NS));
        }
        if inner.free.len() < inner.slots.len() {
            return;
        }
        if inner.ending {
            inner.report.elapsed_ns = elapsed;
            inner.report.session = self.session.stats();
            inner.report.pauses = inner.pauses.pauses().to_vec();
            drop(self.finished.borrow_mut().take());
        } else if turn.is_none() {
            self.issue_after(core, IDLE_POLL_NS);
        }
    }

    fn submit(&self, inner: &mut WorkerState<W>, batch: &[usize], elapsed: Nanos) {
        for slot in batch {
            let Some((request, _)) = inner.slots[*slot].request else { continue };
            inner.pauses.issued(elapsed);
            inner.slots[*slot].needs_flush = request.write && self.params.flushes_writes;
            let buf: BufSlice = inner.slots[*slot].buffer.slice(..request.bytes as usize);
            self.session.submit(SessionIo {
                op: if request.write { Op::Write } else { Op::Read },
                lba: request.offset / self.block_size,
                blocks: (u64::from(request.bytes) / self.block_size) as u32,
                buf,
                tag: *slot as u64,
            });
        }
    }

    fn book(&self, inner: &mut WorkerState<W>, request: &Request, latency_ns: Nanos, result: &Result<(), IoError>) {
        let live = &self.params.live;
        if let Err(error) = result {
            let kind = if request.write { "write" } else { "read" };
            inner.report.errors += 1;
            live.errors.fetch_add(1, Ordering::Relaxed);
            if inner.report.error_samples.len() < ERROR_SAMPLES {
                let Request { offset, bytes, .. } = request;
                inner.report.error_samples.push(format!("{kind} of {bytes} bytes at byte {offset}: {error}"));
            }
            if self.params.max_errors > 0 && inner.report.errors >= self.params.max_errors {
                inner.abort(format!("{} I/O errors", inner.report.errors));
            }
            return;
        }
        let (measures, ios, bytes) = if request.write {
            (&mut inner.report.write, &live.write_ios, &live.write_bytes)
        } else {
            (&mut inner.report.read, &live.read_ios, &live.read_bytes)
        };
        measures.bytes += u64::from(request.bytes);
        measures.latency.saturating_record(latency_ns.max(1));
        ios.fetch_add(1, Ordering::Relaxed);
        bytes.fetch_add(u64::from(request.bytes), Ordering::Relaxed);
    }
}

impl<W: Workload> IoSink for Worker<W> {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, result: Result<(), IoError>) {
        let now = self.elapsed(core);
        let slot = tag as usize;
        let mut guard = self.inner.borrow_mut();
        let inner = &mut *guard;
        let Some(state) = inner.slots.get_mut(slot) else { return };
        if std::mem::take(&mut state.needs_flush) && result.is_ok() {
            let buf = state.buffer.slice(..0);
            return self.session.submit(SessionIo { op: Op::Flush, lba: 0, blocks: 1, buf, tag });
        }
        let Some((request, since)) = state.request.take() else { return };
        inner.pauses.ended(now);
        if let (Some(timeline), Ok(())) = (&mut inner.report.timeline, &result) {
            timeline.count(now);
        }
        self.book(inner, &request, now.saturating_sub(since), &result);
        let bytes = request.bytes as usize;
        let outcome = result.as_ref().copied();
        if request.write || !inner.workload.wants_data() {
            inner.workload.done(slot, &request, &[], outcome);
        } else if let Some(data) = inner.slots[slot].buffer.get_mut() {
            inner.workload.done(slot, &request, &data[..bytes], outcome);
        } else {
            // The buffer is still shared: verify a copy and allocate a new buffer for this slot.
            let copy = inner.slots[slot].buffer.to_vec();
            inner.slots[slot].buffer = Buf::alloc_unpooled(self.params.io_bytes);
            inner.workload.done(slot, &request, &copy[..bytes], outcome);
        }
        inner.free.push(slot);
        drop(guard);
        self.queue_issue(core);
    }
}

impl<W: Workload> WorkerState<W> {
    fn abort(&mut self, why: String) {
        self.ending = true;
        self.report.aborted.get_or_insert(why);
    }

    /// Requests I/O from the workload while free slots and the rate limit allow. Returns the slots used and, if the
    /// rate limit was reached, the time until the next I/O is due.
    fn choose(&mut self, elapsed: Nanos) -> (Vec<usize>, Option<Nanos>) {
        let mut batch = Vec::new();
        while !self.ending {
            let Some(slot) = self.free.last().copied() else { break };
            if !self.slots[slot].buffer.is_unique() {
                self.slots[slot].buffer = Buf::alloc_unpooled(self.slots[slot].buffer.len());
            }
            let Some(bytes) = self.slots[slot].buffer.get_mut() else { break };
            let before = self.pace;
            if let Err(turn) = self.pace.take(elapsed) {
                return (batch, Some(turn));
            }
            match self.workload.next(slot, bytes, elapsed) {
                Next::Io(request) => {
                    self.slots[slot].request = Some((request, elapsed));
                    self.free.pop();
                    batch.push(slot);
                }
                Next::Wait => {
                    self.pace = before;
                    break;
                }
                Next::Done => self.ending = true,
            }
        }
        (batch, None)
    }

    /// Undoes [`Self::choose`] for a batch that must not be sent.
    fn take_back(&mut self, batch: &[usize]) {
        for slot in batch {
            self.slots[*slot].request = None;
            self.free.push(*slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Nanos = NANOS_PER_MS;

    #[test]
    fn a_pause_is_time_without_completions_while_something_is_outstanding() {
        let mut finder = PauseFinder::default();
        finder.issued(0);
        finder.issued(10 * MS);
        finder.ended(20 * MS);
        finder.ended(150 * MS);
        // Idle time is not a pause.
        finder.issued(900 * MS);
        finder.ended(950 * MS);
        assert_eq!(finder.pauses(), [Pause { start_ns: 20 * MS, length_ns: 130 * MS }]);
    }

    #[test]
    fn quick_completions_are_no_pause() {
        let mut finder = PauseFinder::default();
        for step in 0..100 {
            finder.issued(step * 10 * MS);
            finder.ended((step * 10 + 9) * MS);
        }
        assert_eq!(finder.pauses(), []);
    }

    #[test]
    fn latencies_beyond_the_range_are_kept_as_the_largest() {
        let mut measures = Measurements::default();
        measures.latency.saturating_record(u64::MAX);
        assert_eq!(measures.latency.len(), 1);
    }
}
