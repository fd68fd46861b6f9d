//! Namespaces that are visible only to some hosts.

use nvme_wire::admin::{AdminCommand, cns};
use nvme_wire::command::BlockRange;
use nvme_wire::features::AsyncEvent;
use nvme_wire::namespace::parse_namespace_list;
use nvme_wire::{IoCommand, Sgl, Status};
use serde_json::{Value, json};

use super::engine::{Engine, HOST, SUBSYSTEM, TIMEOUT};
use super::host::{Controller, Queue};

const OTHER: &str = "nqn.2026-11.io.addax:host:other";

fn host() -> Value {
    json!({ "nqn": SUBSYSTEM, "nsid": 1, "host": HOST })
}

/// Replaces namespace 1 with a masked namespace on the same device.
fn mask(engine: &Engine) {
    let bdev = engine.ok("nvmf_get_subsystems", json!({ "nqn": SUBSYSTEM }))[0]["namespaces"][0]["bdev_name"].take();
    engine.ok("nvmf_subsystem_remove_ns", json!({ "nqn": SUBSYSTEM, "nsid": 1 }));
    let namespace = json!({ "bdev_name": bdev, "no_auto_visible": true });
    engine.ok("nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": namespace }));
}

/// Whether namespace 1 is visible. Admin and I/O commands must agree.
fn is_visible((controller, queue): &mut (Controller, Queue)) -> bool {
    let listed = parse_namespace_list(&controller.admin.identify(cns::ACTIVE_NAMESPACES, 0).1).count() == 1;
    assert_eq!(controller.admin.identify(cns::NAMESPACE, 1).1.iter().any(|byte| *byte != 0), listed);
    assert_eq!(controller.admin.identify(cns::NAMESPACE_DESCRIPTORS, 1).0.status().is_success(), listed);
    let status = queue.io(IoCommand::Read(BlockRange::new(0, 1)), 512, &[]).0.status();
    assert_eq!(status, if listed { Status::SUCCESS } else { Status::INVALID_NAMESPACE.with_dnr() });
    listed
}

#[test]
fn a_masked_namespace_is_visible_only_to_its_hosts() {
    let engine = Engine::with_namespace();
    assert!(engine.call("nvmf_ns_add_host", host()).is_err(), "the namespace is not masked");
    mask(&engine);
    engine.ok("nvmf_subsystem_add_host", json!({ "nqn": SUBSYSTEM, "host": OTHER }));
    let mut hosts = [HOST, OTHER].map(|host| {
        let controller = Controller::connect_as(host, engine.addr, false, 0);
        let queue = controller.io_queue(1);
        (controller, queue)
    });
    assert_eq!(hosts.each_mut().map(is_visible), [false, false]);
    engine.ok("nvmf_ns_add_host", host());
    let event = hosts[0].0.admin.admin(AdminCommand::AsyncEventRequest, 0, 0).0;
    assert_eq!(AsyncEvent::from_dw0(event.dw0.get()), AsyncEvent::NamespaceAttribute);
    assert_eq!(hosts.each_mut().map(is_visible), [true, false]);
    engine.ok("nvmf_ns_remove_host", host());
    assert_eq!(hosts.each_mut().map(is_visible), [false, false]);
}

#[test]
fn removing_a_host_waits_for_its_writes() {
    let (engine, gate) = Engine::with_gate();
    mask(&engine);
    engine.ok("nvmf_ns_add_host", host());
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    queue.send(IoCommand::Write(BlockRange::new(0, 1)).to_sqe(0, 1, Sgl::in_capsule(512)), &[1; 512]);
    // This command never reaches the device, and its completion shows that the target has started the write.
    let mut probe = || queue.io(IoCommand::Read(BlockRange::new(u64::MAX, 1)), 512, &[]).0.status();
    assert!(probe().is(Status::LBA_OUT_OF_RANGE));
    let removal = engine.begin("nvmf_ns_remove_host", host());
    while !probe().is(Status::INVALID_NAMESPACE) {}
    engine.ok("nvmf_get_stats", json!({}));
    assert!(removal.try_recv().is_err());
    gate.open();
    assert_eq!(removal.recv_timeout(TIMEOUT).unwrap(), Ok(json!(true)));
    assert_eq!(queue.wait().unwrap().0.status(), Status::SUCCESS);
}
