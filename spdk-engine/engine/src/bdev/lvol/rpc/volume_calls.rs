//! RPC methods that create, delete, rename and resize volumes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use engine_app::App;
use engine_app::rpc::params::decode_failed;
use engine_app::rpc::{Methods, RpcError, RpcResult};
use engine_bdev::awaited;
use engine_reactor::wait::Waiters;
use engine_rpc::lvol::{CreateClone, CreateLvol, CreateSnapshot, LvolClear, Preallocate, Rename, Resize, SetDropRank};
use engine_rpc::method;
use engine_rpc::request::Name;
use lvol_core::{BlobId, ClearMethod, Error};
use uuid::Uuid;

use super::{check_name, failed, failed_with_errno, find_store, find_volume, late};
use crate::bdev::lvol::drops;
use crate::bdev::lvol::owner::{NewVolume, Owned};
use crate::bdev::lvol::stores::{LvolStore, Lvols, Volume};

const MIB: u64 = 1 << 20;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::bdev_lvol_create, decode_failed, create);
    m.serve(method::bdev_lvol_snapshot, decode_failed, snapshot);
    m.serve(method::bdev_lvol_clone, decode_failed, clone);
    m.serve(method::bdev_lvol_rename, decode_failed, async |app, names| rename(app, names, false).await);
    m.serve(method::addax_lvol_rename_snapshot, decode_failed, async |app, names| rename(app, names, true).await);
    m.serve(method::bdev_lvol_resize, decode_failed, resize);
    m.serve(method::bdev_lvol_delete, decode_failed, delete);
    m.serve(method::addax_lvol_preallocate, decode_failed, preallocate);
    m.serve(method::addax_lvol_set_drop_rank, decode_failed, set_drop_rank);
}

async fn set_drop_rank(app: &App, SetDropRank { lvol_name, rank }: SetDropRank) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &lvol_name)?;
    let blob = volume.blob();
    let set = lvols.on_owner(&store, move |core, owned| async move {
        let lvol = owned.lvol(blob)?;
        if lvol.info().is_dropped {
            return Err(Error::NotFound(lvol_name));
        }
        drops::between(&core, &owned, async || lvol.set_drop_rank(rank).await).await
    });
    set.await.map_err(|e| failed_with_errno(&e))
}

/// Writes zeroes to the first bytes of a volume that has no clusters yet. Thick provisioning only reserves clusters,
/// whereas these writes also allocate the blocks of a sparse file or a thin device under the lvstore.
async fn preallocate(app: &App, Preallocate { name, bytes }: Preallocate) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &name)?;
    let blob = volume.blob();
    let written = lvols.on_owner(&store, move |_, owned| async move {
        let lvol = owned.lvol(blob)?;
        if lvol.info().allocated_clusters > 0 {
            return Err(Error::NotPermitted(format!("{name} holds data already")));
        }
        let _change = owned.shared.durability.change();
        let zeroes = vec![0; MIB as usize];
        for (offset, len) in awaited::pieces((0, bytes), MIB) {
            lvol.write(offset, &zeroes[..len as usize]).await?;
        }
        Ok(())
    });
    written.await.map_err(|e| failed_with_errno(&e))?;
    Ok(())
}

/// Converts MiB to bytes.
fn bytes_of(mib: u64) -> Result<u64, i32> {
    mib.checked_mul(MIB).ok_or(libc::ENOSPC)
}

/// Registers or updates the bdevs of the volumes that an operation created or changed, and returns the UUID of the
/// first. A volume that was just created always has one, which is also the name of its bdev.
pub(super) fn apply_volumes(lvols: &Lvols, store: &Rc<LvolStore>, volumes: Vec<NewVolume>) -> Uuid {
    let first = volumes.first().and_then(|new| new.report.info.uuid);
    for new in volumes {
        lvols.apply(store, new);
    }
    first.unwrap_or_default()
}

/// Describes those of the given volumes that still exist.
pub(super) fn describe(owned: &Owned, blobs: &[Option<BlobId>]) -> Vec<NewVolume> {
    let lvols = blobs.iter().flatten().filter_map(|blob| owned.store.lvol(*blob));
    lvols.map(|lvol| owned.describe(&lvol)).collect()
}

async fn create(app: &App, request: CreateLvol) -> RpcResult<Uuid> {
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, request.uuid.as_deref(), request.lvs_name.as_deref())?;
    check_name(&request.lvol_name).map_err(RpcError::errno)?;
    let options = lvol_core::CreateOptions {
        name: request.lvol_name,
        uuid: Uuid::new_v4(),
        size_bytes: bytes_of(request.size_in_mib).map_err(late)?,
        thin: request.thin_provision,
        clear_method: match request.clear_method {
            LvolClear::Default => ClearMethod::Default,
            LvolClear::None => ClearMethod::None,
            LvolClear::Unmap => ClearMethod::Unmap,
            LvolClear::WriteZeroes => ClearMethod::WriteZeroes,
        },
    };
    let made = lvols.on_owner(&store, |_, owned| async move {
        let lvol = owned.store.create(options).await?;
        Ok(vec![owned.describe(&lvol)])
    });
    match made.await {
        Ok(volumes) => Ok(apply_volumes(&lvols, &store, volumes)),
        Err(Error::Exists(_)) => Err(RpcError::errno(libc::EEXIST)),
        Err(error) => Err(failed(&error)),
    }
}

async fn snapshot(app: &App, request: CreateSnapshot) -> RpcResult<Uuid> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    check_name(&request.snapshot_name).map_err(late)?;
    let blob = volume.blob();
    let made = lvols.on_owner(&store, move |core, owned| async move {
        let lvol = owned.lvol(blob)?;
        let take =
            async || lvol.snapshot_with_rank(&request.snapshot_name, Uuid::new_v4(), request.addax_drop_rank).await;
        let snapshot = drops::between(&core, &owned, take).await?;
        Ok(describe(&owned, &[Some(snapshot.id()), Some(blob)]))
    });
    Ok(apply_volumes(&lvols, &store, made.await.map_err(|e| failed(&e))?))
}

async fn clone(app: &App, request: CreateClone) -> RpcResult<Uuid> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.snapshot_name)?;
    check_name(&request.clone_name).map_err(late)?;
    let blob = volume.blob();
    let made = lvols.on_owner(&store, move |_, owned| async move {
        let clone =
            owned.lvol(blob)?.clone_with_rank(&request.clone_name, Uuid::new_v4(), request.addax_drop_rank).await?;
        Ok(describe(&owned, &[Some(clone.id()), Some(blob)]))
    });
    Ok(apply_volumes(&lvols, &store, made.await.map_err(|e| failed(&e))?))
}

async fn rename(app: &App, request: Rename, snapshot: bool) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.old_name)?;
    let reject: fn(i32) -> RpcError = if snapshot { RpcError::errno } else { late };
    check_name(&request.new_name).map_err(reject)?;
    let alias = |lvol: &str| format!("{}/{lvol}", store.name());
    let from = alias(&volume.report().info.name);
    let to = alias(&request.new_name);
    if app.registry().find(&to).is_some() {
        return Err(reject(libc::EEXIST));
    }
    let blob = volume.blob();
    let renamed = lvols.on_owner(&store, move |_, owned| async move {
        let lvol = owned.lvol(blob)?;
        let name = &request.new_name;
        if snapshot {
            lvol.rename_snapshot(name).await?
        } else {
            lvol.rename(name).await?
        }
        Ok(describe(&owned, &[Some(blob)]))
    });
    let volumes = renamed.await.map_err(|e| if snapshot { failed_with_errno(&e) } else { failed(&e) })?;
    app.registry().rename_alias(&from, &to)?;
    apply_volumes(&lvols, &store, volumes);
    Ok(())
}

async fn resize(app: &App, request: Resize) -> RpcResult<()> {
    find_volume(&Lvols::of(app), &request.name)?;
    resize_serialized(app, &request.name, bytes_of(request.size_in_mib).map_err(late)?).await
}

/// bdev names of the volumes that are being resized.
#[derive(Default)]
struct Resizing {
    names: RefCell<BTreeSet<String>>,
    ended: Waiters,
}

/// Serializes the resizes of a volume, so that each one knows whether it shrinks the volume.
async fn resize_serialized(app: &App, name: &str, size_bytes: u64) -> RpcResult<()> {
    let name = app.registry().find(name).ok_or_else(|| RpcError::errno(libc::ENODEV))?.bdev.info().name;
    let resizing = app.module(Resizing::default);
    resizing.ended.until(|| !resizing.names.borrow().contains(&name)).await;
    resizing.names.borrow_mut().insert(name.clone());
    let outcome = resize_now(app, &name, size_bytes).await;
    resizing.names.borrow_mut().remove(&name);
    resizing.ended.wake();
    outcome
}

async fn resize_now(app: &App, name: &str, size_bytes: u64) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, name)?;
    let bdev = volume.bdev().ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    let clusters = size_bytes.div_ceil(store.shared.cluster_blocks * u64::from(store.shared.block_size));
    let shrinks = clusters < volume.report().info.num_clusters;
    if shrinks && app.registry().is_open(&bdev.name) {
        // SPDK returns the same error, but only after it has already shrunk the volume.
        return Err(late(libc::EBUSY));
    }
    let blob = volume.blob();
    let resized = lvols.on_owner(&store, move |core, owned| async move {
        let lvol = owned.lvol(blob)?;
        drops::between(&core, &owned, async || lvol.resize(size_bytes).await).await?;
        Ok(describe(&owned, &[Some(blob)]))
    });
    let volumes = resized.await.map_err(|e| failed(&e))?;
    apply_volumes(&lvols, &store, volumes);
    Ok(())
}

/// Looks up a volume by bdev name or, if it is degraded, by UUID or alias.
pub(super) fn find_any(lvols: &Lvols, name: &str) -> Option<(Rc<LvolStore>, Rc<Volume>)> {
    if let Some(found) = lvols.volume_named(name) {
        return Some(found);
    }
    let uuid = name.parse::<Uuid>().ok();
    let (of_store, of_lvol) = name.split_once('/').unwrap_or_default();
    lvols.stores().into_iter().find_map(|store| {
        let in_store = *of_store == *store.name();
        let wanted = |v: &Rc<Volume>| {
            let info = v.report().info;
            (uuid.is_some() && info.uuid == uuid) || (in_store && info.name == of_lvol)
        };
        store.volumes().into_iter().find(wanted).map(|volume| (store, volume))
    })
}

async fn delete(app: &App, request: Name) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_any(&lvols, &request.name).ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    let refused = |errno: i32| RpcError::internal(nix::errno::Errno::from_raw(errno).desc());
    if store.is_closing() {
        return Err(refused(libc::ENODEV));
    }
    let blob = volume.blob();
    let uuid = volume.report().info.uuid;
    // The volume can be dropped meanwhile, and another one can then get its blob ID.
    let find = move |owned: &Owned| {
        let found = owned.lvol(blob).ok().filter(|lvol| lvol.info().uuid == uuid);
        found.ok_or(Error::Unloaded)
    };
    let clones = lvols.on_owner(&store, move |_, owned| async move { Ok(find(&owned)?.info().clones.len()) });
    if clones.await.map_err(|e| refused(e.errno()))? > 1 {
        return Err(refused(libc::EPERM));
    }
    lvols.unregister(&volume).await;
    let _running = store.begin(engine_rpc::lvol::Operation::Deleting);
    let deleted = lvols.on_owner(&store, move |_, owned| async move {
        let lvol = find(&owned)?;
        let info = lvol.info();
        let _change = owned.shared.durability.change();
        lvol.delete().await?;
        owned.drops.count_step();
        let mut near: Vec<Option<BlobId>> = info.clones.iter().map(|id| Some(*id)).collect();
        near.push(info.parent);
        Ok(describe(&owned, &near))
    });
    match deleted.await {
        Ok(near) => {
            lvols.forget(&store, &volume);
            apply_volumes(&lvols, &store, near);
            Ok(())
        }
        Err(error) => {
            tracing::warn!(%error, "cannot delete the volume");
            lvols.register(&store, &volume);
            Err(refused(error.errno()))
        }
    }
}
