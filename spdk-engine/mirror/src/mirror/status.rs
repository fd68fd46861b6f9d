//! Read-only status of a mirror.

use super::{Lifecycle, Mirror};
use crate::events::{HostId, IoId, LegId, Nanos};
use crate::integrity::scrub::ScrubStatus;
use crate::membership::record::{Config, ReplicaId};
use crate::membership::verdict::VerdictWait;
use crate::mirror::legs::{Leg, Owner, Role};
use crate::mirror::params::Settings;
use crate::rebuild::CopyProgress;

/// Status report of a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The committed configuration, with the checkpoints that are confirmed by now. While `updating` is set, it may
    /// contain ejections that the membership store does not have (a majority keeps serving, rule 33).
    pub config: Config,
    /// Host commands in flight.
    pub inflight: usize,
    /// The membership store has not confirmed the latest update.
    pub updating: bool,
    /// How many earlier mirrors may have run in this epoch (a majority keeps serving, rule 33).
    pub reopens: u8,
    /// The settings that the driver has sent last.
    pub settings: Settings,
    /// The wait for a verdict, if half or more of the in-sync replicas are unreachable (the faulty side leaves,
    /// rule 34).
    pub verdict_wait: Option<VerdictWait>,
    /// `S` may not shrink further and acknowledgements wait.
    pub frozen: bool,
    /// Hosts are waiting for a resync.
    pub resyncing: bool,
    /// Number of reads that have their data and wait for the read lease (rule 16).
    pub held_reads: usize,
    /// Hosts that were attached before the open must detach (acknowledgement, rule 1).
    pub hosts_must_detach: bool,
    /// Rebuilds in progress.
    pub rebuilds: Vec<Rebuild>,
    /// Rebuild totals since the open.
    pub healed: Healed,
    /// Legs whose connection is lost.
    pub lost: Vec<LegId>,
    /// Failed in-sync replicas that will be removed as soon as `S` may shrink.
    pub leaving: Vec<LegId>,
    /// Number of dirty regions, which need a resync.
    pub inherited_regions: u32,
    /// Number of active regions, which have recent or in-flight writes.
    pub live_regions: u32,
    /// Scrub status and results.
    pub scrub: ScrubStatus,
    /// Total number of metadata writes on all legs.
    pub meta_writes: u64,
    /// Number of inputs that required a full pass, which is a call of `Mirror::run`.
    pub full_passes: u64,
    /// Whether the mirror has stopped or closed.
    pub finished: bool,
}

/// Status of one rebuild.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rebuild {
    /// The leg.
    pub leg: LegId,
    /// The replica.
    pub replica: ReplicaId,
    /// Number of blocks in the regions copied so far.
    pub copied: u64,
    /// Number of blocks in all regions to copy, or 0 until that is known.
    pub total: u64,
    /// Number of blocks skipped because they did not change while the replica was absent.
    pub skipped: u64,
    /// Number of blocks in copied regions that the replica already held.
    pub equal: u64,
}

/// Rebuild totals since the mirror was opened. Each target is counted separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Healed {
    /// Blocks written to legs.
    pub copied: u64,
    /// Blocks skipped without being read, because they were unchanged or unallocated.
    pub skipped: u64,
    /// Blocks that a rebuild or a resync skipped because their hashes matched.
    pub equal: u64,
    /// Bytes of hashes received from other nodes.
    pub hash_bytes: u64,
}

impl Mirror {
    /// The committed record.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.gate.config
    }

    /// Returns the number of copy buffers, each of at most `copy_window_blocks`, that the driver must provide.
    #[must_use]
    pub fn copy_slots(&self) -> u32 {
        self.copies.depth() + 1 + self.regions.depth() + 1
    }

    pub(crate) fn inherited_left(&self) -> u32 {
        self.bitmap.inherited_left()
    }

    /// Whether one more host command would be accepted.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.life == Lifecycle::Running && self.host.has_room()
    }

    /// Returns the send time of an in-flight I/O, which is the time of the input that caused it.
    #[must_use]
    pub fn sent_at(&self, leg: LegId, io: IoId) -> Option<Nanos> {
        self.io.get(io, leg).map(|(_, entry)| entry.sent)
    }

    /// Returns the host command whose whole buffer receives the data of an in-flight read.
    #[must_use]
    pub fn host_read(&self, leg: LegId, io: IoId) -> Option<HostId> {
        let (_, entry) = self.io.get(io, leg).filter(|(_, entry)| entry.reads)?;
        let Owner::Host { slot, generation } = entry.owner else { return None };
        self.host.get(slot).filter(|op| op.generation == generation && op.narrowed.is_none()).map(|op| op.id)
    }

    /// Whether a scrub pass is in progress.
    #[must_use]
    pub fn is_scrubbing(&self) -> bool {
        self.scrub.has_pass()
    }

    /// Whether the mirror has stopped or closed.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.life, Lifecycle::Stopped | Lifecycle::Closed)
    }

    /// Returns a status report.
    #[must_use]
    pub fn status(&self) -> Status {
        let rebuild = |leg: &Leg| {
            let CopyProgress { copied, total, planned, equal } = self.copies.progress(leg.id);
            let skipped = if planned { self.num_blocks - total } else { 0 };
            Rebuild { leg: leg.id, replica: leg.replica.clone(), copied, total, skipped, equal }
        };
        Status {
            config: self.record(),
            inflight: self.host.len(),
            updating: !self.gate.is_caught_up(),
            reopens: self.checkpoints.reopens,
            settings: self.settings,
            verdict_wait: self.verdicts.wait.clone(),
            frozen: self.frozen,
            resyncing: self.writes_wait,
            held_reads: self.lease.held,
            hosts_must_detach: self.hosts_must_detach,
            rebuilds: self.legs.iter().filter(|l| l.is_mirrored_rebuild_target() || l.unequal).map(rebuild).collect(),
            healed: self.copies.healed(),
            lost: self.legs.iter().filter(|l| !l.is_up() && l.role != Role::Dropped).map(|l| l.id).collect(),
            leaving: self.legs.iter().filter(|l| l.role == Role::Member && l.is_failed()).map(|l| l.id).collect(),
            inherited_regions: self.inherited_left(),
            live_regions: self.bitmap.active_regions(),
            scrub: self.scrub.status(),
            meta_writes: self.meta.writes(),
            full_passes: self.full_passes,
            finished: self.is_finished(),
        }
    }
}
