//! Addax extensions that find unreadable blocks and repair them in snapshots (drives fail in parts, rule 35). SPDK has
//! no equivalent.
//!
//! `addax_lvol_find_unreadable` reads a range of an lvol, and returns the byte ranges that are lost or that the disk cannot
//! read. It fails if the disk fails as a whole.
//!
//! `addax_lvol_repair` durably rewrites the unreadable blocks in a range of a snapshot. Readable blocks do not change.
//!
//! On a disk that an agent watches, a merge, rebase or flattening fails on an unreadable block, so that the agent can repair
//! it. `addax_lvol_accept_loss` lets them mark the unreadable blocks that a snapshot itself stores in a range.

use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_app::App;
use engine_app::rpc::params::decode_failed;
use engine_app::rpc::{Methods, RpcError, RpcResult};
use engine_rpc::lvol::{FIND_BYTES_MAX, FindUnreadable, Repair};
use engine_rpc::method;

use super::{failed_with_errno, find_volume};
use crate::bdev::lvol::stores::Lvols;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_lvol_find_unreadable, decode_failed, find);
    m.serve(method::addax_lvol_repair, decode_failed, repair);
    m.serve(method::addax_lvol_accept_loss, decode_failed, accept_loss);
}

async fn accept_loss(app: &App, FindUnreadable { lvol_name, offset, length }: FindUnreadable) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &lvol_name)?;
    let blob = volume.blob();
    let accepted = lvols.on_owner(&store, move |_, owned| async move {
        owned.lvol(blob)?.accept_loss(offset..offset.saturating_add(length))
    });
    accepted.await.map_err(|e| failed_with_errno(&e))?;
    Ok(())
}

async fn find(app: &App, FindUnreadable { lvol_name, offset, length }: FindUnreadable) -> RpcResult<Vec<Range<u64>>> {
    if length > FIND_BYTES_MAX {
        return Err(RpcError::invalid_params(format!("length is {length}; at most {FIND_BYTES_MAX} is allowed")));
    }
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &lvol_name)?;
    let blob = volume.blob();
    let found = lvols.on_owner(&store, move |_, owned| async move {
        owned.lvol(blob)?.find_unreadable(offset, length as usize).await
    });
    found.await.map_err(|e| failed_with_errno(&e))
}

async fn repair(app: &App, Repair { lvol_name, offset, data }: Repair) -> RpcResult<()> {
    let data = BASE64.decode(data).map_err(|error| RpcError::invalid_params(format!("data is not base64: {error}")))?;
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &lvol_name)?;
    let blob = volume.blob();
    let repaired = lvols.on_owner(&store, move |_, owned| async move { owned.lvol(blob)?.repair(offset, &data).await });
    repaired.await.map_err(|e| failed_with_errno(&e))?;
    Ok(())
}
