//! The backup controller. It reconciles backup targets, backups, restores, system backups and their recurring jobs.
//!
//! ```text
//!   API server ──watches──▶ Observed ──wakes──▶ queue ─▶ plan ─▶ executor ──writes──▶ API server
//!                              ▲                                    │
//!                              └──── progress and results ── jobs ◀─┘  (streams to agents)
//! ```
//!
//! *Invariants.* Plans are pure functions of the observed state and the time. Only agents access a backup target. Every
//! patch is a compare-and-swap, and every job can be repeated, so the controller may be killed at any moment, and two
//! instances may overlap.
//!
//! *Failures.* Failed writes and jobs are retried with backoff. Attached volumes do not depend on the controller.
//!
//! *In steady state* the only activity is the periodic listing of each target, and the renewal of object locks.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backups;
mod catalog;
mod executor;
mod history;
mod image_backups;
mod import;
mod injected;
mod job;
mod object_lock;
mod observed;
mod plan;
mod recurring;
mod restore;
mod scope;
mod store;
mod system;
mod target;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod trash;

pub use executor::{Config, run, run_without_cluster_controller};
