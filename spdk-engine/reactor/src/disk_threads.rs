//! The threads that perform the disk operations of a reactor without io_uring (ADR 102).
//!
//! Each pair of a reactor and a disk has a [`Pool`], so a hung disk delays no other. A pool starts threads as its queue
//! needs them, and the disk ends them when it is closed.
//!
//! *Invariants.* A thread has its own descriptor table, which holds only the disk. If the process is killed while a write
//! is stalled, that thread keeps the disk's write lock (earlier writes, rule 40), but not the sockets that the next process
//! needs. The length of a queue is bounded by the reactor's buffers. Its lock is never held during a system call.
//!
//! *Failures.* An operation fails with `ENOMEM` if its pool has no thread and cannot start one.
#![allow(unsafe_code)]

use std::collections::{HashMap, VecDeque};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::thread::{self, JoinHandle};

use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use super::disk::DiskOp;
use super::driver::{Event, Waker};
use super::system::EventWaker;

/// Maximum number of threads of a pool, and so of its concurrent operations.
const THREADS_MAX: usize = 32;
const STACK_BYTES: usize = 128 << 10;

/// The way back to a reactor.
#[derive(Debug)]
struct Outbox {
    events: mpsc::Sender<Event>,
    wake: Arc<EventWaker>,
    /// Whether the reactor has been woken since it last collected its events.
    is_signaled: AtomicBool,
}

#[derive(Debug, Default)]
struct Queue {
    jobs: VecDeque<(DiskOp, u64)>,
    /// Number of threads that wait for a job.
    idle: usize,
    /// Whether a thread is being woken or started. It then calls the next one if jobs remain, which spares the reactor
    /// all but one wake-up per batch, and uses few threads on a fast disk.
    is_calling: bool,
    /// Number of threads that were started, or are being started.
    started: usize,
    threads: Vec<JoinHandle<()>>,
    is_closed: bool,
}

/// The threads of one reactor for one disk.
#[derive(Debug)]
pub(super) struct Pool {
    disk: RawFd,
    queue: Mutex<Queue>,
    has_jobs: Condvar,
    outbox: Arc<Outbox>,
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes sure that a thread is on its way to the queued jobs, unless all threads are busy.
    fn call_thread(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>) {
        if queue.jobs.is_empty() || queue.is_calling || (queue.idle == 0 && queue.started == THREADS_MAX) {
            return;
        }
        queue.is_calling = true;
        if queue.idle > 0 {
            drop(queue);
            return self.has_jobs.notify_one();
        }
        queue.started += 1;
        drop(queue);
        let pool = Arc::clone(self);
        let thread = thread::Builder::new().name("disk".to_owned()).stack_size(STACK_BYTES).spawn(move || pool.work());
        let mut queue = self.lock();
        match thread {
            Ok(thread) => queue.threads.push(thread),
            Err(_) => {
                queue.is_calling = false;
                queue.started -= 1;
                let failed = if queue.started == 0 { std::mem::take(&mut queue.jobs) } else { VecDeque::new() };
                drop(queue);
                failed.into_iter().for_each(|(_, token)| self.outbox.complete(token, -libc::ENOMEM));
            }
        }
    }

    fn work(self: Arc<Self>) {
        // The thread would otherwise share the CPU to which its reactor is pinned.
        let _ = sched_getaffinity(Pid::this()).and_then(|cpus| sched_setaffinity(Pid::from_raw(0), &cpus));
        let is_private = keep_only([libc::STDERR_FILENO, self.disk, self.outbox.wake.0.as_raw_fd()]);
        let mut queue = self.lock();
        queue.is_calling = false;
        while !queue.is_closed {
            if let Some((op, token)) = queue.jobs.pop_front() {
                self.call_thread(queue);
                let result = op.perform();
                // The reactor must be the last owner of the buffers and the disk.
                drop(op);
                self.outbox.complete(token, result);
                queue = self.lock();
            } else {
                queue.idle += 1;
                queue = self.has_jobs.wait(queue).unwrap_or_else(PoisonError::into_inner);
                queue.idle -= 1;
                queue.is_calling = false;
            }
        }
        drop(queue);
        if is_private {
            // SAFETY: the descriptor is this thread's own copy. Its exit would close it only after a join has returned.
            unsafe { libc::close(self.disk) };
        }
    }

    /// Ends the threads, which release the disk's lock. No operation is in flight, because each one owns its disk.
    pub(super) fn close(&self) {
        let mut queue = self.lock();
        queue.is_closed = true;
        let threads = std::mem::take(&mut queue.threads);
        drop(queue);
        self.has_jobs.notify_all();
        // A thread closes the disk itself only if its reactor has stopped during the operation.
        for other in threads.into_iter().filter(|other| other.thread().id() != thread::current().id()) {
            let _ = other.join();
        }
    }
}

/// Gives the calling thread a descriptor table with only these descriptors. Before Linux 5.9, it keeps sharing the table
/// of its process, so a stalled write of a killed process also delays the start of the next one. The result is
/// then false.
fn keep_only(mut kept: [RawFd; 3]) -> bool {
    let close = |first: RawFd, last: RawFd, flags: libc::c_uint| {
        // SAFETY: the first call unshares the table, and the others follow only its success. The thread runs nothing but
        // `Pool::work`, which uses only the kept descriptors.
        unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) == 0 }
    };
    kept.sort_unstable();
    let is_private = close(kept[2] + 1, RawFd::MAX, libc::CLOSE_RANGE_UNSHARE);
    for (first, next) in [(0, kept[0]), (kept[0] + 1, kept[1]), (kept[1] + 1, kept[2])] {
        if is_private && first < next {
            close(first, next - 1, 0);
        }
    }
    is_private
}

impl Outbox {
    fn complete(&self, token: u64, result: i32) {
        // The receiver is gone only after its reactor has stopped.
        let _ = self.events.send(Event::Disk { token, result });
        if !self.is_signaled.swap(true, Ordering::AcqRel) {
            self.wake.wake();
        }
    }
}

/// The disk threads of one reactor.
pub(super) struct DiskThreads {
    /// By descriptor. Each disk owns its pools.
    pools: HashMap<RawFd, Weak<Pool>>,
    outbox: Arc<Outbox>,
    completed: mpsc::Receiver<Event>,
    /// Operations that completed during their submission.
    early: Vec<Event>,
}

impl DiskThreads {
    pub(super) fn new(wake: Arc<EventWaker>) -> Self {
        let (events, completed) = mpsc::channel();
        let outbox = Arc::new(Outbox { events, wake, is_signaled: AtomicBool::new(false) });
        Self { pools: HashMap::new(), outbox, completed, early: Vec::new() }
    }

    pub(super) fn submit(&mut self, op: &DiskOp, token: u64) {
        if let Some(result) = op.transfer_in_memory() {
            return self.early.push(Event::Disk { token, result });
        }
        let disk = op.file.raw();
        let known = self.pools.get(&disk).and_then(Weak::upgrade).filter(|pool| !pool.lock().is_closed);
        let pool = known.unwrap_or_else(|| {
            let outbox = Arc::clone(&self.outbox);
            let pool = Arc::new(Pool { disk, queue: Mutex::default(), has_jobs: Condvar::new(), outbox });
            op.file.pools.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&pool));
            self.pools.insert(disk, Arc::downgrade(&pool));
            pool
        });
        // The clone keeps the buffers alive even if the reactor stops first.
        let job = (op.clone(), token);
        let mut queue = pool.lock();
        queue.jobs.push_back(job);
        pool.call_thread(queue);
    }

    /// Appends the events of the completed operations. Any later completion wakes the reactor.
    pub(super) fn collect(&mut self, events: &mut Vec<Event>) {
        events.append(&mut self.early);
        self.outbox.is_signaled.swap(false, Ordering::AcqRel);
        events.extend(self.completed.try_iter());
    }
}
