//! The Network Block Device (NBD) protocol, with the fixed newstyle handshake.
//!
//! The [`Client`] reads snapshots from the engine and writes restored data to it. [`serve`] exports a stored backup
//! read-only to clients such as `nbdcopy`, QEMU and the Linux kernel. [`ranges`] combines the lists of
//! extents that a [`Source`] reports.

mod allocation;
mod client;
pub mod ranges;
mod server;
mod source;
#[cfg(test)]
mod tests;

pub use allocation::allocated_extents;
pub use client::Client;
pub use server::serve;
pub use source::Source;

/// The maximum size of a read or write in bytes. The protocol lets clients assume this limit.
pub const REQUEST_BYTES_MAX: u32 = 32 << 20;

const SERVER_MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const OPTION_REPLY_MAGIC: u64 = 0x0003_E889_0455_65A9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_REPLY_MAGIC: u32 = 0x668E_33EF;
const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 2;
const ALLOCATION: &[u8] = b"base:allocation";
const CHUNK_DONE: u16 = 1;
const CHUNK_NONE: u16 = 0;
const CHUNK_DATA: u16 = 1;
const CHUNK_HOLE: u16 = 2;
const CHUNK_BLOCK_STATUS: u16 = 5;
/// The first of the chunk types that report an error.
const CHUNK_ERROR: u16 = 0x8001;

mod option {
    pub const EXPORT_NAME: u32 = 1;
    pub const ABORT: u32 = 2;
    pub const LIST: u32 = 3;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    pub const STRUCTURED_REPLY: u32 = 8;
    pub const LIST_META_CONTEXT: u32 = 9;
    pub const SET_META_CONTEXT: u32 = 10;
}

mod reply {
    pub const ACK: u32 = 1;
    pub const SERVER: u32 = 2;
    pub const INFO: u32 = 3;
    pub const META_CONTEXT: u32 = 4;
    pub const UNSUPPORTED: u32 = 0x8000_0001;
    pub const INVALID: u32 = 0x8000_0003;
}

mod command {
    pub const READ: u16 = 0;
    pub const WRITE: u16 = 1;
    pub const DISCONNECT: u16 = 2;
    pub const FLUSH: u16 = 3;
    pub const TRIM: u16 = 4;
    pub const WRITE_ZEROES: u16 = 6;
    pub const BLOCK_STATUS: u16 = 7;
}

/// Concatenates integers in network byte order.
macro_rules! fields {
    ($($field:expr),+) => { [$(&$field.to_be_bytes()[..]),+].concat() };
}
use fields;

fn violation(message: impl Into<String>) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, message.into())
}
