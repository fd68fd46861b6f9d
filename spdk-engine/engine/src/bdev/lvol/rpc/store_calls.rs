//! RPC methods that create and grow lvstores, and that delete their damaged lvols.

use engine_app::App;
use engine_app::rpc::params::{decode, decode_failed};
use engine_app::rpc::{Methods, RpcError, RpcResult, When};
use engine_rpc::lvol::{DeleteDamaged, LvstoreName, Operation};
use engine_rpc::lvstore::{CreateLvstore, StoreClear};
use engine_rpc::method;
use lvol_core::ClearMethod;
use lvol_core::entry::SUBCLUSTERS;
use serde_json::json;
use uuid::Uuid;

use super::{check_name, failed, failed_with_errno, find_store, late};
use crate::bdev::lvol::owner::Open;
use crate::bdev::lvol::stores::{Lvols, OpenError};

/// Default cluster size in bytes.
const CLUSTER_BYTES: u32 = 4 << 20;
/// Default number of metadata pages per cluster, in percent.
const MD_RATIO: u32 = 100;
/// Default length of the journal in metadata pages.
const JOURNAL_PAGES: u32 = 16;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::bdev_lvol_create_lvstore, decode_failed, create);
    m.add(method::bdev_lvol_grow_lvstore.name, When::Runtime, |app, p| async move {
        grow(&app, decode(p, decode_failed)?, false).await.map(|()| json!(true))
    });
    m.serve(method::addax_lvol_grow_lvstore_to_limit, decode_failed, async |app, name| grow(app, name, true).await);
    m.serve(method::addax_lvol_delete_damaged, decode_failed, delete_damaged);
}

fn or_default(value: u32, default: u32) -> u32 {
    if value == 0 { default } else { value }
}

async fn create(app: &App, request: CreateLvstore) -> RpcResult<Uuid> {
    if request.addax_redundant == Some(false) {
        let message = "addax_redundant is false, but only the redundant format is supported; omit the parameter";
        return Err(RpcError::new(-i64::from(libc::EINVAL), message));
    }
    let page = request.md_page_size;
    check_name(&request.lvs_name).map_err(RpcError::errno)?;
    if page != 0 && !(page.is_power_of_two() && (4096..=65536).contains(&page)) {
        return Err(RpcError::errno(libc::EINVAL));
    }
    let entry = app.registry().find(&request.bdev_name).ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    let info = entry.bdev.info();
    if app.registry().claim(&info.name).is_some() {
        return Err(RpcError::errno(libc::EPERM));
    }
    let cluster_size = or_default(request.cluster_sz, CLUSTER_BYTES);
    let unit = info.block_size.saturating_mul(SUBCLUSTERS);
    if !cluster_size.is_multiple_of(unit) {
        let message =
            format!("Invalid argument: cluster_sz is {cluster_size}; it must be a multiple of {unit} on this bdev");
        return Err(RpcError::new(-i64::from(libc::EINVAL), message));
    }
    let lvols = Lvols::of(app);
    let _reserved = lvols.reserve(&request.lvs_name).map_err(|e| RpcError::errno(e.errno()))?;
    let options = lvol_core::FormatOptions {
        name: request.lvs_name,
        uuid: Uuid::new_v4(),
        cluster_size,
        clear_method: match request.clear_method {
            StoreClear::Unmap => ClearMethod::Unmap,
            StoreClear::WriteZeroes => ClearMethod::WriteZeroes,
            StoreClear::None => ClearMethod::None,
        },
        md_pages_per_cluster_ratio: or_default(request.num_md_pages_per_cluster_ratio, MD_RATIO),
        md_page_size: page,
        max_size: request.addax_max_size,
        journal_pages: or_default(request.addax_journal_pages, JOURNAL_PAGES),
    };
    match lvols.open(&entry, Open::Format(options)).await {
        Ok(store) => Ok(store.shared.uuid),
        Err(OpenError::Device(error)) => Err(error.into()),
        Err(error) => {
            tracing::warn!(%error, "cannot create the lvstore");
            Err(late(error.errno()))
        }
    }
}

async fn grow(app: &App, request: LvstoreName, to_limit: bool) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, request.uuid.as_deref(), request.lvs_name.as_deref())?;
    let _running = store.begin(Operation::Growing);
    let grown = lvols.on_owner(&store, move |_, owned| async move {
        if to_limit { owned.store.grow_to_limit().await } else { owned.store.grow().await }
    });
    grown.await.map_err(|e| if to_limit { failed_with_errno(&e) } else { failed(&e) })
}

async fn delete_damaged(app: &App, request: DeleteDamaged) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, Some(&request.uuid.to_string()), None)?;
    let _running = store.begin(Operation::Deleting);
    let deleted = lvols.on_owner(&store, move |_, owned| async move {
        let _change = owned.shared.durability.change();
        owned.store.delete_damaged(lvol_core::BlobId(request.blob_id)).await
    });
    deleted.await.map_err(|error| failed_with_errno(&error))?;
    Ok(())
}
