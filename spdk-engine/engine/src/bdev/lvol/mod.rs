//! `lvol` bdevs: logical volumes in an SPDK-compatible lvstore on any bdev.
//!
//! This module exposes the volumes of [`lvol_core`] as bdevs, implements the `bdev_lvol_*` methods, and examines new
//! bdevs for lvstores.
//!
//! | Module | Runs on | Purpose |
//! |---|---|---|
//! | `stores` | control core | lvstores, claims, registered volumes |
//! | `rpc` | control core | RPC methods |
//! | `examine` | control core | Finds lvstores on new bdevs |
//! | `owner` | owner core | The lvstore itself, channel requests |
//! | `drops` | owner core | Deletes droppable volumes when space is short |
//! | `device`, `hooks` | owner core | The lvstore's disk, quiescing across cores |
//! | `channel`, `checked`, `split`, `requests`, `payload` | every data core | Volume I/O |
//! | `percore`, `inflight` | every data core | Per-core lvstore state |
//! | `window` | every data core | Fair shares of a disk |
//! | `disk` | all | Failed flushes and error counts of the base bdev |
//! | `retained` | all | Memory that survives a crash of the process |
//! | `shared`, `durability` | all | State shared between cores, the bdev |
//!
//! *I/O flow.* Lookup in the shared map → the base bdev's channel on the same core. Only I/O that changes the map
//! involves the owner core.
//!
//! *Control flow.* RPC method → owner core (`call_async`) → lvol-core, which briefly quiesces a volume on all cores
//! where necessary → control core, which registers, resizes or renames the bdevs.
//!
//! *Shutdown.* [`stop_all`] stops all I/O and unloads the lvstores, which leaves the disks clean. I/O still outstanding
//! in the upper layers never completes, as after a crash.

mod channel;
mod checked;
mod device;
mod disk;
mod drops;
mod durability;
mod examine;
mod hooks;
mod inflight;
mod owner;
mod payload;
mod percore;
mod requests;
pub mod retained;
mod rpc;
mod shared;
mod slow_blocks;
mod split;
mod stores;
#[cfg(test)]
mod tests;
mod window;

use engine_app::App;
use engine_app::rpc::Methods;
use engine_bdev::registry::Entry;
pub(crate) use stores::ChecksumCache;
use stores::Lvols;

/// Registers this module's RPC methods and its examiner.
pub fn register(m: &mut Methods) {
    rpc::register(m);
    m.add_examiner(stores::MODULE, examine::examine);
}

/// Tells the lvstore on a remote bdev, if there is one, that the bdev has a new connection (acknowledgement, rule 1).
pub fn base_reconnected(app: &App, base: &str) {
    if let Some(disk) = Lvols::of(app).disk_on(base) {
        disk.reconnected();
    }
}

/// Refreshes the cached volume reports for `entry`, or for all volumes, before bdevs are described.
async fn refresh(app: &App, entry: Option<&Entry>) {
    if entry.is_some_and(|e| e.module != stores::MODULE) {
        return;
    }
    let lvols = Lvols::of(app);
    let volume = entry.and_then(|e| e.bdev.downcast_ref::<shared::LvolBdev>()).map(|b| b.volume.key());
    for store in lvols.stores() {
        let is_wanted = volume.is_none_or(|key| key.store == store.shared.id);
        if is_wanted && let Err(error) = lvols.refresh(&store, volume.map(|key| key.blob)).await {
            tracing::debug!(%error, "cannot refresh the volume reports of an lvstore");
        }
    }
}

/// Stops all I/O and unloads all lvstores, for process shutdown.
pub async fn stop_all(app: &App) {
    Lvols::of(app).stop_all().await;
}
