//! The `addax_mirror_expand` RPC method: atomic expansion of a volume (rule 20).
//!
//! The agent has durably expanded the devices of all in-sync replicas and lists them in the call. This module verifies
//! that the engine sees the new sizes, and the state machine does the rest. The bdev is then resized and hosts are
//! notified.
//!
//! *Failures.* Returns `EBUSY` with a reason if the expansion failed and the volume keeps its size. Returns `ENODEV` if
//! the mirror does not exist or was deleted during the call, in which case the membership record has the volume's size.

use std::collections::BTreeSet;

use engine_app::App;
use engine_app::rpc::{RpcError, RpcResult};
use engine_rpc::request::Expand;
use mirror_core::ReplicaId;
use mirror_core::format::{Geometry, META_BLOCK_BYTES};

use super::calls::{answer, replica_set, to_rpc_result, wait_ns};
use super::device::Table;
use super::legs::bytes_of;
use super::{Mirror, Mirrors, refuse};

pub(super) async fn expand(app: &App, request: Expand) -> RpcResult<()> {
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
    to_rpc_result(done.await.flatten())?;
    // Publish the size to hosts only after the membership record contains it (atomic expansion, rule 20).
    mirror.bdev.resize(request.size_bytes);
    app.registry().resized(&request.name);
    Ok(())
}

/// Verifies that this engine also sees the replicas' devices as large enough.
fn check_devices(mirror: &Mirror, grown: &BTreeSet<ReplicaId>, size_bytes: u64) -> Result<(), RpcError> {
    let geometry = Geometry::for_volume(size_bytes / u64::from(mirror.block_size), mirror.block_size);
    let meta_bytes = geometry.map_err(|e| refuse(e.to_string()))?.blocks().saturating_mul(META_BLOCK_BYTES as u64);
    let claims = mirror.claims.borrow();
    for (replica, claim) in claims.iter().filter(|(replica, _)| grown.iter().any(|g| g.as_str() == replica.as_str())) {
        for (device, needed) in [(&claim.data, size_bytes), (&claim.meta, meta_bytes)] {
            let info = device.entry().bdev.info();
            let has = bytes_of(&device.entry().bdev.info());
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
