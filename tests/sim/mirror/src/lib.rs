//! A seeded, deterministic simulator for the mirror state machine and its opener.
//!
//! *What it is.* Two engines, three replicas with disks and sessions, one membership store, and a network that delays,
//! drops and partitions. Hosts write unique values and retry, and one host keeps reading from a superseded engine. A
//! manager opens the volume on another node when it suspects the engine, and decides which side of a fault leaves. Agents
//! log membership updates, and restart engines from that log while the API server is down. The engines run the product's own
//! `mirror_core::Mirror` and `mirror_core::Opener`. The seed determines the whole run.
//!
//! *Checks.*
//! - The invariants of the mirror and the opener hold after every input ([`mirror_core::Mirror::check_invariants`]).
//! - Each block is linearizable: no acknowledged write is lost, no read is stale, and no read returns an older value
//!   than an earlier read ([`history`]).
//! - Every record that the membership store accepts is a valid successor: the in-sync set is never empty or below its
//!   minimum, the configuration number rises, and the epoch never falls.
//! - The engine that owns the epoch never reads from a replica outside the committed in-sync set. The simulator judges
//!   by itself which update is committed, and no engine uses an update earlier or an ejected replica later (`commits`).
//! - A command completes within a bound while the engine's node and a majority are healthy (rule 33, `progress`).
//! - An engine whose own link has failed does not eject usable replicas (rule 34, `planner`).
//! - A replica is slow only in comparison with its peers, and slowness never costs a majority (`slowness`).
//! - An engine that reaches no replica ejects none.
//! - A replica never admits an epoch below one that it admitted before.
//! - A superseded engine acknowledges no write that it received after it was superseded.
//! - Write data is sent only when the write-intent bits of its regions are set on the disks of all committed in-sync
//!   replicas (rules 9 and 18). A bit is cleared only when all of them have flushed the region, and only dirty regions
//!   are resynchronized.
//! - A rebuild copies only regions that may have changed since the replica left (`delta`).
//! - No write is acknowledged under a membership record that is missing from the superblocks of its in-sync replicas
//!   (rule 6).
//! - A reconstructed membership record has a new lineage (rule 11).
//! - An engine's requests to the membership store do not depend on the manager or any other component (rule 23).
//! - Hosts must detach only when every in-sync replica may have lost its cache, and flushed writes survive that (rule
//!   1).
//! - After the last fault, all commands complete, all replicas are rebuilt and identical, and the close is recorded as
//!   clean.
//! - A recorded snapshot is identical on all in-sync replicas and corresponds to a point in the history (rule 19).
//! - After a revert, hosts see exactly the snapshot, and no replica that missed the revert contributes older data
//!   (`revert`).
//! - A size that was published to hosts is in the record and on every in-sync replica, and never decreases (rule 20).
//! - A replica that was restored to an earlier image is detected, and no other one is reported (`rollback`).
//! - A full replica leaves the in-sync set if, and only if, enough others took the write (rule 27, `space`).
//! - A power loss leaves no intact block unreadable, and mismatching data is accepted only in dirty regions
//!   (`rot`).
//!
//! *Not simulated yet.* Snapshot deletion and forced opens.
//!
//! *Failures.* A failing run reports the violation and its seed. [`shrink`] then searches for a failing run with fewer
//! faults and commands.

#![cfg_attr(test, allow(clippy::unwrap_used))]
#![forbid(unsafe_code)]

mod availability;
mod client;
mod commits;
mod coverage;
mod delta;
mod disk;
mod engine;
mod expand;
mod faults;
mod hashes;
mod health;
pub mod history;
mod links;
mod manager;
mod membership_store;
mod meta;
mod model_bug;
mod planner;
mod progress;
mod replica;
mod revert;
mod rollback;
mod rot;
mod seeds;
mod shrink;
mod slowness;
mod snapshot;
mod space;
mod suspicion;
mod update_log;
mod world;
mod write_table;

pub use availability::Focus;
pub use coverage::Coverage;
pub use faults::{Fault, FaultKind, LinkFault, Restore, Shutdown};
pub use model_bug::ModelBug;
pub use seeds::SeedOptions;
pub use shrink::{Shrunk, shrink};
pub use sim_rng::Rng;
#[cfg(feature = "injected-bugs")]
pub use world::find_by_invariants;
pub use world::{Outcome, Scenario, run};
