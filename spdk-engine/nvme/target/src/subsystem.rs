//! Subsystems, with their namespaces, hosts, listeners and controllers. Control core only.
//!
//! *Invariants.* A host that is not on the allow list has no controller, unless any host is allowed. A namespace or
//! host is reported removed only after all its I/O has completed on every core. An object that is being removed accepts
//! no new users.
//!
//! *Other paths.* A host that sees a volume's namespace disappear treats the volume as deleted and fails its pending
//! I/O. Hosts must therefore not see the removal of a device that other targets may also serve
//! ([`engine_bdev::Bdev::has_other_paths`]). The controllers end before its namespace is removed, and Connects are
//! rejected until a namespace is added again.
//!
//! *Failures.* Draining has a timeout. When it expires, the caller gets an error and the removal continues in the
//! background.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use engine_app::placeholder::is_placeholder;
use engine_bdev::registry::{Access, BdevEvent, Desc, Registry};
use engine_bdev::{Bdev, BdevError, BdevInfo};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::wait::Waiters;
use engine_rpc::nvme::OutdatedDevice;
use futures::future::join_all;
use nvme_auth::psk::Psk;
use nvme_transport::keys::HostKeys;
use nvme_wire::Nqn;
use nvme_wire::ana::AnaState;
use uuid::Uuid;

use super::address::Address;
use super::ana::AnaStates;
use super::controller::Controller;
use super::poll_group::{self, NamespaceUse};

/// The claim name for the devices of namespaces.
pub const CLAIM: &str = "NVMe-oF Target";
/// Time that a removal waits for I/O to drain before it returns an error.
pub const DRAIN_NS: Nanos = 30_000 * NANOS_PER_MS;
/// Maximum number of listeners per subsystem.
pub const LISTENERS_MAX: usize = 16;

/// The parameters that a subsystem is created with.
#[derive(Debug, Clone)]
pub struct SubsystemConfig {
    pub nqn: Nqn,
    pub serial_number: String,
    pub model_number: String,
    pub admin_label: Option<String>,
    pub max_namespaces: u32,
    pub ana_reporting: bool,
    pub min_cntlid: u16,
    pub max_cntlid: u16,
    pub dmrsl: u64,
    pub wzsl: u8,
}

/// A host of the allow-list.
#[derive(Debug, Clone)]
pub struct Host {
    pub nqn: Nqn,
    pub keys: HostKeys,
}

/// An address on which the subsystem is reachable.
#[derive(Debug, Clone)]
pub struct SubsystemListener {
    pub address: Address,
    /// Port number in the discovery log page.
    pub port: u16,
    pub ana: Arc<AnaStates>,
    /// Whether connections must use TLS.
    pub is_secure: bool,
}

/// A namespace.
#[derive(Debug)]
pub struct Namespace {
    pub nsid: u32,
    pub desc: Desc,
    pub nguid: [u8; 16],
    pub eui64: [u8; 8],
    pub uuid: Uuid,
    pub ana_group: u32,
}

impl Namespace {
    /// The device's current properties.
    #[must_use]
    pub fn info(&self) -> BdevInfo {
        self.desc.entry().bdev.info()
    }

    /// The device.
    #[must_use]
    pub fn bdev(&self) -> &Arc<dyn Bdev> {
        &self.desc.entry().bdev
    }

    fn to_use(&self) -> NamespaceUse {
        NamespaceUse { nsid: self.nsid, entry: Arc::clone(self.desc.entry()), ana_group: self.ana_group }
    }
}

/// The parameters of `nvmf_subsystem_add_ns`.
#[derive(Debug, Clone, Default)]
pub struct NamespaceParams {
    /// The NSID, or 0 for the first free one.
    pub nsid: u32,
    pub bdev_name: String,
    pub nguid: Option<[u8; 16]>,
    pub eui64: Option<[u8; 8]>,
    pub uuid: Option<Uuid>,
    pub ana_group: Option<u32>,
}

/// The reason that a change to a subsystem failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubsystemError {
    #[error("subsystem {0} is being deleted")]
    Deleting(Nqn),
    #[error("nsid {nsid}: 1 to {max} are allowed")]
    NsidRange { nsid: u32, max: u32 },
    #[error("nsid {0} is in use")]
    NsidUsed(u32),
    #[error("all {0} namespaces are in use")]
    NamespacesFull(u32),
    #[error("no namespace {0}")]
    NoNamespace(u32),
    #[error("namespace {0} is not backed by a placeholder with the same block size")]
    NoPlaceholder(u32),
    #[error("anagrpid {group}: 1 to {max} are allowed")]
    AnaGroup { group: u32, max: u32 },
    #[error("ANA is not reported by this subsystem")]
    NoAna,
    #[error("host {0} is on the list already")]
    HostExists(Nqn),
    #[error("host {0} is not on the list")]
    NoHost(Nqn),
    #[error("a listener on {0:?} exists already")]
    ListenerExists(Address),
    #[error("no listener on {0:?}")]
    NoListener(Address),
    #[error("more than {LISTENERS_MAX} listeners")]
    ListenersFull,
    #[error("the discovery subsystem has no {0}")]
    Discovery(&'static str),
    #[error("I/O was not drained within {0} ms; draining continues in the background")]
    DrainTimeout(u64),
    #[error(transparent)]
    Bdev(#[from] BdevError),
    #[error("cannot listen on {address:?}: {error}")]
    Listen { address: Address, error: String },
}

/// A subsystem; see the module.
pub struct Subsystem {
    /// Identifies the subsystem in messages to data cores. IDs are never reused.
    pub id: u64,
    pub config: SubsystemConfig,
    pub allow_any_host: Cell<bool>,
    hosts: RefCell<Vec<Host>>,
    /// The hosts that may not reconnect an old device; see [`super::outdated`].
    pub(super) outdated: RefCell<BTreeMap<String, OutdatedDevice>>,
    listeners: RefCell<Vec<SubsystemListener>>,
    pub(super) namespaces: RefCell<BTreeMap<u32, Namespace>>,
    controllers: RefCell<BTreeMap<u16, Rc<Controller>>>,
    next_cntlid: Cell<u16>,
    deleting: Cell<bool>,
    /// Its device was removed, and may be served by another target.
    moved_away: Cell<bool>,
    /// No I/O queue that has ended completed a command after this time.
    idle_since: Cell<Nanos>,
    /// Woken when a controller or one of its queues ends, and when the outdated hosts are set.
    pub changed: Waiters,
}

impl std::fmt::Debug for Subsystem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subsystem").field("nqn", &self.config.nqn).finish()
    }
}

impl Subsystem {
    /// A subsystem without namespaces, hosts and listeners.
    #[must_use]
    pub fn new(core: &Core, id: u64, config: SubsystemConfig, allow_any_host: bool) -> Rc<Self> {
        let next_cntlid = Cell::new(config.min_cntlid);
        Rc::new(Self {
            id,
            config,
            allow_any_host: Cell::new(allow_any_host),
            hosts: RefCell::default(),
            outdated: RefCell::default(),
            listeners: RefCell::default(),
            namespaces: RefCell::default(),
            controllers: RefCell::default(),
            next_cntlid,
            deleting: Cell::new(false),
            moved_away: Cell::new(false),
            // An earlier subsystem or process may have served the same devices until now.
            idle_since: Cell::new(core.clock()),
            changed: Waiters::default(),
        })
    }

    /// The subsystem NQN.
    #[must_use]
    pub fn nqn(&self) -> &Nqn {
        &self.config.nqn
    }

    /// Whether this is the discovery subsystem.
    #[must_use]
    pub fn is_discovery(&self) -> bool {
        self.config.nqn.is_discovery()
    }

    /// Whether it is being deleted.
    #[must_use]
    pub fn is_deleting(&self) -> bool {
        self.deleting.get()
    }

    /// Whether its device was removed and hosts should try another path.
    #[must_use]
    pub fn has_moved_away(&self) -> bool {
        self.moved_away.get()
    }

    /// Rejects new users from now on. Returns false if a deletion is already in progress.
    pub fn begin_delete(&self) -> bool {
        !self.deleting.replace(true)
    }

    /// Records that an I/O queue, which has now ended, may have completed commands until `until`.
    pub fn record_activity(&self, until: Nanos) {
        self.idle_since.set(self.idle_since.get().max(until));
    }

    /// Returns a lower bound of the time since the subsystem last completed an I/O command. It is 0 while a controller
    /// exists, because a queue reports its activity only when it ends.
    #[must_use]
    pub fn idle_time(&self, core: &Core) -> Nanos {
        if self.controllers.borrow().is_empty() { core.clock().saturating_sub(self.idle_since.get()) } else { 0 }
    }

    // Hosts.

    /// Whether a host may connect.
    #[must_use]
    pub fn allows(&self, host: &str) -> bool {
        self.allow_any_host.get() || self.hosts.borrow().iter().any(|h| h.nqn.as_str() == host)
    }

    /// The keys of a host on the allow list.
    #[must_use]
    pub fn keys_of(&self, host: &str) -> Option<HostKeys> {
        self.hosts.borrow().iter().find(|h| h.nqn.as_str() == host).map(|h| h.keys.clone())
    }

    /// The TLS pre-shared key of a host on the allow list, if it has one.
    #[must_use]
    pub fn psk_of(&self, host: &str) -> Option<Psk> {
        self.keys_of(host)?.psk()
    }

    /// The allow-list, newest first.
    #[must_use]
    pub fn hosts(&self) -> Vec<Host> {
        self.hosts.borrow().iter().rev().cloned().collect()
    }

    /// Adds a host to the allow list.
    pub fn add_host(&self, nqn: Nqn) -> Result<(), SubsystemError> {
        let mut hosts = self.hosts.borrow_mut();
        if hosts.iter().any(|h| h.nqn == nqn) {
            return Err(SubsystemError::HostExists(nqn));
        }
        hosts.push(Host { nqn, keys: HostKeys::default() });
        Ok(())
    }

    /// Removes a host from the allow list and ends its controllers. Resolves when all I/O of its queues has completed.
    pub async fn remove_host(&self, core: &Core, nqn: &Nqn, limit: Nanos) -> Result<(), SubsystemError> {
        let known = {
            let mut hosts = self.hosts.borrow_mut();
            let before = hosts.len();
            hosts.retain(|h| h.nqn != *nqn);
            hosts.len() != before
        };
        if !known {
            return Err(SubsystemError::NoHost(nqn.clone()));
        }
        // Another host may have the volume before this one returns.
        super::outdated::update(self, nqn.as_str(), OutdatedDevice::Absent);
        self.end_controllers(core, limit, |c| c.host() == nqn.as_str()).await
    }

    // Listeners.

    /// All listeners, newest first.
    #[must_use]
    pub fn listeners(&self) -> Vec<SubsystemListener> {
        self.listeners.borrow().iter().rev().cloned().collect()
    }

    /// The listener of an address.
    #[must_use]
    pub fn listener(&self, address: Address) -> Option<SubsystemListener> {
        self.listeners.borrow().iter().find(|l| l.address == address).cloned()
    }

    /// Adds a listener to the list. The target owns the socket.
    pub fn add_listener(&self, address: Address, state: AnaState, is_secure: bool) -> Result<(), SubsystemError> {
        if self.is_deleting() {
            return Err(SubsystemError::Deleting(self.nqn().clone()));
        }
        let mut listeners = self.listeners.borrow_mut();
        if listeners.iter().any(|l| l.address == address) {
            return Err(SubsystemError::ListenerExists(address));
        }
        if listeners.len() >= LISTENERS_MAX {
            return Err(SubsystemError::ListenersFull);
        }
        let used = |port: &u16| listeners.iter().any(|l| l.port == *port);
        let port = (0..).find(|p| !used(p)).unwrap_or(0);
        let ana = Arc::new(AnaStates::new(self.config.max_namespaces, state));
        listeners.push(SubsystemListener { address, port, ana, is_secure });
        Ok(())
    }

    /// Removes a listener from the list. Close its connections with [`Self::end_controllers`] and
    /// [`Self::close_queues`].
    pub fn remove_listener(&self, address: Address) -> Result<(), SubsystemError> {
        let mut listeners = self.listeners.borrow_mut();
        let before = listeners.len();
        listeners.retain(|l| l.address != address);
        if listeners.len() == before { Err(SubsystemError::NoListener(address)) } else { Ok(()) }
    }

    // Namespaces.

    /// Calls `look` with the namespaces, keyed by NSID.
    pub fn with_namespaces<T>(&self, look: impl FnOnce(&BTreeMap<u32, Namespace>) -> T) -> T {
        look(&self.namespaces.borrow())
    }

    /// The namespace descriptions that a data core needs.
    #[must_use]
    pub fn namespace_uses(&self) -> Vec<NamespaceUse> {
        self.namespaces.borrow().values().map(Namespace::to_use).collect()
    }

    /// Adds a namespace and returns its NSID. Resolves when every core with queues serves it.
    pub async fn add_namespace(
        self: &Rc<Self>,
        core: &Core,
        registry: &Rc<Registry>,
        params: NamespaceParams,
    ) -> Result<u32, SubsystemError> {
        let nsid = self.choose_nsid(params.nsid)?;
        let using = self.open_namespace(core, registry, NamespaceParams { nsid, ..params })?;
        self.publish_namespace(core, &using).await;
        self.namespace_changed(core, nsid);
        Ok(nsid)
    }

    /// Puts another device behind a namespace that a placeholder backs. The namespace keeps its identity, and hosts keep
    /// their controllers. Resolves when every core with queues serves the new device.
    pub async fn replace_placeholder(
        self: &Rc<Self>,
        core: &Core,
        registry: &Rc<Registry>,
        nsid: u32,
        bdev_name: String,
    ) -> Result<(), SubsystemError> {
        let new = registry.find(&bdev_name).ok_or_else(|| BdevError::NotFound(bdev_name.clone()))?.bdev.info();
        let (params, num_blocks) = {
            let namespaces = self.namespaces.borrow();
            let old = namespaces.get(&nsid).ok_or(SubsystemError::NoNamespace(nsid))?;
            if !is_placeholder(&**old.bdev()) || old.info().block_size != new.block_size {
                return Err(SubsystemError::NoPlaceholder(nsid));
            }
            let params = NamespaceParams {
                nsid,
                bdev_name,
                nguid: Some(old.nguid),
                eui64: Some(old.eui64),
                uuid: Some(old.uuid),
                ana_group: Some(old.ana_group),
            };
            (params, old.info().num_blocks)
        };
        let using = self.open_namespace(core, registry, params)?;
        self.publish_namespace(core, &using).await;
        if num_blocks != new.num_blocks {
            self.namespace_changed(core, nsid);
        }
        Ok(())
    }

    async fn publish_namespace(&self, core: &Core, using: &NamespaceUse) {
        let id = self.id;
        let calls = core.data_cores().into_iter().map(|to| {
            let using = using.clone();
            core.call(to, move |core| poll_group::add_namespace(core, id, &using))
        });
        join_all(calls).await;
    }

    fn open_namespace(
        self: &Rc<Self>,
        core: &Core,
        registry: &Rc<Registry>,
        params: NamespaceParams,
    ) -> Result<NamespaceUse, SubsystemError> {
        if self.is_deleting() {
            return Err(SubsystemError::Deleting(self.nqn().clone()));
        }
        let max = self.config.max_namespaces;
        let nsid = params.nsid;
        let ana_group = params.ana_group.unwrap_or(nsid);
        if ana_group == 0 || ana_group > max {
            return Err(SubsystemError::AnaGroup { group: ana_group, max });
        }
        let weak = Rc::downgrade(self);
        let core = core.clone();
        let listener = move |event| device_event(&weak, &core, nsid, event);
        let desc = registry.open(&params.bdev_name, Access::Exclusive(CLAIM), listener)?;
        let uuid = params.uuid.unwrap_or(desc.entry().bdev.info().uuid);
        let namespace = Namespace {
            nsid,
            nguid: params.nguid.unwrap_or(*uuid.as_bytes()),
            eui64: params.eui64.unwrap_or_default(),
            uuid,
            ana_group,
            desc,
        };
        let using = namespace.to_use();
        let placeholder = self.namespaces.borrow_mut().insert(nsid, namespace);
        drop(placeholder);
        self.moved_away.set(false);
        Ok(using)
    }

    fn choose_nsid(&self, desired: u32) -> Result<u32, SubsystemError> {
        if self.is_discovery() {
            return Err(SubsystemError::Discovery("namespaces"));
        }
        let max = self.config.max_namespaces;
        let namespaces = self.namespaces.borrow();
        match desired {
            0 => (1..=max).find(|n| !namespaces.contains_key(n)).ok_or(SubsystemError::NamespacesFull(max)),
            nsid if nsid > max => Err(SubsystemError::NsidRange { nsid, max }),
            nsid if namespaces.contains_key(&nsid) => Err(SubsystemError::NsidUsed(nsid)),
            nsid => Ok(nsid),
        }
    }

    /// Removes a namespace. Resolves when all its I/O has completed on every core and its device is closed.
    pub async fn remove_namespace(self: &Rc<Self>, core: &Core, nsid: u32) -> Result<(), SubsystemError> {
        self.namespace_changed(core, nsid);
        let removed = self.namespaces.borrow_mut().remove(&nsid);
        let namespace = removed.ok_or(SubsystemError::NoNamespace(nsid))?;
        let id = self.id;
        let drain = |to| core.call_async(to, move |core| poll_group::remove_namespace(core, id, nsid));
        // Sent before the first await, so that later messages to these cores find the namespace removed.
        let drains: Vec<_> = core.data_cores().into_iter().map(drain).collect();
        let (done, wait) = futures::channel::oneshot::channel();
        core.spawn(async move {
            join_all(drains).await;
            drop(namespace);
            let _ = done.send(());
        });
        match core.timeout(DRAIN_NS, wait).await {
            Some(_) => Ok(()),
            None => Err(SubsystemError::DrainTimeout(DRAIN_NS / NANOS_PER_MS)),
        }
    }

    /// Handles the imminent removal of a namespace's device.
    fn on_device_removing(&self, core: &Core, nsid: u32) {
        let shared = |namespace: &Namespace| namespace.desc.entry().bdev.has_other_paths();
        if self.namespaces.borrow().get(&nsid).is_some_and(shared) {
            self.moved_away.set(true);
            for controller in self.controllers() {
                controller.end(core, "the volume is not served here any more");
            }
        }
    }

    /// Calls `read` with a namespace, if it exists.
    pub fn with_namespace<T>(&self, nsid: u32, read: impl FnOnce(&Namespace) -> T) -> Option<T> {
        self.namespaces.borrow().get(&nsid).map(read)
    }

    /// Notifies the controllers that a namespace was added, was changed or is being removed.
    pub fn namespace_changed(&self, core: &Core, nsid: u32) {
        for controller in self.controllers() {
            controller.namespace_changed(core, nsid);
        }
    }

    // Controllers.

    /// All controllers, by ascending controller ID.
    #[must_use]
    pub fn controllers(&self) -> Vec<Rc<Controller>> {
        self.controllers.borrow().values().cloned().collect()
    }

    /// Looks up a controller by ID.
    #[must_use]
    pub fn controller(&self, cntlid: u16) -> Option<Rc<Controller>> {
        self.controllers.borrow().get(&cntlid).cloned()
    }

    /// The next unused controller ID, or `None` if all are in use. The ID is not reserved.
    #[must_use]
    pub fn next_cntlid(&self) -> Option<u16> {
        let controllers = self.controllers.borrow();
        let min = self.config.min_cntlid;
        let max = self.config.max_cntlid;
        let first = self.next_cntlid.get();
        let free = (first..=max).chain(min..first).find(|id| !controllers.contains_key(id))?;
        self.next_cntlid.set(if free >= max { min } else { free + 1 });
        Some(free)
    }

    /// Adds a controller.
    pub fn insert_controller(&self, controller: Rc<Controller>) {
        self.controllers.borrow_mut().insert(controller.cntlid(), controller);
    }

    /// Removes a controller that has ended with all its queues.
    pub fn remove_controller(&self, controller: &Controller) {
        self.controllers.borrow_mut().remove(&controller.cntlid());
        self.changed.wake();
    }

    /// Ends the controllers that match `which`. Resolves when all their I/O has completed.
    pub async fn end_controllers(
        &self,
        core: &Core,
        limit: Nanos,
        which: impl Fn(&Controller) -> bool,
    ) -> Result<(), SubsystemError> {
        let picked: Vec<_> = self.controllers().into_iter().filter(|c| which(c)).collect();
        for controller in &picked {
            controller.end(core, "disconnected by the target");
        }
        let ended = self.changed.until(|| picked.iter().all(|c| c.is_gone()));
        match core.timeout(limit, ended).await {
            Some(()) => Ok(()),
            None => Err(SubsystemError::DrainTimeout(limit / NANOS_PER_MS)),
        }
    }

    /// Closes the I/O queues that were accepted on `address`. Resolves when all their I/O has completed.
    pub async fn close_queues(&self, core: &Core, address: Address) -> Result<(), SubsystemError> {
        let by_address = |q: &super::queues::QueueRef| Address(q.listen) == address;
        let controllers = self.controllers();
        let closing: Vec<_> = controllers.iter().flat_map(|c| c.close_queues(core, by_address)).collect();
        let none = || !self.controllers.borrow().values().any(|c| c.has_any(&closing));
        match core.timeout(DRAIN_NS, self.changed.until(none)).await {
            Some(()) => Ok(()),
            None => Err(SubsystemError::DrainTimeout(DRAIN_NS / NANOS_PER_MS)),
        }
    }
}

fn device_event(subsystem: &Weak<Subsystem>, core: &Core, nsid: u32, event: BdevEvent) {
    let Some(subsystem) = subsystem.upgrade() else { return };
    match event {
        BdevEvent::Resized => subsystem.namespace_changed(core, nsid),
        BdevEvent::Removing => {
            subsystem.on_device_removing(core, nsid);
            let task_core = core.clone();
            core.spawn(async move {
                if let Err(error) = subsystem.remove_namespace(&task_core, nsid).await {
                    tracing::warn!(nqn = %subsystem.nqn(), nsid, %error, "failed to remove the namespace of a removed device");
                }
            });
        }
    }
}
