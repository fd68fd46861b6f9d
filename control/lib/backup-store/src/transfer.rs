//! Progress, bandwidth limits, cancellation and the bounded concurrency that long operations share.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{Error, Result};

/// The progress of an operation, which other tasks can read at any time.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
    transferred: AtomicU64,
}

impl Progress {
    /// Returns the uncompressed bytes that the operation has processed.
    pub fn done(&self) -> u64 {
        self.done.load(Relaxed)
    }

    /// Returns the uncompressed bytes that the operation has to process, or 0 until that amount is known.
    pub fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Returns the compressed bytes of the blocks that were uploaded or downloaded.
    pub fn transferred(&self) -> u64 {
        self.transferred.load(Relaxed)
    }

    /// Reports the progress of work that is done outside the store.
    pub fn set(&self, done: u64, total: u64) {
        self.total.store(total, Relaxed);
        self.done.store(done, Relaxed);
    }

    pub(crate) fn start(&self, total: u64) {
        self.done.store(0, Relaxed);
        self.total.store(total, Relaxed);
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Relaxed);
    }
}

/// The controls of one backup, restore or verification. The default has no limit and is never cancelled.
#[derive(Clone, Debug, Default)]
pub struct Transfer {
    /// The counters that the operation updates.
    pub progress: Arc<Progress>,
    /// The limit on block transfers to and from the target, in compressed bytes per second. 0 means no limit.
    pub bandwidth: Option<u64>,
    /// Ends the operation with [`Error::Cancelled`] after it has released its lock. Dropping the operation's future
    /// also cancels it, and releases the lock in the background.
    pub cancel: CancellationToken,
}

impl Transfer {
    pub(crate) async fn run<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.cancel.run_until_cancelled(operation).await.unwrap_or(Err(Error::Cancelled))
    }
}

/// Counts transferred bytes and delays transfers to keep the bandwidth limit.
pub(crate) struct Meter<'a> {
    transfer: &'a Transfer,
    idle_at: Mutex<Instant>,
}

impl<'a> Meter<'a> {
    pub fn new(transfer: &'a Transfer) -> Self {
        Self { transfer, idle_at: Mutex::new(Instant::now()) }
    }

    pub async fn charge(&self, bytes: u64) {
        if let Some(rate) = self.transfer.bandwidth.filter(|rate| *rate > 0) {
            let until = {
                let mut idle_at = locked(&self.idle_at);
                *idle_at = Instant::now().max(*idle_at) + Duration::from_secs_f64(bytes as f64 / rate as f64);
                *idle_at
            };
            tokio::time::sleep_until(until).await;
        }
        self.transfer.progress.transferred.fetch_add(bytes, Relaxed);
    }
}

/// Block buffers for reuse. A pool never holds more buffers than were in use at one time.
#[derive(Default)]
pub(crate) struct Pool(Mutex<Vec<Vec<u8>>>);

impl Pool {
    /// Returns a buffer of `length` bytes with arbitrary content.
    pub fn take(&self, length: usize) -> Vec<u8> {
        let buffer = locked(&self.0).pop();
        let Some(mut buffer) = buffer else { return vec![0; length] };
        buffer.resize(length, 0);
        buffer
    }

    pub fn give(&self, buffer: Vec<u8>) {
        locked(&self.0).push(buffer);
    }

    /// Takes back a buffer unless another owner still refers to it.
    pub fn reclaim(&self, buffer: bytes::Bytes) {
        if let Ok(buffer) = buffer.try_into_mut() {
            self.give(buffer.into());
        }
    }
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs CPU-bound work on a blocking thread.
pub(crate) async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Error::Cancelled,
    })
}

/// Applies `work` to every item, `limit` at a time, and returns the results in no particular order.
///
/// After a failure, no further item starts, the running items finish, and the error of the earliest item is returned.
/// A failed restore therefore reports its lowest bad offset and leaves no write in flight.
pub(crate) async fn concurrently<I, T, F: Future<Output = Result<T>>>(
    items: Vec<I>,
    limit: usize,
    work: impl Fn(I) -> F,
) -> Result<Vec<T>> {
    let mut items = items.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut results = Vec::new();
    let mut failure: Option<(usize, Error)> = None;
    loop {
        while failure.is_none() && running.len() < limit.max(1) {
            let Some((index, item)) = items.next() else { break };
            let future = work(item);
            running.push(async move { (index, future.await) });
        }
        match running.next().await {
            Some((_, Ok(result))) => results.push(result),
            Some((index, Err(error))) => {
                if failure.as_ref().is_none_or(|(first, _)| index < *first) {
                    failure = Some((index, error));
                }
            }
            None => return failure.map_or(Ok(results), |(_, error)| Err(error)),
        }
    }
}
