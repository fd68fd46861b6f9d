//! The `nvme` bdev: one namespace of an attached controller.
//!
//! [`NvmeBdev`] describes the device. Its channel is normally a [`Router`] over its paths. With `addax_no_replay` there
//! is only one path, and the channel submits directly to the core's [`PathQueue`].
//!
//! *Invariants.* A namespace keeps its bdev as long as its identifier and format are unchanged; its size may change.
//! Flush is sent to the controller whenever it has a volatile write cache, regardless of SPDK's `enable_flush`, because
//! a no-op flush would falsely promise durability. Raw NVMe commands are not passed through and, unlike in SPDK, are
//! not advertised.

use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::multipath::add_policy_fields;
use super::policy::Rank;
use super::queue::PathQueue;
use super::router::{Route, Router, Routes, SharedRoutes};
use crate::bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoTypes, PathWatcher};
use crate::nvme::{NamespaceInfo, NsLimits};
use crate::nvmf::ana::state_name;
use crate::reactor::{Core, CoreId};

/// A namespace as a block device.
#[derive(Debug)]
pub struct NvmeBdev {
    routes: SharedRoutes,
    info: BdevInfo,
    home: Option<CoreId>,
    num_blocks: AtomicU64,
}

impl NvmeBdev {
    /// Creates the bdev for a namespace with the local UUID `uuid`. If `home` is set, only that core has a queue.
    #[must_use]
    pub fn new(routes: Routes, uuid: Uuid, write_cache: bool, home: Option<CoreId>) -> Self {
        let Route { shared, namespace } = &routes.list[0];
        let info = BdevInfo {
            name: format!("{}n{}", shared.name, namespace.nsid),
            product_name: "NVMe disk",
            uuid,
            block_size: namespace.limits.block_size,
            num_blocks: namespace.blocks,
            physical_block_size: namespace.physical_block_size,
            optimal_io_boundary: namespace.optimal_io_boundary,
            io_types: IoTypes {
                write: !namespace.read_only,
                unmap: namespace.unmap && !namespace.read_only,
                write_zeroes: namespace.write_zeroes && !namespace.read_only,
                // The target rejects the command if it lacks support, which may change when it restarts with another version.
                write_uncorrectable: !namespace.read_only,
                flush: write_cache,
                reset: true,
                // Whether hashing is native or emulated depends on the namespace's capabilities at the time of the I/O.
                hash: true,
                ..IoTypes::READ_WRITE
            },
            write_cache,
        };
        let num_blocks = AtomicU64::new(namespace.blocks);
        Self { routes: SharedRoutes::new(routes), info, home, num_blocks }
    }

    /// The device's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.info.name
    }

    /// Returns the bdev's paths.
    #[must_use]
    pub fn routes(&self) -> &SharedRoutes {
        &self.routes
    }

    /// Returns the namespace as reported by the controller `id`, if that controller is one of the paths.
    #[must_use]
    pub fn nvme_address(&self, id: u64) -> Option<NamespaceInfo> {
        self.routes.get().list.iter().find(|route| route.shared.id == id).map(|route| route.namespace.clone())
    }

    /// Adds a path. Returns false if it leads to a different namespace, or needs flushes that this bdev does not pass
    /// on.
    pub fn join(&self, core: &Core, route: Route, write_cache: bool) -> bool {
        let fits = self.routes.get().list[0].namespace.is_shared_with(&route.namespace);
        let joins = fits && (self.info.write_cache || !write_cache);
        if joins {
            self.routes.change(core, |routes| routes.list.push(route));
        }
        joins
    }

    /// Removes the path through the controller `id`. Returns false if it is the last path, in which case the bdev
    /// itself must be removed.
    pub fn leave(&self, core: &Core, id: u64) -> bool {
        let has_others = self.routes.get().list.iter().any(|route| route.shared.id != id);
        if has_others {
            self.routes.change(core, |routes| routes.list.retain(|route| route.shared.id != id));
        }
        has_others
    }

    /// Applies the namespace state that the controller `id` now reports. Returns whether the size has changed.
    pub fn update(&self, core: &Core, id: u64, now: &NamespaceInfo) -> bool {
        let mut counts = false;
        self.routes.change(core, |routes| {
            for route in routes.list.iter_mut().filter(|route| route.shared.id == id) {
                route.namespace.ana_state = now.ana_state;
                // Ignore the size from a path whose ANA state is unusable, because that target may not know that the
                // namespace was expanded.
                counts = !routes.is_multi || route.rank() != Rank::Unusable;
            }
        });
        counts && self.num_blocks.swap(now.blocks, Ordering::Relaxed) != now.blocks
    }
}

impl Bdev for NvmeBdev {
    fn info(&self) -> BdevInfo {
        BdevInfo { num_blocks: self.num_blocks(), ..self.info.clone() }
    }

    fn num_blocks(&self) -> u64 {
        self.num_blocks.load(Ordering::Relaxed)
    }

    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        let Route { shared, namespace } = self.routes.get().list[0].clone();
        if !shared.no_replay {
            return Ok(Router::open(core, &self.routes));
        }
        let (queue, user) = PathQueue::acquire(core, &shared);
        let NamespaceInfo { nsid, limits, .. } = namespace;
        Ok(Rc::new(NvmeChannel { queue, user, nsid, limits, allows_direct_io: Cell::new(false), core: core.clone() }))
    }

    fn has_write_table(&self) -> bool {
        self.routes.get().list[0].shared.no_replay
    }

    fn home(&self) -> Option<CoreId> {
        self.home
    }

    /// A controller without replay is a leg of a mirror, so it holds guest data.
    fn holds_guest_data(&self) -> bool {
        self.routes.get().list[0].shared.no_replay
    }

    fn driver_specific(&self) -> Value {
        let path = |Route { shared, namespace }: &Route| {
            let mut path: Map<String, Value> = shared.facts();
            let mut ns_data = json!({ "id": namespace.nsid });
            if let Some(state) = namespace.ana_state {
                ns_data["ana_state"] = json!(state_name(state));
            }
            ns_data["can_share"] = json!(namespace.shared);
            path.insert("ns_data".into(), ns_data);
            path
        };
        let routes = self.routes.get().clone();
        let paths: Vec<_> = routes.list.iter().map(path).collect();
        add_policy_fields(json!({ "nvme": paths, "mp_policy": routes.policy.policy }), routes.policy)
    }

    /// Returns `None`, because the controller's configuration entry recreates the bdev.
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

struct NvmeChannel {
    queue: Rc<PathQueue>,
    user: u64,
    nsid: u32,
    limits: NsLimits,
    allows_direct_io: Cell<bool>,
    core: Core,
}

impl Channel for NvmeChannel {
    fn submit(&self, core: &Core, io: Io) {
        if self.allows_direct_io.get() {
            return self.queue.submit_direct(core, self.nsid, self.limits, io);
        }
        self.queue.submit(core, self.nsid, self.limits, io, None);
    }

    fn allow_direct_io(&self) {
        self.allows_direct_io.set(true);
    }

    fn watch_path(&self, _core: &Core, watcher: PathWatcher) {
        self.queue.watch(self.user, watcher);
    }
}

impl Drop for NvmeChannel {
    fn drop(&mut self) {
        let queue = Rc::clone(&self.queue);
        let user = self.user;
        self.core.defer(move |core| queue.release(core, user));
    }
}
