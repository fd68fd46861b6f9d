//! RPC methods through which an agent flushes a disk, and learns of failed flushes (drives fail in parts, rule 35).

use engine_app::App;
use engine_app::rpc::params::decode_failed;
use engine_app::rpc::{Methods, RpcResult};
use engine_rpc::lvol::{DiskFaults, LvstoreName, WatchDisk};
use engine_rpc::method;

use super::{failed_with_errno, find_store};
use crate::bdev::lvol::shared::lock;
use crate::bdev::lvol::stores::Lvols;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_lvol_watch_disk, decode_failed, watch);
    m.serve(method::addax_lvol_flush_disk, decode_failed, flush);
    m.serve(method::addax_lvol_checkpoint, decode_failed, checkpoint);
}

async fn watch(app: &App, request: WatchDisk) -> RpcResult<()> {
    lock(&Lvols::of(app).history(&request.bdev_name)).watch(request.cache_file);
    for store in Lvols::of(app).stores().iter().filter(|store| store.base_name() == request.bdev_name) {
        store.shared.disk.bind_retained();
    }
    Ok(())
}

async fn flush(app: &App, request: LvstoreName) -> RpcResult<DiskFaults> {
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, request.uuid.as_deref(), request.lvs_name.as_deref())?;
    match lvols.on_owner(&store, |_, owned| async move { owned.flush_disk().await }).await {
        Err(error) if !store.shared.disk.has_lost_cache() => Err(failed_with_errno(&error)),
        _ => Ok(store.shared.disk.faults().unwrap_or_default()),
    }
}

async fn checkpoint(app: &App, request: LvstoreName) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, request.uuid.as_deref(), request.lvs_name.as_deref())?;
    let done = lvols.on_owner(&store, |_, owned| async move { owned.store.checkpoint().await });
    done.await.map_err(|error| failed_with_errno(&error))
}
