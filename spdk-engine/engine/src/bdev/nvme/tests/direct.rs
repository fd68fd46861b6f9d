//! Direct I/O to the engine's own target: it avoids the socket, and is fenced like the I/O of any session (rule 13).

use std::rc::Rc;

use addax_hugepages::BufSlice;
use engine_bdev::{Bufs, Chan, Io, IoOp, IoSink, IoStatus};
use engine_reactor::driver::NANOS_PER_MS;
use engine_reactor::{Core, CoreId};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, select};
use nvme_wire::Status;
use serde_json::{Value, json};

use super::{Engine, HOST, NQN, WRITE, bufs, engine, exercise, get, put, start};
use crate::bdev::nvme::queue::NO_PATH;

const BLOCK: usize = 4096;

/// Attaches a namespace whose first I/O of type `hangs` stays at the device until [`resume`].
async fn attach(engine: &Engine, hangs: Option<&str>) {
    engine.serve(BLOCK as u32).await;
    if let Some(io_type) = hangs {
        engine.ok("nvmf_subsystem_remove_ns", json!({ "nqn": NQN, "nsid": 1 })).await;
        engine.ok("bdev_error_create", json!({ "base_name": "M0" })).await;
        engine.add_namespace("EE_M0").await;
        let injection = json!({ "name": "EE_M0", "io_type": io_type, "error_type": "pending", "num": 1 });
        engine.ok("bdev_error_inject_error", injection).await;
    }
    engine.attach(json!({ "addax_no_replay": true })).await;
}

async fn resume(engine: &Engine) {
    engine.ok("bdev_error_resume_pending", json!({ "name": "EE_M0" })).await;
}

/// Waits until the queue is connected, because earlier I/O uses the socket.
async fn connect(core: &Core, chan: &Chan) {
    chan.allow_direct_io();
    assert_eq!(start(core, chan, IoOp::Unmap, 9, 1, Bufs::new()).await.unwrap(), Status::SUCCESS);
}

/// Reports whether a read was offered the target's buffer, which only direct I/O does.
struct Offer(std::cell::Cell<Option<oneshot::Sender<()>>>);

impl IoSink for Offer {
    fn io_done(self: Rc<Self>, _: &Core, _: u64, _: IoStatus) {}

    fn exchange(&self, _: u64, _: &BufSlice) -> bool {
        self.0.take().unwrap().send(()).is_ok()
    }
}

#[test]
fn io_is_direct_on_every_data_core() {
    engine(|engine| async move {
        attach(&engine, None).await;
        // Round-robin placement would put the target's queues on the opposite cores.
        for on in [CoreId(2), CoreId(1)] {
            let entry = engine.entry("Nn1");
            let work = engine.app.core().call_async(on, move |core| {
                let (core, chan) = (core.clone(), entry.open(core).unwrap());
                async move {
                    connect(&core, &chan).await;
                    let (sender, offered) = oneshot::channel();
                    let sink = Rc::new(Offer(Some(sender).into()));
                    chan.submit(&core, Io::new(IoOp::Read, 0, 1, bufs(&[0; BLOCK]), sink, 0));
                    offered.await.expect("the read used the socket");
                    exercise(core, chan, BLOCK).await;
                }
            });
            work.await.unwrap();
        }
    });
}

/// Checks that `method` ends the session, but returns only after a write that hangs at the device.
fn waits_for_a_hung_write(method: &'static str, params: Value) {
    engine(move |engine| async move {
        attach(&engine, Some("write")).await;
        let (sender, submitted) = oneshot::channel();
        let write = engine.on_channel("Nn1", |core, chan| async move {
            connect(&core, &chan).await;
            let payload = bufs(&[1; BLOCK]);
            let write = start(&core, &chan, WRITE, 0, 1, payload.clone());
            sender.send(()).unwrap();
            assert_eq!(write.await.unwrap(), NO_PATH);
            payload.iter().for_each(|buf| buf.fill(2));
            assert_eq!(put(&core, &chan, 1, &[3; BLOCK], BLOCK).await, NO_PATH);
        });
        let mut fence = Box::pin(submitted.then(|_| engine.ok(method, params)));
        let abandoned = Box::pin(write.then(|()| engine.app.core().sleep(50 * NANOS_PER_MS)));
        assert!(matches!(select(abandoned, &mut fence).await, Either::Left(_)), "{method} did not wait");
        resume(&engine).await;
        fence.await;
        let read = |core: Core, chan| async move { get(&core, &chan, 0, 2 * BLOCK, BLOCK).await.unwrap() };
        assert_eq!(engine.on_channel("M0", read).await, [[1; BLOCK], [0; BLOCK]].concat());
    });
}

#[test]
fn fencing_drains_direct_io_and_rejects_more() {
    waits_for_a_hung_write("nvmf_subsystem_remove_host", json!({ "nqn": NQN, "host": HOST }));
}

#[test]
fn a_new_session_drains_direct_io() {
    waits_for_a_hung_write("bdev_nvme_reset_controller", json!({ "name": "N" }));
}

#[test]
fn a_read_that_timed_out_leaves_its_buffer_alone() {
    engine(|engine| async move {
        engine.ok("bdev_nvme_set_options", json!({ "timeout_us": 1_000_000, "timeout_admin_us": 30_000_000 })).await;
        attach(&engine, Some("read")).await;
        let read = engine.on_channel("Nn1", |core, chan| async move {
            connect(&core, &chan).await;
            let into = bufs(&[7; BLOCK]);
            assert_eq!(start(&core, &chan, IoOp::Read, 0, 1, into.clone()).await.unwrap(), NO_PATH);
            into
        });
        let into = read.await;
        resume(&engine).await;
        engine.ok("nvmf_subsystem_remove_host", json!({ "nqn": NQN, "host": HOST })).await;
        assert!(into.iter().flat_map(|buf| buf.to_vec()).all(|byte| byte == 7));
    });
}
