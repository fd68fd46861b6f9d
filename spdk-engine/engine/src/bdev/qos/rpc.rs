//! SPDK's `bdev_set_qos_limit`, and `addax_set_qos`, which sets all [`Limits`] in one call without rounding.

use engine_rpc::bdev::SetQos;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Limits;
use crate::app::App;
use crate::rpc::params::{decode, decode_failed};
use crate::rpc::{Methods, RpcError, RpcResult, When};

/// SPDK rounds I/Os per second up to a multiple of this.
const IOS_STEP: u64 = 1000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    name: String,
    rw_ios_per_sec: Option<u64>,
    rw_mbytes_per_sec: Option<u64>,
    r_mbytes_per_sec: Option<u64>,
    w_mbytes_per_sec: Option<u64>,
}

/// Returns the limits that SPDK supports, as JSON.
#[must_use]
pub fn spdk_limits(limits: Limits) -> Value {
    json!({ "rw_ios_per_sec": limits.rw_ios_per_sec, "rw_mbytes_per_sec": limits.rw_mbytes_per_sec,
        "r_mbytes_per_sec": limits.r_mbytes_per_sec, "w_mbytes_per_sec": limits.w_mbytes_per_sec })
}

/// Returns the RPC call that restores the limits, using SPDK's method if it can express them.
fn saved(limits: Limits, name: &str) -> (String, Value) {
    if [limits.r_ios_per_sec, limits.w_ios_per_sec, limits.burst_ms, limits.rw_ios_per_sec % IOS_STEP] != [0; 4] {
        return ("addax_set_qos".to_owned(), json!(SetQos { name: name.to_owned(), limits }));
    }
    let mut params = spdk_limits(limits);
    params["name"] = json!(name);
    ("bdev_set_qos_limit".to_owned(), params)
}

/// Registers this module's RPC methods. Call it after registering all modules that create or discover bdevs, because
/// limits must be replayed after those.
pub fn register(m: &mut Methods) {
    m.add("bdev_set_qos_limit", When::Runtime, |app, params| async move {
        let new: Change = decode(params, decode_failed)?;
        if [new.rw_ios_per_sec, new.rw_mbytes_per_sec, new.r_mbytes_per_sec, new.w_mbytes_per_sec] == [None; 4] {
            return Err(RpcError::new((-libc::EINVAL).into(), "No rate limits specified"));
        }
        let rounded = new.rw_ios_per_sec.map(|ios| ios.div_ceil(IOS_STEP).saturating_mul(IOS_STEP));
        set(&app, &new.name, |old| Limits {
            rw_ios_per_sec: rounded.unwrap_or(old.rw_ios_per_sec),
            rw_mbytes_per_sec: new.rw_mbytes_per_sec.unwrap_or(old.rw_mbytes_per_sec),
            r_mbytes_per_sec: new.r_mbytes_per_sec.unwrap_or(old.r_mbytes_per_sec),
            w_mbytes_per_sec: new.w_mbytes_per_sec.unwrap_or(old.w_mbytes_per_sec),
            ..old
        })
    });
    m.add("addax_set_qos", When::Runtime, |app, params| async move {
        let SetQos { name, limits } = decode(params, decode_failed)?;
        set(&app, &name, |_| limits)
    });
    m.add_config("bdev", |app| {
        let limited = app.registry().list().into_iter().filter(|entry| entry.qos.limits() != Limits::default());
        limited.map(|entry| saved(entry.qos.limits(), &entry.bdev.info().name)).collect()
    });
}

fn set(app: &App, name: &str, change: impl FnOnce(Limits) -> Limits) -> RpcResult {
    let qos = &app.registry().find(name).ok_or_else(|| RpcError::errno(libc::ENODEV))?.qos;
    qos.set(change(qos.limits()), app.core().now());
    Ok(json!(true))
}
