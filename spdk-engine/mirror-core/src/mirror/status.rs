//! What a core looks like from outside. Nothing here changes it.

use super::{Life, Mirror};
use crate::bitmap::Wib;
use crate::events::{IoId, LegId, Nanos};
use crate::integrity::checksum_io::Room;
use crate::integrity::scrub::ScrubStatus;
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::legs::{Leg, Role};
use crate::rebuild::CopyProgress;

/// What the core looks like from outside, for status reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The committed record, with the checkpoints that are confirmed by now.
    pub config: Config,
    /// Host commands in flight.
    pub inflight: usize,
    /// A swap is under way.
    pub swapping: bool,
    /// `S` may not shrink further and acknowledgements wait.
    pub frozen: bool,
    /// Members are being made equal; hosts wait.
    pub resyncing: bool,
    /// Reads whose data is there and whose answer waits until every member has confirmed (rule 16).
    pub held_reads: usize,
    /// Hosts that were attached before it was opened have to detach (rule 1).
    pub hosts_must_detach: bool,
    /// How many replicas the volume should have, if the runner has reported it.
    pub replica_count: Option<u32>,
    /// Rebuilds under way.
    pub rebuilds: Vec<Rebuild>,
    /// What rebuilds came to in this engine's time.
    pub healed: Healed,
    /// Legs whose connection is lost.
    pub lost: Vec<LegId>,
    /// Members that have failed and are to leave, as soon as `S` may shrink.
    pub leaving: Vec<LegId>,
    /// Regions in which members may still differ since an earlier engine.
    pub inherited_regions: u32,
    /// Regions with writes in flight or lately.
    pub live_regions: u32,
    /// What was found by comparing checksums.
    pub scrub: ScrubStatus,
    /// Checksums are kept.
    pub keeps_sums: bool,
    /// Legs whose meta area has no room for them.
    pub without_sums: Vec<LegId>,
    /// Writes to meta areas so far, over all legs.
    pub meta_writes: u64,
    /// Inputs so far after which everything was looked at, not host I/O alone.
    pub full_passes: u64,
    /// Stopped or closed.
    pub finished: bool,
}

/// A rebuild from outside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rebuild {
    /// Which leg.
    pub leg: LegId,
    /// Which replica.
    pub replica: ReplicaId,
    /// Blocks of regions that were copied.
    pub copied: u64,
    /// Blocks of all regions that have to be copied; 0 until that is known.
    pub total: u64,
    /// Blocks that need not be copied, as they did not change while the replica was away.
    pub skipped: u64,
    /// Blocks of regions that were copied, which it was found to hold already.
    pub equal: u64,
}

/// What rebuilds came to, over all legs since the core was opened. A leg that is copied to counts for itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Healed {
    /// Blocks written to legs.
    pub copied: u64,
    /// Blocks that were not looked at, as stamps said that they did not change.
    pub skipped: u64,
    /// Blocks that were not copied, as their hashes were equal.
    pub equal: u64,
    /// Bytes of hashes that came from other machines.
    pub hash_bytes: u64,
}

/// Its meta area ends before the pages of checksums.
fn lacks_room(leg: &Leg) -> bool {
    leg.role != Role::Dropped && leg.meta.as_deref().is_none_or(|m| m.room == Room::No)
}

impl Mirror {
    /// The committed record.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.gate.config
    }

    /// Number of copy buffers (of `copy_window_blocks` each) the runner provides.
    #[must_use]
    pub fn copy_slots(&self) -> u32 {
        self.copies.depth() + 1 + self.regions.depth() + 1
    }

    /// Blocks of a copy buffer.
    #[must_use]
    pub fn copy_window_blocks(&self) -> u32 {
        self.copies.window()
    }

    pub(crate) fn inherited_left(&self) -> u32 {
        self.wib.as_ref().map_or(0, |w| w.inherited_left)
    }

    /// Whether one more host command would be accepted.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.life == Life::Running && self.host.has_room()
    }

    /// When an I/O that is in flight was sent; the time that was told with the input that led to it.
    #[must_use]
    pub fn sent_at(&self, leg: LegId, io: IoId) -> Option<Nanos> {
        self.io.get(io, leg).map(|(_, entry)| entry.sent)
    }

    /// Whether all of the volume is being compared.
    #[must_use]
    pub fn is_scrubbing(&self) -> bool {
        self.scrub.has_pass()
    }

    /// Whether the core has stopped or closed.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.life, Life::Stopped | Life::Closed)
    }

    /// What it looks like from outside.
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
            swapping: self.gate.pending.is_some(),
            frozen: self.frozen,
            resyncing: self.barrier.is_some() || self.writes_wait,
            held_reads: self.lease.held,
            hosts_must_detach: self.hosts_must_detach,
            replica_count: self.replica_count,
            rebuilds: self.legs.iter().filter(|l| l.is_mirrored_joiner() || l.unequal).map(rebuild).collect(),
            healed: self.copies.healed,
            lost: self.legs.iter().filter(|l| !l.is_up() && l.role != Role::Dropped).map(|l| l.id).collect(),
            leaving: self.legs.iter().filter(|l| l.role == Role::Member && l.is_failed()).map(|l| l.id).collect(),
            inherited_regions: self.inherited_left(),
            live_regions: self.wib.as_ref().map_or(0, Wib::live_len),
            scrub: self.scrub.status(),
            keeps_sums: self.keeps_sums(),
            without_sums: self.legs.iter().filter(|l| lacks_room(l)).map(|l| l.id).collect(),
            meta_writes: self.meta.writes,
            full_passes: self.full_passes,
            finished: self.is_finished(),
        }
    }
}
