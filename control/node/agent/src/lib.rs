//! The node agent: manages the node's replicas and engines, and supervises its data-plane process.
//!
//! The agent serves gRPC (`addax.engine.v1`) and controls the data plane over a JSON-RPC socket. [`Agent::run`] is the
//! entry point:
//!
//! ```text
//!  managers, other agents ──gRPC, mTLS──▶ server ─▶ replica ─┐
//!                                             └──▶ engine ───┤──▶ rpc ──Unix socket──▶ addax-engine or addax-spdk
//!  Kubernetes API ◀── membership store (read, CAS) ─┘        │        ▲
//!                                     state (files) ◀────────┘   supervise (start, watch, restart, adopt)
//! ```
//! | Module | Purpose |
//! |---|---|
//! | [`supervise`] | starts, monitors, restarts and adopts the data-plane process |
//! | [`rpc`] | typed JSON-RPC client |
//! | [`state`] | durable state of disks, replicas and engines |
//! | [`disk`] | opens, creates and imports lvstores |
//! | [`replica`] | exports and fences replicas (single session, rule 13; engine identity, rule 14) |
//! | [`engine`] | opens, rebuilds and closes volumes, and updates membership (open sequence, rule 15; direct updates, rule 23) |
//! | [`job_export`], [`extents`] | access to the data of replicas and volumes, also for the crate `addax-jobs` |
//! | [`declarations`] | checks requests against the objects in the API |
//! | [`membership_store`] | the membership record in the Kubernetes API |
//! | `reach` | probes other nodes on the storage network (the faulty side leaves, rule 34) |
//! | [`keys`] | generates and validates host and replica keys |
//! | [`diagnose`] | state and logs of the data planes |
//! | [`hub`], [`server`] | current objects and their changes; the gRPC services |
//!
//! *Layers.* A module imports only those that precede it in this list, which `make lint` enforces.
//! 1. Foundations: `steps`, `logs`, `machine`, `hub`, `rpc`, `error`, `extents`, `keys`.
//! 2. Stored state: `state`, `membership_store`, `declarations`.
//! 3. The data-plane process: `supervise`, `job_export`, `diagnose`, `reach`.
//! 4. The owners of objects: `disk`, `replica`, `engine`.
//! 5. The agent: `server`, `run`, and the test doubles in `testing`.
//!
//! *Invariants.*
//! - The data plane outlives the agent. Stopping or restarting the agent does not disturb I/O.
//! - Every requested change is durable before the response, and is restored after a restart of either process.
//! - Each replica and each engine has one owner task. No lock is held across an await, and every wait has a deadline.
//!
//! *Failures.* A crashed data plane is restarted, and its replicas are exported again with empty allow-lists. Its
//! engines are reopened with a new epoch, unless another node has taken them over. An unavailable membership store
//! blocks only the acknowledgements that depend on it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod declarations;
pub mod diagnose;
pub mod disk;
pub mod engine;
pub mod error;
pub mod extents;
pub mod hub;
pub mod job_export;
pub mod keys;
pub mod logs;
pub mod machine;
pub mod membership_store;
pub mod replica;
pub mod rpc;
pub mod server;
pub mod state;
pub mod steps;
pub mod supervise;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

mod reach;
mod run;

pub use machine::Machine;
pub use run::{Agent, AgentConfig, RunError};
pub use server::authorize::{CallerKeys, Callers};
pub use supervise::{DataPlaneConfig, stop_data_plane};
