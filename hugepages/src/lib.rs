//! Memory for the data path: hugepages if the host has them, and regular pages otherwise.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`map`] | one anonymous mapping ([`Region`]) of huge or regular pages, optionally on a NUMA node |
//! | [`pool`] | [`BufPool`]: fixed-size, 4096-aligned I/O buffers carved from one region |
//! | [`buf`] | [`Buf`] and [`BufSlice`]: the reference-counted handles, and the aliasing contract |
//! | [`block_crcs`] | the CRC-32C of each block, which a handle can remember |
//! | [`Intake`] | a receive buffer whose filled parts are shared without copying |
//! | [`reserve`] | reserve and release hugepages per NUMA node, and record which are ours |
//! | [`sysfs`] | the kernel's hugepage pools, behind a trait |
//! | [`status`] | total, free and reserved pages of each node |
//!
//! Hugepages are optional: without them, the process logs one warning and runs somewhat slower, but still starts.
//! `unsafe` is confined to the modules that begin with `#![allow(unsafe_code)]`, and each block explains why it is
//! sound.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod buf;
mod crc;
mod free_list;
mod intake;
mod ledger;
pub mod map;
mod memory;
mod page_size;
pub mod pool;
mod racy;
pub mod reserve;
pub mod status;
mod sys;
pub mod sysfs;

pub use buf::{Buf, BufSlice, Loan};
pub use crc::{BlockCrcs, CRC_BLOCK_BYTES, block_crcs, crc_bytes_read};
pub use intake::Intake;
pub use ledger::LedgerError;
pub use map::{Hugepages, MapError, MapPolicy, Region, RegionKind};
pub use memory::Memory;
pub use page_size::{PageSize, ParsePageSizeError};
pub use pool::{BufPool, ClassConfig, ClassStats, PoolConfig, PoolError, PoolStats, TakeError};
pub use reserve::{ReserveError, Reserver};
pub use status::{PoolStatus, Status};
pub use sysfs::{Counts, KernelPages, PoolId, Sysfs, SysfsError};

/// Alignment of every buffer in bytes. It satisfies `O_DIRECT` on all disks in use.
pub const BUFFER_ALIGN: usize = 4096;
