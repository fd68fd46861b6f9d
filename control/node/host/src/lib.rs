//! Connects volumes to a Linux host, and formats, decrypts and mounts them. The CSI driver, `addax connect`, `addax mount` and
//! the volume plugin all call this library.
//!
//! [`steps::Steps`] determines the missing steps, and a [`host::Host`] performs them: [`linux::Linux`], or a simulated machine
//! in tests. Devices and mounts belong to the kernel, so they outlive the caller.
//!
//! *Invariants.* Every operation is idempotent, even if the process was killed partway through it. Keys are never logged or
//! passed as command-line arguments.
//!
//! *Failures.* The [`ErrorKind`] of an error tells the caller whether a retry can succeed.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod capability;
pub mod cluster;
pub mod connection;
mod content;
mod error;
mod ext4;
mod first_mount;
mod format;
pub mod format_marker;
pub mod freeze;
pub mod host;
pub mod linux;
pub mod mkfs;
pub mod mounter;
mod nfs;
mod paths;
pub mod plain_host;
pub mod plain_mount;
pub mod record;
pub mod steps;
mod teardown;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use capability::Abilities;
pub use error::{Error, ErrorKind, Result};

/// Size of the LUKS header at the start of an encrypted volume, in bytes.
pub const LUKS_HEADER: i64 = 16 * addax_api::MIB;

/// The entries of a Secret.
type Map = std::collections::BTreeMap<String, String>;
