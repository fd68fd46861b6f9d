//! The control plane without a data plane: real managers among modelled agents, on any API server.
//!
//! [`agent`] models what agents, engines and disks do, [`link`] is a manager's way to the API with faults to be chosen, and
//! [`manager`] runs a real one so that it can be killed and paused. The controller suite (`tests/e2e/tests/controllers`) is made of
//! these; the program of this crate is the benchmark (`make bench-control`).

pub mod agent;
pub mod link;
pub mod manager;
pub mod pki;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// A test that has failed under a lock must not fail those that come after it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
