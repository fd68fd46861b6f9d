//! The path of host I/O: ordering, acknowledgement, reads, and the handling of failed writes.

pub(crate) mod ack_gate;
pub(crate) mod fast_path;
pub(crate) mod flushes;
pub(crate) mod host;
mod range_filter;
pub mod range_lock;
pub(crate) mod read_lease;
pub(crate) mod read_policy;
mod space;
mod steady_state;
pub(crate) mod write_repair;
