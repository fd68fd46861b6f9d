//! Reclaims the space of the trash on one disk, oldest first (out of space, rule 27).
//!
//! *Flow.* The scheduler counts the trash as free space, whereas agents count what it stores. The manager of the disk's node
//! erases the difference when the disk has a [demand](crate::space), whose requests wait or retry.
//! Host writes cannot wait, so space for them is freed ahead of time.
//!
//! *Invariant.* Nothing is erased for a reservation that would not fit on the disk without any trash.

use addax_api::node::DiskStatus;
use addax_api::orphan::CONDITION_RETAINED;
use addax_api::space::reserved_bytes;
use addax_api::trash::MicroTime;
use addax_api::{Node, Orphan, Replica, ResourceExt, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use super::{Clones, ERASED_SECONDS, is_wanted, shared};
use crate::model::action::{Action, CallTarget, Severity};
use crate::model::message::signed;
use crate::model::observed::{AgentView, Observed};
use crate::model::patch;
use crate::snapshot::{Outlook, outlook};
use crate::volume::evict::is_evicting;

/// Free space in bytes that is kept ahead of host writes, unless a tenth of the disk is more.
const WRITE_MARGIN_BYTES: i64 = 1 << 30;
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
    name: &'a str,
    agent: &'a AgentView,
    seen: &'a pb::Disk,
    space: crate::space::Disk<'a>,
    /// Oldest first.
    items: Vec<Item<'a>>,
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
        let mut disk = Self {
            observed,
            name,
            agent,
            seen,
            space: crate::space::Disk::new(observed, node, name)?,
            items: Vec::new(),
        };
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
            let found = agent.replicas.get(&replica).zip(disk.space.account.replicas.get(&replica));
            let (reserved, used) = found.map_or((0, 0), |(seen, share)| {
                if clones.heirs == 0 {
                    return (share.reserved, share.stored);
                }
                let snapshots = shared::uninherited_bytes(observed, node, &replica, seen).unwrap_or(0);
                (share.reserved - (share.snapshots - snapshots).max(0), seen.allocated_bytes + snapshots)
            });
            disk.items.push(Item { orphan, reserved, used, is_blocked: clones.keep_source() });
        }
        for pinned in disk.space.replicas().filter_map(|source| shared::pinned(observed, source)) {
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

    /// Whether the replica cannot be created or expanded until trash has been erased.
    pub(crate) fn delays(&self, replica: &Replica, now: Timestamp) -> bool {
        self.space.growth(replica) > 0 && self.missing_reservation(now) > 0
    }

    /// Bytes of the trash's reservations that waiting operations need.
    fn missing_reservation(&self, now: Timestamp) -> i64 {
        let free = self.space.account.limit - self.space.account.promised;
        let most = free + self.reserved();
        let needs = self.space.replicas().flat_map(|replica| {
            let snapshot = Some(self.space.awaited_snapshot(replica)).filter(|need| *need > 0);
            let snapshot = snapshot.filter(|_| outlook(self.observed, &replica.spec.volume_name, now) == Outlook::Fits);
            let refused = self.space.share(replica).map_or(0, |share| share.demand);
            [self.space.growth(replica).max(refused), snapshot.unwrap_or(0)]
        });
        let needed = needs.fold(0_i64, |sum, need| if sum + need <= most { sum + need } else { sum });
        if needed > 0 { (needed - free).max(0) } else { 0 }
    }

    /// Whether the account has yet to show that a replica in the trash reserves only what it stores.
    fn is_shrinking(&self) -> bool {
        self.items.iter().any(|item| {
            // A replica that has no description to mark keeps its whole reservation.
            let label = item.orphan.status.as_ref().and_then(|status| status.label.as_ref());
            let share = self.space.account.replicas.get(&item.orphan.name_any());
            let is_refused = self.agent.failures.contains_key(&CallTarget::Description(item.orphan.name_any()));
            share.is_some_and(|share| !share.trashed)
                && label.is_none_or(|label| !label.volume_uuid.is_empty())
                && !is_refused
        })
    }

    /// Allocated bytes to free so that writes do not fill an over-provisioned disk, or the file system under it.
    fn missing_space(&self) -> i64 {
        let unwritten = |replica: &Replica| {
            let share = self.space.share(replica)?;
            let seen = self.agent.replicas.get(&replica.name_any())?;
            let is_flattening = seen.flatten.as_ref().is_some_and(|one| !one.complete);
            let is_written = is_flattening || self.observed.engine_of(&replica.spec.volume_name).is_some();
            // The replica's report can be older than the disk's, which would count recent writes twice.
            let snapshots = seen.snapshots.iter().flatten().map(|(_, bytes)| *bytes).sum::<i64>() + seen.retained_bytes;
            let written = seen.allocated_bytes.max(share.stored - snapshots);
            Some(share.to_copy + if is_written { (share.size - written).max(0) } else { 0 })
        };
        let unwritten: i64 = self.space.replicas().filter_map(unwritten).sum();
        unwritten.min(WRITE_MARGIN_BYTES.max(signed(self.seen.size_bytes) / 10)) - signed(self.seen.available_bytes)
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
        let mut reservation = if is_merging || self.is_shrinking() { 0 } else { self.missing_reservation(now) };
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
