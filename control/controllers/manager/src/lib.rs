//! The manager of one node. It reconciles the observed state with the desired state of every object that its node owns.
//!
//! ```text
//!            ┌──────────── API server ◀───────────────┐
//!   watches  │                                        │ writes
//!            ▼                                        │
//!        datastore ──wakes──▶ queues ─▶ controllers ─▶ act
//!            ▲  (Observed)                 plan       │ calls
//!   streams  │                                        ▼
//!            └───────────── agents (gRPC) ◀───────────┘
//! ```
//!
//! *Invariants.* Only `addax_plan` makes decisions. Only `datastore` updates the cache, and only `act` writes to the
//! API server (except for the node's `lease`). A manager acts only while its node's lease is valid, and only on objects
//! that its node owns.
//!
//! *Failures.* Watches, streams, renewals and reconciles are retried indefinitely with backoff.
//!
//! *In steady state* the only writes are lease renewals, and the only timers are those for renewals, the next lease
//! expiry, connection keep-alives and the scans of disk selectors.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod act;
mod agents;
mod bootstrap;
mod clock;
mod controllers;
mod datastore;
mod lease;
pub mod metrics;

pub use addax_credentials::tls::AgentTls;
pub use bootstrap::{Manager, ManagerConfig, ManagerError, Singleton};
