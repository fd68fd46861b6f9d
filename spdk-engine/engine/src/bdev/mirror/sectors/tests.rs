use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use engine_app::testing::disk::Medium;
use engine_app::testing::{Pending, World, uuid};
use engine_rpc::MirrorConfig;
use mirror_core::{Config, ConfigNumber, EngineIncarnation, Epoch, Lineage, ReplicaId};
use serde_json::json;

use super::*;

const SECTORS: u64 = 128;

/// Creates the mirror `m` on one disk with 4096-byte blocks and one with 512-byte blocks.
fn mirror() -> (World, [Arc<Medium>; 2]) {
    let mut world = World::new(2, crate::bdev::mirror::register);
    let media = [Medium::new(uuid(1), 4096, SECTORS / PER_BLOCK), Medium::new(uuid(2), 512, SECTORS)];
    world.add_disk("a", &media[0]);
    world.add_disk("b", &media[1]);
    world.add_disk("a-meta", &Medium::new(uuid(9), 4096, 16));
    world.add_disk("b-meta", &Medium::new(uuid(8), 4096, 16));
    let config = Config {
        lineage: Lineage::new("l").unwrap(),
        epoch: Epoch(1),
        engine_incarnation: EngineIncarnation::new("e").unwrap(),
        config_number: ConfigNumber(1),
        in_sync: ["a", "b"].into_iter().map(|name| ReplicaId::new(name).unwrap()).collect(),
        rebuilding: Default::default(),
        min_in_sync: 1,
        size_blocks: SECTORS / PER_BLOCK,
        clean: false,
        tree: Default::default(),
        checkpoints: Default::default(),
    };
    let legs =
        ["a", "b"].map(|name| json!({"replica": name, "bdev_name": name, "meta_bdev_name": format!("{name}-meta")}));
    let request = json!({"name": "m", "uuid": uuid(3), "volume": "v", "block_size": 4096, "size_bytes": bytes(SECTORS),
        "config": MirrorConfig::of(&config, 4096), "legs": legs, "options": {"sector_size": 512}});
    world.ok("addax_mirror_create", request);
    (world, media)
}

fn succeeds(world: &mut World, io: &Pending) -> bool {
    world.until(|| io.status().is_some());
    io.status().unwrap().is_success()
}

#[test]
fn rule_17_overlapping_writes_take_effect_in_the_order_of_their_arrival() {
    let (mut world, media) = mirror();
    let mut rng = fastrand::Rng::with_seed(1);
    media.iter().for_each(|medium| medium.late_ns.store(600_000, Relaxed));
    let mut expected = vec![0; bytes(SECTORS)];
    for depth in [8; 60].into_iter().chain([3 * LOCKS_MAX]) {
        let mut pending = Vec::new();
        for _ in 0..depth {
            let unit = if rng.bool() { PER_BLOCK } else { 1 };
            let lba = rng.u64(..SECTORS / unit) * unit;
            let count = (rng.u64(1..=24 / unit) * unit).min(SECTORS - lba);
            // Each write has its own channel, which is closed like that of a lost connection.
            let host = world.open("m", 1);
            let byte = rng.u8(1..);
            let (io, byte) = match rng.u8(..6) {
                0 => (host.begin(IoOp::Unmap, lba, count, Bufs::new()), 0),
                1 => (host.begin(IoOp::WriteZeroes, lba, count, Bufs::new()), 0),
                _ => (host.write(lba, count, byte), byte),
            };
            host.close();
            expected[bytes(lba)..bytes(lba + count)].fill(byte);
            pending.push(io);
            world.rounds(rng.u64(..2));
        }
        assert!(pending.iter().all(|io| succeeds(&mut world, io)));
        assert!(media[0].blocks(0..SECTORS / PER_BLOCK) == expected && media[1].blocks(0..SECTORS) == expected);
        let lba = rng.u64(..SECTORS - 24);
        let count = rng.u64(1..=24);
        let read = world.open("m", 2).read(lba, count);
        assert!(succeeds(&mut world, &read) && read.bytes() == expected[bytes(lba)..bytes(lba + count)]);
    }
}

#[test]
fn writes_to_one_block_from_several_reactors_are_all_kept() {
    let (mut world, media) = mirror();
    let hosts = [world.open("m", 1), world.open("m", 2)];
    let pending: Vec<_> = (0..8).map(|lba| hosts[lba as usize % 2].write(lba, 1, 7)).collect();
    assert!(pending.iter().all(|io| succeeds(&mut world, io)));
    assert_eq!(media[0].blocks(0..1), [7; 4096]);
}

#[test]
fn only_a_partial_write_needs_a_readable_block() {
    let (mut world, media) = mirror();
    media[0].fail_reads(1..2);
    media[1].fail_reads(8..16);
    let host = world.open("m", 1);
    assert!(succeeds(&mut world, &host.write(8, 8, 1)));
    assert!(!succeeds(&mut world, &host.write(9, 1, 2)));
    assert_eq!(media[0].blocks(1..2), [1; 4096]);
}

#[test]
fn deleting_the_mirror_completes_all_waiting_writes() {
    let (mut world, media) = mirror();
    media.iter().for_each(|medium| medium.late_ns.store(600_000, Relaxed));
    let host = world.open("m", 1);
    let pending: Vec<_> = (0..2 * LOCKS_MAX).map(|_| host.write(1, 1, 1)).collect();
    world.ok("addax_mirror_delete", json!({"name": "m"}));
    world.until(|| pending.iter().all(|io| io.status().is_some()));
    assert!(pending.last().unwrap().status().unwrap().is(Status::INTERNAL_PATH_ERROR));
}

#[test]
fn rule_35_an_unaligned_read_combines_replicas_with_different_bad_sectors() {
    let (mut world, media) = mirror();
    let data: Vec<u8> = (0..bytes(SECTORS)).map(|at| (at / 512) as u8).collect();
    media.iter().for_each(|medium| medium.put(0, &data));
    media[0].fail_reads(1..2);
    media[1].fail_reads(27..28);
    let read = world.open("m", 1).read(3, 40);
    assert!(succeeds(&mut world, &read));
    assert!(read.bytes() == data[bytes(3)..bytes(43)]);
}

#[test]
fn rule_35_a_late_write_succeeds_although_the_probe_reads_a_bad_sector() {
    let (mut world, media) = mirror();
    let host = world.open("m", 1);
    for medium in &media {
        medium.fail_reads(0..1);
        medium.late_ns.store(1_500_000_000, Relaxed);
    }
    for write in Vec::from_iter((1..16).map(|block| host.write(block * PER_BLOCK, PER_BLOCK, 1))) {
        assert!(succeeds(&mut world, &write));
    }
}
