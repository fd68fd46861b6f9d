//! The `nvme` bdev: one namespace of an attached controller.
//!
//! [`NvmeBdev`] describes the device. Its channel submits to the core's [`PathQueue`].
//!
//! *Invariants.* A namespace keeps its bdev as long as its identifier and format are unchanged; its size may change.
//! Flush is sent to the controller whenever it has a volatile write cache, regardless of SPDK's `enable_flush`, because
//! a no-op flush would falsely promise durability. Raw NVMe commands are not passed through and, unlike in SPDK, are
//! not advertised.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoTypes, PathWatcher};
use engine_reactor::{Core, CoreId};
use nvme_initiator::{NamespaceInfo, NsLimits};
use serde_json::{Value, json};
use uuid::Uuid;

use super::queue::PathQueue;
use super::shared::Shared;

/// A namespace as a block device.
#[derive(Debug)]
pub struct NvmeBdev {
    shared: Arc<Shared>,
    /// The namespace as the controller reported it when the bdev was created.
    namespace: NamespaceInfo,
    info: BdevInfo,
    home: Option<CoreId>,
    num_blocks: AtomicU64,
}

impl NvmeBdev {
    /// Creates the bdev for a namespace with the local UUID `uuid`. If `home` is set, only that core has a queue.
    #[must_use]
    pub fn new(
        shared: Arc<Shared>,
        namespace: NamespaceInfo,
        uuid: Uuid,
        write_cache: bool,
        home: Option<CoreId>,
    ) -> Self {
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
        Self { shared, namespace, info, home, num_blocks }
    }

    /// The device's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.info.name
    }

    /// Whether a namespace has the identifier and the format of this bdev's namespace.
    #[must_use]
    pub fn is_same_medium(&self, namespace: &NamespaceInfo) -> bool {
        namespace.is_same_medium(&self.namespace)
    }

    /// Applies the size that the controller now reports. Returns whether the size has changed.
    pub fn resize(&self, blocks: u64) -> bool {
        self.num_blocks.swap(blocks, Ordering::Relaxed) != blocks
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
        let (queue, user) = PathQueue::acquire(core, &self.shared);
        let NamespaceInfo { nsid, limits, .. } = self.namespace;
        Ok(Rc::new(NvmeChannel { queue, user, nsid, limits, allows_direct_io: Cell::new(false), core: core.clone() }))
    }

    fn sends_digests(&self) -> bool {
        self.shared.has_digests
    }

    fn has_write_table(&self) -> bool {
        self.shared.no_replay
    }

    fn home(&self) -> Option<CoreId> {
        self.home
    }

    /// A controller without replay is a leg of a mirror, so it holds guest data.
    fn holds_guest_data(&self) -> bool {
        self.shared.no_replay
    }

    fn driver_specific(&self) -> Value {
        let mut path = self.shared.facts();
        path.insert("ns_data".into(), json!({ "id": self.namespace.nsid, "can_share": self.namespace.shared }));
        json!({ "nvme": [path] })
    }

    /// Returns `None`, because the controller's configuration entry recreates the bdev.
    fn config(&self) -> Option<(&'static str, Value)> {
        None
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
        self.queue.submit(core, self.nsid, self.limits, io);
    }

    fn allow_direct_io(&self) {
        // Direct I/O bypasses the tasks of the queue, so it cannot be replayed.
        self.allows_direct_io.set(!self.queue.replays());
    }

    fn session(&self) -> Option<u64> {
        self.queue.session()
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
