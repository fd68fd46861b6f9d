//! Fused Compare and Write.

use nvme_wire::command::{BlockRange, Fuse};
use nvme_wire::{IoCommand, Sgl, Sqe, Status};
use serde_json::json;

use super::engine::{Engine, SUBSYSTEM};
use super::host::{Controller, Queue};

const BLOCK: BlockRange = BlockRange::new(7, 1);

fn half(fuse: Fuse, sgl: Sgl) -> Sqe {
    let command = if fuse == Fuse::First { IoCommand::Compare(BLOCK) } else { IoCommand::Write(BLOCK) };
    command.to_sqe(0, 1, sgl).with_fuse(fuse)
}

/// The statuses of commands that are sent together, in their order.
fn statuses<const N: usize>(queue: &mut Queue, commands: [(Sqe, &[u8]); N]) -> [Status; N] {
    let cids = commands.map(|(sqe, data)| queue.send(sqe, data));
    let answers = [(); N].map(|()| queue.wait().unwrap().0);
    cids.map(|cid| answers.iter().find(|cqe| cqe.cid.get() == cid).unwrap().status())
}

/// Compares with `old` and writes `new`. Returns whether the data was replaced.
fn swap(queue: &mut Queue, old: &[u8], new: &[u8]) -> bool {
    // The data of the second comes first.
    let pair = [(half(Fuse::First, Sgl::transport(512)), old), (half(Fuse::Second, Sgl::in_capsule(512)), new)];
    match statuses(queue, pair) {
        [Status::SUCCESS, Status::SUCCESS] => true,
        [Status::COMPARE_FAILURE, Status::ABORTED_FAILED_FUSED] => false,
        other => panic!("{other:?}"),
    }
}

fn read(queue: &mut Queue) -> Vec<u8> {
    queue.io(IoCommand::Read(BLOCK), 512, &[]).1
}

#[test]
fn only_a_whole_pair_writes() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    assert!(swap(&mut queue, &[0; 512], &[1; 512]) && !swap(&mut queue, &[0; 512], &[2; 512]));
    let missing = Status::ABORTED_MISSING_FUSED;
    let failed = Status::ABORTED_FAILED_FUSED;
    for sgl in [Sgl::transport(512), Sgl::in_capsule(512)] {
        let first = (half(Fuse::First, sgl), &[1; 512][..]);
        let second = (half(Fuse::Second, sgl), &[3; 512][..]);
        let flush = (IoCommand::Flush.to_sqe(0, 1, Sgl::NONE), &[][..]);
        assert_eq!(statuses(&mut queue, [second]), [missing]);
        assert_eq!(statuses(&mut queue, [first, flush, second]), [missing, Status::SUCCESS, missing]);
        let elsewhere = (Sqe { cdw10: 8.into(), ..second.0 }, second.1);
        assert_eq!(statuses(&mut queue, [first, elsewhere]), [Status::INVALID_FIELD.with_dnr(), failed]);
        let write_first = (second.0.with_fuse(Fuse::First), second.1);
        assert_eq!(statuses(&mut queue, [write_first, second]), [Status::INVALID_OPCODE, failed]);
        let nowhere = (Sqe { nsid: 9.into(), ..first.0 }, first.1);
        assert_eq!(statuses(&mut queue, [nowhere, second]), [Status::INVALID_NAMESPACE.with_dnr(), failed]);
    }
    assert_eq!(read(&mut queue), [1; 512]);
}

#[test]
fn hosts_on_all_cores_count_without_losing_a_step() {
    let engine = Engine::with_delay(300, 0);
    let controller = Controller::connect(engine.addr);
    std::thread::scope(|scope| {
        for mut queue in (1..=4).map(|qid| controller.io_queue(qid)) {
            scope.spawn(move || {
                for _ in 0..20 {
                    while {
                        let old = read(&mut queue);
                        !swap(&mut queue, &old, &[old[0] + 1; 512])
                    } {}
                }
            });
        }
    });
    assert_eq!(read(&mut controller.io_queue(5)), [80; 512]);
}

/// In either order, the plain write wins: the pair either fails to find zeroes or is overwritten.
#[test]
fn no_write_comes_between_the_two_not_even_by_a_queue_that_is_new() {
    let engine = Engine::with_delay(300_000, 0);
    engine.ok("nvmf_subsystem_allow_any_host", json!({ "nqn": SUBSYSTEM, "allow_any_host": true }));
    let other = Controller::connect_as("nqn.2026-11.io.addax:host:other", engine.addr, false, 0);
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    for (qid, write) in [(1, IoCommand::Write(BLOCK)), (2, IoCommand::WriteZeroes { range: BLOCK, deallocate: false })]
    {
        let old = read(&mut queue);
        let last = [if qid == 1 { 9 } else { 0 }; 512];
        let reads = engine.reads("M0");
        std::thread::scope(|scope| {
            scope.spawn(|| assert!(swap(&mut queue, &old, &[1; 512])));
            // The old data has been read, and the delay device is holding its completion.
            while engine.reads("M0") == reads {}
            assert_eq!(other.io_queue(qid).io(write, 512, &last).0.status(), Status::SUCCESS);
        });
        assert_eq!(read(&mut queue), last);
    }
}

#[test]
fn a_pair_waits_for_a_write_that_has_begun() {
    let engine = Engine::with_delay(0, 200_000);
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let sgl = Sgl::in_capsule(512);
    let write = queue.send(IoCommand::Write(BLOCK).to_sqe(0, 1, sgl), &[1; 512]);
    queue.send(half(Fuse::First, sgl), &[2; 512]);
    queue.send(half(Fuse::Second, sgl), &[3; 512]);
    assert_eq!(queue.wait().unwrap().0.cid.get(), write);
}
