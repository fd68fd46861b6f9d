//! Progress of the long operations on a bdev, so that a wait for one ends only when the device stops completing requests.
//!
//! *Invariants.* Only the requests of an lvstore's owner count. Reads and overwrites of hosts bypass the owner, so they
//! cost nothing here.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use engine_reactor::Core;
use engine_reactor::driver::Nanos;
use engine_rpc::lvol::{Activity, Operation};

/// Tracks the operations on one bdev. It can be shared between cores.
#[derive(Debug, Default)]
pub struct Tracker {
    requests: AtomicU64,
    state: Mutex<Tracked>,
}

#[derive(Debug, Default)]
struct Tracked {
    running: Vec<Operation>,
    percent: Option<u32>,
    load_error: Option<String>,
    device_failed: bool,
}

/// An operation, which ends when this is dropped.
#[must_use]
pub struct Running<'a>(&'a Tracker, Operation);

impl Tracker {
    fn lock(&self) -> MutexGuard<'_, Tracked> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a completed request.
    pub fn advance(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of completed requests.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Reports an operation until the result is dropped.
    pub fn begin(&self, operation: Operation) -> Running<'_> {
        self.lock().running.push(operation);
        Running(self, operation)
    }

    /// Sets the progress of the current stage of `operation`, if that is the operation which is reported.
    pub fn set_stage(&self, operation: Operation, done: u64, total: u64) {
        let mut state = self.lock();
        if state.running.first() == Some(&operation) {
            // A complete stage says nothing about the work that follows it.
            state.percent = (done < total).then(|| (done.saturating_mul(100) / total) as u32);
        }
    }

    /// Records why the lvstore on the bdev could not be loaded.
    pub fn set_load_error(&self, error: String, device_failed: bool) {
        let mut state = self.lock();
        state.load_error = Some(error);
        state.device_failed = device_failed;
    }

    /// Returns the current state.
    pub fn report(&self) -> Activity {
        let state = self.lock();
        Activity {
            requests: self.requests(),
            operation: state.running.first().copied(),
            percent: state.percent,
            load_error: state.load_error.clone(),
            device_failed: state.device_failed,
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.percent = None;
        if let Some(index) = state.running.iter().position(|operation| *operation == self.1) {
            state.running.remove(index);
        }
    }
}

/// Like [`Core::timeout`], but returns `None` only after a period of `limit_ns` in which `progress` has not changed.
pub async fn unless_stalled<T>(
    core: &Core,
    limit_ns: Nanos,
    progress: impl Fn() -> u64,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = pin!(future);
    loop {
        let before = progress();
        let result = core.timeout(limit_ns, future.as_mut()).await;
        if result.is_some() || progress() == before {
            return result;
        }
    }
}
