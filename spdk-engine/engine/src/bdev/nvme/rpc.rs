//! `bdev_nvme_*` methods and the saved configuration of the initiator.

use std::net::{IpAddr, SocketAddr};

use engine_app::App;
use engine_app::rpc::params::{decode, decode_failed};
use engine_app::rpc::{Methods, RpcError, RpcResult, When};
use engine_rpc::method;
use nvme_initiator::ControllerParams;
use nvme_wire::Nqn;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::ctrl::{Controllers, Ctrl, CtrlState, Plan};
use super::options::{Attach, Options};
use super::task::Retries;

/// I/O queue size, the same as SPDK's initiator requests.
const QUEUE_ENTRIES: u16 = 128;
/// Maximum number of I/O queues that can be requested.
const IO_QUEUES_MAX: u32 = 65536;
/// Maximum length of an NQN in bytes.
const NQN_BYTES_MAX: usize = 223;

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add(method::bdev_nvme_set_options.name, When::Always, |app, p| async move { set_options(&app, p) });
    m.add(method::bdev_nvme_attach_controller.name, When::Runtime, |app, p| async move { attach(&app, p).await });
    m.add(method::bdev_nvme_get_controllers.name, When::Runtime, |app, p| async move { get_controllers(&app, p) });
    m.add(method::bdev_nvme_detach_controller.name, When::Runtime, |app, p| async move { detach(&app, p).await });
    m.add(method::bdev_nvme_reset_controller.name, When::Runtime, |app, p| async move { reset(&app, p).await });
    m.add_config("bdev", |app| {
        let table = Controllers::of(app.core());
        let options = serde_json::to_value(&*table.options.borrow()).unwrap_or_default();
        let mut entries = vec![("bdev_nvme_set_options".to_owned(), options)];
        for ctrl in table.all().iter().filter(|ctrl| ctrl.is_attached()) {
            let params = ctrl.params.keys.add_key_names(ctrl.attach.to_config(ctrl.timeouts));
            entries.push(("bdev_nvme_attach_controller".to_owned(), params));
        }
        entries
    });
}

fn set_options(app: &App, params: Option<Value>) -> RpcResult {
    let table = Controllers::of(app.core());
    let change = params.unwrap_or_else(|| json!({}));
    let options = table.options.borrow().changed(&change)?;
    if !options.is_valid() {
        return Err(RpcError::errno(libc::EINVAL));
    }
    if !table.by_name.borrow().is_empty() {
        return Err(RpcError::new(-1, "RPC not permitted with nvme controllers already attached"));
    }
    *table.options.borrow_mut() = options;
    Ok(json!(true))
}

fn invalid(message: String) -> RpcError {
    RpcError::new(-i64::from(libc::EINVAL), message)
}

/// Validates the transport type. Only TCP is supported.
fn check_transport(trtype: &str) -> Result<(), RpcError> {
    if trtype.eq_ignore_ascii_case("tcp") {
        return Ok(());
    }
    if ["rdma", "fc", "pcie", "vfiouser"].iter().any(|known| trtype.eq_ignore_ascii_case(known)) {
        return Err(RpcError::errno(libc::ENODEV));
    }
    Err(invalid(format!("Failed to parse trtype: {trtype}")))
}

fn parse_ip(field: &str, text: &str) -> Result<IpAddr, RpcError> {
    text.parse().map_err(|_| invalid(format!("{field} {text}: an IP address is allowed")))
}

fn parse_port(field: &str, text: Option<&str>) -> Result<u16, RpcError> {
    let text = text.unwrap_or_default();
    let port = text.parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| invalid(format!("{field} {text:?}: a port from 1 to 65535 is allowed")))
}

fn address(request: &Attach) -> Result<SocketAddr, RpcError> {
    check_transport(&request.trtype)?;
    let ip = parse_ip("traddr", &request.traddr)?;
    if let Some(adrfam) = &request.adrfam {
        let right = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
        if !adrfam.eq_ignore_ascii_case(right) {
            return Err(invalid(format!("Failed to parse adrfam: {adrfam}")));
        }
    }
    Ok(SocketAddr::new(ip, parse_port("trsvcid", request.trsvcid.as_deref())?))
}

fn source(request: &Attach) -> Result<Option<SocketAddr>, RpcError> {
    let Some(hostaddr) = &request.hostaddr else { return Ok(None) };
    let port = match request.hostsvcid.as_deref() {
        None => 0,
        some => parse_port("hostsvcid", some)?,
    };
    Ok(Some(SocketAddr::new(parse_ip("hostaddr", hostaddr)?, port)))
}

/// Validates a host or subsystem NQN. As in SPDK, only the length is checked.
fn check_nqn(field: &str, nqn: &str) -> Result<(), RpcError> {
    if nqn.is_empty() || nqn.len() > NQN_BYTES_MAX {
        return Err(invalid(format!("{field} {nqn:?}: 1 to {NQN_BYTES_MAX} bytes are allowed")));
    }
    Ok(())
}

/// Validates an attach request.
fn plan(app: &App, request: Attach) -> Result<Plan, RpcError> {
    if request.name.is_empty() {
        return Err(invalid("name \"\": at least one character is needed".to_owned()));
    }
    let table = Controllers::of(app.core());
    let options: Options = table.options.borrow().clone();
    let address = address(&request)?;
    let from = source(&request)?;
    let subnqn = request.subnqn.clone().unwrap_or_default();
    check_nqn("subnqn", &subnqn)?;
    let hostnqn = request.hostnqn.clone().unwrap_or_else(|| Nqn::from_uuid(app.instance()).as_str().to_owned());
    check_nqn("hostnqn", &hostnqn)?;
    if !(1..=IO_QUEUES_MAX).contains(&request.num_io_queues) {
        return Err(invalid(format!("num_io_queues {}: 1 to {IO_QUEUES_MAX} is allowed", request.num_io_queues)));
    }
    let timeouts = request.timeouts(&options)?;
    // Derive a distinct host ID for each host NQN and each process, so that targets treat them as different hosts.
    let hostid = Uuid::new_v5(&app.instance(), hostnqn.as_bytes()).into_bytes();
    let params = ControllerParams {
        keys: super::keys::of_attach(app, &request, &options, (&hostnqn, &subnqn))?,
        address,
        from,
        subnqn,
        hostnqn,
        hostid,
        header_digest: request.hdgst,
        data_digest: request.ddgst,
        keep_alive_ms: options.keep_alive_timeout_ms,
        disable_sq_flow_control: request.disable_sq_flow_control,
        io_queues: request.num_io_queues,
        queue_entries: QUEUE_ENTRIES,
        socket_ns: options.socket_ns(),
        connect_ns: request.fabrics_connect_timeout_us.max(1).saturating_mul(1000),
        admin_ns: options.admin_ns(),
        io_ns: options.io_ns(),
    };
    let retries = if request.addax_no_replay { Retries::Limited(0) } else { options.retries() };
    Ok(Plan { attach: request, params, timeouts, retries })
}

async fn attach(app: &App, params: Option<Value>) -> RpcResult {
    let plan = plan(app, decode(params, decode_failed)?)?;
    let name = plan.attach.name.clone();
    if Controllers::of(app.core()).named(&name).is_some() {
        let message = format!("A controller named {name} already exists, and Addax does not support a second path");
        return Err(RpcError::new(-i64::from(libc::EALREADY), message));
    }
    let ctrl = Ctrl::attach(app, plan).await.map_err(|error| {
        tracing::error!(controller = name, %error, "cannot attach the NVMe controller");
        RpcError::errno(libc::EIO)
    })?;
    // Without replay the bdevs are not examined automatically, so there is no need to wait for examination.
    if !ctrl.attach.addax_no_replay {
        engine_app::examine::settled(app).await;
    }
    Ok(json!(ctrl.device_names()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    name: Option<String>,
}

fn get_controllers(app: &App, params: Option<Value>) -> RpcResult {
    let request: Get = decode(params, decode_failed)?;
    let table = Controllers::of(app.core());
    let wanted = match &request.name {
        Some(name) => vec![table.named(name).ok_or_else(|| invalid(format!("Controller {name} does not exist")))?],
        None => table.all(),
    };
    Ok(wanted.iter().map(|ctrl| json!({ "name": ctrl.shared.name, "ctrlrs": [describe(ctrl)] })).collect())
}

fn describe(ctrl: &Ctrl) -> Value {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    json!({
        "state": ctrl.state().word(),
        "trid": ctrl.trid(),
        "cntlid": ctrl.cntlid().unwrap_or_default(),
        "host": {
            "nqn": ctrl.params.hostnqn,
            "addr": text(&ctrl.attach.hostaddr),
            "svcid": text(&ctrl.attach.hostsvcid),
            "no_shn_notification": false,
        },
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Detach {
    name: String,
    trtype: Option<String>,
    traddr: Option<String>,
    adrfam: Option<String>,
    trsvcid: Option<String>,
    subnqn: Option<String>,
    hostaddr: Option<String>,
    hostsvcid: Option<String>,
}

impl Detach {
    /// Whether all fields that are set match the controller.
    fn names(&self, ctrl: &Ctrl) -> bool {
        let trid = ctrl.trid();
        let same = |given: &Option<String>, has: &str| given.as_ref().is_none_or(|g| g.eq_ignore_ascii_case(has));
        let member = |name: &str| trid[name].as_str().unwrap_or_default().to_owned();
        same(&self.trtype, "TCP")
            && same(&self.adrfam, &member("adrfam"))
            && same(&self.traddr, &member("traddr"))
            && same(&self.trsvcid, &member("trsvcid"))
            && self.subnqn.as_ref().is_none_or(|n| *n == ctrl.params.subnqn)
            && same(&self.hostaddr, ctrl.attach.hostaddr.as_deref().unwrap_or_default())
            && same(&self.hostsvcid, ctrl.attach.hostsvcid.as_deref().unwrap_or_default())
    }
}

async fn detach(app: &App, params: Option<Value>) -> RpcResult {
    let request: Detach = decode(params, decode_failed)?;
    let ctrl = Controllers::of(app.core()).named(&request.name).filter(|ctrl| ctrl.state() != CtrlState::Deleting);
    let ctrl = ctrl.ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    if !request.names(&ctrl) {
        return Err(RpcError::errno(libc::ENXIO));
    }
    ctrl.detach().await;
    Ok(json!(true))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reset {
    name: String,
    cntlid: Option<u16>,
}

async fn reset(app: &App, params: Option<Value>) -> RpcResult {
    let request: Reset = decode(params, decode_failed)?;
    let is_meant = |ctrl: &Ctrl| request.cntlid.is_none_or(|id| ctrl.cntlid() == Some(id));
    let ctrl = Controllers::of(app.core()).named(&request.name).filter(|ctrl| is_meant(ctrl));
    let ctrl = ctrl.ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    if ctrl.reset().await { Ok(json!(true)) } else { Err(RpcError::errno(libc::EIO)) }
}
