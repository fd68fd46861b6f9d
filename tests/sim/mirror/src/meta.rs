//! Simulated metadata areas: their I/O between engine and replica, and checks of their on-disk state.
//!
//! *Checks.* No write is acknowledged under a membership record that is missing from the superblocks of its in-sync
//! replicas (rule 6). Write data is sent only when the write-intent bits of its regions are set on the disks of all
//! committed in-sync replicas (rules 9 and 18). A bit is cleared only when all in-sync replicas have flushed the region.
//! A region is resynchronized only if its bit was set on an in-sync replica when the engine opened the volume or a
//! replica reconnected. With `check_bits` off, the bitmap checks are skipped, and only host reads reveal such errors.

use std::sync::Arc;

use mirror_core::format::Superblock;
use mirror_core::{CopySlot, Input, IoId, LegError, LegId, MetaOp, MetaUnreadable, OpenInput};

use crate::engine::{COPY_QUEUE_DEPTH, Job};
use crate::replica::{DiskIo, Replica};
use crate::world::{ConnId, EngineRef, OPENER_IO, ToEngine, ToReplica, World, layout, replica_id, replica_index};

impl World {
    /// Sends an I/O to a replica's metadata area.
    pub(crate) fn meta_io(&mut self, me: EngineRef, leg: LegId, io: Option<IoId>, op: MetaOp) {
        let Some(process) = self.process(me) else { return };
        let epoch = process.epoch;
        let Some(state) = process.legs.get(&leg).copied() else { return };
        let serving = matches!(process.job, Job::Serving(_));
        let Some(conn) = state.conn else {
            if serving {
                self.fail(format!("the core sends to the meta area of {leg:?}, which it was told is lost"));
            }
            return; // The opener waits for a response until its deadline.
        };
        if let (Some(io), MetaOp::Write { block: 0 | 1, data }) = (io, &op) {
            process.superblocks.extend(Superblock::decode(data).ok().map(|s| (io, s.checkpoint)));
        }
        self.outcome.meta_writes += u64::from(matches!(op, MetaOp::Write { .. }));
        self.send_replica(me, state.replica, ToReplica::Meta { conn, epoch, io, leg, op });
    }

    pub(crate) fn meta_reply(
        &mut self,
        me: EngineRef,
        conn: ConnId,
        leg: LegId,
        (io, reads): (Option<IoId>, bool),
        result: Result<Arc<[u8]>, LegError>,
    ) {
        let Some(process) = self.process(me) else { return };
        if process.legs.get(&leg).is_none_or(|l| l.conn != Some(conn)) {
            return;
        }
        let written = io.and_then(|io| process.superblocks.remove(&io)).filter(|_| result.is_ok());
        if let (Some(checkpoint), Some(state)) = (written, process.legs.get(&leg)) {
            process.meta_failed.retain(|r| *r != state.replica);
            process.evidence.insert(replica_id(state.replica), checkpoint);
        }
        if matches!(result, Err(LegError::Gone)) {
            self.conn_lost(me, conn);
        }
        let Some(io) = io else {
            if matches!(result, Err(LegError::Gone)) {
                return; // `conn_lost` has already notified the opener.
            }
            let result = result.map_err(|_| MetaUnreadable).inspect(|slots| self.superblock_read(me, slots));
            return self.feed_opener(me, OpenInput::MetaRead { leg, result });
        };
        match result {
            Err(LegError::Gone) => {}
            Ok(data) if reads => {
                self.feed_core(me, Input::MetaRead { leg, io, data });
            }
            result => self.feed_core(me, Input::LegDone { leg, io, result: result.map(|_| ()) }),
        }
    }

    /// Checks that the write-intent bits are set on every in-sync replica before data is sent (rule 18). The same
    /// applies to a rebuild target (rule 9).
    pub(crate) fn check_bits(&mut self, me: EngineRef, (lba, blocks): (u64, u32)) {
        let Some(process) = self.process_ref(me) else { return };
        if self.membership_store.hold || process.epoch != self.membership_store.record.epoch {
            return;
        }
        let failed = process.meta_failed.clone();
        let geometry = layout();
        let (first, last) = geometry.regions_of(lba, blocks);
        for member in self.commits.in_sync().iter().filter(|m| !failed.contains(m)) {
            let replica = &self.replicas[member];
            let keeps_bits = replica.past.image.is_none();
            let bits = replica.bits(&geometry);
            if let Some(region) = (first..=last).find(|r| keeps_bits && !bits.contains(*r)) {
                return self.fail(format!("region {region} is written but its bit is not set on r{member}"));
            }
        }
    }

    /// Checks that no write is acknowledged under a membership record that is missing from the superblocks of its
    /// in-sync replicas (rule 6).
    pub(crate) fn check_superblocks(&mut self, me: EngineRef) {
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let config = core.config();
        if process.carried == Some(config.config_number) {
            return; // Superblocks never regress.
        }
        let number = config.config_number;
        process.carried = Some(number);
        let leaving = core.status().leaving;
        let leaving: Vec<usize> = leaving.iter().filter_map(|l| process.legs.get(l)).map(|l| l.replica).collect();
        let stays = |r: &usize| !leaving.contains(r);
        let members: Vec<usize> = config.in_sync.iter().map(replica_index).filter(stays).collect();
        // The engine may forward old responses from a replica that has since been deleted or restored.
        let carries =
            |r: &Replica| r.past.image.is_some() || r.superblock().is_some_and(|s| s.record.config_number >= number);
        let without = members.iter().find(|m| !carries(&self.replicas[**m]));
        if let Some(member) = without {
            self.fail(format!("{me:?} acknowledges by configuration {number}, which r{member} does not carry"));
        }
    }

    /// Checks that a resync copies only dirty regions rather than the whole volume.
    pub(crate) fn check_copy(&mut self, me: EngineRef, slot: CopySlot, (lba, blocks): (u64, u32)) {
        let Some(process) = self.process_ref(me) else { return };
        let scrubs = matches!(&process.job, Job::Serving(core) if slot.0 + 1 == core.copy_slots());
        if slot.0 <= COPY_QUEUE_DEPTH || scrubs {
            return; // This is a rebuild copy, or the repair of a failed write or a corrupted block.
        }
        let (first, last) = layout().regions_of(lba, blocks);
        if let Some(region) = (first..=last).find(|r| !process.inherited.contains(r)) {
            self.fail(format!("region {region} is made equal but its bit was set on no member"));
        }
    }

    /// Executes an I/O on a metadata area, and checks that a bit is cleared only after its region was flushed on every
    /// in-sync replica.
    pub(crate) fn meta_done(&mut self, r: usize, io: &DiskIo, op: &MetaOp) {
        let geometry = layout();
        let before = self.replicas[r].bits(&geometry);
        let result = self.replicas[r].execute_meta(op, self.now, &mut self.rng);
        let after = self.replicas[r].bits(&geometry);
        self.note_dirty(&after);
        self.note_bitmap_write(r, op, result.is_ok());
        if matches!(op, MetaOp::Write { block: 0 | 1, .. }) {
            self.superblock_written(r);
        }
        match result {
            Ok(_) => {}
            Err(LegError::NoSpace) => self.note_rejected_metadata(io.from, r),
            Err(_) => self.note_meta_failed(r),
        }
        let reads = matches!(op, MetaOp::Read { .. });
        self.trace(|| {
            let set: Vec<u32> = after.iter().collect();
            let what = match op {
                MetaOp::Read { block, .. } => format!("reads {block}"),
                MetaOp::Write { block, .. } => format!("writes {block}"),
            };
            format!("r{r} meta {what} of {:?}: {:?}, bits {set:?}", io.from, result.as_ref().err())
        });
        let cleared: Vec<u32> = before.iter().filter(|region| !after.contains(*region)).collect();
        self.outcome.cleared += cleared.len() as u64;
        let recorded = self.commits.config.in_sync.iter().filter(|_| !self.membership_store.hold);
        let members: Vec<usize> = recorded.map(replica_index).collect();
        for region in cleared.into_iter().filter(|_| self.scenario.check_bits && members.contains(&r)) {
            if let Some(member) = members.iter().find(|m| self.replicas[**m].unflushed.contains(&region)) {
                let what = format!("the bit of region {region} was cleared on r{r} before r{member} was flushed");
                return self.fail(what);
            }
        }
        if self.replicas[r].session.map(|s| s.0) == Some(io.conn) {
            let tag = (io.io != OPENER_IO).then_some(io.io);
            self.send_engine(io.from, r, ToEngine::MetaReply { conn: io.conn, leg: io.leg, io: tag, reads, result });
        }
    }
}
