//! RPC methods that report on lvstores and volumes.

use std::rc::Rc;

use engine_rpc::lvol::{GetSpace, LvstoreName, Space};
use lvol_core::StoreInfo;
use serde::Deserialize;
use serde_json::{Value, json};

use super::find_store;
use crate::app::App;
use crate::bdev::lvol::stores::{LvolStore, Lvols};
use crate::rpc::params::{decode, decode_failed};
use crate::rpc::{Methods, RpcError, RpcResult, When};

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.add("bdev_lvol_get_lvstores", When::Runtime, |app, p| async move { get_stores(&app, p).await });
    m.add("bdev_lvol_get_lvols", When::Runtime, |app, p| async move { get_volumes(&app, p).await });
    m.add("addax_lvol_get_space", When::Runtime, |app, p| async move { get_space(&app, p).await });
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
        if let Ok(info) = lvols.info(&store).await {
            list.push(store_object(&store, &info));
        }
    }
    Ok(Value::Array(list))
}

fn store_object(store: &LvolStore, info: &StoreInfo) -> Value {
    let mut object = json!({ "uuid": store.shared.uuid.to_string(), "name": store.name(), "base_bdev": store.base_name(),
        "total_data_clusters": info.total_data_clusters, "free_clusters": info.free_clusters,
        "block_size": info.io_unit_size, "cluster_size": info.cluster_size,
        "max_growable_size": info.max_growable_size });
    // The object of an lvstore in SPDK's format has only SPDK's members.
    if info.journaled {
        object["addax_md_pages"] = json!({ "total": info.total_md_pages, "free": info.free_md_pages });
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
            json!({ "alias": format!("{name}/{}", info.name), "uuid": info.uuid.unwrap_or_default().to_string(),
                "name": info.name, "is_thin_provisioned": info.thin, "is_snapshot": info.is_snapshot,
                "is_clone": info.is_clone, "is_esnap_clone": info.is_esnap_clone, "is_degraded": info.is_degraded,
                "num_allocated_clusters": info.allocated_clusters, "lvs": { "name": name, "uuid": uuid } })
        }));
    }
    Ok(Value::Array(list))
}

async fn get_space(app: &App, params: Option<Value>) -> RpcResult {
    let request: GetSpace = decode(params, decode_failed)?;
    let lvols = Lvols::of(app);
    let (stores, only) = match (&request.name, &request.uuid, &request.lvs_name) {
        (Some(name), None, None) => {
            let (store, volume) = super::find_volume(&lvols, name)?;
            (vec![store], Some(volume.blob()))
        }
        (None, None, None) => (lvols.stores(), None),
        (None, uuid, name) => (vec![find_store(&lvols, uuid.as_deref(), name.as_deref())?], None),
        _ => return Err(RpcError::errno(libc::EINVAL)),
    };
    let mut list = Vec::new();
    for store in stores {
        let spaces = lvols.on_owner(&store, move |_, owned| async move {
            let all = owned.store.lvols();
            let wanted = all.iter().filter(|lvol| only.is_none_or(|blob| lvol.id() == blob));
            Ok(wanted.map(|lvol| (lvol.info(), lvol.space())).collect::<Vec<_>>())
        });
        let cluster = store.shared.cluster_blocks * u64::from(store.shared.block_size);
        let name = store.name();
        list.extend(spaces.await.unwrap_or_default().into_iter().map(|(info, space)| Space {
            alias: format!("{name}/{}", info.name),
            uuid: info.uuid.unwrap_or_default(),
            size: info.num_clusters * cluster,
            allocated: space.allocated * cluster,
            shared: space.shared * cluster,
            exclusive: space.exclusive * cluster,
        }));
    }
    Ok(json!(list))
}
