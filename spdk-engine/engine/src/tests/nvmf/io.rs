//! I/O commands from end to end.

use std::collections::BTreeSet;

use nvme_wire::admin::cns;
use nvme_wire::command::{BlockRange, DsmRange, Fuse};
use nvme_wire::identify::ControllerData;
use nvme_wire::namespace::NamespaceData;
use nvme_wire::{IoCommand, Sgl, Sqe, Status};
use serde_json::json;

use super::engine::{BLOCKS, Engine, HOST, SUBSYSTEM};
use super::host::{Controller, Queue};

fn pattern(seed: u8, blocks: u32) -> Vec<u8> {
    (0..blocks as usize * 512).map(|i| (i / 7) as u8 ^ seed).collect()
}

fn range(lba: u64, blocks: u32) -> BlockRange {
    BlockRange::new(lba, blocks)
}

fn read(queue: &mut Queue, lba: u64, blocks: u32) -> Vec<u8> {
    let (cqe, data) = queue.io(IoCommand::Read(range(lba, blocks)), blocks * 512, &[]);
    assert_eq!(cqe.status(), Status::SUCCESS);
    data
}

#[test]
fn what_was_written_is_read_on_every_queue() {
    for digests in [false, true] {
        let engine = Engine::with_namespace();
        let controller = Controller::connect_with(engine.addr, digests, 0);
        let mut queues: Vec<Queue> = (1..=4).map(|qid| controller.io_queue(qid)).collect();
        for (index, queue) in (0u8..).zip(&mut queues) {
            let lba = u64::from(index) * 300;
            let (cqe, _) = queue.io(IoCommand::Write(range(lba, 256)), 131_072, &pattern(index, 256));
            assert_eq!(cqe.status(), Status::SUCCESS);
            let small = IoCommand::Write(range(lba + 8, 8)).to_sqe(0, 1, Sgl::in_capsule(4096));
            assert_eq!(queue.run(small, &pattern(index + 100, 8)).0.status(), Status::SUCCESS);
        }
        queues.rotate_left(1);
        for (index, queue) in (0u8..).zip(&mut queues) {
            let mut expected = pattern(index, 256);
            expected[8 * 512..16 * 512].copy_from_slice(&pattern(index + 100, 8));
            assert!(read(queue, u64::from(index) * 300, 256) == expected);
        }
        assert_eq!(queues[0].io(IoCommand::Flush, 0, &[]).0.status(), Status::SUCCESS);
    }
}

#[test]
fn zeroes_and_deallocation() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let data = pattern(1, 64);
    queue.io(IoCommand::Write(range(0, 64)), 32_768, &data);
    let zeroes = |deallocate| IoCommand::WriteZeroes { range: range(8, 8), deallocate };
    assert_eq!(queue.io(zeroes(true), 0, &[]).0.status(), Status::INVALID_FIELD);
    assert_eq!(queue.io(zeroes(false), 0, &[]).0.status(), Status::SUCCESS);
    let ranges: Vec<u8> = [(0u64, 4u32), (20, 0), (32, 8)]
        .into_iter()
        .flat_map(|(slba, blocks)| DsmRange { attributes: 0, blocks, slba }.encode())
        .collect();
    let deallocate = IoCommand::DatasetManagement { ranges: 3, deallocate: true };
    assert_eq!(queue.io(deallocate, 48, &ranges).0.status(), Status::SUCCESS);
    assert_eq!(queue.io(deallocate, 32, &ranges[..32]).0.status(), Status::DATA_SGL_LENGTH_INVALID);
    let hint = IoCommand::DatasetManagement { ranges: 1, deallocate: false };
    assert_eq!(queue.io(hint, 16, &ranges[..16]).0.status(), Status::SUCCESS);
    let mut expected = data;
    for blocks in [0..4, 8..16, 32..40] {
        expected[blocks.start * 512..blocks.end * 512].fill(0);
    }
    assert!(read(&mut queue, 0, 64) == expected);
}

#[test]
fn refusals() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let mut status = |command: IoCommand, nsid: u32, len: u32| {
        queue.run(command.to_sqe(0, nsid, Sgl::transport(len)), &vec![0; len as usize]).0.status()
    };
    let past_end = range(BLOCKS - 1, 2);
    assert_eq!(status(IoCommand::Read(past_end), 1, 1024), Status::LBA_OUT_OF_RANGE);
    assert_eq!(status(IoCommand::Write(range(u64::MAX, 1)), 1, 512), Status::LBA_OUT_OF_RANGE);
    assert_eq!(status(IoCommand::Read(range(0, 2)), 1, 512), Status::DATA_SGL_LENGTH_INVALID);
    assert_eq!(status(IoCommand::Read(range(0, 1)), 2, 512), Status::INVALID_NAMESPACE.with_dnr());
    assert_eq!(status(IoCommand::Read(range(0, 1)), 0, 512), Status::INVALID_NAMESPACE.with_dnr());
    assert_eq!(status(IoCommand::Flush, u32::MAX, 0), Status::INVALID_NAMESPACE.with_dnr());
    assert_eq!(status(IoCommand::Verify(past_end), 1, 0), Status::LBA_OUT_OF_RANGE);
    let (_, data) = queue.io(IoCommand::Read(range(0, 1)), 4096, &[]);
    assert_eq!(data, vec![0; 4096], "the rest of a longer transfer is zeroes");
}

#[test]
fn more_at_once_than_there_are_buffers() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queues: Vec<Queue> = (1..=4).map(|qid| controller.io_queue(qid)).collect();
    for queue in &mut queues {
        for _ in 0..32 {
            queue.send(IoCommand::Read(range(0, 256)).to_sqe(0, 1, Sgl::transport(131_072)), &[]);
        }
    }
    for queue in &mut queues {
        for _ in 0..32 {
            let (cqe, data) = queue.wait().unwrap();
            assert_eq!((cqe.status(), data.len()), (Status::SUCCESS, 131_072));
        }
    }
}

#[test]
fn starved_commands_execute_without_further_input() {
    const BYTES: u32 = 128 << 10;
    let (engine, gate) = Engine::with_gate();
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    // This exceeds both the number of large buffers and the byte limit of one poll iteration.
    let read = IoCommand::Read(BlockRange::new(0, BYTES / 512)).to_sqe(0, 1, Sgl::transport(BYTES));
    let cids: BTreeSet<u16> = (0..30).map(|_| queue.send(read, &[])).collect();
    // The completion of the flush shows that the preceding reads were received.
    queue.send(IoCommand::Flush.to_sqe(0, 9, Sgl::NONE), &[]);
    assert!(queue.wait().unwrap().0.status().is(Status::INVALID_NAMESPACE));
    gate.open();
    let ended: BTreeSet<u16> = cids.iter().map(|_| queue.wait().unwrap().0.cid.get()).collect();
    assert_eq!(ended, cids);
}

#[test]
fn compare_copy_and_reservations_are_neither_advertised_nor_accepted() {
    let engine = Engine::with_namespace();
    let mut controller = Controller::connect(engine.addr);
    let identity = ControllerData::parse(&controller.admin.identify(cns::CONTROLLER, 0).1).unwrap();
    const ONCS_COMPARE_RESERVATIONS_COPY: u16 = 1 | 1 << 5 | 1 << 8;
    assert_eq!((identity.oncs & ONCS_COMPARE_RESERVATIONS_COPY, identity.fuses, identity.ocfs), (0, 0, 0));
    let namespace = NamespaceData::parse(&controller.admin.identify(cns::NAMESPACE, 1).1).unwrap();
    assert_eq!((namespace.rescap, namespace.mssrl, namespace.mcl, namespace.msrc), (0, 0, 0, 0));
    let mut queue = controller.io_queue(1);
    for (name, opcode) in [
        ("Compare", 0x05),
        ("Reservation Register", 0x0D),
        ("Reservation Report", 0x0E),
        ("Reservation Acquire", 0x11),
        ("Reservation Release", 0x15),
        ("Copy", 0x19),
    ] {
        let (cqe, _) = queue.run(Sqe::new(opcode, 0, 1, Sgl::transport(512)), &[0; 512]);
        assert_eq!(cqe.status(), Status::INVALID_OPCODE.with_dnr(), "{name}");
    }
    engine.ok("bdev_null_create", json!({ "name": "M1", "num_blocks": 8, "block_size": 512 }));
    let namespace = json!({ "bdev_name": "M1", "ptpl_file": "reservations.json" });
    let error = engine.call("nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": namespace })).unwrap_err();
    assert!(error.message.contains("ptpl_file"), "{error:?}");
}

#[test]
fn a_fused_command_fails_and_writes_nothing() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    for sgl in [Sgl::in_capsule(512), Sgl::transport(512)] {
        for fuse in [Fuse::First, Fuse::Second, Fuse::Reserved] {
            let write = IoCommand::Write(range(0, 1)).to_sqe(0, 1, sgl).with_fuse(fuse);
            assert_eq!(queue.run(write, &[7; 512]).0.status(), Status::INVALID_FIELD, "{fuse:?}");
        }
    }
    assert_eq!(read(&mut queue, 0, 1), [0; 512]);
}

#[test]
fn rule_28_write_zeroes_with_forced_unit_access_flushes() {
    let engine = Engine::start();
    engine.add_malloc("M0");
    engine.ok("bdev_error_create", json!({ "base_name": "M0" }));
    engine.ok("nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "EE_M0" } }));
    engine.ok("nvmf_subsystem_add_host", json!({ "nqn": SUBSYSTEM, "host": HOST }));
    engine.ok("bdev_error_inject_error", json!({ "name": "EE_M0", "io_type": "flush", "error_type": "failure" }));
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    // Only the first flush fails.
    for (fua, succeeds) in [(false, true), (true, false), (true, true)] {
        queue.io(IoCommand::Write(range(0, 8)), 4096, &pattern(1, 8));
        let command = IoCommand::WriteZeroes { range: BlockRange { fua, ..range(0, 8) }, deallocate: false };
        assert_eq!(queue.io(command, 0, &[]).0.status().is_success(), succeeds);
        assert_eq!(read(&mut queue, 0, 8), vec![0; 4096]);
    }
}
