//! Tests of a port and its device handle on a bdev that fails, is removed and returns, in simulated time.

use std::sync::atomic::Ordering::Relaxed;

use addax_hugepages::BufSlice;
use engine_app::testing::disk::Medium;
use engine_app::testing::{World, uuid};
use engine_bdev::{IoOp, IoStatus};
use engine_reactor::driver::NANOS_PER_S;
use nvme_wire::Status;
use serde_json::json;

use super::*;
use crate::bdev::mirror::gate::tests::{mirror_on_a, update};

const BLOCK: u64 = 4096;
const WRITE: IoOp = IoOp::Write { fua: false };

/// One buffer for all requests.
#[derive(Default)]
struct Host {
    memory: RefCell<Vec<u8>>,
    ended: RefCell<Vec<(u32, IoStatus)>>,
}

impl Client for Host {
    fn capture(&self, _tag: u32, at: u64, into: &mut [u8]) -> bool {
        into.copy_from_slice(&self.memory.borrow()[at as usize..][..into.len()]);
        true
    }
    fn deliver(&self, _tag: u32, at: u64, data: &BufSlice) -> bool {
        data.copy_to(0, &mut self.memory.borrow_mut()[at as usize..][..data.len()]);
        true
    }
    fn done(self: Rc<Self>, _core: &Core, tag: u32, status: IoStatus) {
        self.ended.borrow_mut().push((tag, status));
    }
}

struct Rig {
    world: World,
    medium: Arc<Medium>,
    device_handle: Rc<DeviceHandle>,
    host: Rc<Host>,
}

impl Rig {
    fn new(read_only: bool) -> Self {
        let mut world = World::new(1, engine_app::rpc::qos::register);
        let medium = Medium::new(uuid(1), 4096, 8192);
        world.add_disk("D", &medium);
        let app = world.app.clone();
        let device_handle =
            world.run(async move { DeviceHandle::new(&app, "test", "D", read_only, &[CoreId(1)]).await }).unwrap();
        Self { world, medium, device_handle, host: Rc::default() }
    }

    fn port(&self) -> Rc<Port> {
        self.device_handle.port.on(&self.world.core(1))
    }

    fn begin(&self, tag: u32, op: IoOp, lba: u64, blocks: u64) {
        let request = Request { op, sector: lba * 8, bytes: blocks * BLOCK, durable: false };
        self.port().submit(&self.world.core(1), self.host.clone(), tag, request);
    }

    fn end(&mut self) -> (u32, IoStatus) {
        self.world.until(|| !self.host.ended.borrow().is_empty());
        self.host.ended.borrow_mut().remove(0)
    }

    fn fill(&self, blocks: u64, byte: u8) {
        self.host.memory.replace(vec![byte; (blocks * BLOCK) as usize]);
    }

    fn resume(&mut self, name: &'static str) -> Result<(), RpcError> {
        let device_handle = Rc::clone(&self.device_handle);
        self.world.run(async move { device_handle.resume(name).await })
    }
}

#[test]
fn a_request_larger_than_all_buffers_is_carried_out_in_pieces() {
    let mut rig = Rig::new(false);
    rig.medium.late_ns.store(1_000_000, Relaxed);
    let data: Vec<u8> = (0..5001_u16).flat_map(|block| block.to_le_bytes().repeat(2048)).collect();
    rig.host.memory.replace(data.clone());
    rig.begin(1, WRITE, 3, 5001);
    assert_eq!(rig.medium.count.load(Relaxed), 128);
    assert_eq!(rig.end(), (1, Status::SUCCESS));
    rig.fill(5001, 0);
    rig.begin(2, IoOp::Read, 3, 5001);
    assert_eq!(rig.end(), (2, Status::SUCCESS));
    assert!(*rig.host.memory.borrow() == data && rig.medium.blocks(3..5004) == data);

    rig.medium.fail_reads(40..41);
    rig.begin(3, IoOp::Read, 3, 5001);
    rig.begin(4, IoOp::Read, 0, 1);
    let mut ended = [rig.end(), rig.end()];
    ended.sort_by_key(|(tag, _)| *tag);
    assert_eq!((ended, rig.port().requests()), ([(3, Status::UNRECOVERED_READ_ERROR), (4, Status::SUCCESS)], 0));
}

#[test]
fn a_wrong_request_touches_nothing() {
    for (read_only, op, sector, bytes, status) in [
        (false, WRITE, 1, BLOCK, Status::INVALID_FIELD),
        (false, IoOp::Read, 0, 512, Status::INVALID_FIELD),
        (false, WRITE, 8 * 8000, 193 * BLOCK, Status::LBA_OUT_OF_RANGE),
        (false, WRITE, 1 << 55, BLOCK, Status::LBA_OUT_OF_RANGE),
        (false, IoOp::Unmap, (1 << 55) - 8, 2 * BLOCK, Status::LBA_OUT_OF_RANGE),
        (true, WRITE, 0, BLOCK, Status::NAMESPACE_WRITE_PROTECTED),
        (true, IoOp::Unmap, 0, BLOCK, Status::NAMESPACE_WRITE_PROTECTED),
        (true, IoOp::WriteZeroes, 0, BLOCK, Status::NAMESPACE_WRITE_PROTECTED),
    ] {
        let mut rig = Rig::new(read_only);
        rig.port().submit(&rig.world.core(1), rig.host.clone(), 1, Request { op, sector, bytes, durable: false });
        assert_eq!((rig.end(), rig.medium.count.load(Relaxed)), ((1, status), 0), "{op:?} {sector} {bytes}");
    }
}

#[test]
fn durable_zeroes_are_followed_by_a_flush() {
    let mut rig = Rig::new(false);
    let request = Request { op: IoOp::WriteZeroes, sector: 0, bytes: BLOCK, durable: true };
    rig.port().submit(&rig.world.core(1), rig.host.clone(), 1, request);
    assert_eq!((rig.end(), rig.medium.count.load(Relaxed)), ((1, Status::SUCCESS), 2));
}

#[test]
fn bdev_removal_pauses_io_and_a_retried_write_keeps_its_data() {
    let mut rig = Rig::new(false);
    // Like a mirror, the bdev is closed first and removed later.
    rig.medium.dead.store(true, Relaxed);
    rig.fill(1, 7);
    rig.begin(1, WRITE, 0, 1);
    rig.fill(1, 8);
    rig.world.rounds(2000);
    rig.world.pull_disk("D");
    rig.begin(2, WRITE, 1, 1);

    rig.world.add_disk("other", &Medium::new(uuid(2), 4096, 8192));
    assert!(rig.resume("other").unwrap_err().message.contains("UUID"));
    let again = Medium::new(uuid(1), 4096, 9000);
    rig.world.add_disk("E", &again);
    rig.world.rounds(2000);
    assert!(rig.host.ended.borrow().is_empty() && rig.device_handle.bdev_name().is_none());
    rig.resume("E").unwrap();
    assert_eq!([rig.end(), rig.end()], [(1, Status::SUCCESS), (2, Status::SUCCESS)]);
    assert!(again.blocks(0..2) == [[7; 4096], [8; 4096]].concat());
    assert_eq!(rig.device_handle.sectors(), 9000 * 8);
}

#[test]
fn io_that_fails_during_removal_is_retried() {
    let mut rig = Rig::new(false);
    rig.medium.late_ns.store(NANOS_PER_S, Relaxed);
    rig.medium.fail_writes();
    rig.fill(1, 7);
    rig.begin(1, WRITE, 0, 1);
    rig.world.pull_disk("D");
    rig.medium.heal();
    rig.world.add_disk("D", &rig.medium);
    rig.resume("D").unwrap();
    assert_eq!(rig.end(), (1, Status::SUCCESS));
}

#[test]
fn writes_of_a_client_that_has_withdrawn_do_not_land_on_those_of_the_next() {
    let mut rig = Rig::new(false);
    rig.medium.late_ns.store(NANOS_PER_S, Relaxed);
    rig.fill(1, 1);
    (0..200).for_each(|tag| rig.begin(tag, WRITE, tag.into(), 1));
    let gone = std::mem::take(&mut rig.host);
    rig.port().withdraw(&rig.world.core(1), &(gone.clone() as _));
    rig.medium.late_ns.store(0, Relaxed);
    rig.fill(200, 2);
    rig.begin(0, WRITE, 0, 200);
    assert_eq!(rig.end(), (0, Status::SUCCESS));
    rig.world.rounds(5000);
    assert!(rig.medium.blocks(0..200).iter().all(|byte| *byte == 2));
    assert!(gone.ended.borrow().is_empty() && rig.port().requests() == 0);
}

#[test]
fn a_gate_drops_the_writes_of_a_client_that_has_withdrawn_and_does_not_delay_a_close() {
    let mut world = World::new(1, crate::bdev::mirror::register);
    let medium = Medium::new(uuid(1), 4096, 128);
    world.add_disk("a", &medium);
    world.add_disk("meta", &Medium::new(uuid(9), 4096, 16));
    world.ok("addax_mirror_create", mirror_on_a(&json!({ "gated_bytes": 8 * BLOCK })));
    let app = world.app.clone();
    let device_handle = world.run(async move { DeviceHandle::new(&app, "test", "m", false, &[CoreId(1)]).await });
    let mut rig = Rig { world, medium, device_handle: device_handle.unwrap(), host: Rc::default() };
    rig.fill(1, 1);
    rig.begin(0, WRITE, 0, 1);
    let gone = std::mem::take(&mut rig.host);
    rig.fill(1, 2);
    rig.begin(1, WRITE, 1, 1);
    rig.port().withdraw(&rig.world.core(1), &(gone as _));
    rig.begin(2, WRITE, 8, 1);
    assert_eq!(rig.end(), (2, Status::SUCCESS));
    rig.world.ok("addax_mirror_gate_update", update("writable", 0..2));
    assert_eq!(rig.end(), (1, Status::SUCCESS));

    rig.begin(3, WRITE, 2, 1);
    let device_handle = Rc::clone(&rig.device_handle);
    rig.world.run(async move { device_handle.close().await }).unwrap();
    rig.world.ok("addax_mirror_gate_open", json!({ "name": "m" }));
    rig.world.rounds(1000);
    assert_eq!(rig.medium.blocks(0..3), [[0; 4096], [2; 4096], [0; 4096]].concat());
}

#[test]
fn write_limit_is_enforced_and_does_not_delay_reads() {
    let mut rig = Rig::new(false);
    rig.world.ok("addax_set_qos", json!({ "name": "D", "limits": { "w_ios_per_sec": 100 } }));
    rig.fill(1, 1);
    (0..301).for_each(|tag| rig.begin(tag, if tag < 300 { WRITE } else { IoOp::Read }, 0, 1));
    let order: Vec<_> = (0..301).map(|_| rig.end().0).collect();
    assert!(order[..3].contains(&300));
    assert_eq!((rig.world.core(1).now() + NANOS_PER_S / 20) * 10 / NANOS_PER_S, 30);
}
