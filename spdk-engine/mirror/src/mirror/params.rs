//! Open parameters of a mirror: legs, limits and timeouts. [`crate::Mirror::open`] validates these plain values.

use crate::events::{LegId, Nanos};
use crate::format::{RegionBits, STAMPS_PER_BLOCK};
use crate::membership::log::UpdateLog;
use crate::membership::record::{Config, Epoch, ReplicaId};

/// A leg at the time of opening.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LegInit {
    /// ID of the leg.
    pub leg: LegId,
    /// Replica of the leg.
    pub replica: ReplicaId,
    /// Whether the replica is on this node.
    pub local: bool,
    /// Whether the leg is connected. If not, its grace window starts at the first input.
    pub up: bool,
    /// Boot ID of the replica (see [`crate::ReplicaFacts`]), or empty if it has none.
    pub instance: String,
    /// The replica may lack acknowledged writes (acknowledgement, rule 1), and is not a source until it is
    /// resynchronized.
    pub changed: bool,
    /// The replica was rolled back (rollback detection, rule 24), so its metadata is not trusted. If the replica is in
    /// `S`, writes wait until it is rebuilt.
    pub rolled_back: bool,
}

/// Region state at open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetaInit {
    /// Dirty regions, in which in-sync replicas may differ. Has one bit for each region of the volume.
    pub inherited: RegionBits,
    /// Epoch of the last engine that may have served I/O. Region generations are trusted on in-sync replicas whose
    /// superblock has this epoch.
    pub served: Option<Epoch>,
    /// The volume was reverted after some in-sync replica's generations were written, so the regions that the revert
    /// may have changed get a new generation (delta rebuild, rule 9).
    pub reverted: bool,
    /// The regions in which the former head and the new head may differ, or `None` for all regions. The opener leaves
    /// this unset, and the driver may obtain it from [`OpenParams::revert_witnesses`]. Ignored unless `reverted` is set.
    pub reverted_regions: Option<RegionBits>,
    /// The superblock of an in-sync replica still lists a removed replica. Reads wait until all in-sync replicas have
    /// stored the current record. Otherwise, a recovery could trust the removed replica, which may lack data that a
    /// host has already read (record before acknowledgement, rule 6; missing record, rule 21).
    pub outdated: bool,
}

/// Limits and timeouts of a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Grace window for a lost connection (failure detection, rule 12).
    pub grace_ns: Nanos,
    /// Grace window after an announced restart, or when most but not all in-sync replicas are lost together.
    pub grace_long_ns: Nanos,
    /// Time after which an unresponsive leg is reset if its peers respond. A flush may take five times as long.
    pub hung_ns: Nanos,
    /// Time over which the latencies of the legs are averaged and compared (the faulty side leaves, rule 34). A slow
    /// leg is ejected after about 14 such windows. 0 disables the comparison.
    pub slow_window_ns: Nanos,
    /// Delay before a membership update is retried.
    pub update_retry_ns: Nanos,
    /// Maximum number of in-flight host commands. Further commands fail with [`crate::HostError::Busy`].
    pub max_inflight: u32,
    /// Blocks copied at a time. 0 means 1 MiB.
    pub copy_window_blocks: u32,
    /// Maximum number of concurrent copies across all rebuild targets.
    pub copy_queue_depth: u32,
    /// Number of additional concurrent copies of at most 64 KiB. Each of their round trips waits behind the commands of
    /// hosts, so a few small copies at a time would stay far below the rate that the throttle allows.
    pub small_copies_max: u32,
    /// Number of blocks per hash. A returning replica receives only the blocks whose hashes differ. 0 copies whole
    /// regions and disables scrubs. It is also the unit in which unreadable blocks are located.
    pub hash_blocks: u32,
    /// Whether replicas remember the writes in flight. `max_inflight` must not exceed [`crate::write_table::SLOTS`].
    pub write_tables: bool,
    /// Whether replicas may have checksums, so that a resync asks for them (see [`crate::Op::CheckChecksums`]).
    pub checksums: bool,
    /// Number of blocks per bit in a map of holes, a multiple of `hash_blocks`. With 0, holes are read like data.
    pub hole_blocks: u32,
    /// Maximum number of bits that record which blocks an absent replica misses. 0 records none.
    pub missed_bits_max: u32,
    /// Throttles rebuilds and resyncs to protect host latency (see `crate::rebuild::throttle`).
    pub paced: bool,
    /// Prefers an in-sync replica on this node for reads, unless it is slower than the others.
    pub prefer_local: bool,
    /// Duration of the read lease (rule 16). It must be the same on all engines of a volume.
    pub lease_ns: Nanos,
    /// Maximum time that a read waits for the lease before it fails with a path error.
    pub lease_hold_ns: Nanos,
    /// Region size in blocks, a power of two. 0 selects the default, which depends on the volume's size. All replicas
    /// use the same region size.
    pub region_blocks: u64,
    /// Maximum number of entries in the table of active regions. While no extent is active, it bounds the resync after
    /// a crash, not counting regions that were already dirty.
    pub live_regions_max: u32,
    /// Number of neighboring regions that are activated together under scattered writes. It must
    /// divide [`STAMPS_PER_BLOCK`]. 1 disables extents, and with them the comparison of hashes in a resync.
    pub extent_regions: u32,
    /// Number of scattered writes to inactive regions that is tolerated per four times `clear_idle_ns`, and again as a
    /// burst, before extents are activated.
    pub misses_max: u32,
    /// Time without writes after which a region stops being active.
    pub clear_idle_ns: Nanos,
    /// Time between two checkpoints while hosts write (rollback detection, rule 24).
    pub checkpoint_interval_ns: Nanos,
    /// Maximum time that writes are paused for a snapshot.
    pub snapshot_hold_max_ns: Nanos,
    /// The bug to inject.
    #[cfg(feature = "injected-bugs")]
    pub bug: Option<crate::InjectedBug>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            grace_ns: 1_000_000_000,
            grace_long_ns: 10_000_000_000,
            // Longer than a disk's own retries and shorter than a host's timeout. An unnecessary ejection costs little,
            // because the replica is rebuilt quickly.
            hung_ns: 2_000_000_000,
            slow_window_ns: 1_000_000_000,
            update_retry_ns: 100_000_000,
            // Eight host queues of depth 128, the typical maximum of one Linux initiator per volume.
            max_inflight: 1024,
            copy_window_blocks: 0,
            copy_queue_depth: 4,
            small_copies_max: 0,
            hash_blocks: 0,
            write_tables: false,
            checksums: false,
            hole_blocks: 0,
            // 8 MiB, which is one bit per 4 KiB for a volume of 256 GiB.
            missed_bits_max: 1 << 26,
            paced: false,
            prefer_local: true,
            // A failover waits for the lease, which runs out while the failure is being detected.
            lease_ns: 2_000_000_000,
            // The typical command timeout, after which a host resets the path itself.
            lease_hold_ns: 30_000_000_000,
            region_blocks: 0,
            // 8 GiB in 1 MiB regions: enough to hold the working set of most workloads, and resynchronized in seconds.
            live_regions_max: 8192,
            // The largest volume has 2081 such extents, which take a quarter of the table.
            extent_regions: STAMPS_PER_BLOCK,
            // About 25 writes per second may wait for metadata.
            misses_max: 512,
            clear_idle_ns: 5_000_000_000,
            // A rollback by up to 10 s may go undetected. This interval takes half of that time, and leaves the other
            // half for the flush and the write to the membership store.
            checkpoint_interval_ns: 5_000_000_000,
            // Shorter than the typical command timeout, after which a host resets the path itself.
            snapshot_hold_max_ns: 20_000_000_000,
            #[cfg(feature = "injected-bugs")]
            bug: crate::injected_bugs::DEFAULT_BUG.get(),
        }
    }
}

/// Parameters for opening a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenParams {
    /// The volume.
    pub volume: crate::membership::record::VolumeId,
    /// Block size in bytes: a power of two, at least 512.
    pub block_size: u32,
    /// Size of the volume in blocks; equals `config.size_blocks`.
    pub num_blocks: u64,
    /// The stored membership record, at this engine's epoch. With `log`, the latest entry of the log.
    pub config: Config,
    /// The log of this engine, if it reopens the volume without the membership store (a majority keeps serving,
    /// rule 33). The mirror settles the logged updates. It ejects in-sync replicas that have no leg, and no command
    /// succeeds until that is committed.
    pub log: Option<UpdateLog>,
    /// One leg for every replica in `S`, and one for each connected replica in `R`.
    pub legs: Vec<LegInit>,
    /// The state of the regions.
    pub meta: MetaInit,
    /// The volume was closed cleanly, so the in-sync replicas hold no unflushed data.
    pub flushed: bool,
    /// No in-sync replica is certain to hold every acknowledged write (acknowledgement, rule 1). The driver rejects
    /// previously attached hosts until all have detached or restarted, and then sends [`crate::Input::HostsDetached`].
    pub hosts_must_detach: bool,
    /// Limits and timeouts.
    pub options: Options,
}

impl OpenParams {
    /// Returns the replicas that the driver may query for [`MetaInit::reverted_regions`]. Each compares the head that it
    /// serves with the head that its superblock names, and any one response is sufficient. Returns none if no revert
    /// needs new generations, or if every region is dirty and gets one anyway.
    pub fn revert_witnesses(&self) -> impl Iterator<Item = &ReplicaId> {
        let is_needed = self.meta.reverted && self.meta.inherited.count() < self.meta.inherited.len();
        let trusted = self.legs.iter().filter(move |leg| is_needed && !leg.changed && !leg.rolled_back);
        trusted.map(|leg| &leg.replica).filter(move |replica| self.config.in_sync.contains(*replica))
    }

    /// Returns how many earlier mirrors may have run in this epoch.
    #[must_use]
    pub fn reopens(&self) -> u8 {
        self.log.as_ref().map_or(0, |log| log.reopens)
    }
}

/// The settings that can change while a mirror is open. The default applies until the driver sends others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The number of replicas that the volume should have (out of space, rule 27), or 0 if that is unknown.
    pub replica_count: u32,
    /// Whether slow replicas are only reported, even if the volume does not need them (rule 34).
    pub keep_slow: bool,
    /// Whether the attachment can move to another node (the faulty side leaves, rule 34).
    pub movable: bool,
    /// The `minInSync` that the membership record should have, or 0 to keep the recorded value.
    pub min_in_sync: u32,
}

impl Settings {
    /// Returns the number of replicas that the volume should have, if that is known.
    pub(crate) fn requested(self) -> Option<u32> {
        (self.replica_count > 0).then_some(self.replica_count)
    }
}
