//! Addax extensions that manage the checksums of an lvstore (ADR 80). [`engine_rpc::checksums`] describes them.

use engine_app::App;
use engine_app::rpc::params::decode_failed;
use engine_app::rpc::{Methods, RpcError, RpcResult};
use engine_rpc::checksums::{EnableChecksums, SetChecksums, VERIFY_BYTES_MAX, Verified, Verify};
use engine_rpc::method;
use lvol_core::checksums::Pass;
use lvol_core::{Error, Lvol};
use uuid::Uuid;

use super::{failed_with_errno, find_store, find_volume};
use crate::bdev::lvol::stores::Lvols;

/// Registers the RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_lvol_enable_checksums, decode_failed, enable);
    m.serve(method::addax_lvol_set_checksums, decode_failed, set);
    m.serve(method::addax_lvol_verify, decode_failed, verify);
}

async fn enable(app: &App, EnableChecksums { lvs_name }: EnableChecksums) -> RpcResult<()> {
    let lvols = Lvols::of(app);
    let store = find_store(&lvols, None, Some(&lvs_name)).or_else(|_| find_store(&lvols, Some(&lvs_name), None))?;
    let enabled = lvols.on_owner(&store, |_, owned| async move { owned.store.enable_checksums(Uuid::new_v4()).await });
    enabled.await.map_err(|error| RpcError::new(-i64::from(error.errno()), error.to_string()))?;
    Ok(())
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

async fn set(app: &App, SetChecksums { name, enabled }: SetChecksums) -> RpcResult<()> {
    on_lvol(app, &name, async move |lvol| lvol.set_checksums(enabled).await).await?;
    Ok(())
}

async fn verify(app: &App, Verify { name, offset, length, pass }: Verify) -> RpcResult<Verified> {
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
    Ok(Verified { next_offset, read_bytes, failed_blocks, unknown_blocks })
}
