//! The placeholder of a mirror: a bdev with a volume's geometry and no data, which backs the namespace of a standby path
//! (ADR 64).
//!
//! *Invariants.* A placeholder reports the same properties as the mirror that replaces it, because a host reads some of
//! them only when it connects. It never shrinks. The mirror gets the placeholder's home core, on which the hosts' I/O
//! queues already run.
//!
//! *Failures.* Every I/O fails with a path error. The inaccessible ANA state normally rejects it earlier.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoTypes};
use engine_reactor::{Core, CoreId};
use engine_rpc::bdev::SetPlaceholder;
use engine_rpc::method;
use engine_rpc::request::Name;
use nvme_wire::Status;
use serde_json::Value;

use crate::app::App;
use crate::rpc::params::invalid_parameters;
use crate::rpc::{Methods, RpcError, RpcResult};

#[derive(Debug)]
struct Placeholder {
    info: BdevInfo,
    num_blocks: AtomicU64,
    volume: String,
    home: CoreId,
    lanes: Vec<CoreId>,
}

impl Bdev for Placeholder {
    fn info(&self) -> BdevInfo {
        BdevInfo { num_blocks: self.num_blocks(), ..self.info.clone() }
    }
    fn num_blocks(&self) -> u64 {
        self.num_blocks.load(Ordering::Relaxed)
    }
    fn open(&self, _core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        Ok(Rc::new(PlaceholderChannel))
    }
    fn home(&self) -> Option<CoreId> {
        Some(self.home)
    }
    fn lanes(&self) -> &[CoreId] {
        &self.lanes
    }
    fn holds_guest_data(&self) -> bool {
        true
    }
    fn has_other_paths(&self) -> bool {
        true
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
}

struct PlaceholderChannel;

impl Channel for PlaceholderChannel {
    fn submit(&self, core: &Core, io: Io) {
        core.complete(io, Status::INTERNAL_PATH_ERROR);
    }
}

/// Whether the bdev is a placeholder.
#[must_use]
pub fn is_placeholder(bdev: &dyn Bdev) -> bool {
    bdev.downcast_ref::<Placeholder>().is_some()
}

/// Returns the home core of the volume's placeholder, if it has one.
#[must_use]
pub fn home_of(app: &App, volume: &str) -> Option<CoreId> {
    app.registry().list().iter().find_map(|entry| {
        let placeholder = entry.bdev.downcast_ref::<Placeholder>()?;
        (placeholder.volume == volume).then_some(placeholder.home)
    })
}

/// Registers this module's RPC methods.
pub fn register(methods: &mut Methods) {
    methods.serve(method::addax_placeholder_set, invalid_parameters, set);
    methods.serve(method::addax_placeholder_delete, invalid_parameters, async |app, request| {
        let Name { name } = request;
        let found = app.registry().find(&name).filter(|entry| is_placeholder(&*entry.bdev));
        found.ok_or_else(|| RpcError::errno(libc::ENODEV))?;
        app.registry().unregister(app.core(), &name).await?;
        Ok(())
    });
}

/// Creates a placeholder, or expands the existing one.
async fn set(app: &App, request: SetPlaceholder) -> RpcResult<()> {
    let SetPlaceholder { name, volume, uuid, sector_size, size_bytes, reactors } = request;
    let num_blocks = size_bytes / u64::from(sector_size.max(1));
    engine_bdev::malloc::check_geometry(sector_size, num_blocks)?;
    if let Some(entry) = app.registry().find(&name) {
        let is_same = |found: &&Placeholder| found.info.uuid == uuid && found.info.block_size == sector_size;
        let found = entry.bdev.downcast_ref::<Placeholder>().filter(is_same);
        let found = found.ok_or_else(|| RpcError::errno(libc::EEXIST))?;
        if found.num_blocks.fetch_max(num_blocks, Ordering::Relaxed) < num_blocks {
            app.registry().resized(&name);
        }
        return Ok(());
    }
    let all = app.registry().list();
    let count =
        |core| all.iter().filter(|entry| entry.bdev.has_other_paths() && entry.bdev.home() == Some(core)).count();
    let home = app.core().least_loaded(count);
    let lanes = engine_bdev::lanes::choose(app.core(), home, reactors.unwrap_or(1));
    let info = BdevInfo {
        name,
        product_name: "Addax Placeholder",
        uuid,
        block_size: sector_size,
        num_blocks,
        physical_block_size: 4096,
        optimal_io_boundary: 0,
        io_types: IoTypes { unmap: true, flush: true, reset: true, write_zeroes: true, ..IoTypes::READ_WRITE },
        write_cache: true,
    };
    let placeholder = Placeholder { info, num_blocks: AtomicU64::new(num_blocks), volume, home, lanes };
    app.registry().register(Arc::new(placeholder), Vec::new(), "placeholder")?;
    Ok(())
}
