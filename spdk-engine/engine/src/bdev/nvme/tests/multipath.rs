//! Two paths to one namespace, against any target: the engine's own here, SPDK's in [`super::spdk`].

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use nvme_wire::Status;
use serde_json::{Value, json};

use super::{DATA, Engine, HOST, WRITE, bufs, engine, get, pattern, put, start};
use crate::reactor::driver::NANOS_PER_MS;

const NQN: &str = "nqn.2016-06.io.spdk:paths";
/// Not an engine host NQN, because those are limited to one session per subsystem.
const PLAIN_HOST: &str = "nqn.2026-11.io.addax:host:paths";

/// A subsystem with two listeners, at a target that `call` reaches.
pub struct Paths<'a, Call> {
    engine: &'a Engine,
    call: Call,
    ports: [String; 2],
}

/// Writes and reads back data until it is stopped. The first error fails the test.
struct Load {
    rounds: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    done: std::pin::Pin<Box<dyn Future<Output = Option<()>>>>,
}

impl Load {
    fn start(engine: &Engine) -> Self {
        let rounds = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let entry = engine.entry("Pn1");
        let count = Arc::clone(&rounds);
        let stopped = Arc::clone(&stop);
        let done = engine.app.core().call_async(DATA, move |core| {
            let (core, chan) = (core.clone(), entry.open(core).unwrap());
            async move {
                while !stopped.load(Relaxed) {
                    let round = count.load(Relaxed);
                    let write = |n| start(&core, &chan, WRITE, n * 16, 16, bufs(&pattern(round + n, 8192)));
                    for write in [0, 1, 2, 3].map(write) {
                        assert_eq!(write.await.unwrap(), Status::SUCCESS);
                    }
                    let read = get(&core, &chan, round % 4 * 16, 8192, 512).await;
                    assert!(read.unwrap() == pattern(round + round % 4, 8192), "round {round}");
                    count.fetch_add(1, Relaxed);
                    core.sleep(NANOS_PER_MS).await;
                }
            }
        });
        Self { rounds, stop, done: Box::pin(done) }
    }

    async fn goes_on(&self, engine: &Engine) {
        let wanted = self.rounds.load(Relaxed) + 3;
        engine.until(|| self.rounds.load(Relaxed) >= wanted).await;
    }

    async fn stop(self) {
        self.stop.store(true, Relaxed);
        self.done.await.unwrap();
    }
}

impl<'a, Call: AsyncFn(&str, Value) -> Value> Paths<'a, Call> {
    pub async fn serve(engine: &'a Engine, call: Call) -> Self {
        let free = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let paths = Self { engine, call, ports: free.map(|port| port.local_addr().unwrap().port().to_string()) };
        let call = &paths.call;
        call("bdev_malloc_create", json!({ "name": "MP", "num_blocks": 2048, "block_size": 512 })).await;
        call("nvmf_create_subsystem", json!({ "nqn": NQN, "allow_any_host": true, "ana_reporting": true })).await;
        let namespace = json!({ "bdev_name": "MP", "nguid": "0123456789ABCDEF0123456789ABCDEF" });
        call("nvmf_subsystem_add_ns", json!({ "nqn": NQN, "namespace": namespace })).await;
        for path in [0, 1] {
            paths.listener(path, "add_listener", json!({})).await;
        }
        paths
    }

    async fn listener(&self, path: usize, what: &str, mut params: Value) {
        params["nqn"] = json!(NQN);
        params["listen_address"] =
            json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": self.ports[path] });
        (self.call)(&format!("nvmf_subsystem_{what}"), params).await;
    }

    async fn ana(&self, states: [&str; 2]) {
        for (path, state) in states.into_iter().enumerate() {
            self.listener(path, "listener_set_ana_state", json!({ "ana_state": state })).await;
        }
    }

    fn params(&self, path: usize, mode: &str) -> Value {
        self.engine.attach_params(json!({ "name": "P", "subnqn": NQN, "hostnqn": PLAIN_HOST, "multipath": mode,
            "trsvcid": self.ports[path], "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1,
            "fabrics_connect_timeout_us": 20_000_000 }))
    }

    async fn attach(&self, path: usize, mode: &str) {
        assert_eq!(self.engine.ok("bdev_nvme_attach_controller", self.params(path, mode)).await, json!(["Pn1"]));
    }

    async fn detach(&self, path: usize) {
        self.engine.ok("bdev_nvme_detach_controller", json!({ "name": "P", "trsvcid": self.ports[path] })).await;
    }

    async fn listed(&self) -> Vec<Value> {
        let mut groups = self.engine.ok("bdev_nvme_get_io_paths", json!({ "name": "Pn1" })).await;
        serde_json::from_value(groups["poll_groups"][0]["io_paths"].take()).unwrap_or_default()
    }

    /// Waits until exactly these paths are current and the load continues on them.
    async fn current(&self, load: &Load, wanted: &[usize]) {
        let port = |path: &Value| self.ports.iter().position(|port| path["transport"]["trsvcid"] == *port);
        while !self.listed().await.iter().filter(|path| path["current"] == true).filter_map(port).eq(wanted.to_vec()) {
            self.engine.app.core().sleep(NANOS_PER_MS).await;
        }
        if !wanted.is_empty() {
            load.goes_on(self.engine).await;
        }
    }

    pub async fn follow_ana_states_losses_and_preferences(&self) {
        let engine = self.engine;
        self.attach(0, "multipath").await;
        let load = Load::start(engine);
        self.current(&load, &[0]).await;
        // I/O that waits for the only path uses one that is added later.
        self.listener(0, "remove_listener", json!({})).await;
        self.attach(1, "multipath").await;
        self.current(&load, &[1]).await;
        self.listener(0, "add_listener", json!({})).await;
        self.current(&load, &[0]).await;
        for (states, wanted) in [
            (["inaccessible", "non_optimized"], &[1][..]),
            (["inaccessible", "inaccessible"], &[]),
            (["non_optimized", "inaccessible"], &[0]),
            (["non_optimized", "optimized"], &[1]),
            (["optimized", "optimized"], &[0]),
        ] {
            self.ana(states).await;
            self.current(&load, wanted).await;
        }
        let second = self.listed().await[1]["cntlid"].clone();
        engine.ok("bdev_nvme_set_preferred_path", json!({ "name": "Pn1", "cntlid": second })).await;
        self.current(&load, &[1]).await;
        let policy = json!({ "name": "Pn1", "policy": "active_active", "selector": "round_robin", "rr_min_io": 2 });
        engine.ok("bdev_nvme_set_multipath_policy", policy.clone()).await;
        self.current(&load, &[1, 0]).await;
        engine.ok("bdev_nvme_reset_controller", json!({ "name": "P" })).await;
        self.current(&load, &[1, 0]).await;
        let saved = engine.saved_of_initiator();
        assert_eq!((saved.len(), &saved[2].1), (3, &policy));
        self.detach(1).await;
        self.current(&load, &[0]).await;
        load.stop().await;
        self.detach(0).await;
        assert!(engine.app.registry().find("Pn1").is_none());
        for (method, params) in saved {
            engine.ok(&method, params).await;
        }
        let told = engine.entry("Pn1").bdev.driver_specific();
        assert_eq!((told["nvme"].as_array().unwrap().len(), &told["rr_min_io"]), (2, &json!(2)));
        engine.ok("bdev_nvme_detach_controller", json!({ "name": "P" })).await;
        assert_eq!(engine.ok("bdev_nvme_get_controllers", json!({})).await, json!([]));
    }

    pub async fn fail_over(&self) {
        let engine = self.engine;
        for path in [0, 1] {
            self.attach(path, "failover").await;
        }
        let ctrlrs = engine.ok("bdev_nvme_get_controllers", json!({})).await[0]["ctrlrs"].take();
        assert_eq!((&ctrlrs[0]["alternate_trids"][0]["trsvcid"], ctrlrs.get(1)), (&json!(self.ports[1]), None));
        assert_eq!(engine.saved_of_initiator()[1].1["trsvcid"], self.ports[1]);
        let load = Load::start(engine);
        self.current(&load, &[0]).await;
        self.listener(0, "remove_listener", json!({})).await;
        self.current(&load, &[1]).await;
        self.listener(0, "add_listener", json!({})).await;
        self.detach(1).await;
        self.current(&load, &[0]).await;
        load.stop().await;
        self.detach(0).await;
    }
}

impl Engine {
    /// Returns the initiator's saved RPC calls that follow its options.
    fn saved_of_initiator(&self) -> Vec<(String, Value)> {
        let all = self.methods.save.iter().flat_map(|(_, save)| save(&self.app));
        all.filter(|(method, _)| method.starts_with("bdev_nvme")).skip(1).collect()
    }

    async fn own_paths(&self) -> Paths<'_, impl AsyncFn(&str, Value) -> Value> {
        self.ok("nvmf_create_transport", json!({ "trtype": "TCP" })).await;
        Paths::serve(self, async |method: &str, params| self.ok(method, params).await).await
    }
}

#[test]
fn io_follows_ana_states_losses_and_preferences() {
    engine(|engine| async move { engine.own_paths().await.follow_ana_states_losses_and_preferences().await });
}

#[test]
fn a_controller_fails_over_to_its_other_address() {
    engine(|engine| async move { engine.own_paths().await.fail_over().await });
}

#[test]
fn io_fails_when_every_path_has_and_a_mirrors_leg_has_only_one() {
    engine(|engine| async move {
        let paths = engine.own_paths().await;
        let attach = async |path, mode, more: Value| {
            let mut params = paths.params(path, mode);
            more.as_object().unwrap().iter().for_each(|(name, value)| params[name] = value.clone());
            engine.rpc("bdev_nvme_attach_controller", params).await.map_err(|error| error.code)
        };
        let leg = json!({ "name": "L", "addax_no_replay": true, "hostnqn": HOST });
        attach(0, "multipath", leg.clone()).await.unwrap();
        assert_eq!(attach(1, "multipath", leg).await, Err(-22));
        engine.ok("bdev_nvme_detach_controller", json!({ "name": "L" })).await;
        let once = json!({ "ctrlr_loss_timeout_sec": 0, "reconnect_delay_sec": 0 });
        attach(0, "multipath", once.clone()).await.unwrap();
        assert_eq!(attach(1, "failover", once.clone()).await, Err(-22));
        attach(1, "multipath", once).await.unwrap();
        for path in [0, 1] {
            paths.listener(path, "remove_listener", json!({})).await;
        }
        let write = |core, chan| async move { put(&core, &chan, 0, &[1; 512], 512).await };
        assert_eq!(engine.on_channel("Pn1", write).await, Status::HOST_PATHING_ERROR);
    });
}

#[test]
fn io_waits_while_its_only_path_is_inaccessible_but_a_mirrors_leg_fails() {
    engine(|engine| async move {
        // Without retries, a write that does not wait fails at its first completion.
        engine.ok("bdev_nvme_set_options", json!({ "bdev_retry_count": 0 })).await;
        let paths = engine.own_paths().await;
        paths.attach(0, "multipath").await;
        let mut leg = paths.params(0, "multipath");
        leg["name"] = json!("L");
        leg["hostnqn"] = json!(HOST);
        leg["addax_no_replay"] = json!(true);
        engine.ok("bdev_nvme_attach_controller", leg).await;
        paths.ana(["inaccessible"; 2]).await;
        let write = |core, chan| async move { put(&core, &chan, 0, &[1; 512], 512).await };
        assert_eq!(engine.on_channel("Ln1", write).await, Status::ANA_INACCESSIBLE);
        let restore = async {
            let completed = |group: &Value| group["completed_nvme_io"].as_u64().unwrap();
            let total = |stats: Value| stats["poll_groups"].as_array().unwrap().iter().map(completed).sum::<u64>();
            while total(engine.ok("nvmf_get_stats", json!({})).await) < 2 {
                engine.app.core().sleep(NANOS_PER_MS).await;
            }
            paths.ana(["optimized"; 2]).await;
        };
        assert_eq!(futures::future::join(engine.on_channel("Pn1", write), restore).await.0, Status::SUCCESS);
    });
}

#[test]
fn a_discovery_service_follows_the_log_page() {
    const START: &str = "bdev_nvme_start_discovery";
    engine(|engine| async move {
        let paths = engine.own_paths().await;
        let until_paths = async |bdev: &str, count: usize| {
            let driver = || engine.app.registry().find(bdev).map(|entry| entry.bdev.driver_specific());
            engine.until(|| driver().map_or(0, |driver| driver["nvme"].as_array().unwrap().len()) == count).await;
        };
        let mut start = json!({ "name": "D", "trtype": "tcp", "traddr": "127.0.0.1", "hostnqn": PLAIN_HOST,
            "trsvcid": engine.port.to_string(), "attach_timeout_ms": 1 });
        assert_eq!(engine.rpc(START, start.clone()).await.unwrap_err().code, -110);
        let listener = json!({ "nqn": nvme_wire::DISCOVERY_NQN, "listen_address": engine.listen_address() });
        engine.ok("nvmf_subsystem_add_listener", listener.clone()).await;
        // The referrals make the page longer than one read.
        for port in 1..=5 {
            let address = json!({ "trtype": "TCP", "traddr": "127.0.0.9", "trsvcid": port.to_string() });
            engine.ok("nvmf_discovery_add_referral", json!({ "address": address })).await;
        }
        start["attach_timeout_ms"] = json!(60_000);
        engine.ok(START, start.clone()).await;
        assert_eq!(engine.rpc(START, start.clone()).await.unwrap_err().code, -17);
        let info = engine.ok("bdev_nvme_get_discovery_info", json!({})).await;
        assert_eq!(info[0]["referrals"][5]["trid"]["trsvcid"], "5");
        until_paths("D0n1", 2).await;
        assert_eq!(engine.saved_of_initiator(), [(START.to_owned(), start)]);
        paths.listener(0, "remove_listener", json!({})).await;
        until_paths("D0n1", 1).await;

        // The service finds a change that happened while the discovery controller was unreachable.
        engine.ok("nvmf_subsystem_remove_listener", listener.clone()).await;
        paths.listener(0, "add_listener", json!({})).await;
        engine.ok("nvmf_subsystem_add_listener", listener).await;
        until_paths("D0n1", 2).await;

        engine.ok("bdev_nvme_stop_discovery", json!({ "name": "D" })).await;
        assert!(engine.app.registry().find("D0n1").is_none());
        for method in ["bdev_nvme_get_controllers", "bdev_nvme_get_discovery_info"] {
            assert_eq!(engine.ok(method, json!({})).await, json!([]));
        }
    });
}
