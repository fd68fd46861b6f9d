//! RPC methods that report on lvstores and volumes.

use std::rc::Rc;
use std::sync::Arc;

use engine_app::rpc::params::{decode, decode_failed};
use engine_app::rpc::{Methods, RpcError, RpcResult, When};
use engine_app::{App, examine};
use engine_rpc::lvol::{Activity, DamagedLvol, GetActivity, GetSpace, LvstoreName, Space};
use engine_rpc::method;
use lvol_core::{DamagedBlob, StoreInfo};
use serde::Deserialize;
use serde_json::{Value, json};

use super::find_store;
use super::volume_calls::find_any;
use crate::bdev::lvol::retained::Retained;
use crate::bdev::lvol::stores::{LvolStore, Lvols};

/// Maximum number of possibly unreadable ranges that are listed for one lvol.
const SUSPECTED_MAX: usize = 64;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.add(method::bdev_lvol_get_lvstores.name, When::Runtime, |app, p| async move { get_stores(&app, p).await });
    m.add(method::bdev_lvol_get_lvols.name, When::Runtime, |app, p| async move { get_volumes(&app, p).await });
    m.serve(method::addax_lvol_get_space, decode_failed, get_space);
    m.serve(method::addax_lvol_get_activity, decode_failed, get_activity);
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VolumeFilter {
    lvs_uuid: Option<String>,
    lvs_name: Option<String>,
}

/// Returns the named lvstore, or all of them if there are no parameters. An empty parameter object is rejected.
fn wanted(lvols: &Lvols, which: Option<(Option<String>, Option<String>)>) -> Result<Vec<Rc<LvolStore>>, RpcError> {
    match which {
        None => Ok(lvols.stores()),
        Some((uuid, name)) => Ok(vec![find_store(lvols, uuid.as_deref(), name.as_deref())?]),
    }
}

async fn get_stores(app: &App, params: Option<Value>) -> RpcResult {
    let which = match params {
        None => None,
        some => {
            let request: LvstoreName = decode(some, decode_failed)?;
            Some((request.uuid, request.lvs_name))
        }
    };
    let lvols = Lvols::of(app);
    let mut list = Vec::new();
    for store in wanted(&lvols, which)? {
        let described =
            lvols.on_owner(&store, |_, owned| async move { Ok((owned.store.info(), owned.store.damaged())) });
        if let Ok((info, damaged)) = described.await {
            list.push(store_object(&store, &info, damaged));
        }
    }
    Ok(Value::Array(list))
}

fn store_object(store: &LvolStore, info: &StoreInfo, damaged: Vec<DamagedBlob>) -> Value {
    let mut object = json!({ "uuid": store.shared.uuid.to_string(), "name": store.name(), "base_bdev": store.base_name(),
        "total_data_clusters": info.total_data_clusters, "free_clusters": info.free_clusters,
        "block_size": info.io_unit_size, "cluster_size": info.cluster_size,
        "max_growable_size": info.max_growable_size });
    // A data plane of version 0.2 also opens other formats, so agents rely on this member.
    object["addax_redundant"] = json!(true);
    if store.shared.checksums.is_active() {
        object["addax_checksums"] = json!(true);
        object["addax_checksum_mismatches"] = json!(store.shared.checksums.mismatches());
    }
    if !damaged.is_empty() {
        let describe = |DamagedBlob { id, name, reason }| json!(DamagedLvol { blob_id: id.0, name, reason });
        object["addax_damaged"] = damaged.into_iter().map(describe).collect();
    }
    if let Some(faults) = store.shared.disk.faults() {
        object["addax_disk"] = json!(faults);
    }
    object
}

async fn get_volumes(app: &App, params: Option<Value>) -> RpcResult {
    let which = match params {
        None => None,
        some => {
            let request: VolumeFilter = decode(some, decode_failed)?;
            Some((request.lvs_uuid, request.lvs_name))
        }
    };
    let lvols = Lvols::of(app);
    let mut list = Vec::new();
    for store in wanted(&lvols, which)? {
        if lvols.refresh(&store, None).await.is_err() {
            continue;
        }
        let name = store.name();
        let uuid = store.shared.uuid.to_string();
        list.extend(store.volumes().iter().map(|volume| {
            let info = volume.report().info;
            let mut object = json!({ "alias": format!("{name}/{}", info.name), "uuid": info.uuid.unwrap_or_default().to_string(),
                "name": info.name, "is_thin_provisioned": info.thin, "is_snapshot": info.is_snapshot,
                "is_clone": info.is_clone, "is_esnap_clone": info.is_esnap_clone, "is_degraded": info.is_degraded,
                "num_allocated_clusters": info.allocated_clusters, "lvs": { "name": name, "uuid": uuid } });
            if let Some(rank) = info.drop_rank {
                object["addax_drop_rank"] = json!(rank);
                object["addax_dropped"] = json!(info.is_dropped);
            }
            let suspected = store.shared.lost.suspected(&mut volume.view(), SUSPECTED_MAX);
            // After a power loss, the resync meets outdated checksums, which are not corruption.
            let awaits_seal = |memory: &Arc<Retained>| memory.awaits_seal(info.uuid.unwrap_or_default());
            let is_resyncing = || {
                !info.is_snapshot
                    && store.shared.checksums.has_lost_records()
                    && store.shared.disk.retained.as_ref().is_some_and(awaits_seal)
            };
            if !suspected.is_empty() && !is_resyncing() {
                object["addax_suspected"] = json!(suspected);
            }
            object
        }));
    }
    Ok(Value::Array(list))
}

async fn get_space(app: &App, GetSpace { uuid, exclusive }: GetSpace) -> RpcResult<Vec<Space>> {
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, Some(&uuid.to_string()), None)?;
    let spaces = lvols.on_owner(&store, move |_, owned| async move { Ok(owned.store.space(exclusive).await) });
    let cluster = store.shared.cluster_blocks * u64::from(store.shared.block_size);
    let describe = |space: lvol_core::SpaceUse| Space {
        name: space.name,
        parent: space.parent,
        allocated: space.allocated * cluster,
        held: space.held * cluster,
        exclusive: space.exclusive * cluster,
        metadata: space.metadata_bytes,
        is_droppable: space.is_droppable,
    };
    Ok(spaces.await.map_err(|e| super::failed_with_errno(&e))?.into_iter().map(describe).collect())
}

/// Responds without the owner core, which may be busy.
async fn get_activity(app: &App, request: GetActivity) -> RpcResult<Activity> {
    let Some(name) = request.name else {
        return Ok(Activity { requests: examine::requests(app), ..Activity::default() });
    };
    let lvols = Lvols::of(app);
    let base = app.registry().find(&name).filter(|_| lvols.volume_named(&name).is_none()).or_else(|| {
        let store = name.parse().ok().and_then(|uuid| lvols.store_with_uuid(uuid));
        Some(store.or_else(|| Some(find_any(&lvols, &name)?.0))?.shared.base.clone())
    });
    Ok(base.ok_or_else(|| RpcError::errno(libc::ENODEV))?.activity.report())
}
