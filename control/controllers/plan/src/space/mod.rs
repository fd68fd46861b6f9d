//! Publishes the account of a disk, and the demands on it (one account for each disk, rule 41; ADR 105).
//!
//! The disk's agent computes the account. This module adds the requests that wait in API objects. [`crate::trash::space`] answers
//! a demand first, and [`relief`] second.
//!
//! *Invariant.* A disk with a demand has the condition `LowSpace`.

pub(crate) mod relief;

use addax_api::node::{CONDITION_LOW_SPACE, DiskSpace, DiskStatus, ReplicaSpace};
use addax_api::space::{percent, reserved_bytes, scheduled_size};
use addax_api::volume::{CONDITION_EXPANDED, REASON_INSUFFICIENT_SPACE};
use addax_api::{Replica, ResourceExt, Volume, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::model::message::signed;
use crate::model::observed::{Observed, Tabled};
use crate::{snapshot, trash};

/// `LowSpace` stays true until the space exceeds the threshold by this percentage.
const HYSTERESIS_PERCENT: i64 = 2;

/// A disk whose agent has reported its account.
#[derive(Clone, Copy)]
pub(crate) struct Disk<'a> {
    observed: &'a Observed,
    node: &'a str,
    name: &'a str,
    cluster: i64,
    pub(crate) account: &'a pb::Account,
}

/// Whether an expansion of the volume has been refused for lack of space.
pub(crate) fn cannot_expand(volume: &Volume) -> bool {
    let conditions = volume.status.as_ref().map_or(&[][..], |status| &status.conditions);
    condition::get(conditions, CONDITION_EXPANDED).is_some_and(|pending| pending.reason == REASON_INSUFFICIENT_SPACE)
}

/// Returns a replica's share of the account that its Node publishes.
pub(crate) fn share_of<'a>(observed: &'a Observed, replica: &Replica) -> Option<&'a ReplicaSpace> {
    observed.disk_of(replica)?.space.as_ref()?.replicas.get(replica.metadata.name.as_ref()?)
}

/// Returns the space that refused snapshots and expansions need on a disk. They may fit there, and still wait for another disk.
pub(crate) fn awaited(observed: &Observed, node: &str, disk: &str) -> i64 {
    let need = |replica: &Replica| {
        let name = &replica.spec.volume_name;
        let waits = observed.snapshots.of_volume(name).any(snapshot::waits_for_space);
        let snapshot = share_of(observed, replica).filter(|_| waits).map_or(0, |share| share.next_snapshot);
        let volume = observed.volumes.get(name).filter(|volume| cannot_expand(volume));
        snapshot.max(volume.map_or(0, |volume| volume.spec.size - replica.spec.size))
    };
    observed
        .replicas
        .on_node(node)
        .filter(|replica| replica.spec.disk_id == disk)
        .map(need)
        .fold(0, i64::saturating_add)
}

impl<'a> Disk<'a> {
    pub(crate) fn new(observed: &'a Observed, node: &'a str, name: &'a str) -> Option<Self> {
        let seen = observed.agent(node)?.disks.get(name).filter(|seen| seen.reason.is_empty())?;
        Some(Self { observed, node, name, cluster: signed(seen.cluster_bytes), account: seen.account.as_ref()? })
    }

    /// The Replica objects on the disk.
    pub(crate) fn replicas(self) -> impl Iterator<Item = &'a Replica> {
        self.observed.replicas.on_node(self.node).filter(move |replica| replica.spec.disk_id == self.name)
    }

    pub(crate) fn share(self, replica: &Replica) -> Option<&'a pb::ReplicaAccount> {
        self.account.replicas.get(replica.metadata.name.as_ref()?)
    }

    fn reserved(self, replica: &Replica, size: i64) -> i64 {
        reserved_bytes(scheduled_size(size, replica.spec.standby), self.cluster)
    }

    /// Returns the part of a Replica object's request that the account includes.
    fn granted(self, replica: &Replica) -> i64 {
        self.share(replica).map_or(0, |share| match share.trashed {
            true => share.reserved - share.snapshots,
            false => self.reserved(replica, share.size.min(replica.spec.size)) + replica.spec.snapshot_bytes,
        })
    }

    /// Returns the space that the creation or the expansion of a replica has yet to reserve.
    pub(crate) fn growth(self, replica: &Replica) -> i64 {
        let had_data = replica.status.as_ref().is_some_and(|status| status.fresh.is_some())
            || self.observed.orphans.get(&replica.name_any()).is_some();
        let wanted = self.reserved(replica, replica.spec.size);
        match self.share(replica) {
            Some(share) => (wanted - self.reserved(replica, share.size)).max(0),
            None if had_data || replica.is_deleting() => 0,
            None => wanted + replica.spec.snapshot_bytes,
        }
    }

    /// Returns the space that a guaranteed snapshot of the replica waits for.
    pub(crate) fn awaited_snapshot(self, replica: &Replica) -> i64 {
        let volume = &replica.spec.volume_name;
        let waits = self.observed.snapshots.of_volume(volume).any(snapshot::waits_for_space)
            && self.observed.config_of(volume).is_some_and(|config| config.is_in_sync(&replica.name_any()));
        self.share(replica).filter(|_| waits).map_or(0, |share| share.next_snapshot)
    }

    /// Returns the space that the refused requests of an existing replica need.
    pub(crate) fn demand(self, replica: &Replica) -> i64 {
        self.demands(replica).into_iter().max().unwrap_or(0)
    }

    /// Returns the bytes that each kind of request of the replica waits for.
    fn demands(self, replica: &Replica) -> [i64; 5] {
        let Some(share) = self.share(replica).filter(|_| !replica.is_deleting()) else { return [0; 5] };
        let volume = self.observed.volumes.get(&replica.spec.volume_name).filter(|volume| cannot_expand(volume));
        let expansion =
            volume.map_or(0, |volume| self.reserved(replica, volume.spec.size) - self.reserved(replica, share.size));
        let refused_snapshot = if share.is_snapshot_refused { share.next_snapshot } else { 0 };
        [share.demand, expansion, self.growth(replica), refused_snapshot, self.awaited_snapshot(replica)]
    }

    fn publish(self, trash: i64) -> DiskSpace {
        let &pb::Account { limit, promised, droppable, .. } = self.account;
        let share = |(name, share): (&String, &pb::ReplicaAccount)| {
            let pb::ReplicaAccount { reserved, snapshots, stored, droppable, next_snapshot, .. } = *share;
            (name.clone(), ReplicaSpace { reserved, snapshots, stored, droppable, next_snapshot })
        };
        let unmet = self.replicas().map(|replica| self.demand(replica)).filter(|need| *need > limit - promised + trash);
        DiskSpace {
            limit,
            promised,
            droppable,
            demand: unmet.fold(0, i64::saturating_add),
            granted: self.replicas().map(|replica| self.granted(replica)).fold(0, i64::saturating_add),
            replicas: self.account.replicas.iter().map(share).collect(),
        }
    }
}

/// Fills in the account of a ready disk, and its condition `LowSpace`.
pub(crate) fn report(
    observed: &Observed,
    (node, disk): (&str, &str),
    seen: &pb::Disk,
    status: &mut DiskStatus,
    now: Timestamp,
) {
    let trash = trash::space::Disk::new(observed, node, disk);
    status.storage_trash = trash.as_ref().map_or(0, trash::space::Disk::reserved);
    status.oldest_trash = trash.as_ref().and_then(trash::space::Disk::oldest);
    status.storage_trash_used = trash.as_ref().map_or(0, trash::space::Disk::used);
    status.space = Disk::new(observed, node, disk).map(|disk| disk.publish(status.storage_trash));
    let is_orphan = |name: &String| observed.replicas.get(name).is_none();
    if let Some(space) = &status.space {
        let orphans = space.replicas.iter().filter(|(name, _)| is_orphan(name));
        status.storage_orphaned = orphans.map(|(_, share)| share.reserved - share.snapshots).sum();
        status.storage_snapshots = space.replicas.values().map(|share| share.snapshots).sum();
    } else {
        // An agent of version 0.2 reports no account, so the scheduler adds these two numbers to the replicas' sizes.
        let replicas = observed.agent(node).into_iter().flat_map(|agent| &agent.replicas);
        let orphans = replicas.filter(|(name, replica)| replica.disk == disk && is_orphan(name));
        status.storage_orphaned =
            orphans.map(|(_, orphan)| reserved_bytes(orphan.size_bytes, status.cluster_size)).sum();
        status.storage_snapshots = signed(seen.snapshot_bytes);
    }
    let (reason, message) = shortage(observed, (node, disk), status).unwrap_or(("EnoughSpace", String::new()));
    condition::set(&mut status.conditions, CONDITION_LOW_SPACE, !message.is_empty(), reason, &message, now);
}

/// Returns the reason and the message of `LowSpace`. The message has no sizes, because they change with every write.
fn shortage(observed: &Observed, (node, disk): (&str, &str), status: &DiskStatus) -> Option<(&'static str, String)> {
    let was_low = condition::is_true(&status.conditions, CONDITION_LOW_SPACE);
    let minimal = observed.settings_in_force().storage_minimal_available_percentage.max(1);
    let threshold = |of| percent(of, minimal + if was_low { HYSTERESIS_PERCENT } else { 0 });
    let remedy =
        format!("add or enlarge a disk, or delete snapshots or volumes; `addax disk show {node} {disk}` lists them");
    if status.storage_available + status.storage_trash_used < threshold(status.storage_maximum) {
        let unused = status.storage_maximum - status.storage_used;
        let (reason, place, remedy) = match status.file_system.is_some_and(|space| space.available < unused) {
            true => {
                let remedy = format!("free space in that file system, or run `addax disk evict {node} {disk}`");
                ("FileSystemNearlyFull", " in the file system under the disk file", remedy)
            }
            false => ("DiskNearlyFull", "", remedy),
        };
        let effect =
            "a full disk drops its droppable snapshots, and replicas that then lack space leave the in-sync set";
        return Some((
            reason,
            format!("the free space{place} is near or below {minimal} % of the disk's capacity; {effect}; {remedy}"),
        ));
    }
    let space = status.space.as_ref()?;
    if space.demand > 0 {
        return Some(("RequestRefused", format!("a request needs more space than the disk can promise; {remedy}")));
    }
    let effect = "so new volumes and guaranteed snapshots will soon be refused";
    (status.unreserved()? < threshold(space.limit)).then(|| {
        let state = format!("the unreserved space is near or below {minimal} % of the disk's limit");
        ("LimitNearlyReached", format!("{state}, {effect}; {remedy}"))
    })
}
