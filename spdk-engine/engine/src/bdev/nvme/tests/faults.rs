//! Tests of sessions that break during I/O, and of unresponsive controllers.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use engine_bdev::IoOp;
use engine_reactor::driver::NANOS_PER_MS;
use engine_reactor::{Core, CoreId};
use nvme_wire::Status;
use serde_json::json;

use super::{DATA, WRITE, bufs, engine, get, pattern, put, start};
use crate::bdev::nvme::options::DEFAULT_DEADLINE_NS;

/// Repeatedly writes blocks and checks that they hold the latest data. Each write uses a different seed.
async fn hammer(core: Core, chan: engine_bdev::Chan, first: u64, rounds: u64) {
    const BLOCKS: u64 = 48;
    for round in 0..rounds {
        let writes: Vec<_> = (0..BLOCKS)
            .map(|i| {
                let bytes = pattern(round * 100 + i, 16 << 10);
                start(&core, &chan, WRITE, first + i * 32, 32, bufs(&bytes))
            })
            .collect();
        for write in writes {
            assert_eq!(write.await.unwrap(), Status::SUCCESS);
        }
        for i in (0..BLOCKS).step_by(5) {
            let got = get(&core, &chan, first + i * 32, 16 << 10, 512).await.unwrap();
            assert!(got == pattern(round * 100 + i, 16 << 10), "round {round}, block {i}");
        }
    }
}

/// Both cores write and read while sessions are reset repeatedly. No I/O fails, and no write is lost or reverted.
#[test]
fn io_survives_resets_under_load() {
    engine(|engine| async move {
        engine.serve(512).await;
        engine.attach(json!({ "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1, "ddgst": true })).await;
        let work: Vec<_> = [(DATA, 0u64), (CoreId(2), 8192)]
            .into_iter()
            .map(|(id, first)| {
                let entry = engine.entry("Nn1");
                engine.app.core().call_async(id, move |core| {
                    let (core, chan) = (core.clone(), entry.open(core).unwrap());
                    hammer(core, chan, first, 40)
                })
            })
            .collect();
        let done: Rc<std::cell::Cell<bool>> = Rc::default();
        let finished = Rc::clone(&done);
        engine.app.core().spawn(async move {
            for outcome in futures::future::join_all(work).await {
                outcome.unwrap();
            }
            finished.set(true);
        });
        let mut resets = 0;
        while !done.get() {
            engine.app.core().sleep(5 * NANOS_PER_MS).await;
            engine.ok("bdev_nvme_reset_controller", json!({ "name": "N" })).await;
            resets += 1;
        }
        assert!(resets > 0);
    });
}

/// A channel that closes while its queue is being connected does not break the new session.
#[test]
fn resets_succeed_while_channels_come_and_go() {
    engine(|engine| async move {
        engine.serve(512).await;
        engine.attach(json!({ "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1 })).await;
        let entry = engine.entry("Nn1");
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let coming_and_going = engine.app.core().call_async(DATA, move |core| {
            let core = core.clone();
            async move {
                let mut pause = 0;
                while !stopped.load(Ordering::Relaxed) {
                    let chan = entry.open(&core).unwrap();
                    // Vary the pause up to the duration of a full reset.
                    core.sleep(pause).await;
                    drop(chan);
                    // Without this pause, the next channel would reuse this one's queue.
                    core.sleep(pause / 8 + 1).await;
                    pause = (pause + 17_000) % NANOS_PER_MS;
                }
            }
        });
        for _ in 0..300 {
            engine.ok("bdev_nvme_reset_controller", json!({ "name": "N" })).await;
        }
        stop.store(true, Ordering::Relaxed);
        coming_and_going.await.unwrap();
    });
}

/// Channels are opened and closed repeatedly, each time with a new queue.
#[test]
fn queues_follow_the_channels() {
    engine(|engine| async move {
        engine.serve(512).await;
        engine.attach(json!({ "num_io_queues": 3 })).await;
        for round in 0..20 {
            let wrote = engine
                .on_channel("Nn1", move |core, chan| async move {
                    let wrote = put(&core, &chan, 0, &pattern(round, 4096), 512).await;
                    (wrote, get(&core, &chan, 0, 4096, 512).await)
                })
                .await;
            assert_eq!(wrote, (Status::SUCCESS, Ok(pattern(round, 4096))));
        }
        assert_eq!(engine.state().await, "enabled");
    });
}

#[test]
fn cores_share_a_queue_where_there_are_too_few() {
    engine(|engine| async move {
        engine.serve(512).await;
        engine.attach(json!({ "num_io_queues": 1 })).await;
        let entry = engine.entry("Nn1");
        let core = engine.app.core().clone();
        let on_second = move |core: &Core| {
            let (core, chan) = (core.clone(), entry.open(core).unwrap());
            async move { get(&core, &chan, 0, 512, 512).await }
        };
        let outcome = engine
            .on_channel("Nn1", move |own, chan| async move {
                put(&own, &chan, 0, &pattern(1, 512), 512).await;
                let second = own.call_async(CoreId(2), on_second).await.unwrap();
                (second, get(&own, &chan, 0, 512, 512).await)
            })
            .await;
        drop(core);
        assert_eq!(outcome, (Ok(pattern(1, 512)), Ok(pattern(1, 512))));
    });
}

/// A command timeout ends the session. Without replay, its I/O fails.
#[test]
fn a_missed_deadline_loses_the_session() {
    engine(|engine| async move {
        engine.ok("bdev_nvme_set_options", json!({ "timeout_us": 150_000 })).await;
        engine.serve_slow().await;
        let slow = json!({ "delay_bdev_name": "D0", "latency_type": "avg_write", "latency_us": 2_000_000 });
        engine.ok("bdev_delay_update_latency", slow).await;
        let more = json!({ "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1, "addax_no_replay": true });
        engine.attach(more).await;
        let status = engine
            .on_channel("Nn1", |core, chan| async move {
                start(&core, &chan, WRITE, 0, 1, bufs(&pattern(1, 512))).await.unwrap()
            })
            .await;
        assert!(status.is(Status::HOST_PATHING_ERROR), "{status}");
        engine.until_state(|state| state == "enabled").await;
    });
}

/// Bytes from the target are modified, dropped or duplicated anywhere in its PDUs. With digests, no corruption reaches
/// the caller.
#[test]
fn io_survives_a_target_that_garbles() {
    engine(|engine| async move {
        let options = json!({ "timeout_us": 1_000_000, "bdev_retry_count": -1 });
        engine.ok("bdev_nvme_set_options", options).await;
        engine.serve(512).await;
        let relay = Relay::start(engine.port);
        let more = json!({ "trsvcid": relay.port.to_string(), "hdgst": true, "ddgst": true,
            "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1 });
        engine.attach(more).await;
        let work = move |core: Core, chan| async move {
            let mut rng = fastrand::Rng::with_seed(1);
            for round in 0..24 {
                let data = pattern(round, rng.usize(1..24) * 512);
                get(&core, &chan, 0, 512, 512).await.unwrap();
                *relay.fault.lock().unwrap() = Some((round % 3, rng.usize(..if round < 12 { 60 } else { 500 })));
                assert_eq!(put(&core, &chan, 0, &data, 512).await, Status::SUCCESS);
                assert!(get(&core, &chan, 0, data.len(), 512).await.unwrap() == data, "round {round}");
                assert_eq!(*relay.fault.lock().unwrap(), None);
            }
        };
        engine.on_channel("Nn1", work).await;
    });
}

/// The corruption to apply to a byte from the target, and the number of bytes to pass before it.
type Garble = Arc<Mutex<Option<(u64, usize)>>>;

/// Relays traffic between a host and the target until it is paused. Connections then stay open but carry no data, as
/// with a suspended process.
struct Relay {
    port: u16,
    still: Arc<AtomicBool>,
    fault: Garble,
}

impl Relay {
    fn start(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let still = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&still);
        let fault = Garble::default();
        let garble = Arc::clone(&fault);
        std::thread::spawn(move || {
            for host in listener.incoming() {
                let Ok(target) = TcpStream::connect(("127.0.0.1", target)) else { continue };
                let host = host.unwrap();
                let ways = [(host.try_clone().unwrap(), target.try_clone().unwrap()), (target, host)];
                for ((from, to), fault) in ways.into_iter().zip([Garble::default(), Arc::clone(&garble)]) {
                    let stop = Arc::clone(&stop);
                    std::thread::spawn(move || pass_on(from, to, &stop, &fault));
                }
            }
        });
        Self { port, still, fault }
    }
}

fn pass_on(mut from: TcpStream, mut to: TcpStream, still: &AtomicBool, fault: &Garble) {
    let mut bytes = [0; 65536];
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        while still.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
        }
        let mut passed = bytes[..count].to_vec();
        let mut fault = fault.lock().unwrap();
        match fault.take() {
            None => {}
            Some((kind, at)) if at >= count => *fault = Some((kind, at - count)),
            Some((0, at)) => passed[at] ^= 0x41,
            Some((1, at)) => drop(passed.remove(at)),
            Some((_, at)) => passed.insert(at, passed[at]),
        }
        drop(fault);
        if to.write_all(&passed).is_err() {
            break;
        }
    }
    let _ = to.shutdown(std::net::Shutdown::Both);
}

/// A hung target is detected long before its commands time out.
#[test]
fn stalled_io_triggers_a_liveness_probe() {
    engine(|engine| async move {
        engine.serve(512).await;
        let relay = Relay::start(engine.port);
        let more = json!({ "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1, "addax_no_replay": true,
            "trsvcid": relay.port.to_string() });
        engine.attach(more).await;
        let still = Arc::clone(&relay.still);
        let begun = engine.app.core().now();
        let status = engine
            .on_channel("Nn1", move |core, chan| async move {
                assert_eq!(put(&core, &chan, 0, &pattern(1, 512), 512).await, Status::SUCCESS);
                still.store(true, Ordering::SeqCst);
                put(&core, &chan, 0, &pattern(2, 512), 512).await
            })
            .await;
        assert!(status.is(Status::HOST_PATHING_ERROR), "{status}");
        assert!(engine.app.core().now() - begun < DEFAULT_DEADLINE_NS, "the deadline of the command has found it out");
        relay.still.store(false, Ordering::SeqCst);
        engine.until_state(|state| state == "enabled").await;
    });
}

/// A target that is only slow responds to the liveness probe and keeps its session.
#[test]
fn io_that_is_slow_keeps_its_session() {
    engine(|engine| async move {
        engine.serve_slow().await;
        let slow = json!({ "delay_bdev_name": "D0", "latency_type": "avg_write", "latency_us": 2_500_000 });
        engine.ok("bdev_delay_update_latency", slow).await;
        engine.attach(json!({ "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1, "addax_no_replay": true })).await;
        let slow_write =
            |core: Core, chan: engine_bdev::Chan| async move { put(&core, &chan, 0, &pattern(1, 512), 512).await };
        assert_eq!(engine.on_channel("Nn1", slow_write).await, Status::SUCCESS);
    });
}

/// The target accepts the connection but never responds.
#[test]
fn connecting_to_a_silent_target_times_out() {
    engine(|engine| async move {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        engine.ok("bdev_nvme_set_options", json!({ "tcp_connect_timeout_ms": 100 })).await;
        let port = silent.local_addr().unwrap().port().to_string();
        let params = engine.attach_params(json!({ "trsvcid": port }));
        assert_eq!(engine.rpc("bdev_nvme_attach_controller", params).await.unwrap_err().code, -5);
        assert_eq!(engine.ok("bdev_nvme_get_controllers", json!({})).await, json!([]));
    });
}

/// A reset I/O ends the session and starts a new one.
#[test]
fn a_reset_comes_as_io_too() {
    engine(|engine| async move {
        engine.serve(512).await;
        engine.attach(json!({})).await;
        let outcome = engine
            .on_channel("Nn1", |core, chan| async move {
                put(&core, &chan, 0, &pattern(1, 512), 512).await;
                let reset = start(&core, &chan, IoOp::Reset, 0, 0, bufs(&[])).await.unwrap();
                (reset, get(&core, &chan, 0, 512, 512).await)
            })
            .await;
        assert_eq!(outcome, (Status::SUCCESS, Ok(pattern(1, 512))));
    });
}
