//! Tests of the gate on a mirror in simulated time. `tests::nvmf::loading` tests it with real frontends.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use engine_app::testing::disk::Medium;
use engine_app::testing::{Handle, Pending, World, uuid};
use engine_bdev::Bufs;
use engine_bdev::awaited::Once;
use engine_rpc::{MirrorConfig, code};
use mirror_core::{Config, ConfigNumber, EngineIncarnation, Epoch, Lineage, ReplicaId};
use serde_json::{Value, json};

use super::*;
use crate::bdev::mirror;

const BLOCK: u64 = 4096;
/// The size of the volume in blocks.
const BLOCKS: u64 = 128;

/// Returns the parameters that create the mirror `m`, with 4096-byte blocks, on the devices `a` and `meta`.
pub(crate) fn mirror_on_a(options: &Value) -> Value {
    let config = Config {
        lineage: Lineage::new("l").unwrap(),
        epoch: Epoch(1),
        engine_incarnation: EngineIncarnation::new("e").unwrap(),
        config_number: ConfigNumber(1),
        in_sync: [ReplicaId::new("a").unwrap()].into_iter().collect(),
        rebuilding: Default::default(),
        min_in_sync: 1,
        size_blocks: BLOCKS,
        clean: false,
        tree: Default::default(),
        checkpoints: Default::default(),
    };
    json!({"name": "m", "uuid": uuid(3), "volume": "v", "block_size": BLOCK, "size_bytes": BLOCKS * BLOCK,
        "config": MirrorConfig::of(&config, 4096), "legs": [{"replica": "a", "bdev_name": "a", "meta_bdev_name": "meta"}],
        "options": options})
}

/// Returns an update of the mirror `m` that gives a range of blocks a state.
pub(crate) fn update(state: &str, blocks: Range<u64>) -> Value {
    json!({"name": "m", state: [{"offset": blocks.start * BLOCK, "length": (blocks.end - blocks.start) * BLOCK}]})
}

/// The mirror `m`, whose home is core 1.
struct Rig {
    world: World,
    medium: Arc<Medium>,
}

impl Rig {
    fn new(options: &Value) -> Self {
        let mut world = World::new(2, mirror::register);
        let medium = Medium::new(uuid(1), 4096, BLOCKS);
        world.add_disk("a", &medium);
        world.add_disk("meta", &Medium::new(uuid(9), 4096, 16));
        world.ok("addax_mirror_create", mirror_on_a(options));
        Self { world, medium }
    }

    /// A mirror whose first 96 blocks are closed.
    fn gated() -> Self {
        Self::new(&json!({"gated_bytes": 96 * BLOCK - 100}))
    }

    fn loader(&self) -> Handle {
        self.world.open_entry(&mirror::fill_entry(&self.world.app, "m").unwrap(), 1)
    }

    fn mark(&mut self, state: &str, blocks: Range<u64>) -> Value {
        self.world.ok("addax_mirror_gate_update", update(state, blocks))
    }

    fn open(&mut self) {
        self.world.ok("addax_mirror_gate_open", json!({"name": "m"}));
    }

    fn end(&mut self, io: &Pending) -> IoStatus {
        self.world.until(|| io.status().is_some());
        io.status().unwrap()
    }

    fn waits(&mut self, io: &Pending) -> bool {
        self.world.rounds(100);
        io.status().is_none()
    }
}

#[test]
fn held_io_is_demanded_and_proceeds_as_its_range_is_loaded() {
    let mut rig = Rig::new(&json!({"sector_size": 512, "write_through": true}));
    let host = rig.world.open("m", 2);
    rig.world.rounds(10);
    rig.world.ok("addax_mirror_gate_close", json!({"name": "m", "size_bytes": 96 * BLOCK}));
    let polled =
        rig.world.begin("addax_mirror_gate_wait_demands", json!({"name": "m", "after": 0, "timeout_ms": 9000}));
    rig.world.rounds(100);
    assert!(polled.take().is_none());
    let read = host.read(9, 2);
    let write = host.write(10, 1, 2);
    assert!(rig.waits(&read) && rig.waits(&write));
    let demands = polled.take().unwrap().unwrap();
    assert_eq!(demands["demands"][0], json!({"offset": 9 * 512, "length": 1024, "kind": "read"}));
    for passes in [host.begin(IoOp::Flush, 0, 0, Bufs::new()), host.write(96 * 8, 1, 3), host.read(96 * 8, 1)] {
        assert_eq!(rig.end(&passes), Status::SUCCESS);
    }

    let loader = rig.loader();
    assert_eq!(rig.end(&loader.write(8, 8, 1)), Status::SUCCESS);
    assert_eq!(rig.mark("readable", 1..2)["held"], 1);
    assert_eq!((rig.end(&read), read.bytes()), (Status::SUCCESS, vec![1; 1024]));
    assert!(rig.waits(&write));
    rig.mark("writable", 1..2);
    assert_eq!(rig.end(&write), Status::SUCCESS);
    assert_eq!(rig.end(&loader.write(8, 8, 1)), Status::NAMESPACE_WRITE_PROTECTED);
    assert_eq!(rig.medium.blocks(1..2), [vec![1; 1024], vec![2; 512], vec![1; 2560]].concat());
}

#[test]
fn rule_30_a_write_waits_for_fill_writes_in_flight() {
    for opens in [false, true] {
        let mut rig = Rig::gated();
        let loader = rig.loader();
        rig.medium.late_ns.store(100_000_000, Relaxed);
        let fill = loader.write(0, 2, 1);
        let write = rig.world.open("m", 1).write(1, 1, 2);
        let status = if opens {
            rig.world.ok("addax_mirror_gate_open", json!({"name": "m"}))
        } else {
            rig.mark("writable", 0..2)
        };
        assert_eq!((fill.status(), &status["held"]), (None, &json!(1)));
        assert_eq!(rig.end(&loader.write(1, 1, 1)), Status::NAMESPACE_WRITE_PROTECTED);
        assert_eq!((rig.end(&write), fill.status()), (Status::SUCCESS, Some(Status::SUCCESS)));
        assert_eq!(rig.medium.blocks(0..2), [[1; 4096], [2; 4096]].concat());
    }
}

#[test]
fn rule_17_a_held_write_is_not_overtaken_in_the_writable_part_of_its_range() {
    let mut rig = Rig::gated();
    let first = rig.world.open("m", 2).write(95, 2, 1);
    assert!(rig.waits(&first));
    let second = rig.world.open("m", 1).write(96, 1, 2);
    assert!(rig.waits(&second));
    rig.mark("writable", 95..96);
    assert_eq!([rig.end(&first), rig.end(&second)], [Status::SUCCESS; 2]);
    assert_eq!(rig.medium.blocks(95..97), [[1; 4096], [2; 4096]].concat());
}

#[test]
fn a_failed_range_fails_reads_and_writes_until_it_is_loaded() {
    let mut rig = Rig::gated();
    let host = rig.world.open("m", 1);
    let read = host.read(0, 1);
    let unmap = host.begin(IoOp::Unmap, 0, 1, Bufs::new());
    rig.mark("failed", 0..1);
    assert_eq!(rig.end(&read), Status::UNRECOVERED_READ_ERROR);
    assert_eq!(rig.end(&host.write(0, 1, 1)), Status::WRITE_FAULT);
    assert!(rig.waits(&unmap));
    assert_eq!(rig.mark("writable", 0..1)["failed_bytes"], 0);
    assert_eq!([rig.end(&unmap), rig.end(&host.read(0, 1))], [Status::SUCCESS; 2]);
}

#[test]
fn a_drained_channel_never_writes_what_the_gate_held_on_another_reactor() {
    let mut rig = Rig::gated();
    rig.mark("writable", 0..32);
    rig.medium.late_ns.store(10_000_000, Relaxed);
    let other = rig.world.open("m", 2).read(70, 1);
    let host = rig.world.open("m", 2);
    let writes: Vec<_> = (64..80).map(|lba| host.write(lba, 1, 1)).collect();
    let (sink, zeroed) = Once::new();
    host.chan.submit(&host.core, Io::new(IoOp::WriteZeroes, 0, 64, Bufs::new(), sink, 0));
    let drained = Rc::new(Cell::new(None));
    let there = Rc::clone(&drained);
    rig.world.core(2).spawn(async move { host.chan.drain(&host.core, async { there.set(zeroed.await.ok()) }).await });
    rig.world.until(|| drained.get().is_some());
    assert_eq!(drained.get(), Some(Status::INTERNAL_PATH_ERROR));
    assert!(writes.iter().all(|write| write.status() == Some(Status::INTERNAL_PATH_ERROR)) && rig.waits(&other));
    rig.open();
    assert_eq!(rig.end(&other), Status::SUCCESS);
    assert!(rig.medium.blocks(32..BLOCKS).iter().all(|byte| *byte == 0));
}

#[test]
fn held_io_fails_when_its_channel_or_its_mirror_ends() {
    for method in ["addax_mirror_close", "addax_mirror_delete"] {
        let mut rig = Rig::gated();
        let hosts = [1, 2, 1].map(|core| rig.world.open("m", core));
        let [reset, closed, last] = hosts.each_ref().map(|host| host.write(0, 1, 1));
        hosts[0].begin(IoOp::Reset, 0, 0, Bufs::new());
        hosts[1].close();
        assert_eq!([rig.end(&reset), rig.end(&closed)], [Status::INTERNAL_PATH_ERROR; 2]);
        assert!(rig.waits(&last));
        rig.world.begin(method, json!({"name": "m"}));
        assert_eq!(rig.end(&last), Status::INTERNAL_PATH_ERROR);
        assert_eq!(rig.end(&hosts[2].read(0, 1)), Status::INTERNAL_PATH_ERROR);
        assert_eq!(rig.medium.blocks(0..1), [0; 4096]);
    }
}

#[test]
fn a_gate_closes_once_and_rejects_invalid_updates() {
    let mut rig = Rig::new(&json!({}));
    let mut code_of = |method, params| rig.world.call(method, params).err().map(|error| error.code);
    let close = |blocks: u64| json!({"name": "m", "size_bytes": blocks * BLOCK - 1});
    let readable = |offset: u64, length: u64| json!({"name": "m", "readable": [{"offset": offset, "length": length}]});
    assert_eq!(code_of("addax_mirror_gate_update", update("readable", 0..1)), Some(code::INVALID));
    assert_eq!(code_of("addax_mirror_gate_close", close(BLOCKS + 1)), Some(code::INVALID_PARAMS));
    assert_eq!(
        [4, 4, 5].map(|blocks| code_of("addax_mirror_gate_close", close(blocks))),
        [None, None, Some(code::INVALID)]
    );
    assert_eq!(code_of("addax_mirror_gate_update", readable(512, BLOCK)), Some(code::INVALID_PARAMS));
    assert_eq!(code_of("addax_mirror_gate_update", readable(0, 512)), Some(code::INVALID_PARAMS));
    assert_eq!(code_of("addax_mirror_gate_update", readable(3 * BLOCK, BLOCK - 1)), None);
    assert_eq!(rig.world.ok("addax_mirror_gate_get", json!({"name": "m"}))["readable_bytes"], BLOCK);
    rig.open();
    assert_eq!(rig.mark("failed", 0..4)["failed_bytes"], 0);
    assert_eq!(rig.world.call("addax_mirror_gate_close", close(4)).unwrap_err().code, code::INVALID);
    assert!(mirror::fill_entry(&rig.world.app, "m").is_err());
}
