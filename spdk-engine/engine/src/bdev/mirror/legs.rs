//! Base bdevs of a mirror's legs: claiming them, opening them, and reading their metadata areas before the mirror
//! exists.
//!
//! This module defines the claims on the bdevs of a leg and the RPC method `addax_mirror_read_metadata`. The agent
//! uses it to read the superblock and the write-intent bitmap over the same session that will carry the data (open
//! sequence, rule 15).
//!
//! *Invariants.* The data and metadata bdevs of a leg are claimed together or not at all.
//!
//! *Failures.* A bdev that is too small or has an unsuitable block size is rejected. Removing a base bdev removes its
//! leg, which the state machine then handles.

use std::sync::Arc;

use addax_hugepages::Buf;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_app::App;
use engine_app::rpc::{RpcError, RpcResult};
use engine_bdev::registry::{Access, BdevEvent, Desc, Entry};
use engine_bdev::{BdevError, BdevInfo, Chan, IoOp, awaited};
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_reactor::{Core, CoreId};
use engine_rpc::MetadataBlocks;
use engine_rpc::request::{LegParams, ReadMetadata};
use mirror_core::format::{Geometry, META_BLOCK_BYTES};
use nvme_wire::Status;

use super::device::LegChans;
use super::device::unreadable::reread_meta;
use super::{drop_leg, refuse};

/// Maximum number of metadata blocks per read. The superblocks and the write-intent bitmap of the largest volume occupy
/// 35 blocks.
const READ_BLOCKS_MAX: u32 = 256;
/// Timeout of a metadata read.
const READ_DEADLINE_NS: Nanos = 5 * NANOS_PER_S;

/// The mirror's claims on the bdevs of a leg.
pub(super) struct Claims {
    pub(super) data: Desc,
    pub(super) meta: Desc,
    local: bool,
    /// Block size of the mirror.
    block_size: u32,
}

impl Claims {
    pub(super) fn entries(&self) -> Entries {
        let meta = Arc::clone(self.meta.entry());
        Entries { data: Arc::clone(self.data.entry()), meta, local: self.local, block_size: self.block_size }
    }
}

/// A leg's devices, to be opened on the mirror's core.
pub(super) struct Entries {
    data: Arc<Entry>,
    meta: Arc<Entry>,
    local: bool,
    /// Block size of the mirror.
    block_size: u32,
}

impl Entries {
    pub(super) fn open(&self, core: &Core, lanes: &[CoreId]) -> Result<LegChans, BdevError> {
        let data = self.data.open(core)?.with_block_size(self.block_size).with_lanes(core, lanes);
        let meta = match self.meta.open(core) {
            Ok(meta) => meta,
            Err(error) => {
                data.close(core);
                return Err(error);
            }
        };
        if self.local {
            [&meta, &data].into_iter().for_each(Chan::allow_direct_io);
        }
        Ok(LegChans { data, meta })
    }
}

pub(super) fn claim(
    app: &App,
    leg: &LegParams,
    mirror: &str,
    block_size: u32,
    size_bytes: u64,
) -> Result<Claims, RpcError> {
    let data = claim_device(app, leg, mirror, &leg.bdev_name)?;
    let info = data.entry().bdev.info();
    if !block_size.is_multiple_of(info.block_size) || bytes_of(&info) < size_bytes {
        return Err(refuse(format!(
            "leg {:?}: {:?} has {} bytes in blocks of {}, at least {size_bytes} in blocks that divide \
             {block_size} are needed",
            leg.replica,
            leg.bdev_name,
            bytes_of(&info),
            info.block_size
        )));
    }
    let name = &leg.meta_bdev_name;
    let meta = claim_device(app, leg, mirror, name)?;
    let geometry = Geometry::for_volume(size_bytes / u64::from(block_size), block_size);
    let needed = geometry.map_err(|e| refuse(e.to_string()))?.blocks().saturating_mul(META_BLOCK_BYTES as u64);
    let info = meta.entry().bdev.info();
    if !has_meta_blocks(&info) || bytes_of(&info) < needed {
        return Err(refuse(format!(
            "leg {:?}: {name:?} has {} bytes in blocks of {}, at least {needed} in blocks that divide \
             {META_BLOCK_BYTES} are needed",
            leg.replica,
            bytes_of(&info),
            info.block_size
        )));
    }
    Ok(Claims { data, meta, local: leg.local, block_size })
}

pub(super) fn bytes_of(info: &BdevInfo) -> u64 {
    info.num_blocks.saturating_mul(u64::from(info.block_size))
}

fn has_meta_blocks(info: &BdevInfo) -> bool {
    info.block_size > 0 && (META_BLOCK_BYTES as u64).is_multiple_of(u64::from(info.block_size))
}

fn claim_device(app: &App, leg: &LegParams, mirror: &str, device: &str) -> Result<Desc, RpcError> {
    let on_app = app.clone();
    let name = mirror.to_owned();
    let replica = leg.replica.clone();
    let desc = app.registry().open(device, Access::Exclusive("mirror"), move |event| {
        if event == BdevEvent::Removing {
            let app = on_app.clone();
            let name = name.clone();
            let replica = replica.clone();
            on_app.core().spawn(async move {
                match drop_leg(&app, &name, &replica).await {
                    // ENOENT means that the leg was already dropped when its other bdev was removed.
                    Ok(()) => {}
                    Err(error) if error.code == -i64::from(libc::ENOENT) => {}
                    Err(error) => tracing::warn!(
                        mirror = name,
                        replica,
                        ?error,
                        "cannot drop the leg after its base bdev was removed"
                    ),
                }
            });
        }
    })?;
    Ok(desc)
}

/// `addax_mirror_read_metadata`: reads blocks of a metadata area that no mirror uses yet, and returns them as base64.
/// An unreadable block is returned as [`mirror_core::format::UNREADABLE_BLOCK`].
pub(super) async fn read_meta(app: &App, request: ReadMetadata) -> RpcResult<MetadataBlocks> {
    if !(1..=READ_BLOCKS_MAX).contains(&request.blocks) {
        return Err(refuse(format!("blocks {}: 1 to {READ_BLOCKS_MAX} are allowed", request.blocks)));
    }
    // Keep the bdev open so that it is not removed during the read.
    let desc = app.registry().open(&request.bdev_name, Access::ReadOnly, |_| {})?;
    let info = desc.entry().bdev.info();
    let end = request.block.saturating_add(u64::from(request.blocks)).saturating_mul(META_BLOCK_BYTES as u64);
    if !has_meta_blocks(&info) || end > bytes_of(&info) {
        let has = format!("{:?} has {} bytes in blocks of {}", request.bdev_name, bytes_of(&info), info.block_size);
        return Err(refuse(format!("block {}, blocks {}: {has}", request.block, request.blocks)));
    }
    let entry = Arc::clone(desc.entry());
    // The control core performs no I/O.
    let reader = app.core().data_cores().first().copied().unwrap_or(app.core().id());
    let read = app.core().call_async(reader, move |core| {
        let core = core.clone();
        async move { read_here(&core, &entry, request.block, request.blocks).await }
    });
    let read = app.core().timeout(READ_DEADLINE_NS, read).await.flatten();
    drop(desc);
    match read {
        Some(Ok(data)) => Ok(MetadataBlocks { data: BASE64.encode(data) }),
        Some(Err(errno)) => Err(RpcError::errno(errno)),
        None => Err(RpcError::errno(libc::ETIMEDOUT)),
    }
}

async fn read_here(core: &Core, entry: &Entry, block: u64, blocks: u32) -> Result<Vec<u8>, i32> {
    let chan = entry.open(core).map_err(|error| error.errno())?;
    let per_block = META_BLOCK_BYTES as u64 / u64::from(entry.bdev.info().block_size);
    let mut data = vec![0; blocks as usize * META_BLOCK_BYTES];
    let into = Buf::alloc_unpooled(data.len()).into_slice();
    let range = (block * per_block, u64::from(blocks) * per_block);
    let mut status = awaited::run(core, &chan, IoOp::Read, range, smallvec::smallvec![into.clone()]).await;
    if status.is(Status::UNRECOVERED_READ_ERROR) {
        status = reread_meta(core, &|| Some(chan.clone()), block, &into).await.err().unwrap_or(Status::SUCCESS);
    }
    chan.close(core);
    if !status.is_success() {
        tracing::warn!(bdev = entry.bdev.info().name, ?status, "cannot read the metadata area");
        return Err(libc::EIO);
    }
    into.copy_to(0, &mut data);
    Ok(data)
}
