//! The runtime that the controllers share. A controller supplies its keys, its plans and a [`Table`] for each kind.
//!
//! ```text
//!   API server ──watch──▶ Cache ──▶ Table ──wakes──▶ Queue ──▶ plan
//!        ▲                  ▲ responses                          │
//!        └──────────────── Writer ◀──────────────────────────────┘
//! ```
//!
//! *Invariants.*
//! 1. Read-your-writes: a plan sees every write of the earlier reconciles of its key, including writes whose response
//!    was lost. Otherwise the cache may lag, independently for each object.
//! 2. Every patch and deletion is a compare-and-swap, so a plan of a stale cache causes a conflict instead of a write.
//!
//! Objects pass through this crate as JSON ([`RawObject`]), so that it is compiled once instead of once for each kind.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod api;
mod cache;
pub mod event_recorder;
pub mod events;
pub mod metrics;
pub mod queue;
mod watch;
mod writer;

pub use api::{Error, REQUEST_TIMEOUT, RawObject, Request, Untyped, named, require_installed};
pub use cache::{Cache, Revision, Table};
pub use metrics::Metrics;
pub use watch::{fill_caches, watch};
pub use writer::{ObjectRef, Writer, Writes};
