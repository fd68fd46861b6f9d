//! SPDK's `bdev_lvol_*` methods and Addax's `addax_lvol_*` methods.
//!
//! *Errors.* As in SPDK, an error found during initial validation has the negated errno as its code. A later failure
//! has code -32602 (-32603 for a deletion) and the errno's description. The `addax_lvol_*` methods have the negated
//! errno as their code in both cases.

mod checksums;
mod difference;
mod disk_calls;
mod label;
mod repair;
mod reports;
mod store_calls;
mod volume_calls;

use std::rc::Rc;

use engine_app::rpc::{Methods, RpcError};
use lvol_core::Error;
use uuid::Uuid;

use super::stores::{LvolStore, Lvols, Volume};

/// Maximum length of an lvstore or volume name, in bytes.
const NAME_BYTES_MAX: usize = lvol_core::NAME_MAX;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    store_calls::register(m);
    volume_calls::register(m);
    reports::register(m);
    checksums::register(m);
    difference::register(m);
    disk_calls::register(m);
    label::register(m);
    repair::register(m);
}

/// Logs and converts the error of an operation that failed after it had started.
fn failed(error: &Error) -> RpcError {
    tracing::warn!(%error, "lvol call failed");
    late(error.errno())
}

/// Like [`failed`], but with the negated errno as the code, for callers that act on the reason.
fn failed_with_errno(error: &Error) -> RpcError {
    tracing::warn!(%error, "lvol call failed");
    RpcError::errno(error.errno())
}

/// Returns error -32602 with the description of an errno.
fn late(errno: i32) -> RpcError {
    RpcError::invalid_params(nix::errno::Errno::from_raw(errno).desc())
}

fn check_name(name: &str) -> Result<(), i32> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX { Err(libc::EINVAL) } else { Ok(()) }
}

/// Looks up an lvstore by UUID or by name. Exactly one must be given.
fn find_store(lvols: &Lvols, uuid: Option<&str>, name: Option<&str>) -> Result<Rc<LvolStore>, RpcError> {
    let found = match (uuid, name) {
        (Some(uuid), None) => uuid.parse::<Uuid>().ok().and_then(|uuid| lvols.store_with_uuid(uuid)),
        (None, Some(name)) => lvols.store_named(name),
        _ => return Err(RpcError::errno(libc::EINVAL)),
    };
    found.filter(|s| !s.is_closing()).ok_or_else(|| RpcError::errno(libc::ENODEV))
}

/// Looks up a volume by bdev name.
fn find_volume(lvols: &Lvols, name: &str) -> Result<(Rc<LvolStore>, Rc<Volume>), RpcError> {
    lvols.volume_named(name).ok_or_else(|| RpcError::errno(libc::ENODEV))
}
