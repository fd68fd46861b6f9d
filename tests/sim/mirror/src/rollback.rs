//! Restoring disks and nodes to earlier images (rule 24).
//!
//! *What it is.* An operator takes images of some replicas and restores them later: under a running engine, after a crash, or
//! after a clean close. The epoch to which a replica was fenced stays, because its agent reads the membership record (rule 25).
//!
//! *What is checked.*
//! - A rollback is reported only for a replica that was restored or emptied, with the checkpoint of that image.
//! - A restored replica is not used while the engine has been given evidence against it: by the record, by the superblock of
//!   a peer, or by the completion of its own write.
//! - Evidence exists in time: the record is ahead of the last write to a replica when that replica joins, at a clean close, and
//!   once hosts have stopped writing.
//!
//! *What is allowed.* Without evidence, a restored replica *escapes*: each of its blocks may come back once
//! ([`crate::history::History::revive`]). Reads must still not flip, and replicas must be equal in the end. A run ends
//! early when every in-sync replica was restored and either the opener says so or the record is lost too, and when the
//! opener lacks a quorum because most of them were restored.

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::format::newest_superblock;
use mirror_core::rollback::merge_checkpoints;
use mirror_core::{Checkpoint, Checkpoints, Config, EngineIncarnation, Epoch, HeadId, LegId, Rollback, SnapshotId};

use crate::disk::Disk;
use crate::engine::Job;
use crate::faults::{MS, Restore, Shutdown};
use crate::health::Set;
use crate::model_bug::ModelBug;
use crate::revert::SpareHead;
use crate::world::{EngineRef, Event, REPLICAS, ToMembershipStore, World, replica_id, replica_index};
use crate::write_table::TableMemory;

/// All on-disk state of a replica.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    replica: usize,
    media: Disk,
    /// The write table, which is empty unless the image includes the memory of the machine.
    table: TableMemory,
    snapshots: BTreeMap<SnapshotId, Disk>,
    head: Option<HeadId>,
    heads: BTreeMap<Option<HeadId>, SpareHead>,
    meta: Vec<u8>,
    capacity: u64,
    /// Number of times that the machine had booted.
    starts: u32,
    /// Whether the disk lacked acknowledged writes after a power loss.
    lost_power: bool,
    /// The epoch and the engine to which the replica was fenced.
    fence: (Epoch, Option<EngineIncarnation>),
}

/// The simulator's view of the rollbacks of one replica.
#[derive(Debug, Default)]
pub(crate) struct RollbackState {
    /// All checkpoints to which the replica has been restored.
    restored_to: Vec<Checkpoint>,
    /// Checkpoint of the restored image, until an engine writes a later one.
    pub(crate) image: Option<Checkpoint>,
    /// The replica's fence may have been rolled back, so it admits no engine until its agent has read the record (rule 25).
    pub(crate) awaits_record: bool,
    /// An engine has reported the rollback to that image.
    reported: bool,
    /// The replica's checkpoint when it was last sent a host write. `copied_at` is the same for rebuild writes.
    written_at: Option<Checkpoint>,
    copied_at: Option<Checkpoint>,
}

impl RollbackState {
    /// Records that the replica is rolled back to `checkpoint`.
    pub(crate) fn rewind(&mut self, checkpoint: Checkpoint) {
        self.restored_to.push(checkpoint);
        self.image = Some(checkpoint);
        self.reported = false;
    }

    /// Returns whether an engine has detected the current rollback, so that the replica is not trusted to have any
    /// write.
    pub(crate) fn is_known_rollback(&self) -> bool {
        self.image.is_some() && self.reported
    }
}

/// The rollbacks of a run.
#[derive(Debug, Default)]
pub(crate) struct Rollbacks {
    /// Images that are restored when the engine has closed.
    after_close: Vec<(Vec<Image>, bool)>,
}

impl World {
    /// Takes the images for a restore fault and schedules the restore.
    pub(crate) fn take_images(&mut self, restore: Restore, after: u64) {
        let image = |replica: usize| {
            let r = &self.replicas[replica];
            let media = r.media.clone();
            let snapshots = r.snapshots.clone();
            let head = r.head.clone();
            let heads = r.heads.clone();
            let meta = r.meta.clone();
            let capacity = self.sizes.capacity(replica) as u64;
            Image {
                replica,
                media,
                table: if after % 3 == 1 { TableMemory::default() } else { r.table.clone() },
                snapshots,
                head,
                heads,
                meta,
                capacity,
                starts: r.starts,
                lost_power: r.lost_power,
                fence: (r.epoch, r.instance.clone()),
            }
        };
        let images = (0..REPLICAS).filter(|r| restore.replicas & (1 << r) != 0).map(image).collect();
        self.post(after, Event::Restore { images, restore });
    }

    pub(crate) fn shut_down_and_restore(&mut self, images: Vec<Image>, restore: Restore) {
        match restore.shutdown {
            _ if self.faults_over => return,
            Shutdown::None => {}
            Shutdown::Crash => self.crash_active(),
            Shutdown::Clean => {
                self.rollbacks.after_close.push((images, restore.reboots));
                return self.close_active();
            }
        }
        self.restore(images, restore.reboots);
    }

    /// Applies the restores that were waiting for the engine to close.
    pub(crate) fn restore_after_close(&mut self) {
        for (images, reboots) in std::mem::take(&mut self.rollbacks.after_close) {
            if !self.faults_over {
                self.restore(images, reboots);
            }
        }
    }

    fn restore(&mut self, images: Vec<Image>, reboots: bool) {
        for Image { replica: r, media, table, snapshots, head, heads, meta, capacity, starts, lost_power, fence } in
            images
        {
            // Within the grace window, or after it.
            let away = if self.rng.permille(600) { self.rng.range(MS, 50 * MS) } else { self.rng.range(MS, 500 * MS) };
            self.crash_replica(r, away, false);
            if !self.breaks(ModelBug::Rule36TableOutlivesData) {
                self.replicas[r].table = table;
            }
            let trusts_fence = self.breaks(ModelBug::Rule33RestoredFenceTrusted);
            let replica = &mut self.replicas[r];
            replica.past.awaits_record = !trusts_fence;
            if trusts_fence {
                (replica.epoch, replica.instance) = fence;
            }
            // The image brings back a power loss that was repaired since, whether it happened before or after the image.
            replica.lost_power |= lost_power || starts != replica.starts;
            replica.media = media;
            replica.snapshots = snapshots;
            replica.head = head;
            replica.heads = heads;
            replica.meta = meta;
            if reboots {
                replica.lose_power(&mut self.rng); // The image was taken below the cache.
            }
            replica.remove_corruption();
            replica.flush();
            let checkpoint = replica.checkpoint();
            replica.past.rewind(checkpoint);
            self.sizes.set_capacity(r, capacity);
            self.note_unknown(Some(r));
            self.outcome.restores += 1;
            self.trace(|| format!("r{r} is restored to checkpoint {checkpoint}"));
        }
        self.end_if_nothing_survives();
    }

    /// Lets the agents of restored replicas read the record, if the API server is available.
    pub(crate) fn read_fences(&mut self) {
        if !self.is_api_server_down() {
            self.replicas.iter_mut().for_each(|replica| replica.past.awaits_record = false);
        }
    }

    /// Ends the run if the record and every good replica are lost, because rule 24 guarantees nothing in that case.
    pub(crate) fn end_if_nothing_survives(&mut self) {
        if self.membership_store.hold && self.are_restored(&self.commits.config.in_sync) {
            self.needs_operator();
        }
    }

    fn are_restored(&self, members: &BTreeSet<mirror_core::ReplicaId>) -> bool {
        members.iter().all(|member| self.replicas[replica_index(member)].past.image.is_some())
    }

    /// Handles an opener that found no good replica. If none will return, only an operator can recover the volume.
    pub(crate) fn all_rolled_back(&mut self) {
        if self.faults_over && self.are_restored(&self.commits.config.in_sync) {
            self.needs_operator();
        }
    }

    /// Handles an opener that cannot use half of `in_sync`. If more than half were restored, the others cannot know
    /// whether they were ejected, and only an operator can recover the volume (rule 33).
    pub(crate) fn most_rolled_back(&mut self, in_sync: &BTreeSet<mirror_core::ReplicaId>) {
        let restored: Set = Set::ALL.iter().filter(|r| self.replicas[*r].past.image.is_some()).collect();
        if self.faults_over && restored.is_majority_of(Set::of(in_sync)) {
            self.needs_operator();
        }
    }

    /// Handles an opener that could not activate enough replicas. A restored replica takes the name of the record's head,
    /// and cannot be activated if the record is then lost and the revert is undone.
    pub(crate) fn heads_rolled_back(&mut self) {
        let head = self.membership_store.record.tree.head.as_ref().map(|head| head.id.clone());
        if self.replicas.iter().any(|replica| replica.past.image.is_some() && replica.head != head) {
            self.most_rolled_back(&self.commits.config.in_sync.clone());
        }
    }

    /// Checks a rollback that the opener or the mirror has reported.
    pub(crate) fn rollback_reported(&mut self, me: EngineRef, rollback: &Rollback) {
        self.outcome.rollbacks_reported += 1;
        let r = replica_index(&rollback.replica);
        if let Some(process) = self.process(me) {
            process.rolled_back = process.rolled_back.iter().chain([r]).collect();
        }
        let past = &mut self.replicas[r].past;
        past.reported |= past.image == Some(rollback.found);
        if !past.restored_to.contains(&rollback.found) {
            self.fail(format!("{me:?} reports a rollback that never happened: {rollback}"));
        }
    }

    /// Returns whether a replica is rolled back, and the engine that chose `config` could not know that. A report by
    /// another engine is not enough, because that engine may have ended before it could record its evidence.
    pub(crate) fn is_rollback_hidden(&self, r: usize, config: &Config) -> bool {
        let past = &self.replicas[r].past;
        let Some(found) = past.image else { return false };
        let exposes = |evidence: &Checkpoints| Rollback::detect(&replica_id(r), found, evidence).is_some();
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let is_shown = processes.any(|p| *p.instance() == config.engine_incarnation && exposes(&p.evidence));
        !(past.reported && (is_shown || exposes(&self.membership_store.record.checkpoints)))
    }

    /// Records that an engine has learned these confirmed checkpoints.
    pub(crate) fn give_evidence(&mut self, me: EngineRef, checkpoints: &Checkpoints) {
        if let Some(process) = self.process(me) {
            merge_checkpoints(&mut process.evidence, checkpoints, |_| true);
        }
    }

    /// Records that an opener has read the superblock slots of a metadata area. A response that arrives after its decision is no
    /// evidence.
    pub(crate) fn superblock_read(&mut self, me: EngineRef, slots: &[u8]) {
        if self.process_ref(me).is_some_and(|process| process.has_decided) {
            return;
        }
        let record = newest_superblock(slots).map(|superblock| superblock.record);
        if let Some(record) = record.filter(|record| record.lineage == self.membership_store.record.lineage) {
            self.give_evidence(me, &record.checkpoints);
        }
    }

    /// Called when an engine starts to use a leg as an in-sync replica. `unread` means that the engine fully
    /// resynchronizes it first.
    pub(crate) fn replica_admitted(&mut self, me: EngineRef, leg: LegId, unread: bool) {
        let Some(process) = self.process_ref(me) else { return };
        let Some(state) = process.legs.get(&leg) else { return };
        let r = state.replica;
        let replica = &self.replicas[state.replica];
        let is_current = state.conn.is_some() && state.conn == replica.session.map(|(conn, _)| conn);
        let Some(found) = replica.past.image.filter(|_| is_current) else { return };
        if let Some(rollback) = Rollback::detect(&replica_id(r), found, &process.evidence) {
            if self.scenario.check_bits && !unread {
                self.fail(format!("{me:?} uses a rolled-back replica despite the evidence: {rollback}"));
            }
            return;
        }
        self.escape(r);
    }

    /// Allows the outdated blocks of a replica to come back once, because a rollback has gone undetected.
    pub(crate) fn escape(&mut self, r: usize) {
        let blocks = self.replicas[r].media.blocks().to_vec();
        let at = self.stamp();
        (0..).zip(blocks).for_each(|(block, value)| self.history.revive(block, value, at));
        self.note_unknown(None);
        self.outcome.escapes += 1;
        self.trace(|| format!("the outdated data of r{r} escapes detection"));
    }

    /// Called when the mirror uses a leg again after a reconnection.
    pub(crate) fn replica_resumed(&mut self, me: EngineRef, leg: LegId) {
        let Some(process) = self.process(me) else { return };
        let (Job::Serving(core), Some(state)) = (&process.job, process.legs.get(&leg)) else { return };
        let in_sync = &core.config().in_sync;
        let joining = process.joining.contains(&replica_id(state.replica));
        if !in_sync.contains(&replica_id(state.replica)) && !joining {
            return; // Its rebuild starts over.
        }
        process.inherited.extend(core.dirty_regions().iter());
        self.replica_admitted(me, leg, false);
    }

    /// Records a write to a replica from the engine that has fenced it.
    pub(crate) fn note_write(&mut self, me: EngineRef, r: usize, of_host: bool) {
        let checkpoint = self.process_ref(me).map(|_| self.replicas[r].checkpoint());
        let past = &mut self.replicas[r].past;
        *(if of_host { &mut past.written_at } else { &mut past.copied_at }) = checkpoint;
        past.written_at = past.written_at.filter(|_| checkpoint.is_some());
    }

    /// Returns an in-sync replica that could be restored to a state before its last host write without `record`
    /// revealing it.
    pub(crate) fn unprotected(&self, record: &Config) -> Option<usize> {
        let exposed = |r: &usize| {
            let replica = &self.replicas[*r];
            !is_ahead(record, *r, replica.past.written_at)
        };
        record.in_sync.iter().map(replica_index).find(exposed)
    }

    /// Checks the checkpoints in a membership update that the membership store has accepted.
    pub(crate) fn check_evidence(&mut self, before: &Config, after: &Config) {
        if !self.scenario.check_bits {
            return;
        }
        for r in after.in_sync.difference(&before.in_sync).map(replica_index) {
            let replica = &self.replicas[r];
            if !is_ahead(after, r, replica.past.copied_at) {
                return self.fail(format!("r{r} joins without a checkpoint that follows its rebuild"));
            }
        }
        if let Some(r) = self.unprotected(after).filter(|_| after.clean && !before.clean) {
            self.fail(format!("the volume is closed without a checkpoint that follows the last write to r{r}"));
        }
    }

    /// Sends the confirmed checkpoints to the membership store, unless it has already accepted the latest ones.
    pub(crate) fn record_checkpoints(&mut self, me: EngineRef) {
        let forgets = self.breaks(ModelBug::Rule24RecordNotRefreshed);
        let Some(process) = self.process_ref(me).filter(|p| p.unrecorded && !forgets) else { return };
        if let Job::Serving(core) = &process.job {
            self.send_membership_store(me, ToMembershipStore::Checkpoints { record: Box::new(core.record()) });
        }
    }

    pub(crate) fn checkpoints_recorded(&mut self, me: EngineRef, checkpoints: &Checkpoints) {
        if let Some(process) = self.process(me)
            && let Job::Serving(core) = &process.job
        {
            process.unrecorded &= core.record().checkpoints != *checkpoints;
        }
    }
}

/// Returns whether the record's checkpoint for a replica is later than `than`, or `than` is `None`.
fn is_ahead(record: &Config, r: usize, than: Option<Checkpoint>) -> bool {
    than.is_none() || record.checkpoints.get(&replica_id(r)).copied() > than
}
