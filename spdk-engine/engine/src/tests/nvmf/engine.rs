//! An engine in this process: a control core and two data cores, called through its RPC methods.

use std::cell::RefCell;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use addax_hugepages::{BufPool, ClassConfig, MapPolicy, PoolConfig};
use engine_app::rpc::{Methods, RpcError};
use engine_app::start::{StartConfig, run};
use engine_app::{App, Options};
use engine_bdev::malloc::Malloc;
use engine_bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoTypes};
use engine_reactor::Core;
use engine_reactor::driver::NANOS_PER_MS;
use engine_reactor::message::Mailbox;
use nvme_wire::Status;
use serde_json::{Value, json};
use uuid::Uuid;

/// Timeout of every wait. Only a broken engine reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const SUBSYSTEM: &str = "nqn.2026-11.io.addax:replica:test";
pub const HOST: &str = "nqn.2026-11.io.addax:engine:test:1:1";
pub const BLOCKS: u64 = 2048;

/// Test state on the control core.
struct Kept {
    app: App,
    methods: Methods,
}

/// The engine.
pub struct Engine {
    mail: Mailbox,
    thread: Option<JoinHandle<()>>,
    pub addr: SocketAddr,
}

impl Engine {
    /// An engine with a transport and the subsystem [`SUBSYSTEM`], which has a listener and allows no hosts.
    pub fn start() -> Self {
        let (send, receive) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let options = Options {
                rpc_socket: "/nonexistent".into(),
                cpus: vec![0, 1],
                interrupt_mode: false,
                rebuild_limit: std::sync::Arc::default(),
                check_invariants: false,
            };
            let small = ClassConfig { bytes: 8 << 10, count: 64 };
            let large = ClassConfig { bytes: 132 << 10, count: 32 };
            let pool = BufPool::new(PoolConfig { small, large, policy: MapPolicy::plain() }).unwrap();
            let config = StartConfig { cpus: vec![0, 1], pool, options, pin: false };
            run(config, move |app| {
                let mut methods = Methods::default();
                engine_app::rpc::devices::register(&mut methods);
                crate::bdev::mirror::register(&mut methods);
                crate::frontend::nbd::register(&mut methods);
                engine_app::rpc::qos::register(&mut methods);
                engine_app::keyring::register(&mut methods);
                nvme_target::register(&mut methods);
                let core = app.core().clone();
                core.local(|| Kept { app, methods });
                send.send(core.peers()[0].mail.clone()).unwrap();
            })
            .unwrap();
        });
        let mail = receive.recv_timeout(TIMEOUT).unwrap();
        let addr = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let engine = Self { mail, thread: Some(thread), addr };
        engine.ok("nvmf_create_transport", json!({ "trtype": "TCP" }));
        engine.ok("nvmf_create_subsystem", json!({ "nqn": SUBSYSTEM, "serial_number": "S1", "ana_reporting": true }));
        engine.ok("nvmf_subsystem_add_listener", json!({ "nqn": SUBSYSTEM, "listen_address": engine.address() }));
        engine
    }

    /// The same with a malloc device as namespace 1 and [`HOST`] admitted.
    pub fn with_namespace() -> Self {
        let engine = Self::start();
        engine.add_malloc("M0");
        engine.ok("nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "M0" } }));
        engine.ok("nvmf_subsystem_add_host", json!({ "nqn": SUBSYSTEM, "host": HOST }));
        engine
    }

    /// As [`Self::with_namespace`], over a delay device.
    pub fn with_delay(read_us: u64, write_us: u64) -> Self {
        let engine = Self::start();
        engine.add_malloc("M0");
        engine.add_delay("M0", read_us, write_us);
        engine.ok("nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "D0" } }));
        engine.ok("nvmf_subsystem_add_host", json!({ "nqn": SUBSYSTEM, "host": HOST }));
        engine
    }

    /// Adds the device `D0`.
    pub fn add_delay(&self, base: &str, read_us: u64, write_us: u64) {
        let params = json!({ "name": "D0", "base_bdev_name": base, "avg_read_latency": read_us,
            "p99_read_latency": read_us, "avg_write_latency": write_us, "p99_write_latency": write_us });
        self.ok("bdev_delay_create", params);
    }

    /// Waits until `done` returns true.
    pub fn until(&self, done: impl Fn() -> bool) {
        let began = std::time::Instant::now();
        while !done() {
            assert!(began.elapsed() < TIMEOUT, "in vain: {}", self.ok("nvmf_get_stats", json!({})));
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// As [`Self::with_namespace`], over a device whose I/O ends only while the gate is open.
    pub fn with_gate() -> (Self, Gate) {
        Self::with_gate_over(false)
    }

    /// The same over a device that other processes may serve as well.
    pub fn with_shared_gate() -> (Self, Gate) {
        Self::with_gate_over(true)
    }

    fn with_gate_over(shared: bool) -> (Self, Gate) {
        let engine = Self::start();
        let gate = engine.add_gated("G0", shared);
        engine.ok("nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "G0" } }));
        engine.ok("nvmf_subsystem_add_host", json!({ "nqn": SUBSYSTEM, "host": HOST }));
        (engine, gate)
    }

    pub fn address(&self) -> Value {
        json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": self.addr.port().to_string() })
    }

    /// Runs `work` on the control core.
    pub fn on_control<T: Send + 'static>(&self, work: impl FnOnce(&App) -> T + Send + 'static) -> T {
        let (send, receive) = mpsc::channel();
        self.mail.post(move |core| {
            let _ = send.send(work(&kept(core).app));
        });
        receive.recv_timeout(TIMEOUT).unwrap()
    }

    /// Starts an RPC call and returns the channel for its response.
    pub fn begin(&self, method: &'static str, params: Value) -> mpsc::Receiver<Result<Value, RpcError>> {
        let (send, receive) = mpsc::channel();
        self.mail.post(move |core| {
            let kept = kept(core);
            let handler = Rc::clone(&kept.methods.table[method].handler);
            let call = handler(kept.app.clone(), Some(params));
            core.spawn(async move {
                let _ = send.send(call.await);
            });
        });
        receive
    }

    pub fn call(&self, method: &'static str, params: Value) -> Result<Value, RpcError> {
        self.begin(method, params).recv_timeout(TIMEOUT).unwrap()
    }

    /// A call that must succeed.
    pub fn ok(&self, method: &'static str, params: Value) -> Value {
        self.call(method, params).unwrap()
    }

    pub fn add_malloc(&self, name: &'static str) {
        self.on_control(move |app| {
            app.registry().register(Arc::new(Malloc::new(info(name)).unwrap()), Vec::new(), "malloc").unwrap();
        });
    }

    /// Adds a device whose I/O ends only while the gate is open.
    fn add_gated(&self, name: &'static str, shared: bool) -> Gate {
        let gate = Gate(Arc::new(AtomicBool::new(false)));
        let device = Gated { info: info(name), gate: gate.clone(), shared };
        self.on_control(move |app| {
            app.registry().register(Arc::new(device), Vec::new(), "gated").unwrap();
        });
        gate
    }

    /// Starts the removal of a device.
    pub fn begin_unregister(&self, name: &'static str) -> mpsc::Receiver<()> {
        let (send, receive) = mpsc::channel();
        self.on_control(move |app| {
            let core = app.core().clone();
            let registry = Rc::clone(app.registry());
            app.core().spawn(async move {
                registry.unregister(&core, name).await.unwrap();
                let _ = send.send(());
            });
        });
        receive
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.mail.post(Core::stop);
        // Do not join the thread after a test failure, because it may be hung.
        if let Some(thread) = self.thread.take().filter(|_| !std::thread::panicking()) {
            assert!(thread.join().is_ok(), "the engine panicked");
        }
    }
}

fn kept(core: &Core) -> Rc<Kept> {
    core.local(|| panic!("the engine has not started"))
}

fn info(name: &str) -> BdevInfo {
    BdevInfo {
        name: name.into(),
        product_name: "test",
        uuid: Uuid::from_u128(0x1234),
        block_size: 512,
        num_blocks: BLOCKS,
        physical_block_size: 4096,
        optimal_io_boundary: 0,
        io_types: IoTypes { flush: true, unmap: true, ..IoTypes::READ_WRITE },
        write_cache: false,
    }
}

/// Controls whether the I/O of a [`Gated`] device completes or is held.
#[derive(Debug, Clone)]
pub struct Gate(Arc<AtomicBool>);

impl Gate {
    pub fn open(&self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[derive(Debug)]
struct Gated {
    info: BdevInfo,
    gate: Gate,
    shared: bool,
}

impl Bdev for Gated {
    fn info(&self) -> BdevInfo {
        self.info.clone()
    }
    fn num_blocks(&self) -> u64 {
        self.info.num_blocks
    }
    fn open(&self, _core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        Ok(Rc::new(GatedChannel { gate: self.gate.clone() }))
    }
    fn has_other_paths(&self) -> bool {
        self.shared
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
}

struct GatedChannel {
    gate: Gate,
}

impl Channel for GatedChannel {
    fn submit(&self, core: &Core, io: Io) {
        hold(core, self.gate.clone(), RefCell::new(Some(io)));
    }
}

fn hold(core: &Core, gate: Gate, io: RefCell<Option<Io>>) {
    core.after(
        NANOS_PER_MS,
        Rc::new(move |core| {
            let Some(held) = io.borrow_mut().take() else { return };
            if gate.0.load(Ordering::SeqCst) {
                core.complete(held, Status::SUCCESS);
            } else {
                hold(core, gate.clone(), RefCell::new(Some(held)));
            }
        }),
    );
}
