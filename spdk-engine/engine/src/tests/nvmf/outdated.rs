//! Hosts whose devices have an outdated cache.

use nvme_wire::Status;
use nvme_wire::admin::{AdminCommand, GetLogPage, SetFeatures, cns};
use nvme_wire::fabrics::PropertySize;
use nvme_wire::features::fid;
use nvme_wire::log::lid;
use nvme_wire::property::offset;
use serde_json::{Value, json};

use super::engine::{Engine, HOST, SUBSYSTEM};
use super::host::{Controller, Queue};

/// Lists the hosts as outdated, and returns the state of [`HOST`].
fn list(engine: &Engine, hosts: &[&str]) -> Value {
    engine.ok("addax_nvmf_set_outdated_hosts", json!({ "nqn": SUBSYSTEM, "hosts": hosts }))[HOST].clone()
}

fn set_feature(controller: &mut Controller, fid: u8) {
    let command = AdminCommand::SetFeatures(SetFeatures { fid, ..SetFeatures::default() });
    assert_eq!(controller.admin.admin(command, 0, 0).0.status(), Status::SUCCESS);
}

/// Initializes a controller as Linux does, which reads a log page only for a new one.
fn linux(engine: &Engine, log: Option<u8>) -> Controller {
    let mut controller = Controller::connect(engine.addr);
    controller.admin.get_property(PropertySize::Four, offset::VS);
    controller.admin.identify(cns::CONTROLLER, 0);
    if let Some(lid) = log {
        controller.admin.admin(
            AdminCommand::GetLogPage(GetLogPage { lid, bytes: 512, ..GetLogPage::default() }),
            0,
            512,
        );
    }
    set_feature(&mut controller, fid::NUMBER_OF_QUEUES);
    controller
}

fn reconnect(engine: &Engine) -> Status {
    let controller = linux(engine, None);
    Queue::open(engine.addr, false).connect_as(HOST, SUBSYSTEM, 2, controller.cntlid, 0).status()
}

#[test]
fn only_linux_is_refused_until_its_new_controller_is_recorded() {
    for log in [lid::EFFECTS, lid::HEALTH] {
        let engine = Engine::with_namespace();
        assert_eq!(list(&engine, &[HOST]), "absent");
        let minimal = Controller::connect(engine.addr);
        minimal.io_queue(1);
        let mut other = linux(&engine, None);
        set_feature(&mut other, fid::ASYNC_EVENT_CONFIG);
        other.io_queue(1);
        assert_eq!(reconnect(&engine), Status::CONNECT_INVALID_HOST);
        assert_eq!(list(&engine, &[HOST]), "refused");

        linux(&engine, Some(log));
        assert_eq!(list(&engine, &[HOST]), "replaced");
        assert_eq!(reconnect(&engine), Status::CONNECT_CONTROLLER_BUSY);
        // The test host has the NQN of an engine, so each of its controllers ends the previous one.
        let new = linux(&engine, Some(log));
        list(&engine, &[]);
        new.io_queue(1);

        // The agent lists a host before it removes it.
        list(&engine, &[HOST]);
        for method in ["nvmf_subsystem_remove_host", "nvmf_subsystem_add_host"] {
            engine.ok(method, json!({ "nqn": SUBSYSTEM, "host": HOST }));
        }
        assert_eq!(reconnect(&engine), Status::CONNECT_INVALID_HOST);
    }
}

#[test]
fn a_new_device_has_no_io_queue_until_it_is_recorded() {
    let engine = Engine::with_namespace();
    list(&engine, &[HOST]);
    let controller = linux(&engine, Some(lid::EFFECTS));
    let refusal = Queue::open(engine.addr, false).connect_as(HOST, SUBSYSTEM, 1, controller.cntlid, 0);
    assert_eq!(refusal.status(), Status::CONNECT_CONTROLLER_BUSY);
    assert_eq!(list(&engine, &[HOST]), "replaced");
    list(&engine, &[]);
    controller.io_queue(1);
}

#[test]
fn a_new_device_of_a_standby_path_reconnects_once_it_is_recorded() {
    let engine = Engine::with_namespace();
    let controller = linux(&engine, Some(lid::EFFECTS));
    let mut queue = controller.io_queue(1);
    assert_eq!(list(&engine, &[HOST]), "replaced");
    queue.wait_closed();
    assert_eq!(reconnect(&engine), Status::CONNECT_CONTROLLER_BUSY);
    assert_eq!(list(&engine, &[HOST]), "replaced");
    list(&engine, &[]);
    assert_eq!(reconnect(&engine), Status::SUCCESS);
}

#[test]
fn listing_a_host_ends_its_earlier_reconnection() {
    let engine = Engine::with_namespace();
    let mut controller = linux(&engine, None);
    let mut queue = controller.io_queue(1);
    set_feature(&mut controller, fid::ASYNC_EVENT_CONFIG);
    assert_eq!(list(&engine, &[HOST]), "absent");
    queue.wait_closed();
}
