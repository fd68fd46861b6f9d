//! Methods by which snapshots are compared, and a disk gets those that it missed, which SPDK lacks.
//!
//! `addax_lvol_get_difference` tells a part of the clusters at which a snapshot may differ from another one, or from zeroes. It reads no data.
//!
//! `addax_lvol_copy_difference` copies a part of what makes a snapshot differ from another one onto a device, and answers when that is
//! durable there. The caller drives it part by part, so a copy can be resumed anywhere, by any source. It keeps the node's limit on
//! rebuilds: an answer comes no sooner than the limit allows for what was copied.
//!
//! `addax_lvol_rebase` puts a snapshot beneath a volume that goes on to read as it did, also while it is written. It copies so many
//! clusters at most and says how many are left, as nobody can take a snapshot of the volume meanwhile.

use std::rc::Rc;

use lvol_core::{BlobId, CopyPart};
use serde::Deserialize;
use serde_json::{Value, json};

use super::volume_calls::{applied, describe};
use super::{failed, find_volume, late};
use crate::app::App;
use crate::bdev::lvol::stores::{LvolStore, Lvols, MODULE};
use crate::bdev::registry::Access;
use crate::rpc::params::{decode, decode_failed};
use crate::rpc::{Methods, RpcError, RpcResult, When};

/// Adds the methods.
pub fn register(m: &mut Methods) {
    m.add("addax_lvol_get_difference", When::Runtime, |app, p| async move { get(&app, p).await });
    m.add("addax_lvol_copy_difference", When::Runtime, |app, p| async move { copy(&app, p).await });
    m.add("addax_lvol_rebase", When::Runtime, |app, p| async move { rebase(&app, p).await });
}

/// Another volume of the same store.
fn beside(lvols: &Lvols, store: &Rc<LvolStore>, name: &str) -> Result<BlobId, RpcError> {
    let (other, volume) = find_volume(lvols, name)?;
    if Rc::ptr_eq(store, &other) { Ok(volume.blob()) } else { Err(late(libc::EINVAL)) }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Look {
    lvol_name: String,
    base_name: Option<String>,
    #[serde(deserialize_with = "crate::rpc::params::whole")]
    first_cluster: u64,
    #[serde(deserialize_with = "crate::rpc::params::whole")]
    max_clusters: u64,
}

async fn get(app: &App, params: Option<Value>) -> RpcResult {
    let request: Look = decode(params, decode_failed)?;
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let base = request.base_name.map(|name| beside(&lvols, &store, &name)).transpose()?;
    let (blob, part) = (volume.blob(), CopyPart { first: request.first_cluster, most: request.max_clusters });
    let found = lvols.on_owner(&store, move |_, owned| async move {
        let base = base.map(|base| owned.lvol(base)).transpose()?;
        owned.lvol(blob)?.difference(base.as_ref(), part)
    });
    let found = found.await.map_err(|e| failed(&e))?;
    Ok(json!({ "next_cluster": found.next, "clusters": found.clusters, "differing_clusters": found.differing }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Part {
    lvol_name: String,
    base_name: Option<String>,
    bdev_name: String,
    #[serde(deserialize_with = "crate::rpc::params::whole")]
    first_cluster: u64,
    #[serde(deserialize_with = "crate::rpc::params::whole")]
    max_clusters: u64,
}

async fn copy(app: &App, params: Option<Value>) -> RpcResult {
    let request: Part = decode(params, decode_failed)?;
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let base = request.base_name.map(|name| beside(&lvols, &store, &name)).transpose()?;
    let desc = app.registry().open(&request.bdev_name, Access::WriteOne(MODULE), |_| {});
    let desc = desc.map_err(|e| late(e.errno()))?;
    let (blob, entry) = (volume.blob(), std::sync::Arc::clone(desc.entry()));
    let part = CopyPart { first: request.first_cluster, most: request.max_clusters };
    let began = app.core().now();
    let copied = lvols.on_owner(&store, move |core, owned| async move {
        let target = owned.open_device(&core, &entry)?;
        let base = base.map(|base| owned.lvol(base)).transpose()?;
        owned.lvol(blob)?.copy_difference(base.as_ref(), &target, part).await
    });
    let copied = copied.await.map_err(|e| failed(&e))?;
    drop(desc);
    let bytes = copied.copied * store.shared.cluster_blocks * u64::from(store.shared.block_size);
    let due = began.saturating_add(app.options().rebuild_limit.time_for(bytes));
    app.core().sleep(due.saturating_sub(app.core().now())).await;
    Ok(json!({ "next_cluster": copied.next, "clusters": copied.clusters, "copied_clusters": copied.copied }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rebase {
    lvol_name: String,
    parent_name: String,
    #[serde(deserialize_with = "crate::rpc::params::whole")]
    max_clusters: u64,
}

async fn rebase(app: &App, params: Option<Value>) -> RpcResult {
    let request: Rebase = decode(params, decode_failed)?;
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let (blob, parent) = (volume.blob(), beside(&lvols, &store, &request.parent_name)?);
    let done = lvols.on_owner(&store, move |_, owned| async move {
        let lvol = owned.lvol(blob)?;
        let former = lvol.info().parent;
        let left = lvol.rebase(&owned.lvol(parent)?, request.max_clusters).await?;
        Ok((left, describe(&owned, &[Some(blob), Some(parent), former])))
    });
    let (left, changed) = done.await.map_err(|e| failed(&e))?;
    applied(&lvols, &store, changed);
    lvols.release_unused(&store);
    Ok(json!({ "clusters_left": left }))
}
