//! The Addax data plane: reactors, block devices, NVMe/TCP target and initiator, mirror, and SPDK-compatible JSON-RPC.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`reactor`] | One event loop per core; interfaces for the clock, disks and network |
//! | [`bdev`] | Block device trait and basic devices |
//! | [`bdev::mirror`] | Replicated volumes |
//! | [`nvme`], [`nvmf`] | NVMe/TCP initiator and target |
//! | [`frontend::nbd`] | NBD server |
//! | [`frontend::ublk`], [`frontend`] | Local block devices that outlive their bdev |
//! | [`listener`] | Limits and deadlines for pending connections; private sockets |
//! | [`keyring`] | Named key files |
//! | [`rpc`], [`events`] | JSON-RPC socket, methods, events for agents |
//! | [`app`], [`process`], [`start`] | Shared state; process startup and shutdown |
//!
//! Control state (registry, targets, admin queues, RPC) lives on core 0, the control core. I/O queues live on data
//! cores.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod app;
pub mod bdev;
pub mod events;
pub mod frontend;
pub mod keyring;
pub mod listener;
mod liveness;
mod log_escape;
mod log_limit;
pub mod nvme;
pub mod nvmf;
pub mod process;
pub mod reactor;
pub mod rebuild_limit;
pub mod rpc;
pub mod start;
#[cfg(test)]
pub mod testing;
pub mod transport;

pub use engine_rpc::cpus;
