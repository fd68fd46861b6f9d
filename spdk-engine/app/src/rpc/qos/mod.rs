//! `addax_set_qos`, which sets all [`Limits`] of a bdev in one call.

#[cfg(test)]
mod tests;

use engine_bdev::qos::Limits;
use engine_rpc::bdev::SetQos;
use engine_rpc::method;
use serde_json::{Value, json};

use crate::rpc::params::decode_failed;
use crate::rpc::{Methods, RpcError};

/// Returns the limits that SPDK supports, as JSON.
#[must_use]
pub fn spdk_limits(limits: Limits) -> Value {
    json!({ "rw_ios_per_sec": limits.rw_ios_per_sec, "rw_mbytes_per_sec": limits.rw_mbytes_per_sec,
        "r_mbytes_per_sec": limits.r_mbytes_per_sec, "w_mbytes_per_sec": limits.w_mbytes_per_sec })
}

/// Registers this module's RPC methods. Call it after registering all modules that create or discover bdevs, because
/// limits must be replayed after those.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_set_qos, decode_failed, async |app, request| {
        let SetQos { name, limits } = request;
        let entry = app.registry().find(&name).ok_or_else(|| RpcError::errno(libc::ENODEV))?;
        entry.qos.set(limits, app.core().now());
        Ok(())
    });
    m.add_config("bdev", |app| {
        let limited = app.registry().list().into_iter().filter(|entry| entry.qos.limits() != Limits::default());
        let calls = limited.map(|entry| SetQos { name: entry.bdev.info().name, limits: entry.qos.limits() });
        calls.map(|call| ("addax_set_qos".to_owned(), json!(call))).collect()
    });
}
