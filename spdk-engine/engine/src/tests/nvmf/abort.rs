//! Aborting commands at each point where they can wait, and the resulting error log entries.

use nvme_wire::admin::{AdminCommand, GetLogPage};
use nvme_wire::command::BlockRange;
use nvme_wire::log::{ErrorEntry, HealthLog, lid};
use nvme_wire::{IoCommand, Pdu, Sgl, Sqe, Status};
use serde_json::json;

use super::engine::{Engine, SUBSYSTEM};
use super::host::{Controller, Queue};

const HOUR_US: u64 = 3_600_000_000;

fn write(lba: u64) -> Sqe {
    IoCommand::Write(BlockRange::new(lba, 1)).to_sqe(0, 1, Sgl::in_capsule(512))
}

/// Sends a command and waits until the target has received it.
fn begin(queue: &mut Queue, sqe: Sqe, data: &[u8]) -> u16 {
    let cid = queue.send(sqe, data);
    assert!(queue.run(IoCommand::Flush.to_sqe(0, 9, Sgl::NONE), &[]).0.status().is(Status::INVALID_NAMESPACE));
    cid
}

fn aborts(controller: &mut Controller, cid: u16) -> bool {
    controller.admin.admin(AdminCommand::Abort { sqid: 1, cid }, 0, 0).0.dw0.get() & 1 == 0
}

fn next(queue: &mut Queue) -> (u16, Status) {
    let cqe = queue.wait().unwrap().0;
    (cqe.cid.get(), cqe.status())
}

/// An engine limited to one write per second.
fn limited() -> Engine {
    let engine = Engine::with_namespace();
    engine.ok("addax_set_qos", json!({ "name": "M0", "limits": { "w_ios_per_sec": 1 } }));
    engine
}

fn is_untouched(queue: &mut Queue, lba: u64) -> bool {
    queue.io(IoCommand::Read(BlockRange::new(lba, 1)), 512, &[]).1 == [0; 512]
}

#[test]
fn delayed_commands_are_aborted_and_logged() {
    let engine = Engine::with_delay(HOUR_US, HOUR_US);
    let mut controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let verify = IoCommand::Verify(BlockRange::new(5, 1)).to_sqe(0, 1, Sgl::NONE);
    let cids = [begin(&mut queue, write(3), &[1; 512]), begin(&mut queue, verify, &[])];
    for cid in cids {
        assert!(aborts(&mut controller, cid) && !aborts(&mut controller, cid));
        assert_eq!(next(&mut queue), (cid, Status::ABORTED_BY_REQUEST));
    }
    let mut page = |lid, bytes: u32| {
        let page = GetLogPage { lid, bytes: bytes.into(), ..Default::default() };
        controller.admin.admin(AdminCommand::GetLogPage(page), 0, bytes).1
    };
    let logged: Vec<_> = page(lid::ERROR, 320).chunks(64).map(|entry| ErrorEntry::parse(entry).unwrap()).collect();
    let seen: Vec<_> = logged.iter().map(|entry| (entry.error_count, entry.sqid, entry.nsid, entry.lba)).collect();
    assert_eq!(seen, [(4, 1, 1, 5), (3, 1, 1, 3), (2, 1, 9, 0), (1, 1, 9, 0), (0, 0, 0, 0)]);
    assert_eq!((logged[0].cid, Status::from_cqe_field(logged[0].status_field)), (cids[1], Status::ABORTED_BY_REQUEST));
    assert_eq!(HealthLog::parse(&page(lid::HEALTH, 512)).unwrap().error_entries, 4);
}

#[test]
fn a_write_that_may_still_land_is_not_aborted() {
    let (engine, gate) = Engine::with_gate();
    let mut controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let cid = begin(&mut queue, write(0), &[1; 512]);
    assert!(!aborts(&mut controller, cid));
    gate.open();
    assert_eq!(next(&mut queue), (cid, Status::SUCCESS));
}

#[test]
fn a_write_whose_data_is_late_is_reported_as_not_aborted_and_succeeds() {
    let engine = Engine::with_namespace();
    let mut controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let cid = queue.send(Sqe { dptr: Sgl::transport(512).encode(), ..write(0) }, &[1; 512]);
    let Pdu::R2t(r2t) = queue.pdu().unwrap().0 else { panic!("no R2T") };
    assert!(!aborts(&mut controller, cid), "it has not been answered");
    queue.answer(&r2t);
    assert_eq!(next(&mut queue), (cid, Status::SUCCESS));
    assert!(!is_untouched(&mut queue, 0));
}

#[test]
fn a_write_whose_data_arrives_during_the_abort_has_the_reported_outcome() {
    let engine = Engine::with_namespace();
    let mut controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let cid = queue.send(Sqe { dptr: Sgl::transport(512).encode(), ..write(0) }, &[1; 512]);
    let Pdu::R2t(r2t) = queue.pdu().unwrap().0 else { panic!("no R2T") };
    // The second Abort finds the first one pending and completes immediately.
    for _ in 0..2 {
        controller.admin.send(AdminCommand::Abort { sqid: 1, cid }.to_sqe(0, 0, Sgl::NONE), &[]);
    }
    assert_eq!(controller.admin.wait().unwrap().0.dw0.get(), 1);
    queue.answer(&r2t);
    let aborted = controller.admin.wait().unwrap().0.dw0.get() == 0;
    assert_eq!(next(&mut queue), (cid, if aborted { Status::ABORTED_BY_REQUEST } else { Status::SUCCESS }));
    assert_eq!(is_untouched(&mut queue, 0), aborted);
}

#[test]
fn throttled_commands_are_aborted_and_reconnecting_does_not_bypass_the_limit() {
    const HOST: &str = "nqn.2026-11.io.addax:host:greedy";
    let engine = limited();
    engine.ok("nvmf_subsystem_add_host", json!({ "nqn": SUBSYSTEM, "host": HOST }));
    let mut controller = Controller::connect_as(HOST, engine.addr, false, 0);
    let mut queue = controller.io_queue(1);
    // The last of these is due in half a minute.
    let cids: Vec<u16> = (0..30).map(|lba| queue.send(write(lba), &[1; 512])).collect();
    let behind = queue.send(IoCommand::Flush.to_sqe(0, 1, Sgl::NONE), &[]);
    while next(&mut queue).0 != behind {}
    assert!(aborts(&mut controller, cids[29]));
    let again = Controller::connect_as(HOST, engine.addr, false, 0);
    let mut failed = Vec::new();
    while failed.last().is_none_or(|(cid, _)| *cid != cids[28]) {
        failed.extend(Some(next(&mut queue)).filter(|(_, status)| !status.is_success()));
    }
    assert_eq!(failed[0], (cids[29], Status::ABORTED_BY_REQUEST));
    assert!(failed[1..].iter().all(|(_, status)| status.is_path_error() && !status.dnr()), "{failed:?}");
    assert!([28, 29].into_iter().all(|lba| is_untouched(&mut again.io_queue(lba as u16), lba)));
}
