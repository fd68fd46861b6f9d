//! The mirror core: one writer engine, N replicas, as a state machine without I/O, threads or clock.
//!
//! *What it is.* [`Mirror`] takes [`Input`]s (host commands, completions, connection changes, arbiter answers, time)
//! and appends [`Action`]s. [`Opener`] does the same for the way from the arbiter's record to a running core. The
//! engine's device runs them on a reactor, the simulator on simulated disks and networks; it is the same code.
//!
//! *Flow of a write.*
//! ```text
//! Host ─▶ range lock (rule 2) ─▶ bits durable (rule 18) ─▶ LegIo to every member and joiner ─▶ all have it? ─▶ HostDone
//!                                          │ one failed                                            ▲ rule 6: only now
//!                                          └─▶ Swap: S without it ─▶ Committed ─▶ superblocks of the survivors
//! ```
//! *Flow of a read.* Range lock, shared with other reads (rule 3: it waits for overlapping writes until they are
//! acknowledged, and they for it) ─▶ one member of `S` ─▶ another one if the first cannot ─▶ `HostDone`.
//!
//! A read is answered only while every member has confirmed within the lease that no newer engine exists ([`io::read_lease`]).
//!
//! *Flow of a rebuild.* `AddLeg` ─▶ swap into `R` ─▶ every write goes to the joiner too and its answer is required ─▶
//! its meta area is read, regions that differ are copied under a range lock (of those that it has a state of, only blocks
//! whose hashes differ, [`rebuild::block_hashes`]) ─▶ flush, stamps, bits, superblock ─▶ swap into
//! `S` ─▶ member.
//!
//! *Checksums.* Kept by the core for what the volume holds ([`integrity::checksums`]), and beside the data on each replica ([`integrity::checksum_io`]).
//! What is read is compared; what is wrong is read elsewhere and repaired ([`integrity::scrub`]).
//!
//! *After a crash.* Bits of all members ─▶ inherited regions ─▶ each is made equal before it is touched, the rest in the
//! background ─▶ it goes on as a live region ─▶ flushed and cleared when idle.
//!
//! *A snapshot.* Changes are held ─▶ drained and flushed ─▶ the runner has every member take it ─▶ members without it leave
//! ─▶ swap: the record names it ─▶ changes go on ([`ops::snapshot`]).
//!
//! *A revert.* The runner has every member prepare the new head ─▶ members without it leave ─▶ swap: the record names it ─▶
//! `Stopped`; the next opener promotes replicas to that head ([`ops::revert`]).
//!
//! *A rollback.* Superblocks hold a checkpoint that advances while hosts write ([`rollback::checkpoint`]). A replica that is behind what was
//! confirmed on it is never read and is rebuilt ([`rollback`]); it is checked at every open and every reconnection ([`rollback::reconnect`]).
//!
//! *Invariants.*
//! 1. A host command gets exactly one `HostDone`.
//! 2. A write is acknowledged only when every leg in `S` of the record *and* of any record that may yet be committed
//!    has it (see [`io::ack_gate`]).
//! 3. Reads and copies come from members of `S` only, never from one that failed a write or is being made equal.
//! 4. `S` never becomes empty and never falls below `minInSync`; acknowledgements freeze instead.
//! 5. After [`Action::Stopped`] nothing is answered with success any more.
//!
//! *When things fail.*
//! - *A connection is lost*: I/O is kept and sent again at `LegBack`; after the grace window the member leaves. When
//!   all members are lost, nobody leaves (rule 12: the engine is the suspect). When most but not all are lost, the
//!   longer window counts: an engine that still reaches the arbiter must in the end be able to go on with the rest.
//! - *A write fails on some members* (media): they leave by a swap and the write is acknowledged after it. *It fails
//!   on all*: the host gets the error, after the range was read from one member and
//!   written to all others, so that later reads are stable whichever member serves them. The lock is held meanwhile.
//!   A member that cannot take that either leaves.
//! - *A member has no space*: it leaves if enough others have the write; otherwise the write fails as above ([`io::space`]).
//! - *A read fails*: another member is asked; the host gets the error when none can deliver.
//! - *A swap's outcome is unknown*: acknowledgements that depend on it wait; the same swap is sent until settled.
//! - *A replica says "fenced"*, or the arbiter shows another epoch, instance or lineage: [`Action::Stopped`].
//! - *Strict mode cannot shrink*: frozen. A lost member may still come back at any time; a new replica can be added
//!   and joins although writes are frozen (their ranges are *settled*, see [`io::range_lock`]).

#![cfg_attr(test, allow(clippy::unwrap_used))]
#![forbid(unsafe_code)]

#[macro_use]
mod injected_bugs;

mod bitmap;
pub mod events;
pub mod format;
mod integrity;
pub mod io;
pub mod membership;
mod mirror;
pub mod opener;
pub mod ops;
mod rebuild;
pub mod rollback;

pub use crate::events::{
    Action, CopySlot, DropReason, Event, ExpandError, HostError, HostId, HostResult, Input, IoId, LegError, LegId,
    MetaOp, Nanos, Op, Payload, RevertError, RotOutcome, SnapshotError, StopReason, SwapId, SwapOutcome, SwapReason,
};
#[cfg(feature = "planted-bugs")]
pub use crate::injected_bugs::PlantedBug;
pub use crate::integrity::checksums::{SumOptions, checksum};
pub use crate::integrity::scrub::{Found, ScrubStatus};
pub use crate::io::fast_path::{Answered, Sent};
pub use crate::io::flushes::{ignores_flushes, instance_ignoring_flushes};
pub use crate::membership::record::{
    Config, ConfigError, ConfigNumber, ConfigVersion, EngineIncarnation, Epoch, Head, HeadId, LastSnapshot, Lineage,
    ReplicaId, SnapshotId, Tree, TreeVersion, VolumeId,
};
pub use crate::mirror::Mirror;
pub use crate::mirror::new::CoreError;
pub use crate::mirror::params::{LegInit, MetaInit, OpenParams, Options};
pub use crate::mirror::status::{Healed, Rebuild, Status};
pub use crate::opener::{
    MetaUnreadable, OpenAction, OpenError, OpenEvent, OpenInput, OpenWaits, Opener, OpenerParams, PromoteError,
    RaisedInVain, RecordError, ReplicaFacts,
};
pub use crate::rollback::{Checkpoint, Checkpoints, Rollback};

/// Size of a block hash in bytes.
pub const HASH_BYTES: usize = 16;

/// Maximum number of legs per mirror. Volumes typically have 2 or 3 replicas, and a few more while replicas are moved.
pub const LEGS_MAX: usize = 16;
