//! Parameter decoding, as strict as SPDK's, with each module's own error text.
//!
//! `serde`'s `deny_unknown_fields` on the parameter struct makes a call strict. [`decode_relaxed`] is for the few
//! methods that SPDK decodes leniently, whose structs omit that attribute. The JSON reader of [`super::server`] makes
//! duplicate fields fail.

pub use engine_rpc::request::whole;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::RpcError;

/// The error for methods of bdev modules.
#[must_use]
pub fn decode_failed() -> RpcError {
    RpcError::internal("spdk_json_decode_object failed")
}

/// The error for methods of the target.
#[must_use]
pub fn invalid_parameters() -> RpcError {
    RpcError::invalid_params("Invalid parameters")
}

/// The error for an option of SPDK that this engine lacks, and that would change the result of the call.
#[must_use]
pub fn unsupported(option: &str, value: &Value) -> RpcError {
    RpcError::invalid_params(format!("{option} {value}: Addax does not support this option; omit it, or use SPDK"))
}

/// Decodes parameters. Absent parameters count as an empty object. On failure, logs the reason and returns the fixed
/// error from `error`.
pub fn decode<T: DeserializeOwned>(params: Option<Value>, error: fn() -> RpcError) -> Result<T, RpcError> {
    let value = params.unwrap_or_else(|| Value::Object(serde_json::Map::new()));
    if !value.is_object() {
        return Err(error());
    }
    serde_json::from_value(value).map_err(|reason| {
        tracing::warn!(%reason, "invalid RPC parameters");
        error()
    })
}

/// Like [`decode`], for structs that allow unknown fields. The separate name documents this at the call site.
pub fn decode_relaxed<T: DeserializeOwned>(params: Option<Value>, error: fn() -> RpcError) -> Result<T, RpcError> {
    decode(params, error)
}

/// Rejects any parameters.
pub fn none(params: Option<&Value>, method: &str) -> Result<(), RpcError> {
    match params {
        None => Ok(()),
        Some(_) => Err(RpcError::invalid_params(format!("{method} requires no parameters"))),
    }
}
