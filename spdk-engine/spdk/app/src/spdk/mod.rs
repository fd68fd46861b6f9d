//! Safe wrappers for SPDK. All `unsafe` code of this binary is in this module.
//!
//! SPDK runs several *SPDK threads* on each reactor, and most of its objects belong to one of them. The wrappers keep
//! these invariants:
//!
//! - Functions that must run on the application thread take an [`AppThread`], which exists only there.
//! - A [`Thread`] value names an SPDK thread that is bound to the current reactor. Objects that belong to an SPDK
//!   thread contain that value, are therefore not `Send`, and enter their thread for every call.
//! - No message is sent to SPDK once it is stopping.
//! - Memory stays allocated for as long as the other side can access it. See [`module::Request`] and
//!   [`bdev::Channel::submit`].
#![allow(unsafe_code)]

mod admin;
pub mod app;
pub mod bdev;
pub mod dma;
mod guards;
pub mod module;
mod pending;
pub mod rpc;
mod target;
mod tcp;
pub mod thread;

use std::ffi::{CString, c_int};
use std::io;

pub use app::AppThread;
use thread::Thread;

/// Converts SPDK's result, which is zero or a negated errno.
fn check(code: c_int) -> io::Result<()> {
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code.abs())) }
}

fn c_string(text: impl Into<Vec<u8>>) -> io::Result<CString> {
    Ok(CString::new(text)?)
}
