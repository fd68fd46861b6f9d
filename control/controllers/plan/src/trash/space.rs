//! Reclaims the space of the trash on one disk, oldest first (out of space, rule 27).
//!
//! *Flow.* The scheduler counts the trash as free space, whereas agents count what it has allocated. The manager of the disk's node
//! erases the difference when a replica, an expansion, a snapshot or a copy needs it, and these operations wait or retry.
//! Host writes cannot wait, so space for them is freed ahead of time.
//!
//! *Invariant.* Nothing is erased for a reservation that would not fit on the disk without any trash.

use addax_api::node::{DiskStatus, reservation_limit};
use addax_api::orphan::CONDITION_RETAINED;
use addax_api::replica::{reserved_bytes, scheduled_size};
use addax_api::trash::MicroTime;
use addax_api::{MIB, Node, Orphan, Replica, ResourceExt, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use super::{Clones, ERASED_SECONDS, is_wanted, shared};
use crate::model::action::{Action, CallTarget, Severity};
use crate::model::message::signed;
use crate::model::observed::{AgentReplica, AgentView, Observed, Tabled};
use crate::model::patch;
use crate::scheduler::Scheduler;
use crate::volume::evict::is_evicting;

/// Free space in bytes that is kept ahead of host writes, unless a tenth of the disk is more.
const WRITE_MARGIN_BYTES: i64 = 1 << 30;
/// Unreserved space in bytes that is kept ahead of a snapshot copy, unless a hundredth of the disk is more.
const COPY_MARGIN_BYTES: i64 = 4 * MIB;
/// Number of replicas and engines on a node above which the trash gives way. SPDK allows 1,024 subsystems by default.
const INSTANCES_MAX: usize = 900;

/// A replica in the trash whose space can be reclaimed. Sizes are in bytes.
struct Item<'a> {
    orphan: &'a Orphan,
    reserved: i64,
    used: i64,
    /// Whether clones in the trash have to be erased first.
    is_blocked: bool,
}

/// A disk that holds trash.
pub(crate) struct Disk<'a> {
    observed: &'a Observed,
    node: &'a str,
    name: &'a str,
    agent: &'a AgentView,
    seen: &'a pb::Disk,
    /// Oldest first.
    items: Vec<Item<'a>>,
}

fn snapshot_bytes(seen: &AgentReplica) -> i64 {
    seen.snapshots.iter().flatten().map(|(_, bytes)| *bytes).sum::<i64>() + seen.retained_bytes
}

impl<'a> Disk<'a> {
    /// Returns `None` unless the disk is ready and holds trash.
    pub(crate) fn new(observed: &'a Observed, node: &'a str, name: &'a str) -> Option<Self> {
        let agent = observed.agent(node)?;
        let seen = agent.disks.get(name).filter(|seen| seen.reason.is_empty() && seen.size_bytes > 0)?;
        let here = observed.orphans.on_node(node).filter(|one| one.spec.disk_id == name && one.trash().is_some());
        let mut orphans: Vec<&Orphan> = here.collect();
        orphans.first()?;
        orphans.sort_by_key(|orphan| orphan.trash().map(|trash| trash.period.deleted_at.0));
        let clones = Clones::on_node(observed, node);
        let mut disk = Self { observed, node, name, agent, seen, items: Vec::new() };
        for orphan in orphans {
            let replica = orphan.name_any();
            let clones = clones.get(replica.as_str()).copied().unwrap_or_default();
            let is_kept = match orphan.spec.delete_data {
                true => agent.failures.contains_key(&CallTarget::Replica(replica.clone())),
                false => is_wanted(observed, orphan),
            };
            if is_kept || clones.heirs > 1 || clones.is_being_cloned || observed.replicas.get(&replica).is_some() {
                continue;
            }
            let (reserved, used) = agent.replicas.get(&replica).map_or((0, 0), |seen| {
                let snapshots = match clones.heirs {
                    0 => snapshot_bytes(seen),
                    _ => shared::uninherited_bytes(observed, node, &replica, seen).unwrap_or(0),
                };
                (disk.reservation(&replica, seen) + snapshots, seen.allocated_bytes + snapshots)
            });
            disk.items.push(Item { orphan, reserved, used, is_blocked: clones.keep_source() });
        }
        for pinned in disk.live().into_iter().filter_map(|source| shared::pinned(observed, source)) {
            let mut clones: Vec<_> =
                disk.items.iter_mut().filter(|item| pinned.clones.contains(&item.orphan)).collect();
            // The space is freed with the last clone.
            clones.sort_by_key(|item| !item.orphan.spec.delete_data);
            if clones.len() == pinned.clones.len()
                && let Some(last) = clones.pop()
            {
                last.reserved += pinned.reserved;
                last.used += pinned.used;
            }
        }
        Some(disk)
    }

    /// Bytes of the reservation limit that erasing the trash would free.
    pub(crate) fn reserved(&self) -> i64 {
        self.items.iter().map(|item| item.reserved).sum()
    }

    /// Deletion time of the replica that is reclaimed next.
    pub(crate) fn oldest(&self) -> Option<MicroTime> {
        let next = self.items.iter().find(|item| !item.orphan.spec.delete_data)?;
        Some(next.orphan.trash()?.period.deleted_at.clone())
    }

    /// Allocated bytes that erasing the trash would free.
    pub(crate) fn used(&self) -> i64 {
        self.items.iter().map(|item| item.used).sum()
    }

    /// Bytes that the agent charges for a replica in addition to its snapshots.
    pub(crate) fn reservation(&self, name: &str, seen: &AgentReplica) -> i64 {
        // A replica that has no description to mark keeps the whole reservation.
        let orphan = self.observed.orphans.get(name).filter(|one| one.trash().is_some());
        let label = orphan.and_then(|orphan| orphan.status.as_ref()?.label.as_ref());
        if orphan.is_some() && label.is_none_or(|label| !label.volume_uuid.is_empty()) {
            return reserved_bytes(seen.size_bytes, self.cluster_size()) - seen.size_bytes + seen.allocated_bytes;
        }
        let standby = match self.observed.replicas.get(name) {
            Some(replica) => replica.spec.standby,
            None => self.observed.orphans.get(name).and_then(Orphan::trash).is_some_and(|trash| trash.standby),
        };
        let restore_points = if standby { snapshot_bytes(seen) } else { 0 };
        reserved_bytes(scheduled_size(seen.size_bytes, standby), self.cluster_size()) - restore_points
    }

    fn capacity(&self) -> i64 {
        signed(self.seen.size_bytes)
    }

    fn cluster_size(&self) -> i64 {
        signed(self.seen.cluster_bytes)
    }

    fn stored(&self) -> Vec<(&'a String, &'a AgentReplica)> {
        self.agent.replicas.iter().filter(|(_, seen)| seen.disk == self.name).collect()
    }

    fn live(&self) -> Vec<&'a Replica> {
        self.observed.replicas.on_node(self.node).filter(|replica| replica.spec.disk_id == self.name).collect()
    }

    /// Bytes that the creation or the expansion of a replica has yet to reserve.
    pub(crate) fn growth(&self, replica: &Replica) -> i64 {
        let reserved = |size| reserved_bytes(scheduled_size(size, replica.spec.standby), self.cluster_size());
        let had_data = replica.status.as_ref().is_some_and(|status| status.fresh.is_some())
            || self.observed.orphans.get(&replica.name_any()).is_some();
        match self.agent.replicas.get(&replica.name_any()).filter(|seen| seen.size_bytes > 0) {
            Some(seen) => (reserved(replica.spec.size) - reserved(seen.size_bytes)).max(0),
            None if had_data || replica.is_deleting() => 0,
            None => reserved(replica.spec.size),
        }
    }

    /// Bytes that the replica needs for copying snapshots or a backing image.
    fn copies(&self, replica: &Replica) -> i64 {
        let name = replica.name_any();
        let seen = self.agent.replicas.get(&name);
        let lacks =
            |uuid: &str| seen.is_none_or(|seen| seen.snapshots.as_ref().is_some_and(|all| !all.contains_key(uuid)));
        // The size of a copy is not known exactly, and the disk already counts the part that was transferred.
        let is_copying = replica.status.as_ref().is_some_and(|status| status.copying.is_some());
        let margin = if is_copying { COPY_MARGIN_BYTES.max(self.capacity() / 100) } else { 0 };
        let image =
            replica.spec.image_copy.iter().filter(|copy| lacks(&copy.snapshot)).map(|copy| copy.allocated_bytes);
        let volume = replica.spec.volume_name.as_str();
        let is_in_sync = self.observed.config_of(volume).is_some_and(|config| config.is_in_sync(&name));
        let snapshots = self.observed.snapshots.of_volume(volume).filter_map(|snapshot| snapshot.status.as_ref());
        let missed = snapshots.filter(|one| is_in_sync && one.ready && !one.replicas.contains_key(&name));
        let missed = missed.filter(|one| lacks(&one.uuid)).map(|one| one.allocated_bytes);
        let is_transferring = seen.is_some_and(|seen| seen.copying.is_some());
        if is_transferring { margin } else { margin.max(image.chain(missed).sum()) }
    }

    /// Bytes that the replica needs for the next attempt of a snapshot.
    fn snapshot(&self, replica: &Replica, now: Timestamp) -> i64 {
        let volume = replica.spec.volume_name.as_str();
        let name = replica.name_any();
        let wanted = self.observed.snapshots.of_volume(volume).filter(|snapshot| !snapshot.is_deleting());
        let mut statuses = wanted.filter_map(|snapshot| snapshot.status.as_ref());
        let is_needed = statuses.any(|one| !one.is_taken() && one.attempt.is_none() && one.attempts > 0)
            && !replica.spec.standby
            && self.observed.config_of(volume).is_some_and(|config| config.is_in_sync(&name))
            && can_make_room_for_snapshot(self.observed, volume, now);
        self.agent.replicas.get(&name).filter(|_| is_needed).map_or(0, |seen| seen.allocated_bytes)
    }

    /// Bytes of the trash's reservations that waiting operations need.
    pub(crate) fn missing_reservation(&self, now: Timestamp) -> i64 {
        let percent = self.observed.settings_in_force().storage_over_provisioning_percentage;
        let reserved = self.seen.spec.as_ref().map_or(0, |spec| spec.reserved_bytes);
        let excluded = signed(reserved.saturating_add(self.seen.unmanaged_bytes));
        let charged: i64 = self.stored().into_iter().map(|(name, seen)| self.reservation(name, seen)).sum();
        let free = reservation_limit(self.capacity(), excluded, percent) - charged - signed(self.seen.snapshot_bytes);
        let most = free + self.reserved();
        let claims =
            self.live().into_iter().flat_map(|one| [self.growth(one), self.copies(one), self.snapshot(one, now)]);
        let needed = claims.fold(0_i64, |sum, claim| if sum + claim <= most { sum + claim } else { sum });
        if needed > 0 { (needed - free).max(0) } else { 0 }
    }

    /// Allocated bytes to free so that writes do not fill an over-provisioned disk, or the file system under it.
    fn missing_space(&self) -> i64 {
        let mut unwritten = 0;
        let mut when_full = signed(self.seen.snapshot_bytes) + signed(self.seen.unmanaged_bytes);
        for (name, seen) in self.stored() {
            let is_flattening = seen.flatten.as_ref().is_some_and(|progress| !progress.complete);
            let is_written = self.observed.replicas.get(name).is_some()
                && (is_flattening || self.observed.engine_of(&seen.volume).is_some());
            let full = reserved_bytes(seen.size_bytes, self.cluster_size());
            unwritten += if is_written { full - seen.allocated_bytes } else { 0 };
            when_full += if is_written { full } else { full - seen.size_bytes + seen.allocated_bytes };
        }
        // The disk's report can be newer than those of its replicas, which would count recent writes twice.
        let unwritten = (when_full - signed(self.seen.used_bytes)).min(unwritten).max(0);
        let copies: i64 = self.live().into_iter().map(|replica| self.copies(replica)).sum();
        (unwritten + copies).min(WRITE_MARGIN_BYTES.max(self.capacity() / 10)) - signed(self.seen.available_bytes)
    }

    /// Whether the replica keeps the copy of a backing image on a disk that is being evicted.
    fn blocks_eviction(&self, orphan: &Orphan) -> bool {
        let sources = orphan.trash().into_iter().flat_map(|trash| &trash.sources);
        let mut sources = sources.filter_map(|name| self.observed.replicas.get(name));
        sources.any(|copy| copy.spec.image_copy.is_some() && is_evicting(self.observed, copy))
    }

    /// Whether the replica blocks an eviction, and its volume can be restored without the replicas that do.
    fn yields_to_eviction(&self, orphan: &Orphan) -> bool {
        let Some(trash) = orphan.trash().filter(|_| self.blocks_eviction(orphan)) else { return false };
        let others = self.observed.orphans.of_volume(&orphan.spec.volume_name).filter(|one| !self.blocks_eviction(one));
        super::entries(others).iter().any(|entry| entry.uuid == trash.uuid && entry.is_complete)
    }

    /// Marks the oldest replicas for erasure, until they free the space that is missing.
    pub(crate) fn reclaim(&self, node: &Node, now: Timestamp) -> Vec<Action> {
        let mut actions = Vec::new();
        let erasable = || self.items.iter().filter(|item| !item.is_blocked && !is_erased(item.orphan, now));
        if erasable().any(|item| item.orphan.spec.delete_data) {
            return actions;
        }
        // Reservations can wait for the merges that follow an erasure, but host writes cannot.
        let is_merging = self.items.iter().any(|item| is_erased(item.orphan, now));
        let mut reservation = if is_merging { 0 } else { self.missing_reservation(now) };
        let mut space = self.missing_space();
        let surplus = (self.agent.replicas.len() + self.agent.engines.len()).saturating_sub(INSTANCES_MAX);
        let surplus = if surplus <= self.items.len() { surplus } else { 0 };
        for (index, item) in erasable().enumerate() {
            if (reservation > 0 && item.reserved > 0)
                || (space > 0 && item.used > 0)
                || index < surplus
                || self.yields_to_eviction(item.orphan)
            {
                reservation -= item.reserved;
                space -= item.used;
                let mut new = item.orphan.clone();
                new.spec.delete_data = true;
                actions.extend(patch::patches(item.orphan, &new));
                let message = format!("erasing replica {} from the trash to free disk {}", new.name_any(), self.name);
                actions.push(patch::event(node, Severity::Normal, "TrashReclaimed", message));
                // Without this clone, its source may be the oldest replica that can be erased.
                let sources = item.orphan.trash().map_or(&[][..], |trash| &trash.sources);
                if self.items.iter().any(|other| other.is_blocked && sources.contains(&other.orphan.name_any())) {
                    break;
                }
            }
        }
        actions
    }
}

/// Whether the replica has been erased, and its disk has had the time to report that.
fn is_erased(orphan: &Orphan, now: Timestamp) -> bool {
    let conditions = orphan.status.as_ref().map_or(&[][..], |status| &status.conditions);
    orphan.spec.delete_data
        && !condition::is_true(conditions, CONDITION_RETAINED)
        && condition::get(conditions, CONDITION_RETAINED)
            .is_some_and(|gone| patch::after(gone.last_transition_time.0, ERASED_SECONDS) < now)
}

/// Returns the deletion time of the newest replica that a disk has to erase until `suffices` accepts the reserved and
/// the allocated bytes that are freed.
pub(crate) fn newest_to_erase(
    observed: &Observed,
    node: &str,
    disk: &str,
    status: &DiskStatus,
    suffices: impl Fn(i64, i64) -> bool,
) -> Option<Timestamp> {
    let oldest = status.oldest_trash.as_ref().filter(|_| !suffices(0, 0))?.0;
    // Only the node's own manager sees its agent. The others use the sizes that were saved at the deletion.
    let mut items =
        Disk::new(observed, node, disk).map_or_else(|| saved_items(observed, node, disk, status), |own| own.items);
    let deleted_at = |item: &Item<'_>| item.orphan.trash().map(|trash| trash.period.deleted_at.0);
    items.sort_by_key(deleted_at);
    let mut reserved = 0_i64;
    let mut used = 0_i64;
    let last = items.iter().find(|item| {
        reserved = reserved.saturating_add(item.reserved);
        used = used.saturating_add(item.used);
        suffices(reserved, used)
    });
    last.or(items.last()).and_then(deleted_at).or(Some(oldest))
}

/// Estimates the trash of a disk from its Orphans. Replicas with live clones are assumed to free nothing.
fn saved_items<'a>(observed: &'a Observed, node: &str, disk: &str, status: &DiskStatus) -> Vec<Item<'a>> {
    let clones = Clones::on_node(observed, node);
    let mut items = Vec::new();
    for orphan in observed.orphans.on_node(node).filter(|one| one.spec.disk_id == disk && one.trash().is_some()) {
        let Some((_, volume)) = super::newest(&[orphan]) else { continue };
        let clones = clones.get(orphan.name_any().as_str()).copied().unwrap_or_default();
        let used = volume.status.as_ref().filter(|_| clones.heirs == 0).map_or(0, |saved| saved.used_bytes);
        let reserved = used.saturating_add(reserved_bytes(volume.spec.size, status.cluster_size) - volume.spec.size);
        items.push(Item { orphan, reserved, used, is_blocked: clones.keep_source() });
    }
    items
}

/// Whether a disk of the volume holds trash, and a snapshot fits on all its disks without the trash.
pub(crate) fn can_make_room_for_snapshot(observed: &Observed, volume: &str, now: Timestamp) -> bool {
    let settings = observed.settings_in_force();
    let scheduler = Scheduler::new(observed, &settings, now);
    let in_sync = observed.config_of(volume).into_iter().flat_map(|config| &config.in_sync);
    let replicas: Vec<&Replica> = in_sync.filter_map(|name| observed.replicas.get(name)).collect();
    replicas.iter().any(|replica| observed.disk_of(replica).is_some_and(|disk| disk.storage_trash > 0))
        && replicas.iter().all(|replica| scheduler.snapshot(replica).is_ok())
}
