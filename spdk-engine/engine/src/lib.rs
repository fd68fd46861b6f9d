//! The top layer of the Addax data plane: the devices of volumes and replicas, the local frontends, and the process.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`bdev::mirror`] | Replicated volumes |
//! | [`bdev::lvol`] | Replicas, as logical volumes in an lvstore |
//! | [`bdev::nvme`] | Remote replicas, through [`nvme_initiator`] |
//! | [`frontend`] | The NBD and ublk servers |
//! | [`process`] | Command line, registration of all methods, startup and shutdown |
//!
//! Each lower layer is a crate that cannot import the layers above it: [`engine_reactor`], [`engine_bdev`],
//! [`engine_app`], and then [`nvme_target`].
//!
//! *Layers.* A module imports only those that precede it in this list, which `make lint` enforces: `log_escape`, `bdev`,
//! `frontend`, `process`, and then `blob_tool` and `main` of the binary.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod bdev;
pub mod frontend;
mod log_escape;
pub mod process;
#[cfg(test)]
mod tests;
