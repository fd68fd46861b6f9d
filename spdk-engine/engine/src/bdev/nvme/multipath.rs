//! Multipath RPC methods: list the paths of a bdev, set its policy and set its preferred path.

use std::num::NonZeroU32;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};

use super::ctrl::Controllers;
use super::device::NvmeBdev;
use super::policy::{Mode, Policy, Rank, Selector};
use super::router::PathReport;
use crate::app::App;
use crate::rpc::params::{decode, decode_failed};
use crate::rpc::{Methods, RpcError, RpcResult, When};

const SET_POLICY: &str = "bdev_nvme_set_multipath_policy";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    name: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetPolicy {
    name: String,
    policy: Mode,
    selector: Option<Selector>,
    rr_min_io: Option<NonZeroU32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Prefer {
    name: String,
    cntlid: u16,
}

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add(
        "bdev_nvme_get_io_paths",
        When::Runtime,
        |app, p| async move { paths(&app, decode(p, decode_failed)?).await },
    );
    m.add(SET_POLICY, When::Runtime, |app, p| async move { set_policy(&app, decode(p, decode_failed)?) });
    m.add(
        "bdev_nvme_set_preferred_path",
        When::Runtime,
        |app, p| async move { prefer(&app, decode(p, decode_failed)?) },
    );
}

/// Returns the RPC calls that restore non-default multipath policies.
pub fn saved(table: &Controllers) -> Vec<(String, Value)> {
    let usual = table.options.borrow().multipath_opts.unwrap_or_default();
    let call = |device: &Arc<NvmeBdev>| {
        let policy = Some(device.routes().get().policy).filter(|policy| *policy != usual)?;
        Some((
            SET_POLICY.to_owned(),
            add_policy_fields(json!({ "name": device.name(), "policy": policy.policy }), policy),
        ))
    };
    devices(table).iter().filter_map(call).collect()
}

/// Adds `selector` and `rr_min_io` to `object` where they apply to the policy.
pub fn add_policy_fields(mut object: Value, policy: Policy) -> Value {
    if policy.policy == Mode::ActiveActive {
        object["selector"] = json!(policy.selector);
        if policy.selector == Selector::RoundRobin {
            object["rr_min_io"] = json!(policy.min_io.max(1));
        }
    }
    object
}

/// Returns all NVMe bdevs, sorted by name and without duplicates.
fn devices(table: &Controllers) -> Vec<Arc<NvmeBdev>> {
    let mut all: Vec<_> = table.all().iter().flat_map(|ctrl| ctrl.bdevs.borrow().clone().into_values()).collect();
    all.sort_by(|one, other| one.name().cmp(other.name()));
    all.dedup_by(|one, other| Arc::ptr_eq(one, other));
    all
}

fn device(app: &App, name: &str) -> Result<Arc<NvmeBdev>, RpcError> {
    let name = app.registry().find(name).ok_or_else(|| RpcError::errno(libc::ENODEV))?.bdev.info().name;
    let found = devices(&Controllers::of(app.core())).into_iter().find(|device| device.name() == name);
    found.ok_or_else(|| RpcError::errno(libc::ENODEV))
}

fn set_policy(app: &App, SetPolicy { name, policy, selector, rr_min_io }: SetPolicy) -> RpcResult {
    if policy == Mode::ActivePassive && selector == Some(Selector::QueueDepth) {
        return Err(RpcError::invalid_params("selector queue_depth: it needs the policy active_active"));
    }
    let policy =
        Policy { policy, selector: selector.unwrap_or_default(), min_io: rr_min_io.map_or(0, NonZeroU32::get) };
    device(app, &name)?.routes().change(app.core(), |routes| routes.policy = policy);
    Ok(json!(true))
}

fn prefer(app: &App, Prefer { name, cntlid }: Prefer) -> RpcResult {
    let device = device(app, &name)?;
    let index = device.routes().get().list.iter().position(|route| route.shared.cntlid() == cntlid);
    let index = index.ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    device.routes().change(app.core(), |routes| routes.list[..=index].rotate_right(1));
    Ok(json!(true))
}

async fn paths(app: &App, Get { name }: Get) -> RpcResult {
    let core = app.core();
    let mut devices = devices(&Controllers::of(core));
    devices.retain(|device| name.as_ref().is_none_or(|name| name == device.name()));
    let mut groups = Vec::new();
    for peer in core.peers().iter() {
        let devices = devices.clone();
        let describe = move |core: &_| {
            let of = |device: &Arc<NvmeBdev>| {
                device.routes().describe(core).iter().map(|path| path_json(device.name(), path)).collect::<Vec<_>>()
            };
            devices.iter().flat_map(of).collect::<Vec<_>>()
        };
        if let Some(paths) = core.call(peer.id, describe).await.filter(|paths| !paths.is_empty()) {
            groups.push(json!({ "thread": format!("reactor_{}", peer.id.0), "io_paths": paths }));
        }
    }
    Ok(json!({ "poll_groups": groups }))
}

fn path_json(bdev_name: &str, PathReport { route, connected, current }: &PathReport) -> Value {
    let trid = route.shared.facts().remove("trid").unwrap_or_default();
    let transport =
        json!({ "trtype": "TCP", "traddr": trid["traddr"], "trsvcid": trid["trsvcid"], "adrfam": trid["adrfam"] });
    json!({ "bdev_name": bdev_name, "cntlid": route.shared.cntlid(), "current": current, "connected": connected,
        "accessible": route.rank() != Rank::Unusable, "transport": transport })
}
