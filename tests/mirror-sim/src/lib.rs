//! A seeded, deterministic simulator around the mirror core and its opener.
//!
//! *What it is.* Two engines, three replicas with disks and sessions, one arbiter, a network that delays, loses and
//! cuts, hosts that write unique values and retry, one that goes on reading from an engine that was replaced, and a
//! manager that opens the volume elsewhere when it doubts the engine. The engines run `mirror_core::Mirror` and
//! `mirror_core::Opener`: the very code of the product. One seed is one run; the same seed gives the same run.
//!
//! *What is checked.*
//! - Each block is linearisable: no acknowledged write lost, no stale read, no read that flips back ([`history`]).
//! - Every record that the arbiter accepts is a lawful successor: `S` never empty nor below its minimum, `k` rises,
//!   the epoch never falls.
//! - A replica outside the recorded `S` is never read from by the engine that owns the epoch.
//! - An engine that reaches no replica ejects none.
//! - A replica never admits an epoch below one that it admitted before.
//! - An engine that was replaced acknowledges nothing that was given to it afterwards.
//! - Data of a write is sent only when the write-intent bits of its regions are set on the disks of all recorded
//!   members (rules 9 and 18), a bit is cleared only when all of them have flushed the region, and only regions that
//!   were found set are made equal.
//! - A rebuild copies only regions that may have changed since the replica left ([`delta`]).
//! - Nothing is acknowledged by a record that the members' superblocks do not carry (rule 6).
//! - A record that was rebuilt has a lineage of its own (rule 11).
//! - What an engine asks of the arbiter waits for nobody else, whether the manager is there or not (rule 23).
//! - Hosts are made to detach only when every member may have lost its cache, and flushed writes survive that (rule 1).
//! - When faults end, everything goes on: all commands are answered, all replicas rebuilt and byte-equal, the close
//!   is recorded as clean.
//! - A snapshot that the record names is the same on all members, and a moment of the history (rule 19).
//! - After a revert hosts find exactly the snapshot, and no replica that missed it contributes anything older ([`revert`]).
//! - A size that hosts were shown is in the record, on every member, and never taken back (rule 20).
//! - A replica that was restored to an earlier image is detected, and no other one is reported ([`rollback`]).
//! - A full replica leaves the in-sync set if, and only if, enough others took the write (rule 27, [`space`]).
//!
//! - Nothing is read from a block that has rotten while the engine knows its checksum, and nothing right is refused
//!   ([`rot`]).
//!
//! *What is not simulated yet.* Deleting snapshots, forced opens.
//!
//! *When a run fails* it says why, with the seed; [`shrink`] then looks for a run with fewer faults and commands
//! that fails too.

#![cfg_attr(test, allow(clippy::unwrap_used))]
#![forbid(unsafe_code)]

mod arbiter;
mod client;
mod delta;
mod disk;
mod engine;
mod expand;
mod faults;
mod hashes;
pub mod history;
mod manager;
mod meta;
mod model_bug;
mod replica;
mod revert;
mod rng;
mod rollback;
mod rot;
mod shrink;
mod snapshot;
mod space;
mod suspicion;
mod world;

pub use faults::{Fault, FaultKind, Restore, Shutdown};
pub use model_bug::ModelBug;
pub use rng::Rng;
pub use shrink::{Shrunk, shrink};
pub use world::{Outcome, Scenario, run};
