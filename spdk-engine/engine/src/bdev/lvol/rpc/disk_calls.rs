//! RPC methods through which an agent learns of failed flushes (drives fail in parts, rule 35).

use engine_app::App;
use engine_app::rpc::params::{decode, decode_failed};
use engine_app::rpc::{Methods, RpcResult, When};
use engine_rpc::lvol::{LvstoreName, WatchDisk};
use serde_json::{Value, json};

use super::{failed_with_errno, find_store};
use crate::bdev::lvol::shared::lock;
use crate::bdev::lvol::stores::Lvols;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.add("addax_lvol_watch_disk", When::Runtime, |app, p| async move { watch(&app, p) });
    m.add("addax_lvol_flush_disk", When::Runtime, |app, p| async move { flush(&app, p).await });
}

fn watch(app: &App, params: Option<Value>) -> RpcResult {
    let request: WatchDisk = decode(params, decode_failed)?;
    lock(&Lvols::of(app).history(&request.bdev_name)).watch(request.cache_file);
    for store in Lvols::of(app).stores().iter().filter(|store| store.base_name() == request.bdev_name) {
        store.shared.disk.bind_retained();
    }
    Ok(json!(true))
}

async fn flush(app: &App, params: Option<Value>) -> RpcResult {
    let request: LvstoreName = decode(params, decode_failed)?;
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, request.uuid.as_deref(), request.lvs_name.as_deref())?;
    match lvols.on_owner(&store, |_, owned| async move { owned.flush_disk().await }).await {
        Err(error) if !store.shared.disk.has_lost_cache() => Err(failed_with_errno(&error)),
        _ => Ok(json!(store.shared.disk.faults().unwrap_or_default())),
    }
}
