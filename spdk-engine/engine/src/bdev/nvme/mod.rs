//! NVMe/TCP initiator, which exposes the namespaces of other targets as bdevs (`bdev_nvme`).
//!
//! | Module | Purpose | Core |
//! |---|---|---|
//! | [`nvme_initiator`] | NVMe host: connections, controllers, queues | any |
//! | [`ctrl`], [`scan`] | An attached controller, its sessions and its namespaces | control |
//! | [`queue`], [`task`] | A controller's per-core I/O queue and its I/O | data |
//! | [`device`], [`shared`] | The bdev; controller state shared by all cores | both |
//! | [`options`], [`rpc`], `keys` | Options, `bdev_nvme_*` methods, saved configuration | control |
//!
//! *Invariants.* A controller has one path to its subsystem. Depending on the attach options, the I/O of a lost session is either replayed on the next session,
//! after the old connection has been closed, or completed with a path error. Exactly one of the two happens. Every
//! command has a deadline.
//!
//! *Failures.* See [`ctrl`] for lost controllers and [`nvme_initiator::connection`] for broken connections.

pub mod ctrl;
pub mod device;
mod keys;
pub mod options;
pub mod queue;
pub mod rpc;
pub mod scan;
pub mod shared;
pub mod task;
#[cfg(test)]
mod tests;

pub use rpc::register;
