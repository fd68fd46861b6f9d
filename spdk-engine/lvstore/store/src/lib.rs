//! Logical volumes in the redundant format, an extension of SPDK's blobstore format.
//!
//! A [`Store`] is an lvstore on one [`Device`]; its [`Lvol`]s are thin or thick volumes, snapshots and clones. The format
//! has subclusters, which make copy-on-write 32 times finer, a journal, and two copies of all metadata. A device in any
//! other format is rejected without a write. This crate does not depend on the engine: the
//! device is a trait, [`Hooks`] pause I/O where necessary, and [`Map`] shares a volume's cluster map with the reactors.
//!
//! | Module | Contents |
//! |---|---|
//! | [`device`] | the block device trait; `memory` implements it for tests |
//! | [`hooks`] | callbacks that pause the engine's I/O |
//! | [`map`] | cluster maps that other threads read without locks |
//! | [`store`] | the store: format, load, unload, grow, names |
//! | [`lvol`] | one volume: data path and operations |
//! | [`checksums`] | the checksums of data blocks |
//! | [`types`] | options and reports |
//! | [`error`] | errors and their SPDK errno values |
//!
//! # Invariants
//! * A store is confined to one thread. Its methods are `async` and run on any executor. It spawns no tasks and uses no
//!   clock or random numbers, so the same calls on the same device produce the same bytes.
//! * Returned futures must be polled to completion. Dropping one early may leave the in-memory state behind the on-disk
//!   state, and the store must then be reloaded.
//! * After any crash, including power loss, the store opens, each in-flight operation is either fully applied or not
//!   applied, and nothing leaks. [`crash`] gives the argument for each operation.
#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod alloc;
mod blob;
mod journal;
mod load;
mod lost;
mod ops;
mod sync;
#[cfg(test)]
mod tests;

pub mod checksums;
pub mod crash;
pub mod device;
pub mod error;
pub mod hooks;
pub mod injected;
pub mod lvol;
pub mod map;
#[cfg(feature = "testing")]
pub mod memory;
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;
pub mod types;

pub use blobstore_format::entry::{self, Entry};
pub use device::{Device, DeviceError, LocalFuture};
pub use error::Error;
pub use hooks::{Hooks, NoHooks};
pub use lost::LostBlocks;
pub use lvol::Lvol;
pub use map::{Map, MapView, Place};
#[cfg(feature = "testing")]
pub use memory::MemoryDevice;
pub use ops::Shortage;
pub use store::Store;
pub use types::*;
