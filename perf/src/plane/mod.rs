//! Controls a data plane as a child process: its JSON-RPC socket, its lifecycle and its resource use.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`rpc`] | blocking calls over the Unix socket, with a deadline |
//! | [`process`] | start, stop and freeze; the process never outlives its handle |
//! | [`procfs`] | memory and CPU time of a process |
//!
//! The same code drives `addax-engine` and upstream SPDK, which makes them comparable.

pub mod process;
pub mod procfs;
pub use engine_rpc::client as rpc;
