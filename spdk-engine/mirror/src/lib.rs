//! The mirror: replication from one engine to N replicas, as a state machine without I/O, threads or a clock.
//!
//! [`Mirror`] takes [`Input`]s (host commands, completions, connection changes, membership store responses, time) and
//! appends [`Action`]s. [`Opener`] works the same way, and turns the membership record into the parameters of a running
//! mirror. The same code runs on a reactor in the engine's bdev, and on simulated disks and networks in the simulator.
//!
//! *Notation.* `S` is the in-sync set of the membership record, `R` is its rebuilding set, and `k` is its configuration
//! number. A *leg* is the mirror's connection to one replica. To *eject* a replica is to remove it from `S`. The
//! *driver* performs the actions. Rule numbers refer to `docs/design/consistency.md`.
//!
//! *Write path.* The steps implement write ordering (rule 2), write intent (rule 18) and record before acknowledgement
//! (rule 6).
//! ```text
//! Host ─▶ range lock (rule 2) ─▶ bits durable (rule 18) ─▶ LegIo to in-sync replicas and rebuild targets ─▶ HostDone
//!                                       │ one failed                                                         ▲ rule 6
//!                                       └─▶ membership update removes it ─▶ Committed ─▶ superblocks of the survivors
//! ```
//! *Read path.* A read takes a shared range lock, so it waits until earlier overlapping writes are acknowledged, and
//! later ones wait for it (no dirty reads, rule 3). The read is sent to one replica in `S`, and to another if that
//! replica fails it. It completes only while every in-sync replica has confirmed within the read lease that no newer
//! engine exists (`io::read_lease`).
//!
//! *Rebuild.* After `AddLeg`, a membership update adds the replica to `R`. From then on, the replica must complete
//! every write. Its metadata area is read, and regions that differ are copied under a range lock. If the replica holds
//! an earlier state of the volume, only blocks whose hashes differ are copied (`rebuild::block_hashes`). After a
//! flush and the writes of its region generations, bitmap and superblock, another update adds it to `S`.
//!
//! *Checksums.* Each replica verifies its own reads. The mirror reads a corrupt block from another replica and repairs
//! it (`integrity::scrub`). It also restores checksums after a power loss (`integrity::outdated`).
//!
//! *Crash recovery.* The bitmaps of all in-sync replicas determine the dirty regions. A read makes only its own range
//! equal, and a write does not wait (hosts wait for what they touch, rule 36). Each region is resynchronized in the
//! background, and then becomes an active region, which is flushed and cleared when idle.
//! If the replicas remember the writes that were in flight, only those regions stay dirty ([`write_table`]).
//!
//! *Snapshots.* Writes are paused, drained and flushed, and the driver takes the snapshot on every in-sync replica.
//! Replicas that missed the snapshot are ejected, a membership update records the snapshot, and writes resume
//! (`ops::snapshot`).
//!
//! *Reverts.* The driver prepares the new head on every in-sync replica. Replicas without that head are ejected, a
//! membership update records the head, and the mirror stops. The next opener activates the replicas with that head
//! (`ops::revert`).
//!
//! *Rollbacks.* Superblocks hold a checkpoint that advances while hosts write (`rollback::checkpoint`). A replica
//! that is behind its confirmed checkpoint is never read and is rebuilt ([`rollback`]). The check runs at every open
//! and every reconnection (`rollback::reconnect`).
//!
//! *Invariants.*
//! 1. A host command gets exactly one `HostDone`.
//! 2. A write is acknowledged only when it is on every leg in `S` of the committed record *and* of any record that may
//!    yet be committed (see `io::ack_gate`).
//! 3. Reads and copies use only replicas in `S`, and never one that failed a write or is being resynchronized.
//! 4. `S` never becomes empty and never falls below `minInSync`. Acknowledgements freeze instead.
//! 5. No command succeeds after [`Action::Stopped`].
//!
//! [`Mirror::check_invariants`] checks the state behind these invariants and those of the modules.
//!
//! *Failures.*
//! - *A connection is lost*: its I/O is kept and replayed at `LegBack`. The replica is ejected after the grace window.
//!   If all in-sync replicas are lost, the engine assumes that it is partitioned and ejects none (failure detection,
//!   rule 12). If half or more are lost, it first asks whether other nodes can use them (the faulty side leaves,
//!   rule 34; see `membership::verdict`).
//! - *The membership store is unavailable*: the ejection of a minority commits on the superblocks of the remaining
//!   replicas (a majority keeps serving, rule 33; see `membership::majority`). Other updates wait, but do not pause
//!   hosts.
//! - *A write fails on some replicas* (media error): a membership update removes them, and then the write is
//!   acknowledged.
//! - *A write fails on all replicas*: with the lock still held, the range is copied from one replica to all others, so
//!   that later reads are consistent. The host then gets the error. A replica that fails this copy too is ejected.
//! - *A replica is out of space*: it is ejected if enough others have the write. Otherwise the write fails as above
//!   (`io::space`).
//! - *A replica is persistently slower than its peers*: reads avoid it, and it is ejected if enough others are fast
//!   (`slow`).
//! - *A read fails*: it is retried on another replica. The host gets an error only if all fail. Unreadable blocks
//!   are located and repaired, or stay errors on every replica (`integrity::unreadable`).
//! - *The outcome of a membership update is unknown*: dependent acknowledgements wait, and the latest update is resent
//!   until the store has it.
//! - *A replica reports that the engine is fenced*, or the stored record has another epoch, incarnation ID or lineage:
//!   the mirror emits [`Action::Stopped`].
//! - *`S` cannot shrink in strict mode*: the volume freezes. A lost replica may still reconnect at any time. A new
//!   replica can also be rebuilt and join, because a rebuild may read the ranges that frozen writes keep locked (see
//!   *settled* in [`io::range_lock`]).

#![cfg_attr(test, allow(clippy::unwrap_used))]
#![forbid(unsafe_code)]

#[macro_use]
mod injected_bugs;

mod bitmap;
pub mod events;
pub mod format;
mod integrity;
mod invariants;
pub mod io;
pub mod membership;
mod mirror;
pub mod opener;
pub mod ops;
mod rebuild;
pub mod rollback;
mod slow;
pub mod write_table;

pub use crate::events::{
    Action, BlockRange, CopySlot, CorruptionOutcome, DropReason, Event, ExpandError, HostError, HostId, HostResult,
    Input, IoId, LegError, LegId, LegIo, MetaOp, Nanos, Op, Payload, RevertError, SnapshotError, StopReason, UpdateId,
    UpdateOutcome, UpdateReason,
};
#[cfg(feature = "injected-bugs")]
pub use crate::injected_bugs::InjectedBug;
pub use crate::integrity::scrub::{Found, ScrubStatus};
pub use crate::invariants::Violation;
pub use crate::io::fast_path::{Answered, Sent};
pub use crate::io::flushes::{ignores_flushes, instance_ignoring_flushes};
pub use crate::membership::log::UpdateLog;
pub use crate::membership::record::{
    Config, ConfigError, ConfigNumber, ConfigVersion, EngineIncarnation, Epoch, Head, HeadId, LastSnapshot, Lineage,
    ReplicaId, SnapshotId, Tree, TreeVersion, VolumeId,
};
pub use crate::membership::verdict::{Verdict, VerdictWait};
pub use crate::mirror::Mirror;
pub use crate::mirror::new::CoreError;
pub use crate::mirror::params::{LegInit, MetaInit, OpenParams, Options, Settings};
pub use crate::mirror::status::{Healed, Rebuild, Status};
pub use crate::opener::{
    MetaUnreadable, OpenAction, OpenError, OpenEvent, OpenInput, OpenWaits, Opener, OpenerParams, PromoteError,
    RecordError, ReplicaFacts, Shortfall, UnservedEpoch,
};
pub use crate::rebuild::throttle::Gap;
pub use crate::rollback::{Checkpoint, Checkpoints, Rollback};

/// Size of a block hash in bytes.
pub const HASH_BYTES: usize = 16;

/// Maximum number of legs per mirror. Volumes typically have 2 or 3 replicas, and a few more while replicas are moved.
pub const LEGS_MAX: usize = 16;
/// Maximum number of bits in [`Input::Holes`].
pub const HOLE_MAP_UNITS: u32 = 16_384;
