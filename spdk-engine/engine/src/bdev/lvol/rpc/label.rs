//! `addax_lvol_set_label` and `addax_lvol_get_label`: a text that is stored in the metadata of an lvol.
//!
//! The label takes no cluster, is replaced atomically, and is durable when the call returns. The data plane does not interpret it.
//! An lvol without a label has the empty one.

use engine_app::App;
use engine_app::rpc::params::decode_failed;
use engine_app::rpc::{Methods, RpcResult};
use engine_rpc::lvol::{LvolName, SetLabel};
use engine_rpc::method;

use super::{failed_with_errno, find_volume};
use crate::bdev::lvol::stores::Lvols;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_lvol_get_label, decode_failed, get);
    m.serve(method::addax_lvol_set_label, decode_failed, set);
}

async fn get(app: &App, request: LvolName) -> RpcResult<String> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &request.lvol_name)?;
    let blob = volume.blob();
    let label = lvols.on_owner(&store, move |_, owned| async move { Ok(owned.lvol(blob)?.label()) });
    Ok(String::from_utf8_lossy(&label.await.map_err(|e| failed_with_errno(&e))?).into_owned())
}

async fn set(app: &App, SetLabel { lvol_name, label }: SetLabel) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, &lvol_name)?;
    let blob = volume.blob();
    let set =
        lvols.on_owner(&store, move |_, owned| async move { owned.lvol(blob)?.set_label(label.as_bytes()).await });
    set.await.map_err(|e| failed_with_errno(&e))?;
    Ok(())
}
