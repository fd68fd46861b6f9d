//! The JSON-RPC contract between the engine and the agent for mirrors and events: `addax_mirror_*`, the rebuild limit,
//! `addax_get_info` and `addax_wait_events`.
//!
//! Requests are strict: the engine rejects a field or a value that it does not know, so it never ignores part of a
//! request. Responses and events are lenient, so that an older agent can drive a newer engine: unknown fields are
//! ignored, and unknown states, reasons and event types are read as `Unknown`.
//!
//! Field names and the strings of the enums are the wire format and must not change.

pub mod client;
mod config;
mod event;
pub mod request;
mod response;
mod states;
#[cfg(test)]
mod tests;

pub use config::{Checkpoint, MirrorConfig, RequestConfig, SnapshotTree};
pub use event::{Event, EventBatch};
pub use response::{
    Committed, CorruptedRange, DataPlane, Departure, EngineInfo, InSyncReplicas, LegStatus, MetadataBlocks,
    MirrorIntegrity, MirrorStatus, PendingUpdate, RebuildLimit, RebuildTotals, Rollback, ScrubResults, spdk_socket,
};
pub use states::{
    Capability, CorruptionOutcome, DropReason, FailureCause, LegState, MirrorState, ScrubState, StateReason,
    UpdateReason,
};
