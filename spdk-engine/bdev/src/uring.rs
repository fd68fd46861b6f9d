//! `uring` and `aio` bdevs: a file or block device accessed through the core's io_uring.
//!
//! One implementation serves both SPDK modules, which differ only in name, description and RPC parameters. O_DIRECT is
//! used if the file system supports it.
//!
//! *Invariants.* A hole in a file reads as zeroes. Write-zeroes punches a hole in a file where supported
//! (`PUNCH_HOLE`), and zeroes the range on a block device. Unmap never writes zeroes: it punches a hole, discards, or
//! is not supported. Flush is `fdatasync`, unless the drive has no volatile cache (ADR 109). A writable block device is claimed (see `claim`). A bdev
//! that was opened while earlier writes could reach its file gets no lvstore (earlier writes, rule 40).
//!
//! *Failures.* Errno values map to NVMe statuses. ENOSPC becomes Capacity Exceeded, never a media error, so that a full
//! disk is not mistaken for a broken one. A failed write is a media error, and so is a read that failed because of the
//! medium. All other errors are internal errors, including a failed flush after a forced-unit-access write.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_reactor::disk::{DiskFile, DiskOp, DiskOpKind};
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::{Core, OnDisk};
use engine_rpc::writers;
use nvme_wire::Status;
use serde_json::{Value, json};
use slab::Slab;
use uuid::Uuid;

use super::claim::Claim;
use super::{Bdev, BdevError, BdevInfo, Bufs, Channel, Io, IoOp, IoTypes, gather, share};

/// Maximum time for which the opening of a file waits for its earlier writers.
const DRAIN_NS: Nanos = 5 * NANOS_PER_S;
const DRAIN_POLL_NS: Nanos = 20 * NANOS_PER_MS;

/// The SPDK module that the bdev was created as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flavour {
    Uring,
    /// `fallocate`: whether unmap is passed to the file.
    Aio {
        readonly: bool,
        fallocate: bool,
    },
}

/// A file or block device.
#[derive(Debug)]
pub struct FileBdev {
    info: BdevInfo,
    file: Arc<DiskFile>,
    path: PathBuf,
    flavour: Flavour,
    block_size_given: bool,
    num_blocks: AtomicU64,
    pub claim: Claim,
}

/// Parameters for opening a file bdev.
#[derive(Debug, Clone)]
pub struct FileParams {
    pub name: String,
    pub path: PathBuf,
    /// Block size in bytes. Defaults to that of the device, or 512 for files.
    pub block_size: Option<u32>,
    pub uuid: Option<Uuid>,
}

impl FileBdev {
    /// Opens the file. A writable bdev first waits a few seconds for the file's earlier writers.
    pub async fn open_file(core: &Core, params: FileParams, flavour: Flavour) -> Result<Self, BdevError> {
        let readonly = matches!(flavour, Flavour::Aio { readonly: true, .. });
        let deadline = core.now() + DRAIN_NS;
        while !readonly && core.now() < deadline && writers::exist(&params.path).unwrap_or(false) {
            core.sleep(DRAIN_POLL_NS).await;
        }
        let file = DiskFile::open(&params.path, readonly)
            .map_err(|e| BdevError::io(format!("open {}", params.path.display()), &e))?;
        Self::over(params, flavour, file)
    }

    /// Creates a bdev on an open file, which may be simulated.
    pub fn over(params: FileParams, flavour: Flavour, file: Arc<DiskFile>) -> Result<Self, BdevError> {
        let block_size = params.block_size.unwrap_or(file.alignment_bytes.max(512));
        let bytes = if flavour == Flavour::Uring { whole_blocks(file.size_bytes, block_size) } else { file.size_bytes };
        let num_blocks = blocks_of(bytes, block_size)?;
        let readonly = matches!(flavour, Flavour::Aio { readonly: true, .. });
        let may_fallocate = !readonly && matches!(flavour, Flavour::Uring | Flavour::Aio { fallocate: true, .. });
        let claim = file.claim().map_err(|e| BdevError::io(format!("claim {}", params.path.display()), &e))?;
        let info = BdevInfo {
            name: params.name,
            product_name: if flavour == Flavour::Uring { "URING bdev" } else { "AIO disk" },
            uuid: params.uuid.unwrap_or_else(Uuid::new_v4),
            block_size,
            num_blocks,
            physical_block_size: 4096,
            optimal_io_boundary: 0,
            io_types: IoTypes {
                write: !readonly,
                unmap: may_fallocate && file.can_deallocate,
                // The bdev layer emulates this for a file without hole punching.
                write_zeroes: may_fallocate && (file.can_deallocate || file.is_block_device),
                flush: true,
                reset: true,
                ..IoTypes::READ_WRITE
            },
            write_cache: true,
        };
        Ok(Self {
            info,
            file,
            path: params.path,
            flavour,
            block_size_given: params.block_size.is_some(),
            num_blocks: AtomicU64::new(num_blocks),
            claim: Claim::new(claim),
        })
    }

    /// Rereads the file size and returns whether it has grown. The caller must notify the registry.
    ///
    /// # Errors
    /// EBUSY if the file has shrunk. The device keeps its size, because its users may have data beyond the new end.
    pub fn rescan(&self) -> Result<bool, BdevError> {
        let bytes = self.file.current_size().map_err(|e| BdevError::io("rescan", &e))?;
        let blocks = blocks_of(whole_blocks(bytes, self.info.block_size), self.info.block_size)?;
        if blocks < self.num_blocks() {
            return Err(BdevError::Io {
                what: format!("cannot rescan {}", self.path.display()),
                errno: libc::EBUSY,
                source_text: format!("the file has shrunk to {bytes} bytes; restore its size or recreate the bdev"),
            });
        }
        Ok(self.num_blocks.swap(blocks, Ordering::Relaxed) != blocks)
    }

    /// The file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Rounds down to whole blocks, because a partition or file that an operator has expanded can have any size.
fn whole_blocks(bytes: u64, block_size: u32) -> u64 {
    bytes - bytes.checked_rem(u64::from(block_size)).unwrap_or(0)
}

fn blocks_of(bytes: u64, block_size: u32) -> Result<u64, BdevError> {
    if block_size < 512 || !block_size.is_power_of_two() || block_size > 65536 {
        let allowed = "a power of two from 512 to 65536";
        return Err(BdevError::Invalid { field: "block_size", value: block_size.to_string(), allowed });
    }
    if bytes == 0 || !bytes.is_multiple_of(u64::from(block_size)) {
        let allowed = "a whole number of blocks, at least one";
        return Err(BdevError::Invalid { field: "file size", value: bytes.to_string(), allowed });
    }
    Ok(bytes / u64::from(block_size))
}

impl Bdev for FileBdev {
    fn info(&self) -> BdevInfo {
        BdevInfo { num_blocks: self.num_blocks(), ..self.info.clone() }
    }
    fn num_blocks(&self) -> u64 {
        self.num_blocks.load(Ordering::Relaxed)
    }
    fn open(&self, _core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        let file = Arc::clone(&self.file);
        let block_size = u64::from(self.info.block_size);
        Ok(Rc::new(FileChannel(Rc::new(FileQueue { file, block_size, running: std::cell::RefCell::default() }))))
    }
    /// A drive may ignore a discard, in whole or in part (zeroed reads, rule 5).
    fn unmap_reads_zeroes(&self) -> bool {
        !self.file.is_block_device
    }
    fn exclude_earlier_writers(&self) -> Result<(), BdevError> {
        // A read-only bdev cannot lock its file, and no lvstore can write through it.
        if self.file.is_sole_writer || !self.info.io_types.write {
            return Ok(());
        }
        Err(BdevError::Io {
            what: format!("cannot use {}", self.path.display()),
            errno: libc::EBUSY,
            source_text: "another bdev has it open, or writes of an earlier process have not completed; delete this \
                          bdev, and create it again when the device is idle"
                .to_owned(),
        })
    }
    fn driver_specific(&self) -> Value {
        let filename = self.path.display().to_string();
        match self.flavour {
            Flavour::Uring => json!({ "uring": { "filename": filename } }),
            Flavour::Aio { readonly, fallocate } => json!({ "aio": { "filename": filename,
                "block_size_override": self.block_size_given, "readonly": readonly, "fallocate": fallocate,
                "nowait": false } }),
        }
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        let mut params = json!({ "name": self.info.name, "filename": self.path.display().to_string(),
            "uuid": self.info.uuid.to_string() });
        if self.block_size_given {
            params["block_size"] = json!(self.info.block_size);
        }
        match self.flavour {
            Flavour::Uring => Some(("bdev_uring_create", params)),
            Flavour::Aio { readonly, fallocate } => {
                params["readonly"] = json!(readonly);
                params["fallocate"] = json!(fallocate);
                Some(("bdev_aio_create", params))
            }
        }
    }
}

struct FileChannel(Rc<FileQueue>);

struct FileQueue {
    file: Arc<DiskFile>,
    block_size: u64,
    running: std::cell::RefCell<Slab<(Io, Step)>>,
}

/// The operation that an I/O has in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Only,
    /// The two steps that emulate forced unit access.
    WriteThenFlush,
    Flush,
}

impl Channel for FileChannel {
    fn submit(&self, core: &Core, io: Io) {
        let offset = io.lba * self.0.block_size;
        let len = io.blocks * self.0.block_size;
        let file = || Arc::clone(&self.0.file);
        let mut op = match io.op {
            IoOp::Read => DiskOp::transfer(file(), DiskOpKind::Read, offset, share(&io.bufs)),
            IoOp::Write { .. } => DiskOp::transfer(file(), DiskOpKind::Write, offset, self.0.aligned(core, &io.bufs)),
            IoOp::Flush if !self.0.file.needs_flush(core) => return core.complete(io, Status::SUCCESS),
            IoOp::Flush => DiskOp::plain(file(), DiskOpKind::Flush, 0, 0),
            IoOp::Unmap if self.0.file.is_block_device => return self.0.discard(core, io),
            IoOp::Unmap => DiskOp::plain(file(), DiskOpKind::PunchHole, offset, len),
            // Deallocated ranges of a file read as zeroes, but a block device may return stale data for them.
            IoOp::WriteZeroes if self.0.file.is_block_device => {
                DiskOp::plain(file(), DiskOpKind::ZeroRange, offset, len)
            }
            IoOp::WriteZeroes => DiskOp::plain(file(), DiskOpKind::PunchHole, offset, len),
            IoOp::Reset => return core.complete(io, Status::SUCCESS),
            IoOp::Hash
            | IoOp::ComputeChecksums { .. }
            | IoOp::MapHoles
            | IoOp::WriteTable(_)
            | IoOp::WriteUncorrectable => {
                return core.complete(io, Status::INVALID_OPCODE.with_dnr());
            }
        };
        let must_be_durable = io.op == IoOp::Write { fua: true } && self.0.file.needs_flush(core);
        op.is_forced = must_be_durable && self.0.file.has_fua;
        let then_flush = must_be_durable && !op.is_forced;
        let tag =
            self.0.running.borrow_mut().insert((io, if then_flush { Step::WriteThenFlush } else { Step::Only })) as u64;
        core.submit_disk(op, Rc::clone(&self.0) as Rc<dyn OnDisk>, tag);
    }

    fn is_sparse(&self) -> bool {
        self.0.file.is_regular()
    }

    fn preallocate(&self, core: &Core, io: Io) {
        let size = self.0.block_size;
        let op = DiskOp::plain(Arc::clone(&self.0.file), DiskOpKind::Preallocate, io.lba * size, io.blocks * size);
        let tag = self.0.running.borrow_mut().insert((io, Step::Only)) as u64;
        core.submit_disk(op, Rc::clone(&self.0) as Rc<dyn OnDisk>, tag);
    }
}

impl FileQueue {
    #[cold]
    fn discard(self: &Rc<Self>, core: &Core, io: Io) {
        let inner = Rc::clone(self);
        let later = core.clone();
        core.spawn(async move {
            let result = inner.file.discard(io.lba * inner.block_size, io.blocks * inner.block_size).await;
            later.complete(io, status_of(&inner.file, IoOp::Unmap, result));
        });
    }

    /// Returns buffers suitable for direct I/O. Unaligned payloads, such as those still in a receive buffer, are copied
    /// into one aligned buffer.
    fn aligned(&self, core: &Core, bufs: &Bufs) -> Bufs {
        let alignment = self.file.alignment_bytes as usize;
        if bufs.iter().all(|b| b.is_direct_io(alignment)) {
            share(bufs)
        } else {
            smallvec::smallvec![gather(core, bufs)]
        }
    }
}

impl OnDisk for FileQueue {
    fn disk_done(self: Rc<Self>, core: &Core, tag: u64, result: i32) {
        let mut running = self.running.borrow_mut();
        let Some((_, step)) = running.get_mut(tag as usize) else { return };
        if result == 0 && *step == Step::WriteThenFlush {
            *step = Step::Flush;
            let flush = DiskOp::plain(Arc::clone(&self.file), DiskOpKind::Flush, 0, 0);
            drop(running);
            return core.submit_disk(flush, self, tag);
        }
        let (io, step) = running.remove(tag as usize);
        drop(running);
        let status = match io.op {
            _ if result == 0 => Status::SUCCESS,
            _ if step == Step::Flush => status_of(&self.file, IoOp::Flush, result),
            op => status_of(&self.file, op, result),
        };
        core.complete(io, status);
    }
}

fn status_of(file: &DiskFile, op: IoOp, result: i32) -> Status {
    // A direct write to a file has its space when it completes. Any other cache drops the data that it cannot place.
    let has_placed_data = !file.is_block_device && file.alignment_bytes > 1;
    match -result {
        0 => Status::SUCCESS,
        libc::ENOSPC | libc::EDQUOT if op != IoOp::Flush || has_placed_data => Status::CAPACITY_EXCEEDED,
        libc::EOPNOTSUPP => Status::INVALID_OPCODE.with_dnr(),
        libc::EIO | libc::ENODATA | libc::EILSEQ | libc::EBADMSG | libc::EUCLEAN if op == IoOp::Read => {
            Status::UNRECOVERED_READ_ERROR
        }
        _ if matches!(op, IoOp::Read | IoOp::Flush) => Status::INTERNAL_ERROR,
        _ => Status::WRITE_FAULT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_35_errors_distinguish_bad_sectors_lost_caches_and_full_file_systems() {
        let mut file = Arc::into_inner(DiskFile::simulated(0, 4096, true)).unwrap();
        for errno in [libc::EIO, libc::ENODATA, libc::EILSEQ] {
            assert_eq!(status_of(&file, IoOp::Read, -errno), Status::UNRECOVERED_READ_ERROR);
            assert_eq!(status_of(&file, IoOp::Flush, -errno), Status::INTERNAL_ERROR);
        }
        assert_eq!(status_of(&file, IoOp::Read, -libc::ENODEV), Status::INTERNAL_ERROR);
        assert_eq!(status_of(&file, IoOp::Flush, -libc::ENOSPC), Status::CAPACITY_EXCEEDED);
        file.alignment_bytes = 1;
        assert_eq!(status_of(&file, IoOp::Flush, -libc::ENOSPC), Status::INTERNAL_ERROR);
        assert_eq!(status_of(&file, IoOp::Write { fua: true }, -libc::ENOSPC), Status::CAPACITY_EXCEEDED);
    }
}
