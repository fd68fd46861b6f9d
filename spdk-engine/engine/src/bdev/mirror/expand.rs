//! The RPC method `addax_mirror_expand`: a larger volume, all or nothing (rule 20).
//!
//! *What it is.* The agent has made the devices of all members larger, durably, and names them. Here it is seen that this engine
//! finds them so; the core does the rest, and when it is done the device has its new size, which hosts are told.
//!
//! *When things fail.* `EBUSY` with the reason when the size stays as it is; `ENODEV` when there is no such mirror, or it went
//! away meanwhile, and then the record tells which size the volume has.

use std::collections::BTreeSet;

use mirror_core::ReplicaId;
use mirror_core::format::{Geometry, META_BLOCK_BYTES};
use serde::Deserialize;
use serde_json::{Value, json};

use super::calls::{answer, replica_set, told, wait_ns};
use super::device::Table;
use super::legs::bytes_of;
use super::{Mirror, Mirrors, refuse};
use crate::app::App;
use crate::rpc::params::{decode, invalid_parameters};
use crate::rpc::{RpcError, RpcResult};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expand {
    name: String,
    /// Bytes that the volume is to have.
    size_bytes: u64,
    /// Replicas that have room for it, data and meta area, durably.
    replicas: Vec<String>,
    /// Longest time for which hosts are held back before the record is asked to change, at most [`WAIT_MS_MAX`](super::calls::WAIT_MS_MAX).
    hold_ms: u64,
}

pub(super) async fn expand(app: &App, params: Option<Value>) -> RpcResult {
    let request: Expand = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let block_size = u64::from(mirror.block_size);
    if request.size_bytes == 0 || !request.size_bytes.is_multiple_of(block_size) {
        return Err(refuse(format!("size_bytes: {} is not allowed: a multiple of {block_size}", request.size_bytes)));
    }
    let hold_ns = wait_ns("hold_ms", request.hold_ms)?;
    let grown = replica_set(&request.replicas)?;
    check_devices(&mirror, &grown, request.size_bytes)?;
    let num_blocks = request.size_bytes / block_size;
    let name = request.name.clone();
    let done = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.expand(core, num_blocks, grown, hold_ns)))
    });
    told(done.await.flatten())?;
    mirror.bdev.resize(num_blocks);
    app.registry().resized(&request.name);
    Ok(json!(true))
}

/// This engine, too, finds that their devices are large enough.
fn check_devices(mirror: &Mirror, grown: &BTreeSet<ReplicaId>, size_bytes: u64) -> Result<(), RpcError> {
    let geometry = Geometry::for_volume(size_bytes / u64::from(mirror.block_size), mirror.block_size);
    let meta_bytes = geometry.map_err(|e| refuse(e.to_string()))?.blocks().saturating_mul(META_BLOCK_BYTES as u64);
    let claims = mirror.claims.borrow();
    for (replica, claim) in claims.iter().filter(|(replica, _)| grown.iter().any(|g| g.as_str() == replica.as_str())) {
        let meta = claim.meta.iter().map(|meta| (meta, meta_bytes));
        for (device, needed) in std::iter::once((&claim.data, size_bytes)).chain(meta) {
            let (info, has) = (device.entry().bdev.info(), bytes_of(&device.entry().bdev.info()));
            if has < needed {
                return Err(refuse(format!(
                    "replicas: {replica:?} is not allowed: its device {:?} has {has} bytes, at least {needed} are needed",
                    info.name
                )));
            }
        }
    }
    Ok(())
}
