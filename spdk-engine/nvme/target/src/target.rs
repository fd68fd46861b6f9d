//! The target: transport, subsystems, listening sockets and referrals. Control core only.
//!
//! *Invariants.* There is one socket per address. It is shared by all subsystems that listen there, and closed with the
//! last of them. The number of connections without a controller is bounded ([`Pools`]). The discovery subsystem always
//! exists.
//!
//! *Failures.* When the process runs out of file descriptors, accepting is retried ([`accept_failed`]).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::rc::{Rc, Weak};

use engine_app::App;
use engine_bdev::Bdev;
use engine_bdev::registry::Registry;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::listener::accept_failed;
use engine_reactor::log_limit::LogLimit;
use engine_reactor::net::{Listener, Net};
use engine_reactor::{Core, CoreId, OnReady, WatchId};
use engine_rpc::nvme::SetPaths;
use nvme_wire::Nqn;
use nvme_wire::ana::AnaState;
use nvme_wire::features::AsyncEvent;
use serde_json::Value;

use super::address::Address;
use super::conn::Conn;
use super::connect::PendingConn;
use super::limits::{self, Arrivals, ConnectionLimits, Permit, Permits, Pools, SourceRateLimiter};
use super::options::TransportOptions;
use super::queues::QueueKey;
use super::subsystem::{DRAIN_NS, Host, Subsystem, SubsystemConfig, SubsystemError};

/// Connections accepted per readiness event.
const ACCEPTS_MAX: usize = 16;
/// Pause between accept batches during a connection storm. Waking for every connection would take more CPU time from
/// other work.
const ACCEPT_PAUSE_NS: Nanos = 10 * NANOS_PER_MS;
/// Default maximum number of subsystems, excluding discovery. A node needs one per volume and one per replica.
const SUBSYSTEMS_MAX: usize = 1 << 16;

/// Another discovery service that hosts are referred to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Referral {
    pub address: Address,
    pub subnqn: Nqn,
    pub secure_channel: bool,
}

/// Counters of the control core's queues.
#[derive(Debug, Clone, Copy, Default)]
pub struct AdminStats {
    pub admin_qpairs: u64,
    pub unassociated: usize,
}

/// The target; see the module.
pub struct Target {
    core: Core,
    registry: Rc<Registry>,
    net: Rc<dyn Net>,
    transport: RefCell<Option<TransportOptions>>,
    subsystems: RefCell<BTreeMap<Nqn, Rc<Subsystem>>>,
    discovery: Rc<Subsystem>,
    sockets: RefCell<HashMap<Address, Rc<ListenSocket>>>,
    /// The address whose socket stays open for probes.
    probe_address: Cell<Option<Address>>,
    referrals: RefCell<Vec<Referral>>,
    /// The paths that the discovery log page lists in addition to the listeners, by subsystem.
    pub(super) paths: RefCell<BTreeMap<Nqn, SetPaths>>,
    generation: Cell<u64>,
    next_id: Cell<u64>,
    next_core: Cell<usize>,
    config: RefCell<Option<Value>>,
    admin_qpairs: Cell<u64>,
    pub pools: Pools,
    pub limits: Cell<ConnectionLimits>,
    discovery_limiter: SourceRateLimiter,
    /// Rate limit for log lines about rejected hosts.
    pub refusals: LogLimit,
    /// The allowed DH-HMAC-CHAP hashes and groups.
    pub dhchap: RefCell<nvme_auth::Algorithms>,
}

impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.subsystems.borrow().keys()).finish()
    }
}

/// The application's target.
#[must_use]
pub fn target(app: &App) -> Rc<Target> {
    app.module(|| Target::make(app)).0.clone()
}

/// The value stored by [`App::module`].
struct Handle(Rc<Target>);

impl Target {
    fn make(app: &App) -> Handle {
        let discovery = SubsystemConfig {
            nqn: Nqn::discovery(),
            serial_number: String::new(),
            model_number: String::new(),
            admin_label: None,
            max_namespaces: 0,
            ana_reporting: false,
            min_cntlid: 1,
            max_cntlid: nvme_wire::fabrics::CNTLID_MAX,
            dmrsl: 0,
            wzsl: 0,
        };
        Handle(Rc::new(Self {
            core: app.core().clone(),
            registry: Rc::clone(app.registry()),
            net: Rc::clone(app.net()),
            transport: RefCell::new(None),
            subsystems: RefCell::default(),
            discovery: Subsystem::new(app.core(), 0, discovery, true),
            sockets: RefCell::default(),
            referrals: RefCell::default(),
            paths: RefCell::default(),
            generation: Cell::new(0),
            next_id: Cell::new(1),
            next_core: Cell::new(0),
            config: RefCell::new(None),
            admin_qpairs: Cell::new(0),
            pools: Pools::default(),
            limits: Cell::default(),
            probe_address: Cell::new(None),
            discovery_limiter: SourceRateLimiter::default(),
            refusals: LogLimit::default(),
            dhchap: RefCell::default(),
        }))
    }

    pub fn core(&self) -> &Core {
        &self.core
    }

    pub fn registry(&self) -> &Rc<Registry> {
        &self.registry
    }

    // Options.

    /// The transport's options, once it was created.
    pub fn transport(&self) -> Option<TransportOptions> {
        self.transport.borrow().clone()
    }

    pub fn set_transport(&self, options: TransportOptions) {
        *self.transport.borrow_mut() = Some(options);
    }

    /// Parameters of `nvmf_set_config`, kept for `save_config`.
    pub fn config(&self) -> Option<Value> {
        self.config.borrow().clone()
    }

    pub fn set_config(&self, config: Value) {
        *self.config.borrow_mut() = Some(config);
    }

    /// Allocates a unique ID for a queue or a subsystem.
    fn next_id(&self) -> u64 {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        id
    }

    /// Allocates the key of a new queue.
    pub fn next_queue_key(&self) -> QueueKey {
        QueueKey(self.next_id())
    }

    // Subsystems.

    /// Creates a subsystem. Returns `None` if the NQN is in use or the limit is reached.
    pub fn create_subsystem(&self, config: SubsystemConfig, allow_any_host: bool) -> Option<Rc<Subsystem>> {
        let mut subsystems = self.subsystems.borrow_mut();
        if config.nqn.is_discovery() || subsystems.contains_key(&config.nqn) || subsystems.len() >= SUBSYSTEMS_MAX {
            return None;
        }
        let nqn = config.nqn.clone();
        let subsystem = Subsystem::new(&self.core, self.next_id(), config, allow_any_host);
        subsystems.insert(nqn, Rc::clone(&subsystem));
        Some(subsystem)
    }

    /// All subsystems, the discovery subsystem first.
    pub fn subsystems(&self) -> Vec<Rc<Subsystem>> {
        let subsystems = self.subsystems.borrow();
        let mut all = vec![Rc::clone(&self.discovery)];
        let mut rest: Vec<_> = subsystems.values().cloned().collect();
        rest.sort_by_key(|s| s.id);
        all.extend(rest);
        all
    }

    /// Looks up a subsystem by NQN.
    pub fn subsystem(&self, nqn: &str) -> Option<Rc<Subsystem>> {
        if nqn == nvme_wire::DISCOVERY_NQN {
            return Some(Rc::clone(&self.discovery));
        }
        self.subsystems.borrow().get(nqn).cloned()
    }

    /// Deletes a subsystem: closes its connections, drains its I/O, then closes its devices.
    pub async fn delete_subsystem(&self, subsystem: &Rc<Subsystem>) -> Result<(), SubsystemError> {
        if !subsystem.begin_delete() {
            return Err(SubsystemError::Deleting(subsystem.nqn().clone()));
        }
        let listeners = subsystem.listeners();
        for listener in &listeners {
            self.release_socket(listener.address);
            let _ = subsystem.remove_listener(listener.address);
        }
        if !listeners.is_empty() {
            self.discovery_changed(|_| true);
        }
        let mut result = subsystem.end_controllers(&self.core, DRAIN_NS, |_| true).await;
        let nsids: Vec<u32> = subsystem.with_namespaces(|all| all.keys().copied().collect());
        for nsid in nsids {
            let removed = subsystem.remove_namespace(&self.core, nsid).await;
            result = result.and(removed);
        }
        self.subsystems.borrow_mut().remove(subsystem.nqn());
        result
    }

    /// Chooses the data core for the I/O queue `qid` of a controller.
    pub fn place_queue(&self, subsystem: &Subsystem, qid: u16) -> CoreId {
        let cores = self.core.data_cores();
        let lane =
            |bdev: &dyn Bdev| bdev.lanes().iter().copied().cycle().nth(qid.saturating_sub(1).into()).or(bdev.home());
        let own = subsystem.with_namespaces(|all| all.values().find_map(|n| lane(&*n.desc.entry().bdev)));
        if let Some(own) = own.filter(|own| cores.contains(own)) {
            return own;
        }
        let index = self.next_core.get();
        self.next_core.set(index.wrapping_add(1));
        cores[index % cores.len()]
    }

    // Hosts.

    /// Adds a host to a subsystem's allow list.
    pub fn add_host(&self, subsystem: &Subsystem, nqn: Nqn) -> Result<(), SubsystemError> {
        subsystem.add_host(nqn.clone())?;
        self.hosts_changed(subsystem, &[nqn]);
        Ok(())
    }

    /// Removes a host from the allow list. Resolves when its sessions are closed and drained.
    pub async fn remove_host(&self, subsystem: &Subsystem, nqn: &Nqn, limit: Nanos) -> Result<(), SubsystemError> {
        let result = subsystem.remove_host(&self.core, nqn, limit).await;
        if !matches!(result, Err(SubsystemError::NoHost(_))) {
            self.hosts_changed(subsystem, std::slice::from_ref(nqn));
        }
        result
    }

    /// Allows any host, or only those on the allow list. Connected hosts stay connected.
    pub fn set_allow_any_host(&self, subsystem: &Subsystem, allow: bool) {
        if subsystem.allow_any_host.replace(allow) != allow && !subsystem.listeners().is_empty() {
            self.discovery_changed(|_| true);
        }
    }

    fn hosts_changed(&self, subsystem: &Subsystem, hosts: &[Nqn]) {
        if !subsystem.listeners().is_empty() {
            self.discovery_changed(|host| hosts.iter().any(|h| h.as_str() == host));
        }
    }

    // Listeners.

    /// Listens on an address for a subsystem.
    pub fn add_listener(
        self: &Rc<Self>,
        subsystem: &Subsystem,
        address: Address,
        state: AnaState,
        is_secure: bool,
    ) -> Result<(), SubsystemError> {
        subsystem.add_listener(address, state, is_secure)?;
        if let Err(error) = self.take_socket(address) {
            let _ = subsystem.remove_listener(address);
            return Err(SubsystemError::Listen { address, error: error.to_string() });
        }
        self.discovery_changed(|host| subsystem.allows(host));
        Ok(())
    }

    /// Removes a subsystem's listener, then closes and drains the subsystem's connections on that address.
    pub async fn remove_listener(&self, subsystem: &Subsystem, address: Address) -> Result<(), SubsystemError> {
        subsystem.remove_listener(address)?;
        self.release_socket(address);
        self.discovery_changed(|host| subsystem.allows(host));
        let ended = subsystem.end_controllers(&self.core, DRAIN_NS, |c| c.listen() == address).await;
        let closed = subsystem.close_queues(&self.core, address).await;
        ended.and(closed)
    }

    /// Keeps the socket of an address open for probes, in place of the previous such address.
    pub fn listen_for_probes(self: &Rc<Self>, address: Address) -> Result<(), SubsystemError> {
        self.take_socket(address).map_err(|error| SubsystemError::Listen { address, error: error.to_string() })?;
        if let Some(previous) = self.probe_address.replace(Some(address)) {
            self.release_socket(previous);
        }
        Ok(())
    }

    fn take_socket(self: &Rc<Self>, address: Address) -> std::io::Result<()> {
        let mut sockets = self.sockets.borrow_mut();
        if let Some(socket) = sockets.get(&address) {
            socket.users.set(socket.users.get() + 1);
            return Ok(());
        }
        let listener = self.net.listen(address.0)?;
        let socket = Rc::new(ListenSocket {
            address,
            listener: RefCell::new(Some(listener)),
            watch: Cell::new(None),
            users: Cell::new(1),
            permits: Permits::default(),
            arrivals: Arrivals::default(),
            target: Rc::downgrade(self),
        });
        socket.set_watched(&self.core, true);
        sockets.insert(address, socket);
        Ok(())
    }

    fn release_socket(&self, address: Address) {
        let mut sockets = self.sockets.borrow_mut();
        let Some(socket) = sockets.get(&address) else { return };
        socket.users.set(socket.users.get() - 1);
        if socket.users.get() == 0
            && let Some(socket) = sockets.remove(&address)
        {
            socket.close(&self.core);
        }
    }

    // Discovery.

    /// Generation of the discovery log page.
    pub fn generation(&self) -> u64 {
        self.generation.get()
    }

    /// Increments the discovery generation, and notifies the hosts that match `concerns`.
    pub fn discovery_changed(&self, concerns: impl Fn(&str) -> bool) {
        self.generation.set(self.generation.get() + 1);
        for controller in self.discovery.controllers() {
            if concerns(controller.host()) {
                controller.raise(&self.core, AsyncEvent::DiscoveryChange);
            }
        }
    }

    /// Sets or removes the listed paths of a subsystem, and notifies its previous and current hosts of a change.
    pub fn set_paths(&self, nqn: Nqn, paths: Option<SetPaths>) {
        let before = match paths.clone() {
            Some(paths) => self.paths.borrow_mut().insert(nqn, paths),
            None => self.paths.borrow_mut().remove(&nqn),
        };
        if before != paths {
            let hosts = || before.iter().chain(&paths).flat_map(|listed| &listed.hosts);
            self.discovery_changed(|nqn| hosts().any(|host| host.nqn == nqn));
        }
    }

    pub fn referrals(&self) -> Vec<Referral> {
        self.referrals.borrow().clone()
    }

    /// Adds a referral, unless it already exists.
    pub fn add_referral(&self, referral: Referral) {
        if !self.referrals.borrow().contains(&referral) {
            self.referrals.borrow_mut().push(referral);
            self.discovery_changed(|_| true);
        }
    }

    // Counters.

    pub fn stats(&self) -> AdminStats {
        let unassociated = self.pools.connecting.count() + self.pools.authenticating.count() + self.pools.known.count();
        AdminStats { admin_qpairs: self.admin_qpairs.get(), unassociated }
    }

    /// Counts a newly connected admin queue.
    pub fn count_admin_queue(&self) {
        self.admin_qpairs.set(self.admin_qpairs.get() + 1);
    }

    /// Issues a connection permit to a host, if the limits allow it.
    pub fn permit(&self, subsystem: &Subsystem, host: &str, listen: Address) -> Option<Permit> {
        let most = self.limits.get();
        let of_host = subsystem.controllers().iter().filter(|c| c.host() == host).map(|c| c.permits()).sum();
        let sockets = self.sockets.borrow();
        let socket = sockets.get(&listen).filter(|_| limits::is_below_limit(of_host, most.connections_per_host))?;
        socket.permits.take(most.connections_per_listener).inspect(|_| socket.arrivals.authorized())
    }

    /// Counts a command of a discovery controller, and pauses the connection if it exceeds the rate limit.
    pub fn throttle_discovery(&self, conn: &Rc<Conn>) {
        let wait = self.discovery_limiter.spend(
            conn.peer.map(|peer| peer.ip()),
            self.core.now(),
            self.limits.get().unauthenticated_per_sec,
        );
        if wait > 0 {
            conn.pause(&self.core, wait);
        }
    }

    /// Hosts of a subsystem, oldest first, as configuration replays them.
    pub fn hosts_in_order(subsystem: &Subsystem) -> Vec<Host> {
        let mut hosts = subsystem.hosts();
        hosts.reverse();
        hosts
    }
}

/// A listening socket.
struct ListenSocket {
    address: Address,
    listener: RefCell<Option<Box<dyn Listener>>>,
    /// `None` while a timer or deferred call drives accepting, so that new connections do not wake the reactor.
    watch: Cell<Option<WatchId>>,
    users: Cell<usize>,
    permits: Permits,
    arrivals: Arrivals,
    target: Weak<Target>,
}

impl ListenSocket {
    fn close(self: &Rc<Self>, core: &Core) {
        self.set_watched(core, false);
        drop(self.listener.borrow_mut().take());
    }

    fn set_watched(self: &Rc<Self>, core: &Core, is_watched: bool) {
        match (self.watch.take(), self.listener.borrow().as_ref()) {
            (Some(watch), _) if !is_watched => core.unwatch(watch),
            (None, Some(listener)) if is_watched => {
                self.watch.set(Some(core.watch(listener.raw(), Rc::clone(self) as Rc<dyn OnReady>)));
            }
            (watch, _) => self.watch.set(watch),
        }
    }

    fn accept(self: &Rc<Self>, core: &Core) {
        let Some(target) = self.target.upgrade() else { return };
        let mut wait = 0;
        for _ in 0..ACCEPTS_MAX {
            let accepted = match self.listener.borrow_mut().as_mut() {
                Some(listener) => listener.accept(),
                None => return,
            };
            if accepted.is_ok() && target.limits.get().unauthenticated_per_sec > 0 {
                self.arrivals.accepted(core.now());
            }
            let is_stormy = self.arrivals.is_stormy(core.now());
            match accepted {
                // Most connections of a storm are already closed, and must not evict others.
                Ok(stream) if is_stormy && stream.has_hung_up() => {}
                Ok(stream) => PendingConn::start(core, &target, self.address, stream),
                Err(error) if error.kind() == ErrorKind::WouldBlock && is_stormy => wait = ACCEPT_PAUSE_NS,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return self.set_watched(core, true),
                Err(error) => wait = accept_failed(core, "NVMe/TCP", &error),
            }
            if wait > 0 {
                break;
            }
        }
        // Meanwhile, connections wait in the kernel's backlog, and are dropped if it overflows.
        self.set_watched(core, false);
        let socket = Rc::clone(self);
        let resume = move |core: &Core| socket.accept(core);
        if wait == 0 {
            return core.defer(resume);
        }
        core.after(wait, Rc::new(resume));
    }
}

impl OnReady for ListenSocket {
    fn readable(self: Rc<Self>, core: &Core) {
        self.accept(core);
    }

    fn writable(self: Rc<Self>, _core: &Core) {}
}
