//! Reads the write-intent bitmaps at open, and determines the sources and the dirty regions (open sequence, rule 15;
//! write intent, rule 18).
//!
//! *Trust.* An engine writes a replica's bitmap before the superblock with its own epoch, and maintains it for as long
//! as the replica is in sync. A bitmap is therefore current exactly when the superblock has the epoch of the last
//! engine that served I/O. Otherwise every region counts as dirty, for example if an engine without bitmaps has written
//! since, the area is new or corrupt, or the sizes differ.
//!
//! *Outcome for the activated in-sync replicas* after an unclean shutdown:
//!
//! | bitmap readable on | mode | `S` | dirty regions |
//! |---|---|---|---|
//! | enough for `minInSync` | any | those | union of their bitmaps; the others are rebuilt in full |
//! | some, not enough | strict | all activated | every region |
//! | none | available, or strict with a single source | one | every region; the others are rebuilt in full |
//! | none | strict | all activated | every region |
//! | too few unchanged (see [`power`]) | strict | all activated | every region, copied from the unchanged ones |
//!
//! The mirror writes superblocks to every metadata area, so that they store this decision (record before
//! acknowledgement, rule 6).
//!
//! [`power`]: super::power
//!
//! The bitmap of a single replica is used too, because it shows which data and checksums may be unflushed.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::power::{Recorded, Sources, is_changed, sources};
use super::{MetaUnreadable, OpenAction, OpenError, OpenEvent, Opener, Phase, members_needed};
use crate::events::{LegId, Nanos};
use crate::format::{
    Geometry, META_BLOCK_BYTES, RegionBits, ReplicaState, SUPERBLOCK_SLOTS, Superblock, decode_bits,
    has_unreadable_block, newest_superblock,
};
use crate::io::flushes::may_have_lost_flushed;
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::params::{LegInit, MetaInit};

/// State of reading an in-sync replica's bitmap.
#[derive(Debug)]
pub(super) enum MemberBits {
    /// Read attempt number `reads` is in flight.
    Reading { reads: u32 },
    /// The read failed. The replica is reactivated at time `at`, which is `None` once that has started.
    Again { reads: u32, at: Option<Nanos> },
    /// The regions in which the replica may differ.
    Known(RegionBits),
    /// The metadata area cannot be read.
    Unreadable,
}

impl Opener {
    pub(super) fn geometry(&self) -> Option<Geometry> {
        let size = self.config.as_ref()?.size_blocks;
        crate::mirror::new::geometry(size, self.params.block_size, self.params.options.region_blocks).ok()
    }

    /// Reads the superblock and bitmap of every connected in-sync replica, unless an earlier round has done so.
    pub(super) fn read_bits(&mut self, now: Nanos, out: &mut Vec<OpenAction>) {
        self.phase = Phase::ReadingBits { until: now.saturating_add(self.params.waits.bits_wait_ns) };
        let Some(config) = self.sets().filter(|_| self.geometry().is_some()) else { return };
        let members: Vec<(LegId, ReplicaId, bool)> = self
            .legs
            .iter()
            .filter(|l| config.in_sync.contains(&l.replica) && !self.bits.contains_key(&l.replica))
            .map(|l| (l.leg, l.replica.clone(), l.up))
            .collect();
        for (leg, replica, readable) in members {
            if readable {
                self.request_bitmap(leg, &replica, 1, out);
            } else {
                self.bits.insert(replica, MemberBits::Unreadable);
            }
        }
    }

    /// Requests the superblock slots and the bitmap of a replica.
    pub(super) fn request_bitmap(&mut self, leg: LegId, replica: &ReplicaId, reads: u32, out: &mut Vec<OpenAction>) {
        let Some(geometry) = self.geometry() else { return };
        let blocks = u32::try_from(geometry.stamps_start()).unwrap_or(u32::MAX);
        self.bits.insert(replica.clone(), MemberBits::Reading { reads });
        out.push(OpenAction::ReadMeta { leg, block: 0, blocks });
    }

    pub(super) fn all_bits_are_read(&self) -> bool {
        !self.bits.values().any(|bits| matches!(bits, MemberBits::Reading { .. } | MemberBits::Again { .. }))
    }

    pub(super) fn apply_meta_read(
        &mut self,
        now: Nanos,
        leg: LegId,
        result: Result<Arc<[u8]>, MetaUnreadable>,
        out: &mut Vec<OpenAction>,
    ) {
        let Some(replica) = self.legs.iter().find(|l| l.leg == leg).map(|l| l.replica.clone()) else { return };
        let (Some(&MemberBits::Reading { reads }), Phase::ReadingBits { .. }) = (self.bits.get(&replica), &self.phase)
        else {
            // The replica counts as unread, but its superblock may be the only evidence of a peer's rollback (rollback
            // detection, rule 24).
            let slots = SUPERBLOCK_SLOTS as usize * META_BLOCK_BYTES;
            let superblock = result.ok().and_then(|bytes| newest_superblock(bytes.get(..slots)?));
            if let Some(superblock) = superblock.filter(|s| self.is_own(s, &replica)) {
                self.late_superblocks.insert(replica, superblock);
            }
            return;
        };
        match result {
            Ok(bytes) => {
                // Checked first, because a stale record invalidates every decision that would be based on it (missing
                // record, rule 21).
                if let Some(error) = self.detect_stale_record(&replica, &bytes) {
                    return self.fail(error, out);
                }
                let bits = self.evaluate_bitmap(&replica, &bytes, out);
                self.bits.insert(replica, bits);
            }
            Err(MetaUnreadable) => self.read_failed(now, &replica, reads),
        }
    }

    /// Returns the replica's bitmap if the last engine wrote it. Otherwise, every region counts as dirty.
    fn evaluate_bitmap(&mut self, replica: &ReplicaId, bytes: &[u8], out: &mut Vec<OpenAction>) -> MemberBits {
        let Some(geometry) = self.geometry() else { return MemberBits::Unreadable };
        let slots = SUPERBLOCK_SLOTS as usize * META_BLOCK_BYTES;
        let superblock = newest_superblock(bytes.get(..slots).unwrap_or_default());
        if bytes.get(..slots).is_some_and(has_unreadable_block) {
            self.partly_read.insert(replica.clone());
        }
        let trusted = superblock.as_ref().is_some_and(|s| self.is_trusted(s, replica, &geometry));
        if let Some(superblock) = superblock.filter(|s| self.is_own(s, replica)) {
            let closed = superblock.state == ReplicaState::ClosedClean;
            if !closed && self.closed_in.is_some_and(|epoch| epoch < superblock.checkpoint.epoch) {
                // The record was restored to its state during an open, and that engine has served since (rule 21).
                self.was_clean = false;
                self.follows_clean_close = false;
            }
            self.recorded.insert(replica.clone(), Recorded { instance: superblock.instance.clone(), closed });
            self.superblocks.insert(replica.clone(), superblock);
        }
        let bits = if trusted {
            decode_bits(&geometry, bytes.get(slots..).unwrap_or_default()).0
        } else {
            RegionBits::full(geometry.regions())
        };
        let event = OpenEvent::BitsRead { replica: replica.clone(), set: bits.count(), trusted };
        out.extend((!self.was_clean).then_some(OpenAction::Event(event)));
        MemberBits::Known(bits)
    }

    /// Whether a superblock belongs to this volume and replica.
    fn is_own(&self, superblock: &Superblock, replica: &ReplicaId) -> bool {
        superblock.volume == self.params.volume && superblock.replica == *replica
    }

    /// Detects a stale membership record: a replica has stored a newer one, which is not merely an ejection that the
    /// membership store has yet to receive (missing record, rule 21; a majority keeps serving, rule 33). The owner's
    /// log has all of those.
    fn detect_stale_record(&self, replica: &ReplicaId, bytes: &[u8]) -> Option<OpenError> {
        let config = self.config.as_ref()?;
        let slots = SUPERBLOCK_SLOTS as usize * META_BLOCK_BYTES;
        let superblock = newest_superblock(bytes.get(..slots)?)?;
        let newer = self.is_own(&superblock, replica)
            && superblock.record.lineage == config.lineage
            && superblock.record.config_number > config.config_number;
        let is_listed = |r: &ReplicaId| config.in_sync.contains(r) || config.rebuilding.contains(r);
        let is_ejection = self.params.log.is_none()
            && superblock.recorded() <= config.config_number
            && superblock.record.in_sync.iter().all(is_listed);
        let found = superblock.record.config_number;
        let recorded = config.config_number;
        (newer && !is_ejection).then(|| OpenError::StaleRecord { replica: replica.clone(), found, recorded })
    }

    fn is_trusted(&self, superblock: &Superblock, replica: &ReplicaId, geometry: &Geometry) -> bool {
        let Some(config) = &self.config else { return false };
        let instance = self.candidates.get(replica).map_or("", |c| &c.facts.instance);
        self.is_own(superblock, replica)
            && !may_have_lost_flushed(&superblock.instance, instance)
            && superblock.record.lineage == config.lineage
            && Some(superblock.record.epoch) == self.served
            && superblock.record.size_blocks == config.size_blocks
            && superblock.block_size == self.params.block_size
            && superblock.region_blocks == geometry.region_blocks()
    }

    /// Returns the new in-sync set according to the table in the module documentation, and sets the dirty regions.
    pub(super) fn choose_sources(
        &mut self,
        base: &Config,
        members: BTreeSet<ReplicaId>,
        out: &mut Vec<OpenAction>,
    ) -> BTreeSet<ReplicaId> {
        // Cache loss is evaluated before the bitmaps, because a bitmap does not show which acknowledged writes were
        // lost (acknowledgement, rule 1).
        let usable = self.unchanged(&members, out);
        if usable.len() < members_needed(base) {
            self.keep_unread(&usable, &members);
            return members;
        }
        let promoted = &usable;
        let known = |r: &&ReplicaId| matches!(self.bits.get(*r), Some(MemberBits::Known(_)));
        let readable: BTreeSet<ReplicaId> = promoted.iter().filter(known).cloned().collect();
        let regions = self.geometry().map_or(0, |g| g.regions());
        if !readable.is_empty() && readable.len() >= members_needed(base) {
            let mut union = RegionBits::empty(regions);
            for replica in &readable {
                if let Some(MemberBits::Known(bits)) = self.bits.get(replica) {
                    union.union_with(bits);
                }
            }
            self.inherited = Some(union);
            return readable;
        }
        if !readable.is_empty() {
            self.inherited = Some(RegionBits::full(regions));
            return promoted.clone();
        }
        let Some(source) = self.best_source(promoted) else { return promoted.clone() };
        if base.members_min() > 1 && promoted.len() > 1 {
            // No metadata area could be read, but the mirror must still write to them, because the superblocks must
            // store the new record (record before acknowledgement, rule 6).
            self.inherited = Some(RegionBits::full(regions));
            return promoted.clone();
        }
        self.inherited = Some(RegionBits::full(regions));
        BTreeSet::from([source])
    }

    /// Selects a source, preferring a connected replica and then a local one.
    fn best_source(&self, members: &BTreeSet<ReplicaId>) -> Option<ReplicaId> {
        let is_up = |r: &&ReplicaId| self.legs.iter().any(|l| l.up && l.replica == **r);
        let is_local = |r: &&ReplicaId| self.params.local.contains(*r);
        members.iter().max_by_key(|r| (is_up(r), is_local(r), std::cmp::Reverse(*r))).cloned()
    }

    /// Returns the replicas that are certain to hold every acknowledged write, or all of them if none is (rule 1).
    fn unchanged(&mut self, promoted: &BTreeSet<ReplicaId>, out: &mut Vec<OpenAction>) -> BTreeSet<ReplicaId> {
        let changed = |replica: &ReplicaId| {
            let facts = self.candidates.get(replica).map(|c| &c.facts);
            let nothing = Recorded::default();
            let unread = !matches!(self.bits.get(replica), Some(MemberBits::Known(_)));
            let recorded = self.recorded.get(replica).or(unread.then_some(&nothing));
            facts.is_some_and(|f| is_changed(f, recorded)) && !self.trusts_all()
        };
        let members = promoted.iter().map(|r| (r.clone(), changed(r))).collect();
        let Sources { usable, hosts_must_detach } = sources(&members);
        let was_closed = promoted.iter().filter_map(|r| self.recorded.get(r)).any(|recorded| recorded.closed);
        let hosts_must_detach = hosts_must_detach && !was_closed;
        self.hosts_must_detach = hosts_must_detach;
        let replicas: BTreeSet<ReplicaId> = members.into_iter().filter(|(_, c)| *c).map(|(r, _)| r).collect();
        if !replicas.is_empty() {
            out.push(OpenAction::Event(OpenEvent::Changed { replicas, hosts_must_detach }));
        }
        usable
    }

    /// Returns the replicas that did not connect or respond. They may still hold every acknowledged write.
    pub(super) fn unread(&self, members: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
        let is_up = |r: &ReplicaId| self.legs.iter().any(|l| l.up && l.replica == *r);
        let read = |r: &ReplicaId| {
            is_up(r) && !matches!(self.bits.get(r), None | Some(MemberBits::Reading { .. } | MemberBits::Again { .. }))
        };
        members.iter().filter(|r| !read(r)).cloned().collect()
    }

    /// Injected bug (rule 1): trusts replicas that may have lost their cache.
    fn trusts_all(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.params.options.bug == Some(crate::InjectedBug::Rule01AnySource)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Returns the initial region state for the mirror.
    pub(super) fn meta_init(&mut self, geometry: Option<Geometry>, config: &Config, legs: &[LegInit]) -> MetaInit {
        // Without a valid geometry, the mirror rejects the parameters.
        let regions = geometry.map_or(0, |geometry| geometry.regions());
        let inherited = self.inherited.take();
        let served = self.served;
        // Whether the record in the superblock of every in-sync replica satisfies `what`. This is assumed after a clean
        // close, because all of them stored the final record then.
        let all_carry = |what: &dyn Fn(&Config) -> bool| {
            let mut members = legs.iter().filter(|l| config.in_sync.contains(&l.replica));
            self.was_clean || members.all(|l| self.superblocks.get(&l.replica).is_some_and(|s| what(&s.record)))
        };
        let reverted = config.tree.head.is_some() && !all_carry(&|record| record.tree.head == config.tree.head);
        let outdated = !all_carry(&|record| record.in_sync.is_subset(&config.in_sync));
        let inherited = inherited.unwrap_or_else(|| RegionBits::empty(regions));
        MetaInit { inherited, served, reverted, reverted_regions: None, outdated }
    }
}
