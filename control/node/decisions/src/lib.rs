//! The decisions of the agent that owns a volume's engine or a replica, without I/O (ADR 84, ADR 101).
//!
//! The agent and `dataplane-sim` both drive this code.
//!
//! - [`lifecycle`] decides whether and how a volume is opened, and [`attempt`] prepares each attempt.
//! - [`recorder`] makes a change to the facts durable, and [`hosts`] decides which hosts the facts admit.
//! - [`log`] is the engine log, from which a volume is reopened without the API server.
//! - [`replica`] is the owner of a replica.
//! - [`stores`] lists all durable stores, and decides which copy wins.
//!
//! *Failures.* The engine's state machines ignore an input that does not fit their state, and report it from `check_invariants`.
//! They never panic, because one agent serves many volumes.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

/// Whether a test has injected this bug. Always false without the feature `injected-bugs`.
macro_rules! injected {
    ($bug:ident) => {{
        #[cfg(feature = "injected-bugs")]
        let injected = $crate::injected::Bug::$bug.is_injected();
        #[cfg(not(feature = "injected-bugs"))]
        let injected = false;
        injected
    }};
}

pub mod attempt;
pub mod error;
pub mod hosts;
#[cfg(feature = "injected-bugs")]
pub mod injected;
pub mod lifecycle;
pub mod log;
pub mod recorder;
pub mod replica;
pub mod stores;
#[cfg(test)]
mod tests;

/// A violated invariant, which is a bug in this crate or in its driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invariant violated: {0}")]
pub struct Violation(&'static str);

fn ensure(holds: bool, invariant: &'static str) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation(invariant)) }
}
