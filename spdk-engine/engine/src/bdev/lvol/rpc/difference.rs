//! Addax extensions for comparing snapshots and for copying missed snapshots to a disk. SPDK has no equivalent.
//!
//! `addax_lvol_get_difference` returns one batch of the clusters in which an lvol may differ from another lvol, or
//! from zeroes. It reads no data.
//!
//! `addax_lvol_copy_difference` copies one batch of the difference between two snapshots to a bdev, and responds once
//! the data is durable there. The caller requests one batch at a time, so copying can be resumed at any point and from
//! any source. The response is delayed as needed to respect the node's rebuild rate limit.
//!
//! `addax_lvol_rebase` makes a snapshot the parent of a volume without changing the volume's contents, even while the
//! volume is being written. Each call copies a bounded number of clusters and returns how many remain, because the
//! volume cannot be snapshotted during the call.
//!
//! `addax_lvol_flatten` removes the parent of a volume in the same way, and returns the cluster at which to continue, or
//! null when done. `addax_lvol_get_shared_clusters` returns the number of clusters that remain to be copied.
//!
//! `addax_lvol_deduplicate` compares one batch of a volume's own clusters with its parent, and frees those that are equal.
//! It has the parameters and the result of `addax_lvol_flatten`.
//!
//! `addax_lvol_prepare_delete` copies one batch of what the deletion of a snapshot would have to copy. It has the
//! parameters and the result of `addax_lvol_flatten`. `addax_lvol_abandon` gives up the snapshot's content beforehand, so
//! that only the blocks that its clone has overwritten are copied.

use std::rc::Rc;

use engine_app::App;
use engine_app::rpc::params::decode_failed;
use engine_app::rpc::{Methods, RpcError, RpcResult};
use engine_bdev::registry::Access;
use engine_rpc::lvol::{
    CopiedPart, CopyDifference, Difference, Flatten, Flattened, GetDifference, LvolName, Rebase, Rebased,
};
use engine_rpc::method;
use lvol_core::{BlobId, CopyPart};

use super::volume_calls::{apply_volumes, describe};
use super::{failed_with_errno, find_volume};
use crate::bdev::lvol::stores::{LvolStore, Lvols, MODULE};

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_lvol_get_difference, decode_failed, get);
    m.serve(method::addax_lvol_copy_difference, decode_failed, copy);
    m.serve(method::addax_lvol_rebase, decode_failed, rebase);
    m.serve(method::addax_lvol_deduplicate, decode_failed, deduplicate);
    m.serve(method::addax_lvol_get_shared_clusters, decode_failed, get_shared);
    m.serve(method::addax_lvol_flatten, decode_failed, flatten);
    m.serve(method::addax_lvol_abandon, decode_failed, abandon);
    m.serve(method::addax_lvol_prepare_delete, decode_failed, prepare_delete);
}

/// Looks up a volume that must be in the same lvstore.
fn find_in_same_store(lvols: &Lvols, store: &Rc<LvolStore>, name: &str) -> Result<BlobId, RpcError> {
    let (other, volume) = find_volume(lvols, name)?;
    if Rc::ptr_eq(store, &other) { Ok(volume.blob()) } else { Err(RpcError::errno(libc::EINVAL)) }
}

async fn get(app: &App, request: GetDifference) -> RpcResult<Difference> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let base = request.base_name.map(|name| find_in_same_store(&lvols, &store, &name)).transpose()?;
    let blob = volume.blob();
    let part = CopyPart { first: request.first_cluster, most: request.max_clusters };
    let found = lvols.on_owner(&store, move |_, owned| async move {
        let base = base.map(|base| owned.lvol(base)).transpose()?;
        owned.lvol(blob)?.difference(base.as_ref(), part)
    });
    let found = found.await.map_err(|e| failed_with_errno(&e))?;
    Ok(Difference { next_cluster: found.next, clusters: found.clusters, differing_clusters: found.differing })
}

async fn copy(app: &App, request: CopyDifference) -> RpcResult<CopiedPart> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let base = request.base_name.map(|name| find_in_same_store(&lvols, &store, &name)).transpose()?;
    let desc = app.registry().open(&request.bdev_name, Access::WriteOne(MODULE), |_| {});
    let desc = desc.map_err(|e| RpcError::errno(e.errno()))?;
    let blob = volume.blob();
    let entry = std::sync::Arc::clone(desc.entry());
    let part = CopyPart { first: request.first_cluster, most: request.max_clusters };
    let began = app.core().now();
    let copied = lvols.on_owner(&store, move |core, owned| async move {
        let target = owned.open_target(&core, &entry, request.mark_unreadable)?;
        let base = base.map(|base| owned.lvol(base)).transpose()?;
        owned.lvol(blob)?.copy_difference(base.as_ref(), &target, part).await
    });
    let copied = copied.await.map_err(|e| failed_with_errno(&e))?;
    drop(desc);
    let bytes = copied.copied * store.shared.cluster_blocks * u64::from(store.shared.block_size);
    let due = began.saturating_add(app.options().rebuild_limit.time_for(bytes));
    app.core().sleep(due.saturating_sub(app.core().now())).await;
    Ok(CopiedPart { next_cluster: copied.next, clusters: copied.clusters, copied_clusters: copied.copied })
}

async fn rebase(app: &App, request: Rebase) -> RpcResult<Rebased> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let blob = volume.blob();
    let parent = find_in_same_store(&lvols, &store, &request.parent_name)?;
    let done = lvols.on_owner(&store, move |_, owned| async move {
        let lvol = owned.lvol(blob)?;
        let former = lvol.info().parent;
        let _change = owned.shared.durability.change();
        let left = lvol.rebase(&owned.lvol(parent)?, request.max_clusters).await?;
        Ok((left, describe(&owned, &[Some(blob), Some(parent), former])))
    });
    let (left, changed) = done.await.map_err(|e| failed_with_errno(&e))?;
    apply_volumes(&lvols, &store, changed);
    Ok(Rebased { clusters_left: left })
}

async fn deduplicate(app: &App, request: Flatten) -> RpcResult<Flattened> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let blob = volume.blob();
    let part = CopyPart { first: request.first_cluster, most: request.max_clusters };
    let next = lvols.on_owner(&store, move |_, owned| async move { owned.lvol(blob)?.deduplicate(part).await });
    Ok(Flattened { next_cluster: next.await.map_err(|e| failed_with_errno(&e))? })
}

async fn get_shared(app: &App, request: LvolName) -> RpcResult<u64> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let blob = volume.blob();
    let shared = lvols.on_owner(&store, move |_, owned| async move { owned.lvol(blob)?.shared_clusters() });
    shared.await.map_err(|e| failed_with_errno(&e))
}

async fn flatten(app: &App, request: Flatten) -> RpcResult<Flattened> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let blob = volume.blob();
    let part = CopyPart { first: request.first_cluster, most: request.max_clusters };
    let done = lvols.on_owner(&store, move |_, owned| async move {
        let lvol = owned.lvol(blob)?;
        let former = lvol.info().parent;
        let _change = owned.shared.durability.change();
        let next = lvol.flatten(part).await?;
        Ok((next, describe(&owned, &[Some(blob), former])))
    });
    let (next, changed) = done.await.map_err(|e| failed_with_errno(&e))?;
    apply_volumes(&lvols, &store, changed);
    Ok(Flattened { next_cluster: next })
}

async fn abandon(app: &App, request: LvolName) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let blob = volume.blob();
    let abandoned = lvols.on_owner(&store, move |_, owned| async move {
        let _change = owned.shared.durability.change();
        owned.lvol(blob)?.abandon().await
    });
    abandoned.await.map_err(|e| failed_with_errno(&e))?;
    Ok(())
}

async fn prepare_delete(app: &App, request: Flatten) -> RpcResult<Flattened> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let blob = volume.blob();
    let part = CopyPart { first: request.first_cluster, most: request.max_clusters };
    let _running = store.begin(engine_rpc::lvol::Operation::Deleting);
    let next = lvols.on_owner(&store, move |_, owned| async move {
        let _change = owned.shared.durability.change();
        owned.lvol(blob)?.prepare_delete(part).await
    });
    Ok(Flattened { next_cluster: next.await.map_err(|e| failed_with_errno(&e))? })
}
