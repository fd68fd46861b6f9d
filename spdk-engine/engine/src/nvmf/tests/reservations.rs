//! Hosts on different cores fence each other.

use std::time::Duration;

use nvme_wire::admin::{AdminCommand, GetLogPage};
use nvme_wire::command::BlockRange;
use nvme_wire::command::opcode::io::{
    RESERVATION_ACQUIRE as ACQUIRE, RESERVATION_REGISTER as REGISTER, RESERVATION_RELEASE as RELEASE,
};
use nvme_wire::features::AsyncEvent;
use nvme_wire::log::lid;
use nvme_wire::reservation::{NotificationLog, notification};
use nvme_wire::{IoCommand, Sgl, Sqe, Status};
use proptest::prelude::*;
use serde_json::json;
use uuid::Uuid;

use super::engine::{Engine, SUBSYSTEM};
use super::host::{Controller, Queue};
use crate::nvmf::reservation::Reservations;

const EXCLUSIVE: u32 = 2 << 8;
const PERSIST: u32 = 3 << 30;

fn sqe(opcode: u8, cdw10: u32) -> Sqe {
    Sqe { cdw10: cdw10.into(), ..Sqe::new(opcode, 0, 1, Sgl::in_capsule(16)) }
}

fn ask(queue: &mut Queue, opcode: u8, cdw10: u32, keys: [u64; 2]) -> Status {
    queue.run(sqe(opcode, cdw10), keys.map(u64::to_le_bytes).as_flattened()).0.status()
}

/// Three hosts; the first two are registered with the keys 1 and 2.
fn hosts(engine: &Engine) -> ([Controller; 3], [Queue; 3]) {
    engine.ok("nvmf_subsystem_allow_any_host", json!({ "nqn": SUBSYSTEM, "allow_any_host": true }));
    let controllers = ["a", "b", "c"].map(|host| Controller::connect_as(host, engine.addr, false, 0));
    let mut queues = controllers.each_ref().map(|controller| controller.io_queue(1));
    for (queue, key) in queues.iter_mut().zip([1, 2]) {
        assert_eq!(ask(queue, REGISTER, 0, [0, key]), Status::SUCCESS);
    }
    (controllers, queues)
}

fn access(queues: &mut [Queue; 3]) -> [&'static str; 3] {
    let commands = [IoCommand::Read, IoCommand::Write].map(|command| command(BlockRange::new(0, 1)));
    queues.each_mut().map(|queue| match commands.map(|command| queue.io(command, 512, &[0; 512]).0.status()) {
        [Status::SUCCESS, Status::SUCCESS] => "rw",
        [Status::SUCCESS, write] if write.is(Status::RESERVATION_CONFLICT) => "r",
        [read, write] if read == write && write.is(Status::RESERVATION_CONFLICT) => "",
        other => panic!("{other:?}"),
    })
}

#[test]
fn each_reservation_type_allows_the_right_hosts() {
    let engine = Engine::with_namespace();
    let (_controllers, mut queues) = hosts(&engine);
    for (kind, [registrant, other]) in
        (1..).zip([["r", "r"], ["", ""], ["rw", "r"], ["rw", ""], ["rw", "r"], ["rw", ""]])
    {
        assert_eq!(ask(&mut queues[0], ACQUIRE, kind << 8, [2, 0]), Status::RESERVATION_CONFLICT);
        assert_eq!(ask(&mut queues[0], ACQUIRE, kind << 8, [1, 0]), Status::SUCCESS);
        assert_eq!(ask(&mut queues[1], ACQUIRE, kind << 8, [2, 0]).is_success(), kind >= 5);
        assert_eq!(access(&mut queues), ["rw", registrant, other], "{kind}");
        assert_eq!(ask(&mut queues[0], RELEASE, kind << 8, [1, 0]), Status::SUCCESS);
        assert_eq!(access(&mut queues), ["rw"; 3]);
    }
}

#[test]
fn preempt_and_abort_tells_the_loser_and_waits_for_its_writes() {
    let (engine, gate) = Engine::with_gate();
    let (mut controllers, mut queues) = hosts(&engine);
    queues[0].send(IoCommand::Write(BlockRange::new(0, 1)).to_sqe(0, 1, Sgl::in_capsule(512)), &[0; 512]);
    assert_eq!(ask(&mut queues[0], ACQUIRE, EXCLUSIVE, [1, 0]), Status::SUCCESS);
    queues[1].send(sqe(ACQUIRE, EXCLUSIVE | 2), [2_u64, 1].map(u64::to_le_bytes).as_flattened());
    let loser = &mut controllers[0].admin;
    assert_eq!(loser.admin(AdminCommand::AsyncEventRequest, 0, 0).0.dw0.get(), AsyncEvent::ReservationLog.dw0());
    let page = AdminCommand::GetLogPage(GetLogPage { lid: lid::RESERVATION, bytes: 64, ..GetLogPage::default() });
    assert_eq!(NotificationLog::parse(&loser.admin(page, 0, 64).1).unwrap().kind, notification::REGISTRATION_PREEMPTED);
    // A later command completes first.
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(ask(&mut queues[1], REGISTER, 0, [0, 2]), Status::SUCCESS);
    gate.open();
    assert!(queues[..2].iter_mut().all(|queue| queue.wait().unwrap().0.status().is_success()));
    assert_eq!(access(&mut queues), ["", "rw", ""]);
}

#[test]
fn persistent_reservations_survive_a_restart_and_a_corrupt_file_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("ptpl");
    let start = || {
        let engine = Engine::start();
        engine.add_malloc("M0");
        let params = json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "M0", "ptpl_file": file } });
        engine.call("nvmf_subsystem_add_ns", params).map(|_| engine)
    };
    for (expected, persist) in [(["rw"; 3], PERSIST), (["rw", "", ""], 2 << 30), (["rw"; 3], PERSIST)] {
        let engine = start().unwrap();
        let (_controllers, mut queues) = hosts(&engine);
        assert_eq!(access(&mut queues), expected);
        assert_eq!(ask(&mut queues[0], REGISTER, persist, [0, 1]), Status::SUCCESS);
        assert_eq!(ask(&mut queues[0], ACQUIRE, EXCLUSIVE, [1, 0]), Status::SUCCESS);
    }
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&file.metadata().unwrap()) & 0o777, 0o600);
    let text = std::fs::read_to_string(&file).unwrap();
    for invalid in [&text[..20], &text.replace("1234", "4321"), &text.replace("\"rtype\":2", "\"rtype\":9")] {
        std::fs::write(&file, invalid).unwrap();
        assert!(start().is_err(), "{invalid}");
    }
}

#[test]
fn external_reservations_apply_after_confirmation_and_in_the_next_process() {
    let start = |kept: &serde_json::Value| {
        let engine = Engine::start();
        engine.add_malloc("M0");
        let params = json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "M0", "addax_reservations": kept } });
        engine.call("nvmf_subsystem_add_ns", params).map(|_| engine)
    };
    let engine = start(&json!({})).unwrap();
    let connect = |engine: &Engine| {
        engine.ok("nvmf_subsystem_allow_any_host", json!({ "nqn": SUBSYSTEM, "allow_any_host": true }));
        let controllers = ["a", "b", "c"].map(|host| Controller::connect_as(host, engine.addr, false, 0));
        (controllers.each_ref().map(|controller| controller.io_queue(1)), controllers)
    };
    let (mut queues, controllers) = connect(&engine);
    let mut holder = controllers[0].io_queue(2);
    let mut kept = json!({});
    let mut after = 0;
    let mut events = std::iter::repeat_with(|| {
        let (send, told) = std::sync::mpsc::channel();
        engine.on_control(move |app| {
            let events = app.events().clone();
            app.core().spawn(async move { send.send(events.wait(after, 30_000).await).unwrap() });
        });
        let event = told.recv().unwrap()["events"][0].take();
        after = event["seq"].as_u64().unwrap();
        event
    });
    assert_eq!(events.next().unwrap(), json!({ "seq": 1, "type": "connections", "name": SUBSYSTEM }));
    for (opcode, cdw10, keys) in [(REGISTER, 0, [0, u64::MAX]), (ACQUIRE, EXCLUSIVE, [u64::MAX, 0])] {
        holder.send(sqe(opcode, cdw10), keys.map(u64::to_le_bytes).as_flattened());
        let event = events.find(|event| event["type"] != "connections").unwrap();
        assert_eq!((&event["type"], &event["name"]), (&json!("reservations"), &json!("M0")));
        let confirm =
            |kept| engine.ok("addax_nvmf_confirm_reservations", json!({ "nqn": SUBSYSTEM, "nsid": 1, "kept": kept }));
        // A late confirmation of a different change has no effect.
        confirm(kept);
        assert_eq!(access(&mut queues), ["rw"; 3]);
        kept = engine.ok("addax_nvmf_get_reservations", json!({ "nqn": SUBSYSTEM, "nsid": 1 }))["proposed"].take();
        confirm(kept.clone());
        assert_eq!(holder.wait().unwrap().0.status(), Status::SUCCESS);
    }
    assert_eq!(access(&mut queues), ["rw", "", ""]);
    let next = start(&kept).unwrap();
    let (mut queues, _controllers) = connect(&next);
    assert_eq!(access(&mut queues), ["rw", "", ""]);
    assert_eq!(next.ok("addax_nvmf_get_reservations", json!({ "nqn": SUBSYSTEM, "nsid": 1 }))["in_force"], kept);
    kept["registrants"] = json!([]);
    assert!(start(&kept).is_err(), "a holder that is not registered");
}

proptest! {
    #[test]
    fn holders_are_registered_and_every_loss_is_notified(
        steps in proptest::collection::vec((0..3_u128, 0..3_usize, 0..3_u32, 1..7_u32, [1..3_u64, 0..3_u64]), 0..200),
    ) {
        let mut state = Reservations::default();
        for (host, opcode, action, kind, keys) in steps {
            let host = Uuid::from_u128(host);
            let command = IoCommand::parse(&sqe([REGISTER, ACQUIRE, RELEASE][opcode], action | kind << 8));
            let Ok((next, notices)) = command.and_then(|command| state.after(host, command, keys)) else { continue };
            prop_assert!(next.held.is_none_or(|(_, holder)| next.key_of(holder).is_some()));
            for other in state.registrants.iter().map(|one| one.host_uuid).filter(|other| *other != host) {
                if next.key_of(other) != state.key_of(other) || (state.is_holder(other) && !next.is_holder(other)) {
                    prop_assert!(notices.iter().any(|(to, _)| *to == other));
                    prop_assert_eq!(state.key_of(host), Some(keys[0]));
                }
            }
            state = next;
        }
    }
}
