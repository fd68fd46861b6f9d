//! The control plane without a data plane: real managers with simulated agents, on any API server.
//!
//! [`agent`] simulates agents, engines and disks. [`link`] connects a manager to the API server and injects faults.
//! [`manager`] runs a real manager that tests can kill and pause. The controller suite (`tests/e2e/tests/controllers`)
//! is built on these modules. The binary of this crate is the control-plane benchmark (`make bench-control`).

pub mod agent;
pub mod link;
pub mod manager;
pub mod pki;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning, so that a test that panicked while holding the lock does not fail later tests.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
