//! A simulated replica: a disk of block values, a durable `(epoch, instance)`, and session admission (rules 13 and 14).
//!
//! *Invariants.* Only I/O of the current session is executed. A new session, even of the same engine, first ends the
//! old one and waits for its disk I/O to drain. After a restart, no engine is admitted until the replica is fenced
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mirror_core::format::{
    Geometry, META_BLOCK_BYTES, RegionBits, SUPERBLOCK_SLOTS, Superblock, decode_bits, newest_superblock,
};
use mirror_core::{Checkpoint, EngineIncarnation, Epoch, HeadId, LegError, MetaOp, Op, ReplicaFacts, SnapshotId};

use crate::Rng;
use crate::disk::Disk;
use crate::model_bug::ModelBug;
use crate::revert::{Serve, SpareHead};
use crate::rollback::RollbackState;
use crate::space::Shortage;
use crate::world::{ConnId, EngineRef};
use crate::write_table::TableMemory;

/// An I/O that is in flight on the disk.
#[derive(Debug, Clone)]
pub(crate) struct DiskIo {
    pub(crate) key: u64,
    pub(crate) conn: ConnId,
    pub(crate) from: EngineRef,
    pub(crate) io: mirror_core::IoId,
    pub(crate) leg: mirror_core::LegId,
    pub(crate) op: Op,
    pub(crate) lba: u64,
    pub(crate) data: Vec<u64>,
    /// The I/O writes from a copy buffer.
    pub(crate) is_copy: bool,
    /// The replica first computes the unknown checksums of the range, as it does for the hashes of a rebuild.
    pub(crate) restores: bool,
    /// Set for an I/O to the metadata area, in which case `op`, `lba` and `data` are unused.
    pub(crate) meta: Option<MetaOp>,
}

/// Value of every block after a replica's data was deleted. No host writes this value.
pub(crate) const WIPED: u64 = (1 << 51) + 1;

/// Atomic write unit of the disk, in bytes.
const SECTOR: usize = 512;

/// A session request that is waiting for the old session's I/O to drain.
#[derive(Debug, Clone)]
pub(crate) struct Attach {
    pub(crate) from: EngineRef,
    pub(crate) rpc: u64,
    /// `Some` for a session request, `None` for fencing only.
    pub(crate) conn: Option<ConnId>,
    /// Epoch of the requesting engine.
    pub(crate) epoch: Epoch,
    pub(crate) serve: Serve,
}

#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) up: bool,
    pub(crate) media: Disk,
    pub(crate) table: TableMemory,
    pub(crate) has_checksums: bool,
    /// The replica's snapshots by ID.
    pub(crate) snapshots: BTreeMap<SnapshotId, Disk>,
    /// ID of the head in `media`. The other heads are in `heads`.
    pub(crate) head: Option<HeadId>,
    pub(crate) heads: BTreeMap<Option<HeadId>, SpareHead>,
    /// Number of times that the machine has booted. It is part of the boot ID (rule 1).
    pub(crate) starts: u32,
    /// The metadata area, or empty if the replica has none.
    pub(crate) meta: Vec<u8>,
    /// The replica may lack acknowledged writes, because its machine has lost power since an engine last relied on it.
    pub(crate) lost_power: bool,
    pub(crate) past: RollbackState,
    /// Regions written since the last flush.
    pub(crate) unflushed: BTreeSet<u32>,
    pub(crate) epoch: Epoch,
    pub(crate) instance: Option<EngineIncarnation>,
    /// Highest epoch ever admitted, even if the replica has forgotten it. Used only for checking.
    pub(crate) admitted_max: Epoch,
    /// The replica has been fenced since its last start.
    pub(crate) allowed: bool,
    pub(crate) session: Option<(ConnId, EngineRef)>,
    pub(crate) disk: Vec<DiskIo>,
    pub(crate) attaching: Vec<Attach>,
    /// Time of the last completed I/O, or of the last start if that is later (rule 16).
    pub(crate) idle_since: u64,
    pub(crate) hang_until: u64,
    pub(crate) slow_until: u64,
    pub(crate) write_errors_until: u64,
    pub(crate) read_errors_until: u64,
    pub(crate) full_until: u64,
    pub(crate) shortage: Shortage,
}

/// Response to a session or fencing request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The request is granted once the disk has drained.
    Draining,
    /// A newer epoch exists.
    Fenced,
}

impl Replica {
    pub(crate) fn new(blocks: usize, meta_blocks: u64, volatile: bool) -> Self {
        Self {
            up: true,
            table: TableMemory::default(),
            has_checksums: false,
            media: Disk::new(blocks, volatile),
            snapshots: BTreeMap::new(),
            head: None,
            heads: BTreeMap::new(),
            starts: 1,
            meta: vec![0; usize::try_from(meta_blocks).unwrap_or(0) * META_BLOCK_BYTES],
            lost_power: false,
            past: RollbackState::default(),
            unflushed: BTreeSet::new(),
            epoch: Epoch(0),
            instance: None,
            admitted_max: Epoch(0),
            allowed: false,
            session: None,
            disk: Vec::new(),
            attaching: Vec::new(),
            idle_since: 0,
            hang_until: 0,
            slow_until: 0,
            write_errors_until: 0,
            read_errors_until: 0,
            full_until: 0,
            shortage: Shortage::default(),
        }
    }

    /// Raises the epoch or readmits the same engine, and ends the current session.
    pub(crate) fn admit(&mut self, epoch: Epoch, instance: &EngineIncarnation) -> Admission {
        let same = epoch == self.epoch && self.instance.as_ref() == Some(instance);
        if epoch < self.epoch || (epoch == self.epoch && !same) {
            return Admission::Fenced;
        }
        self.epoch = epoch;
        self.instance = Some(instance.clone());
        self.allowed = true;
        self.session = None;
        Admission::Draining
    }

    /// Executes an I/O whose disk latency has elapsed.
    pub(crate) fn execute(
        &mut self,
        io: &DiskIo,
        now: u64,
        bug: Option<ModelBug>,
        rng: &mut Rng,
    ) -> Result<Vec<u64>, LegError> {
        let hints = bug == Some(ModelBug::Rule05UnmapIsAHint);
        let from = usize::try_from(io.lba).unwrap_or(0);
        let to = usize::try_from(io.lba).unwrap_or(0) + io.data.len();
        if io.restores {
            self.media.checksums.compute(from..to);
        }
        match io.op {
            Op::Read | Op::AcceptAndRead if now < self.read_errors_until => Err(LegError::Media),
            Op::Read => self.media.checksums.verify(from..to).map(|()| self.media.read(from, to - from)),
            Op::AcceptAndRead => {
                (from..to).for_each(|at| self.media.checksums.update(at, false));
                Ok(self.media.read(from, to - from))
            }
            Op::CheckChecksums => self.media.checksums.check(from..to).map(|()| Vec::new()),
            Op::ComputeChecksums => {
                self.media.checksums.compute(from..to);
                Ok(Vec::new())
            }
            // `dataplane-sim` simulates replicas that can mark lost blocks.
            Op::WriteUncorrectable => Err(LegError::Other),
            Op::Flush => {
                self.flush();
                Ok(Vec::new())
            }
            Op::Write { .. } | Op::Unmap | Op::WriteZeroes => {
                let error = if now < self.write_errors_until {
                    Some(LegError::Media)
                } else if now < self.full_until {
                    Some(LegError::NoSpace)
                } else {
                    None
                };
                // A failed write may have been partially applied.
                let durable = io.op == Op::Write { fua: true };
                if error.is_none() && (from..to).any(|at| self.shortage.rejects(now, at)) {
                    return self.store_what_fits(io, now, durable, rng).map(|()| Vec::new());
                }
                self.store(from, &io.data, error.is_some() || (hints && io.op == Op::Unmap), durable, rng);
                error.map_or(Ok(Vec::new()), Err)
            }
        }
    }

    /// A host write is applied partially. A copy writes every block that it can, and needs no space for blocks that are
    /// already identical.
    fn store_what_fits(&mut self, io: &DiskIo, now: u64, durable: bool, rng: &mut Rng) -> Result<(), LegError> {
        let mut result = Ok(());
        for (at, value) in (io.lba as usize..).zip(&io.data) {
            if !self.shortage.rejects(now, at) {
                if io.is_copy || rng.permille(500) {
                    self.media.write(at, *value, durable);
                }
            } else if !io.is_copy
                || self.media.blocks()[at] != *value
                || self.media.checksums.verify(at..at + 1).is_err()
            {
                result = Err(LegError::NoSpace);
            }
        }
        if io.is_copy && result.is_ok() {
            self.media.checksums.compute(io.lba as usize..io.lba as usize + io.data.len());
        }
        result
    }

    pub(crate) fn flush(&mut self) {
        self.unflushed.clear();
        self.media.flush();
        self.snapshots.values_mut().for_each(Disk::flush);
    }

    pub(crate) fn checkpoint(&self) -> Checkpoint {
        Checkpoint::of(self.superblock().as_ref())
    }

    /// Returns the newest superblock.
    pub(crate) fn superblock(&self) -> Option<Superblock> {
        newest_superblock(self.meta.get(..SUPERBLOCK_SLOTS as usize * META_BLOCK_BYTES)?)
    }

    /// Deletes the replica's data, leaving an empty disk under the same name.
    pub(crate) fn wipe(&mut self) {
        self.session = None;
        self.attaching.clear();
        self.disk.clear();
        self.meta.fill(0);
        self.table = TableMemory::default();
        self.past.rewind(Checkpoint::default());
        self.snapshots.clear();
        self.head = None;
        self.heads.clear();
        for at in 0..self.media.blocks().len() {
            self.media.initialize(at, WIPED);
        }
    }

    /// Returns the facts that the replica reports in response to a fencing or session request.
    pub(crate) fn facts(&self, now: u64) -> ReplicaFacts {
        let instance = format!("start-{}", self.starts);
        // Some data planes cannot report an idle time.
        let idle_ns = if self.starts % 4 != 3 { now - self.idle_since } else { 0 };
        ReplicaFacts { volatile: self.media.volatile, instance, idle_ns }
    }

    /// Simulates a power loss: the process crashes, and cached writes may be lost.
    pub(crate) fn lose_power(&mut self, rng: &mut Rng) {
        self.crash(rng);
        self.starts += 1;
        self.table = TableMemory::default();
        self.lost_power = true;
        self.media.lose_power(rng);
        if self.has_checksums {
            self.media.checksums.lose_power(self.starts as usize);
        }
        self.heads_lose_power(rng);
        for snapshot in self.snapshots.values_mut() {
            snapshot.lose_power(rng);
        }
    }

    /// Returns the current on-disk write-intent bitmap.
    pub(crate) fn bits(&self, geometry: &Geometry) -> RegionBits {
        let start = usize::try_from(geometry.bits_start()).unwrap_or(0) * META_BLOCK_BYTES;
        decode_bits(geometry, self.meta.get(start..).unwrap_or_default()).0
    }

    /// Executes a metadata I/O whose disk latency has elapsed. A read returns the bytes.
    pub(crate) fn execute_meta(&mut self, op: &MetaOp, now: u64, rng: &mut Rng) -> Result<Arc<[u8]>, LegError> {
        match op {
            MetaOp::Read { .. } if now < self.read_errors_until => Err(LegError::Media),
            MetaOp::Read { block, blocks } => {
                let from = usize::try_from(*block).unwrap_or(usize::MAX).saturating_mul(META_BLOCK_BYTES);
                let bytes = self.meta.get(from..from + *blocks as usize * META_BLOCK_BYTES);
                bytes.map(Arc::from).ok_or(LegError::Other)
            }
            MetaOp::Write { .. } if self.shortage.rejects_metadata(now) => Err(LegError::NoSpace),
            MetaOp::Write { block, data } => {
                let fails = now < self.write_errors_until;
                self.store_meta(*block, data, fails, rng);
                if fails { Err(LegError::Media) } else { Ok(Arc::from([])) }
            }
        }
    }

    /// An interrupted write is torn at sector boundaries.
    fn store_meta(&mut self, block: u64, data: &[u8], partly: bool, rng: &mut Rng) {
        let from = usize::try_from(block).unwrap_or(usize::MAX).saturating_mul(META_BLOCK_BYTES);
        for (i, sector) in data.chunks(SECTOR).enumerate() {
            let at = from + i * SECTOR;
            if (!partly || rng.permille(500))
                && let Some(place) = self.meta.get_mut(at..at + sector.len())
            {
                place.copy_from_slice(sector);
            }
        }
        if block < SUPERBLOCK_SLOTS && self.past.image.is_some_and(|image| image < self.checkpoint()) {
            self.past.image = None;
        }
    }

    fn store(&mut self, from: usize, data: &[u64], partly: bool, durable: bool, rng: &mut Rng) {
        for (i, value) in data.iter().enumerate() {
            if !partly || rng.permille(500) {
                self.media.write(from + i, *value, durable);
            }
        }
    }

    /// Starts the process unless it is running.
    pub(crate) fn start(&mut self, now: u64) {
        if !std::mem::replace(&mut self.up, true) {
            self.idle_since = now;
        }
    }

    /// Simulates a process crash. In-flight disk I/O may be applied fully, partially or not at all.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        self.up = false;
        self.allowed = false;
        self.session = None;
        self.attaching.clear();
        for io in std::mem::take(&mut self.disk) {
            if let Some(MetaOp::Write { block, data }) = &io.meta {
                self.store_meta(*block, data, true, rng);
            } else if io.meta.is_none() && io.op.changes_blocks() {
                self.store(usize::try_from(io.lba).unwrap_or(0), &io.data, true, false, rng);
            }
        }
    }
}
