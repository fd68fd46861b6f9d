//! The hosts of a loading volume, over NVMe/TCP and NBD, and its loader.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use engine_bdev::BdevInfo;
use engine_bdev::malloc::Malloc;
use nvme_wire::admin::AdminCommand;
use nvme_wire::command::BlockRange;
use nvme_wire::{IoCommand, Sgl, Status};
use serde_json::json;
use uuid::Uuid;

use super::engine::{Engine, SUBSYSTEM, TIMEOUT};
use super::host::{Controller, Queue};
use crate::bdev::mirror::gate::tests::{mirror_on_a, update};

const HOST: &str = "nqn.2026-11.io.addax:host:early";

/// An engine whose mirror `m` has 512-byte sectors and is closed.
fn loading() -> Engine {
    let engine = Engine::start();
    engine.add_malloc("a");
    engine.on_control(|app| {
        let info = BdevInfo { name: "meta".into(), uuid: Uuid::max(), ..app.registry().find("a").unwrap().bdev.info() };
        app.registry().register(Arc::new(Malloc::new(info).unwrap()), Vec::new(), "malloc").unwrap();
    });
    engine.ok("addax_mirror_create", mirror_on_a(&json!({"gated_bytes": 64 << 10, "sector_size": 512})));
    engine
}

/// The same with the mirror as namespace 1 for [`HOST`].
fn serving() -> Engine {
    let engine = loading();
    engine.ok("nvmf_subsystem_add_ns", json!({"nqn": SUBSYSTEM, "namespace": {"bdev_name": "m"}}));
    engine.ok("nvmf_subsystem_add_host", json!({"nqn": SUBSYSTEM, "host": HOST}));
    engine
}

fn wait_until_held(engine: &Engine, count: u64) {
    engine.until(|| engine.ok("addax_mirror_gate_get", json!({"name": "m"}))["held"] == count);
}

fn assert_nothing_is_held_or_written(engine: &Engine) {
    assert_eq!(engine.ok("addax_mirror_gate_get", json!({"name": "m"}))["held"], 0);
    assert_eq!(engine.on_control(|app| app.registry().find("a").unwrap().stats.total().write.ops), 0);
}

fn connect(engine: &Engine) -> (Controller, Queue) {
    let controller = Controller::connect_as(HOST, engine.addr, false, 0);
    let queue = controller.io_queue(1);
    (controller, queue)
}

/// Sends a write to the first sector, and waits until the gate holds it.
fn held_write(engine: &Engine, queue: &mut Queue) -> u16 {
    let cid = queue.send(IoCommand::Write(BlockRange::new(0, 1)).to_sqe(0, 1, Sgl::in_capsule(512)), &[9; 512]);
    wait_until_held(engine, 1);
    cid
}

/// An NBD client with simple replies, for the first block.
struct Nbd(UnixStream);

impl Nbd {
    fn connect(socket: &Path) -> Self {
        let mut stream = UnixStream::connect(socket).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.read_exact(&mut [0; 18]).unwrap();
        stream.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0").unwrap();
        stream.read_exact(&mut [0; 10]).unwrap();
        Self(stream)
    }

    fn fill_export(engine: &Engine, socket: &Path) -> Self {
        engine
            .ok("addax_nbd_add_export", json!({"address": socket, "bdev_name": "m", "temporary": true, "fill": true}));
        Self::connect(socket)
    }

    fn send(&mut self, kind: u32, length: u32, data: &[u8]) {
        let head = [0x2560_9513, kind, 0, 0, 0, 0, length].map(u32::to_be_bytes).concat();
        self.0.write_all(&[&head[..], data].concat()).unwrap();
    }

    fn send_write(&mut self, byte: u8) {
        self.send(1, 4096, &[byte; 4096]);
    }

    /// Returns the error of the next reply, or `None` if the server has closed the connection.
    fn reply(&mut self) -> Option<u8> {
        let mut reply = [0; 16];
        self.0.read_exact(&mut reply).ok().map(|()| reply[7])
    }
}

#[test]
fn a_host_reads_what_the_loader_wrote_and_a_late_fill_write_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let engine = serving();
    let (_controller, mut queue) = connect(&engine);
    let polled = engine.begin("addax_mirror_gate_wait_demands", json!({"name": "m", "after": 0, "timeout_ms": 60_000}));
    let read = IoCommand::Read(BlockRange::new(0, 2));
    queue.send(read.to_sqe(0, 1, Sgl::transport(1024)), &[]);
    let demands = polled.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(demands["demands"], json!([{"offset": 0, "length": 1024, "kind": "read"}]));
    let mut loader = Nbd::fill_export(&engine, &directory.path().join("fill"));
    loader.send_write(1);
    assert_eq!(loader.reply(), Some(0));
    engine.ok("addax_mirror_gate_update", update("readable", 0..1));
    assert_eq!(queue.wait().unwrap().1, [1; 1024]);
    held_write(&engine, &mut queue);
    engine.ok("addax_mirror_gate_update", update("writable", 0..1));
    assert_eq!(queue.wait().unwrap().0.status(), Status::SUCCESS);
    loader.send_write(1);
    assert_eq!(loader.reply(), Some(libc::EPERM as u8));
    assert_eq!(queue.io(IoCommand::Read(BlockRange::new(0, 2)), 1024, &[]).1, [[9; 512], [1; 512]].concat());
}

#[test]
fn rule_17_a_held_write_neither_blocks_nor_outlives_the_end_of_its_connection() {
    let engine = serving();
    let host = json!({"nqn": SUBSYSTEM, "host": HOST});
    let (mut controller, mut queue) = connect(&engine);
    let cid = held_write(&engine, &mut queue);
    controller.admin.admin(AdminCommand::Abort { sqid: 1, cid }, 0, 0);
    assert_eq!(queue.wait().unwrap().0.status(), Status::ABORTED_BY_REQUEST);

    held_write(&engine, &mut queue);
    let (_controller, mut again) = connect(&engine);
    assert!(queue.wait().unwrap().0.status().is_path_error());

    held_write(&engine, &mut again);
    drop(again);
    wait_until_held(&engine, 0);

    let (_controller, mut queue) = connect(&engine);
    held_write(&engine, &mut queue);
    engine.ok("nvmf_subsystem_remove_host", host.clone());
    engine.ok("nvmf_subsystem_add_host", host);

    let (_controller, mut queue) = connect(&engine);
    assert_eq!(engine.ok("addax_mirror_gate_get", json!({"name": "m"}))["held"], 0);
    held_write(&engine, &mut queue);
    engine.ok("nvmf_subsystem_remove_ns", json!({"nqn": SUBSYSTEM, "nsid": 1}));

    assert_nothing_is_held_or_written(&engine);
}

#[test]
fn held_reads_leave_half_of_the_pool_to_other_volumes() {
    let engine = serving();
    let controller = Controller::connect_as(HOST, engine.addr, false, 0);
    let mut queues = [1, 2, 3].map(|qid| controller.io_queue(qid));
    for queue in &mut queues {
        for _ in 0..16 {
            queue.send(IoCommand::Read(BlockRange::new(0, 128)).to_sqe(0, 1, Sgl::transport(64 << 10)), &[]);
        }
    }
    wait_until_held(&engine, 48);
    let (free, count) = engine.on_control(|app| (app.core().pool().free(64 << 10), app.core().pool().count(64 << 10)));
    assert_eq!(free, count / 2);
    engine.ok("addax_mirror_gate_open", json!({"name": "m"}));
    assert!(queues.iter_mut().all(|queue| (0..16).all(|_| queue.wait().unwrap().0.status().is_success())));
}

#[test]
fn rule_17_held_nbd_writes_end_with_a_disconnect_a_reconnect_and_the_export() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("host");
    let engine = loading();
    engine.ok("addax_nbd_add_export", json!({"address": socket, "bdev_name": "m"}));
    let mut client = Nbd::connect(&socket);
    client.send_write(1);
    wait_until_held(&engine, 1);
    drop(client);
    wait_until_held(&engine, 0);

    let mut older = Nbd::connect(&socket);
    older.send_write(2);
    wait_until_held(&engine, 1);
    let mut newer = Nbd::connect(&socket);
    newer.send(3, 0, &[]);
    assert_eq!((newer.reply(), older.reply()), (Some(0), None));

    newer.send_write(3);
    wait_until_held(&engine, 1);
    engine.ok("addax_nbd_remove_export", json!({"address": socket}));
    assert_nothing_is_held_or_written(&engine);
}
