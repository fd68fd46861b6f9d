//! Hash Blocks from end to end.

use nvme_wire::command::BlockRange;
use nvme_wire::hash::{HASH_SIZE, HashBlocks, KEY_CONTEXT};
use nvme_wire::{IoCommand, Sgl, Status};

use super::engine::{BLOCKS, Engine};
use super::host::{Controller, Queue};

const KEY: [u8; 16] = *b"nobody knows it!";

fn ask(queue: &mut Queue, slba: u64, blocks: u32, room: u32, key: [u8; 16]) -> (Status, Vec<u8>) {
    let (cqe, data) = queue.run(HashBlocks { slba, blocks, key }.to_sqe(0, 1, Sgl::transport(room)), &[]);
    (cqe.status(), data)
}

/// The expected hashes, computed from the data.
fn expected(data: &[u8], key: &[u8; 16]) -> Vec<u8> {
    let key = blake3::derive_key(KEY_CONTEXT, key);
    data.chunks(4096).flat_map(|unit| blake3::keyed_hash(&key, unit).as_bytes()[..HASH_SIZE].to_vec()).collect()
}

#[test]
fn hashes_are_those_of_the_data_under_the_key() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let mut data: Vec<u8> = (0..512usize * 512).map(|i| (i / 5) as u8 ^ (i >> 9) as u8).collect();
    for (part, lba) in data.chunks(131_072).zip([0, 256]) {
        queue.io(IoCommand::Write(BlockRange::new(lba, 256)), 131_072, part);
    }
    data[64 * 512..128 * 512].fill(0);
    queue.io(IoCommand::WriteZeroes { range: BlockRange::new(64, 64), deallocate: false }, 0, &[]);
    // More than one chunk, from the middle of the device, into an oversized buffer.
    let (status, hashes) = ask(&mut queue, 8, 504, 63 * 16, KEY);
    assert_eq!(status, Status::SUCCESS);
    assert!(hashes == expected(&data[8 * 512..], &KEY));
    let (status, hashes) = ask(&mut queue, 64, 16, 64, KEY);
    assert_eq!(status, Status::SUCCESS);
    assert_eq!(hashes[..16], hashes[16..32], "both are holes");
    assert_eq!(hashes[32..], [0; 32], "the rest of a longer transfer is zeroes");
    let (_, other) = ask(&mut queue, 64, 16, 64, [1; 16]);
    assert_ne!(hashes[..16], other[..16], "another key");
}

#[test]
fn many_at_once_are_all_answered() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queues: Vec<Queue> = (1..=4).map(|qid| controller.io_queue(qid)).collect();
    let command = HashBlocks { slba: 0, blocks: 512, key: KEY }.to_sqe(0, 1, Sgl::transport(1024));
    for queue in &mut queues {
        for _ in 0..20 {
            queue.send(command, &[]);
        }
    }
    for queue in &mut queues {
        for _ in 0..20 {
            let (cqe, data) = queue.wait().unwrap();
            assert_eq!((cqe.status(), data.len()), (Status::SUCCESS, 1024));
            assert!(data == expected(&[0; 512 * 512], &KEY));
        }
    }
}

#[test]
fn refusals() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut queue = controller.io_queue(1);
    let mut status = |slba: u64, blocks: u32, room: u32| ask(&mut queue, slba, blocks, room, KEY).0;
    assert_eq!(status(4, 8, 16), Status::INVALID_FIELD.with_dnr(), "begins within a hash");
    assert_eq!(status(0, 4, 16), Status::INVALID_FIELD.with_dnr(), "ends within one");
    assert_eq!(status(BLOCKS - 8, 16, 32), Status::LBA_OUT_OF_RANGE.with_dnr());
    assert_eq!(status(u64::MAX, 8, 16), Status::LBA_OUT_OF_RANGE.with_dnr());
    assert_eq!(status(0, 16, 16), Status::DATA_SGL_LENGTH_INVALID);
    let good = HashBlocks { slba: 0, blocks: 8, key: KEY }.to_sqe(0, 1, Sgl::transport(16));
    for bad in [nvme_wire::Sqe { cdw13: 1.into(), ..good }, nvme_wire::Sqe { cdw12: 0x1_0007.into(), ..good }] {
        assert_eq!(queue.run(bad, &[]).0.status(), Status::INVALID_FIELD.with_dnr());
    }
    let elsewhere = HashBlocks { slba: 0, blocks: 8, key: KEY }.to_sqe(0, 2, Sgl::transport(16));
    assert_eq!(queue.run(elsewhere, &[]).0.status(), Status::INVALID_NAMESPACE.with_dnr());
    assert_eq!(queue.run(good, &[]).0.status(), Status::SUCCESS, "the queue lives on");
}
