//! The owner of one replica, which decides every change to its record, lvols, export and epoch (ADR 101).
//!
//! An [`Owner`] performs no I/O, reads no clock and starts no task. Each request is an `async` method that waits only for
//! the owner's [`Driver`], so its calls are determined by the driver's responses. The driver runs one request or [`Chore`]
//! at a time. Dropping the future of a request together with the owner is a crash.
//!
//! *States.* The [`record::ReplicaRecord`] is durable, and the [`OwnerState`] is rebuilt after a restart. Its main part is the
//! [`ExportState`]:
//!
//! ```text
//!            start                 lvols and subsystem exist
//! Stopped ─────────▶ Waiting ───────────────────────────────▶ Running ◀─┐ fence, then admit
//!    ▲                │   ▲                                    │ │ └─────┘
//!    │                │   └── disk closed, or another head ────┘ │
//!    │                └─────▶ Damaged ── start ──▶ Waiting       │
//!    └───────────────────────── stop, delete ────────────────────┘
//! ```
//!
//! *Invariants.* [`Owner::check_invariants`] checks those of the state. Each submodule lists the order of its own steps.
//!
//! *Failures.* A request fails with an [`AgentError`](crate::error::AgentError). It leaves a state from which a repeated
//! request or a chore continues.
//!
//! # Example: a revert that a crash interrupts
//!
//! Replica `r` serves its original head to engine `a` of epoch 4. The volume is reverted to snapshot `s`.
//!
//! 1. Engine `a` calls [`Owner::prepare_head`] for head `h`. The owner adds `h` to the record as a spare head, clones `s`,
//!    and then records the clone's UUID. The served data has not changed. After a crash, the record still leads to the lvol.
//! 2. The revert commits, and engine `b` of epoch 5 calls [`Owner::fence`] with head `h`. The owner drains the session of
//!    `a`. It then writes one label that has both epoch 5 and head `h`, and keeps the original head as a spare.
//! 3. The agent crashes. The subsystem still exports the original head, but its allow-list is empty.
//! 4. The next owner reads its cache in [`Owner::load`] and the label in [`Owner::settle`]. The label wins. It names another
//!    lvol than the subsystem exports, so the owner recreates the subsystem. The state is `Running`, without a host.
//! 5. Engine `b` repeats its request. The disk could have been restored from an older image, so the owner first compares
//!    the engine with the admission file and the membership record. [`Owner::admit`] then adds `b` to the allow-list. A
//!    late request of `a` fails with `Superseded`.
//! 6. Engine `b` writes a superblock that names `h`. Only then does [`Chore::DeleteObsoleteHeads`] delete the original
//!    head, because until then a recovery could still choose it.

mod chains;
mod chores;
mod driver;
mod export;
mod fallback;
mod fence;
mod grow;
mod heads;
mod label;
mod lifecycle;
mod lvols;
mod merge;
mod owner;
pub mod record;
mod requests;
mod restore;
mod retained;
mod settle;
mod snapshots;
mod state;
mod transfer;

pub use chains::Located;
pub use chores::{Chore, RETRY};
pub use driver::{
    Bdev, CallError, Disk, DiskInfo, DiskState, Driver, Lvol, LvolRelatives, LvolStore, Membership, Outage, Reason,
    Subsystem,
};
pub use fallback::FallbackState;
pub use fence::Fenced;
pub use lvols::{parents_first, read_superblock};
pub use owner::Owner;
pub use requests::{Activation, DesiredHead, DesiredReplica, HeadRequest, MissedSnapshot, Reply, SnapshotRequest};
pub use restore::{belongs_to, replica_names};
pub use state::{Access, Copying, ExportState, ListedSnapshot, Listing, OwnerState, TreeChanges};
pub use transfer::{CopyStatus, Destination, Source};
