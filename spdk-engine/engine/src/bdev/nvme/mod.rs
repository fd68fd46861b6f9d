//! NVMe/TCP initiator: namespaces of other targets as block devices (`bdev_nvme`).
//!
//! | Module | Job | Core |
//! |---|---|---|
//! | [`crate::nvme`] | the initiator proper: connections, controllers, queues | any |
//! | [`ctrl`], [`scan`] | an attached controller, its sessions and its namespaces | control |
//! | [`queue`], [`task`] | its I/O queue on a core, and the I/O on it | data |
//! | [`router`], [`policy`], `multipath` | several paths to one namespace: who takes an I/O, and the methods for that | both |
//! | [`device`], [`shared`] | the block device; what all cores know of a controller | both |
//! | [`options`], [`rpc`], `keys` | options, `bdev_nvme_*` methods, saved configuration | control |
//!
//! *Invariants.* I/O of a session that was lost is either replayed on the next, after the old connection was closed, or
//! completed with a path error, as the attach decided; never both, and never is it forgotten. Every command has a
//! deadline.
//!
//! *When things fail.* See [`ctrl`] for lost controllers and [`crate::nvme::connection`] for broken connections.

pub mod ctrl;
pub mod device;
mod keys;
mod multipath;
pub mod options;
pub mod policy;
pub mod queue;
pub mod router;
pub mod rpc;
pub mod scan;
pub mod shared;
pub mod task;
#[cfg(test)]
mod tests;

use crate::rpc::Methods;

/// Adds this module's methods.
pub fn register(methods: &mut Methods) {
    rpc::register(methods);
    multipath::register(methods);
    keys::register(methods);
}
