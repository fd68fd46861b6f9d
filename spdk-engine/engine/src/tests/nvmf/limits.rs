//! Limits per host, per listener and for unauthenticated connections.

use nvme_wire::admin::{AdminCommand, GetLogPage, SetFeatures};
use nvme_wire::command::BlockRange;
use nvme_wire::fabrics::CNTLID_DYNAMIC;
use nvme_wire::features::{AsyncEvent, fid};
use nvme_wire::log::{id_table_entry, lid};
use nvme_wire::property::{Configuration, offset};
use nvme_wire::{DISCOVERY_NQN, IoCommand, Pdu, Sgl, Status};
use serde_json::json;

use super::engine::{Engine, SUBSYSTEM};
use super::host::{Controller, Queue};

const ONE: &str = "nqn.2026-11.io.addax:host:one";
const OTHER: &str = "nqn.2026-11.io.addax:host:other";

fn open_to_all() -> Engine {
    let engine = Engine::with_namespace();
    engine.ok("nvmf_subsystem_allow_any_host", json!({ "nqn": SUBSYSTEM, "allow_any_host": true }));
    engine
}

fn discovery(engine: &Engine, kato_ms: u32) -> Queue {
    let mut admin = Queue::open(engine.addr, false);
    assert_eq!(admin.connect_as(ONE, DISCOVERY_NQN, 0, CNTLID_DYNAMIC, kato_ms).status(), Status::SUCCESS);
    admin.set_property(offset::CC, Configuration::enabled().raw().into());
    admin
}

#[test]
fn only_authorized_connections_count_against_host_and_listener_limits() {
    let engine = open_to_all();
    let refused = engine.call("addax_nvmf_set_limits", json!({ "per_host": 3 })).unwrap_err();
    assert!(refused.message.contains("connections_per_host"), "{refused:?}");
    engine.ok("addax_nvmf_set_limits", json!({ "connections_per_host": 3, "connections_per_listener": 4 }));
    assert_eq!(engine.ok("addax_nvmf_get_limits", json!({}))["connections_per_host"], 3);
    let connect =
        |host, qid, cntlid| Queue::open(engine.addr, false).connect_as(host, SUBSYSTEM, qid, cntlid, 0).status();
    let _unauthenticated = [(); 5].map(|()| discovery(&engine, 0));
    let one = Controller::connect_as(ONE, engine.addr, false, 0);
    let queues = [1, 2].map(|qid| one.io_queue(qid));
    assert_eq!(connect(ONE, 3, one.cntlid), Status::CONNECT_CONTROLLER_BUSY);
    assert_eq!(connect(ONE, 0, CNTLID_DYNAMIC), Status::CONNECT_CONTROLLER_BUSY);
    let other = Controller::connect_as(OTHER, engine.addr, false, 0);
    assert_eq!(connect(OTHER, 1, other.cntlid), Status::CONNECT_CONTROLLER_BUSY);
    drop(queues);
    engine.until(|| connect(OTHER, 1, other.cntlid) == Status::SUCCESS);
}

#[test]
fn a_host_that_withholds_data_is_limited_to_a_quarter_of_the_buffers_and_loses_them() {
    let engine = open_to_all();
    let free = || engine.on_control(|app| app.core().pool().free(128 << 10));
    let all = free();
    let write = IoCommand::Write(BlockRange::new(0, 256));
    let hoarders = [(); 2].map(|()| Controller::connect_as(ONE, engine.addr, false, 0));
    let mut queues = hoarders.each_ref().map(|controller| controller.io_queue(1));
    for queue in &mut queues {
        (0..20).for_each(|_| _ = queue.send(write.to_sqe(0, 1, Sgl::transport(128 << 10)), &[]));
        queue.send(IoCommand::Flush.to_sqe(0, 1, Sgl::NONE), &[]);
        while !matches!(queue.pdu().unwrap().0, Pdu::CapsuleResp(_)) {}
    }
    assert!(free() >= all - all / 4, "{} of {all}", free());
    let other = Controller::connect_as(OTHER, engine.addr, false, 0);
    assert_eq!(other.io_queue(1).io(write, 128 << 10, &[1; 128 << 10]).0.status(), Status::SUCCESS);
    assert!(queues[0].pdu().is_none());
}

#[test]
fn a_discovery_controller_that_stays_hears_of_changes_however_it_is_paced() {
    let engine = Engine::start();
    engine.ok("addax_nvmf_set_limits", json!({ "unauthenticated_per_sec": 50 }));
    let mut admin = discovery(&engine, 120_000);
    let began = std::time::Instant::now();
    (0..150).for_each(|_| assert!(admin.identify(1, 0).0.status().is_success()));
    assert!(began.elapsed().as_millis() > 900, "a hundred at once, the others in their turn");
    admin.send(AdminCommand::AsyncEventRequest.to_sqe(0, 0, Sgl::NONE), &[]);
    let address = json!({ "trtype": "TCP", "traddr": "127.0.0.9", "trsvcid": "8009" });
    engine.ok("nvmf_discovery_add_referral", json!({ "address": address }));
    assert_eq!(AsyncEvent::from_dw0(admin.wait().unwrap().0.dw0.get()), AsyncEvent::DiscoveryChange);
}

fn page(admin: &mut Queue, lid: u8) -> Vec<u8> {
    admin.admin(AdminCommand::GetLogPage(GetLogPage { lid, bytes: 4096, ..Default::default() }), 0, 4096).1
}

#[test]
fn options_that_would_restrict_hosts_are_rejected_instead_of_ignored() {
    let engine = Engine::with_namespace();
    engine.ok("nvmf_set_config", json!({ "discovery_filter": "match_any", "dup_host_policy": "allow" }));
    let masked = json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "other", "no_auto_visible": true } });
    for (method, params, option) in [
        ("nvmf_set_config", json!({ "discovery_filter": "transport,address" }), "discovery_filter"),
        ("nvmf_set_config", json!({ "discovery_filters": ["svcid"] }), "discovery_filters"),
        ("nvmf_set_config", json!({ "dup_host_policy": "restrict_per_listener" }), "dup_host_policy"),
        ("nvmf_subsystem_add_ns", masked, "no_auto_visible"),
    ] {
        let error = engine.call(method, params).unwrap_err();
        assert!(error.message.contains(option), "{error:?}");
    }
}

#[test]
fn a_host_that_asks_for_it_is_told_to_wait_before_it_repeats_a_command() {
    let engine = Engine::with_namespace();
    let mut controller = Controller::connect(engine.addr);
    assert_eq!(id_table_entry(&page(&mut controller.admin, lid::FEATURE_EFFECTS), fid::HOST_BEHAVIOR) & 1, 1);
    let enable = AdminCommand::SetFeatures(SetFeatures { fid: fid::HOST_BEHAVIOR, ..Default::default() });
    controller.admin.run(enable.to_sqe(0, 0, Sgl::transport(512)), &[&[1][..], &[0; 511]].concat());
    let mut queue = controller.io_queue(1);
    let unknown = IoCommand::Flush.to_sqe(0, 9, Sgl::NONE);
    let status = queue.run(unknown, &[]).0.status();
    assert_eq!(status, Status::INVALID_NAMESPACE.with_dnr(), "a command that must not be retried has no delay");
    let away = json!({ "nqn": SUBSYSTEM, "listen_address": engine.address(), "ana_state": "inaccessible" });
    engine.ok("nvmf_subsystem_listener_set_ana_state", away);
    assert_eq!(
        queue.io(IoCommand::Read(BlockRange::new(0, 1)), 512, &[]).0.status(),
        Status::ANA_INACCESSIBLE.with_crd(1)
    );
}
