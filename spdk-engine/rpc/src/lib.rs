//! The JSON-RPC contract between the data plane and the agent: the methods, their types and their error codes.
//!
//! [`method`] declares the methods. [`request`] and the crate root have the types for mirrors and events, and every other
//! family of methods has a module. [`writers`] has the locks on a disk, which the two processes also agree on, [`ring`] the
//! probe for io_uring, and [`initiator`] the interface of the userspace initiator.
//!
//! Requests are strict: the engine rejects a field or a value that it does not know, so it never ignores part of a
//! request. Responses and events are lenient, so that an older agent can drive a newer engine: unknown fields are
//! ignored, and unknown states, reasons and event types are read as `Unknown`.
//!
//! Field names and the strings of the enums are the wire format and must not change. That includes the types that
//! are re-exported from `mirror-core`.

pub mod bdev;
pub mod checksums;
pub mod client;
pub mod code;
mod config;
pub mod cpus;
mod event;
pub mod frontend;
pub mod gate;
pub mod initiator;
pub mod log_writer;
pub mod lvol;
pub mod lvstore;
pub mod method;
pub mod nvme;
pub mod probe;
pub mod request;
mod response;
pub mod ring;
pub mod spdk;
mod states;
#[cfg(test)]
mod tests;
pub mod writers;

pub use config::{MirrorConfig, RequestConfig, SnapshotTree, UpdateLog};
pub use event::{Event, EventBatch};
pub use mirror_core::Checkpoint;
pub use response::{
    Committed, CorruptedRange, DataPlane, Departure, EngineInfo, InSyncReplicas, LegStatus, Liveness, MetadataBlocks,
    MirrorIntegrity, MirrorStatus, PendingUpdate, RebuildLimit, RebuildTotals, Rollback, ScrubResults, VerdictWait,
    spdk_socket,
};
pub use states::{
    Capability, CorruptionOutcome, DropReason, FailureCause, LegState, MirrorState, ScrubState, StateReason,
    UpdateReason,
};
