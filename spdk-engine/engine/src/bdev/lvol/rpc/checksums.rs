//! Addax extensions that manage the checksums of an lvstore (ADR 80). [`engine_rpc::checksums`] describes them.

use engine_app::App;
use engine_app::rpc::params::{decode, decode_failed};
use engine_app::rpc::{Methods, RpcError, RpcResult, When};
use engine_rpc::checksums::{EnableChecksums, SetChecksums, VERIFY_BYTES_MAX, Verified, Verify};
use lvol_core::checksums::Pass;
use lvol_core::{Error, Lvol};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{failed_with_errno, find_store, find_volume};
use crate::bdev::lvol::stores::Lvols;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.add("addax_lvol_enable_checksums", When::Runtime, |app, p| async move { enable(&app, p).await });
    m.add("addax_lvol_set_checksums", When::Runtime, |app, p| async move { set(&app, p).await });
    m.add("addax_lvol_verify", When::Runtime, |app, p| async move { verify(&app, p).await });
}

async fn enable(app: &App, params: Option<Value>) -> RpcResult {
    let EnableChecksums { lvs_name } = decode(params, decode_failed)?;
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, None, Some(&lvs_name)).or_else(|_| find_store(&lvols, Some(&lvs_name), None))?;
    let enabled = lvols.on_owner(&store, |_, owned| async move { owned.store.enable_checksums(Uuid::new_v4()).await });
    enabled.await.map_err(|error| RpcError::new(-i64::from(error.errno()), error.to_string()))?;
    Ok(json!(true))
}

async fn on_lvol<T: Send + 'static>(
    app: &App,
    name: &str,
    operation: impl AsyncFnOnce(Lvol) -> Result<T, Error> + Send + 'static,
) -> Result<T, RpcError> {
    let lvols = Lvols::of(app);
    let (store, volume) = find_volume(&lvols, name)?;
    let blob = volume.blob();
    let done = lvols.on_owner(&store, move |_, owned| async move { operation(owned.lvol(blob)?).await });
    done.await.map_err(|error| failed_with_errno(&error))
}

async fn set(app: &App, params: Option<Value>) -> RpcResult {
    let SetChecksums { name, enabled } = decode(params, decode_failed)?;
    on_lvol(app, &name, async move |lvol| lvol.set_checksums(enabled).await).await?;
    Ok(json!(true))
}

async fn verify(app: &App, params: Option<Value>) -> RpcResult {
    let Verify { name, offset, length, pass } = decode(params, decode_failed)?;
    if length > VERIFY_BYTES_MAX {
        return Err(RpcError::invalid_params(format!("length is {length}; at most {VERIFY_BYTES_MAX} is allowed")));
    }
    let pass = match pass {
        engine_rpc::checksums::Pass::Verify => Pass::Verify,
        engine_rpc::checksums::Pass::VerifyAndCompute => Pass::VerifyAndCompute,
        engine_rpc::checksums::Pass::Compute => Pass::Compute,
    };
    let lvol_core::checksums::Verified { next_offset, read_bytes, failed_blocks, unknown_blocks } =
        on_lvol(app, &name, async move |lvol| lvol.verify(offset, length, pass).await).await?;
    Ok(json!(Verified { next_offset, read_bytes, failed_blocks, unknown_blocks }))
}
