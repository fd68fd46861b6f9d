//! The disk of a simulated machine, with a volatile cache.
//!
//! *What it is.* A [`DiskImage`] holds the contents, and survives process restarts and power losses. [`SimDisk`] is the
//! bdev through which one process accesses it.
//!
//! *Power loss.* Each block that was written since the last flush independently takes any of the values that it had
//! since then. Writes may therefore be lost, torn between blocks, and reordered. A single block is written atomically,
//! except with [`DiskImage::tear`].
//!
//! *Failures.* A disk may hang. I/O that is submitted meanwhile completes when the hang ends.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_engine::bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoOp, IoTypes};
use addax_engine::reactor::Core;
use addax_engine::reactor::driver::Nanos;
use mirror_sim::Rng;
use nvme_wire::Status;
use serde_json::Value;
use uuid::Uuid;

/// Block size in bytes.
pub const BLOCK_BYTES: usize = 4096;
/// Minimum and maximum I/O latency.
const LATENCY_NS: (Nanos, Nanos) = (15_000, 120_000);

type Block = Option<Arc<[u8]>>;

#[derive(Debug)]
struct Medium {
    blocks: BTreeMap<u64, Arc<[u8]>>,
    /// Per block: its values since it was last durable, oldest first, each with the sequence number of the write.
    unflushed: BTreeMap<u64, Vec<(u64, Block)>>,
    writes: u64,
    rng: Rng,
    hangs_until: Nanos,
    /// The disk acknowledges flushes without performing them.
    ignores_flushes: bool,
    /// Number of writes and flushes that the disk still receives before its power fails.
    cut_after: Option<u64>,
}

/// The contents of a simulated disk.
#[derive(Debug, Clone)]
pub struct DiskImage(Arc<Mutex<Medium>>);

impl Medium {
    fn write(&mut self, lba: u64, block: Block) {
        self.writes += 1;
        let before = self.blocks.get(&lba).cloned();
        let versions = self.unflushed.entry(lba).or_insert_with(|| vec![(0, before)]);
        versions.push((self.writes, block.clone()));
        match block {
            Some(block) => self.blocks.insert(lba, block),
            None => self.blocks.remove(&lba),
        };
    }

    /// Makes the writes up to sequence number `upto` durable for the blocks in `range`.
    fn keep(&mut self, upto: u64, range: std::ops::Range<u64>) {
        if self.ignores_flushes {
            return;
        }
        for (_, versions) in self.unflushed.range_mut(range) {
            let last = versions.iter().rposition(|(write, _)| *write <= upto).unwrap_or(0);
            versions.drain(..last);
        }
        self.unflushed.retain(|_, versions| versions.len() > 1);
    }
}

impl DiskImage {
    /// Creates an empty disk whose latencies and losses are generated from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Medium {
            blocks: BTreeMap::new(),
            unflushed: BTreeMap::new(),
            writes: 0,
            rng: Rng::salted(seed),
            hangs_until: 0,
            ignores_flushes: false,
            cut_after: None,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Medium> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates a power loss.
    pub fn lose_power(&self) {
        let mut medium = self.lock();
        medium.cut_after = None;
        let Medium { blocks, unflushed, rng, .. } = &mut *medium;
        for (lba, versions) in std::mem::take(unflushed) {
            let kept = rng.index(versions.len());
            match versions.into_iter().nth(kept).and_then(|(_, block)| block) {
                Some(block) => blocks.insert(lba, block),
                None => blocks.remove(&lba),
            };
        }
    }

    /// Stops the disk during the `count`th write or flush from now. It responds again after [`Self::lose_power`].
    pub fn cut_after(&self, count: u64) {
        self.lock().cut_after = Some(count);
    }

    /// Whether the disk has stopped because of [`Self::cut_after`].
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.lock().cut_after == Some(0)
    }

    /// Simulates a power loss for the unflushed blocks whose values all match `selects`. Each of their 512-byte sectors
    /// independently takes one of its values.
    pub fn tear(&self, selects: impl Fn(&[u8]) -> bool) {
        let mut medium = self.lock();
        let Medium { blocks, unflushed, rng, .. } = &mut *medium;
        unflushed.retain(|lba, versions| {
            let values = || versions.iter().filter_map(|(_, block)| block.as_deref());
            if values().next().is_none() || !values().all(&selects) {
                return true;
            }
            let mut torn = vec![0; BLOCK_BYTES];
            for at in (0..BLOCK_BYTES).step_by(512) {
                if let Some(block) = &versions[rng.index(versions.len())].1 {
                    torn[at..at + 512].copy_from_slice(&block[at..at + 512]);
                }
            }
            blocks.insert(*lba, torn.into());
            false
        });
    }

    /// Makes the disk ignore all further flushes.
    pub fn ignore_flushes(&self) {
        self.lock().ignores_flushes = true;
    }

    /// Delays all I/O until `at`.
    pub fn hang_until(&self, at: Nanos) {
        self.lock().hangs_until = at;
    }
}

/// The bdev through which a process accesses a [`DiskImage`].
#[derive(Debug)]
pub struct SimDisk {
    info: BdevInfo,
    disk_image: DiskImage,
}

impl SimDisk {
    /// Creates a device with `num_blocks` blocks.
    #[must_use]
    pub fn new(name: &str, uuid: Uuid, num_blocks: u64, disk_image: DiskImage) -> Self {
        let io_types = IoTypes { unmap: true, flush: true, reset: true, write_zeroes: true, ..IoTypes::READ_WRITE };
        let info = BdevInfo {
            name: name.to_owned(),
            product_name: "Simulated disk",
            uuid,
            block_size: BLOCK_BYTES as u32,
            num_blocks,
            physical_block_size: BLOCK_BYTES as u32,
            optimal_io_boundary: 0,
            io_types,
            write_cache: true,
        };
        Self { info, disk_image }
    }
}

impl Bdev for SimDisk {
    fn info(&self) -> BdevInfo {
        self.info.clone()
    }
    fn num_blocks(&self) -> u64 {
        self.info.num_blocks
    }
    fn open(&self, _core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        Ok(Rc::new(SimChannel(self.disk_image.clone())))
    }
    fn unmap_reads_zeroes(&self) -> bool {
        true
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

struct SimChannel(DiskImage);

impl SimChannel {
    fn run(medium: &mut Medium, io: &Io) -> Status {
        let range = io.lba..io.lba + io.blocks;
        match io.op {
            IoOp::Read => {
                let bytes: Vec<u8> = range.flat_map(|lba| read(medium, lba).to_vec()).collect();
                let mut at = 0;
                for buf in &io.bufs {
                    buf.copy_from(&bytes[at..at + buf.len()], 0);
                    at += buf.len();
                }
            }
            IoOp::Write { .. } => {
                let bytes: Vec<u8> = io.bufs.iter().flat_map(|buf| buf.to_vec()).collect();
                for (lba, block) in range.zip(bytes.chunks(BLOCK_BYTES)) {
                    medium.write(lba, Some(block.into()));
                }
            }
            IoOp::Unmap | IoOp::WriteZeroes => range.for_each(|lba| medium.write(lba, None)),
            IoOp::Flush | IoOp::Reset => {}
            IoOp::Compare | IoOp::Hash => return Status::INVALID_OPCODE.with_dnr(),
        }
        Status::SUCCESS
    }
}

fn read(medium: &Medium, lba: u64) -> Arc<[u8]> {
    medium.blocks.get(&lba).cloned().unwrap_or_else(|| Arc::new([0; BLOCK_BYTES]))
}

impl Channel for SimChannel {
    fn submit(&self, core: &Core, io: Io) {
        let disk_image = self.0.clone();
        let now = core.now();
        let mut medium = disk_image.lock();
        if medium.cut_after == Some(0) {
            return;
        }
        medium.cut_after = medium.cut_after.map(|left| left - u64::from(io.op != IoOp::Read));
        let status = Self::run(&mut medium, &io);
        let writes = medium.writes;
        let takes = medium.rng.range(LATENCY_NS.0, LATENCY_NS.1) + medium.hangs_until.saturating_sub(now);
        drop(medium);
        let waiting = RefCell::new(Some(io));
        let answer = move |core: &Core| {
            let Some(io) = waiting.borrow_mut().take() else { return };
            match io.op {
                IoOp::Flush => disk_image.lock().keep(writes, 0..u64::MAX),
                IoOp::Write { fua: true } => disk_image.lock().keep(writes, io.lba..io.lba + io.blocks),
                _ => {}
            }
            core.complete(io, status);
        };
        core.after(takes, Rc::new(answer));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn block(byte: u8) -> Block {
        Some(Arc::from(vec![byte; BLOCK_BYTES]))
    }

    #[test]
    fn power_takes_only_what_was_not_flushed() {
        let mut kept = std::collections::BTreeSet::new();
        for seed in 0..64 {
            let disk_image = DiskImage::new(seed);
            let mut medium = disk_image.lock();
            medium.write(1, block(1));
            medium.write(2, block(2));
            let flushed = medium.writes;
            medium.write(1, block(3));
            medium.write(1, block(4));
            medium.keep(flushed, 0..u64::MAX);
            drop(medium);
            disk_image.lose_power();
            let medium = disk_image.lock();
            assert_eq!(read(&medium, 2)[0], 2);
            kept.insert(read(&medium, 1)[0]);
        }
        assert_eq!(kept, [1, 3, 4].into(), "each version since the flush is possible, and nothing older");
    }
}
