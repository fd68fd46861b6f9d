//! Snapshots of a single volume or of a group of volumes.
//!
//! *Flow.* Volumes that need no freeze are snapshotted first, because the managers may have to attach a detached one.
//! The other volumes are then frozen, snapshotted and thawed. Finally, the snapshots are *confirmed*. A group snapshot
//! is therefore consistent: none of its volumes changes between the first snapshot and the last.
//!
//! *Invariants.* Only confirmed snapshots are returned. An unconfirmed snapshot may have been taken after the thaw, so
//! it is deleted and taken again.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::backup::{BackupState, LABEL_SNAPSHOT_FOR};
use addax_api::reason::SnapshotReason;
use addax_api::snapshot::CONDITION_READY;
use addax_api::{Backup, LABEL_VOLUME, ResourceExt, Snapshot, SnapshotSpec, Time, Volume, condition};
use futures::future::{join_all, try_join_all};
use serde_json::json;
use tonic::Status;

use super::tickets::{self, PublishMode};
use super::{Controller, backups, page, volumes};
use crate::freeze::{self, Step};
use crate::objects::{Backoff, absent, is_deleting};
use crate::{Map, Result, names, parameters, pb, required, trash};

/// Maximum number of volumes in a group. All of them stay frozen until the last snapshot is taken.
const GROUP_MAX: usize = 32;

/// A snapshot to take.
pub struct SnapshotRequest {
    pub name: String,
    pub volume: String,
    pub droppable: bool,
}

/// Purpose of a snapshot.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    Single,
    /// A member of the group snapshot with this ID.
    Group(&'a str),
    /// The source of the clone with this name.
    Clone(&'a str),
    /// The source of the backup with the same name.
    Backup,
}

const GROUP: &str = "group";
const CLONE: &str = addax_plan::recurring::PURPOSE_CLONE;
const BACKUP: &str = addax_plan::recurring::PURPOSE_BACKUP;

impl Purpose<'_> {
    fn labels(self) -> Map {
        let (word, part_of) = match self {
            Self::Single => ("snapshot", None),
            Self::Group(group) => (GROUP, Some(group)),
            Self::Clone(clone) => (CLONE, Some(clone)),
            Self::Backup => (BACKUP, None),
        };
        let part_of = part_of.map(|name| (names::PART_OF.to_owned(), name.to_owned()));
        part_of.into_iter().chain([(names::PURPOSE.to_owned(), word.to_owned())]).collect()
    }

    /// Explains how to request a droppable snapshot for this purpose, if that is possible.
    fn droppable_advice(self) -> &'static str {
        match self {
            Self::Single | Self::Backup => {
                "; with the parameter droppable: \"true\" in the VolumeSnapshotClass, a snapshot reserves no space, but a \
                 disk deletes it if a write would otherwise fail"
            }
            Self::Clone(_) => {
                "; with the parameter cloneMode: full in the StorageClass, the snapshot reserves no space, but the clone \
                 starts again if a full disk drops it"
            }
            Self::Group(_) => "; group snapshots cannot be requested as droppable",
        }
    }
}

/// The error for an operation whose snapshot was dropped.
pub fn dropped_message(name: &str) -> String {
    format!("snapshot {name} was dropped because its disks ran out of space")
}

fn part_of<'a>(snapshot: &'a Snapshot, word: &str) -> Option<&'a str> {
    let labels = snapshot.labels();
    labels.get(names::PART_OF).filter(|_| labels.get(names::PURPOSE).is_some_and(|is| is == word)).map(String::as_str)
}

/// Returns the name of the clone for which the snapshot was taken.
pub fn clone_of(snapshot: &Snapshot) -> Option<&str> {
    part_of(snapshot, CLONE)
}

/// Whether the driver took the snapshot for a backup, and has not handed it over yet.
pub fn is_for_backup(snapshot: &Snapshot) -> bool {
    snapshot.labels().get(names::PURPOSE).is_some_and(|purpose| purpose == BACKUP)
}

pub fn timestamp(Time(at): Time) -> prost_types::Timestamp {
    prost_types::Timestamp { seconds: at.as_second(), nanos: at.subsec_nanosecond() }
}

pub fn is_confirmed(snapshot: &Snapshot) -> bool {
    snapshot.annotations().contains_key(names::CONFIRMED)
}

pub fn is_deleted(snapshot: &Snapshot) -> bool {
    is_deleting(snapshot) || trash::is_retired(snapshot)
}

/// Whether the snapshot is visible through CSI. This includes snapshots taken outside the driver, so that volumes can
/// be created from them.
fn is_live(snapshot: &Snapshot) -> bool {
    let is_taken = match snapshot.labels().contains_key(names::PURPOSE) {
        true => is_confirmed(snapshot) && clone_of(snapshot).is_none() && !is_for_backup(snapshot),
        false => snapshot.status.as_ref().is_some_and(|status| status.is_taken()),
    };
    is_taken && !is_deleted(snapshot) && !snapshot.labels().contains_key(LABEL_SNAPSHOT_FOR)
}

/// Whether the driver may have taken the snapshot. An object that was recreated from a replica lacks the driver's labels.
pub fn may_be_ours(snapshot: &Snapshot) -> bool {
    let has = |label: &str| snapshot.labels().contains_key(label);
    let is_automatic = has(LABEL_SNAPSHOT_FOR) || has(addax_api::recurring_job::LABEL_TAKEN_BY);
    has(names::PURPOSE) || !(snapshot.spec.adopted_uuid.is_empty() || is_automatic || has(names::RELEASED))
}

/// Size of the volume when the snapshot was taken, in bytes.
pub fn size(snapshot: &Snapshot) -> i64 {
    snapshot.status.as_ref().map_or(0, |status| status.size)
}

/// For each volume, the nodes to which it is published.
type Users = Vec<BTreeMap<String, PublishMode>>;

impl Controller {
    pub(super) async fn snapshot(&self, id: &str) -> Result<Snapshot> {
        self.objects.find(required("snapshot_id", id)?).await?.filter(is_live).ok_or_else(|| absent::<Snapshot>(id))
    }

    pub(super) async fn describe(&self, snapshots: &[Snapshot]) -> Result<Vec<pb::Snapshot>> {
        let mut overheads = BTreeMap::new();
        for volume in snapshots.iter().map(|snapshot| &snapshot.spec.volume).collect::<BTreeSet<_>>() {
            overheads.insert(volume, self.objects.find(volume).await?.as_ref().map_or(0, volumes::overhead_of));
        }
        let one = |snapshot: &Snapshot| {
            let status = snapshot.status.clone().unwrap_or_default();
            pb::Snapshot {
                size_bytes: status.size - overheads.get(&snapshot.spec.volume).unwrap_or(&0),
                snapshot_id: snapshot.name_any(),
                source_volume_id: snapshot.spec.volume.clone(),
                creation_time: status.created_at.map(timestamp),
                ready_to_use: status.ready,
                group_snapshot_id: part_of(snapshot, GROUP).unwrap_or_default().to_owned(),
                accessible_topology: Vec::new(),
            }
        };
        Ok(snapshots.iter().map(one).collect())
    }

    pub(super) async fn get_single(&self, id: &str) -> Result<pb::GetSnapshotResponse> {
        let snapshot = match backups::location(id) {
            Some(at) => Some(backups::describe(&self.find_backup(&at).await?.ok_or_else(|| absent::<Backup>(id))?)),
            None => self.describe(&[self.snapshot(id).await?]).await?.pop(),
        };
        Ok(pb::GetSnapshotResponse { snapshot })
    }

    pub(super) async fn create_single(&self, request: pb::CreateSnapshotRequest) -> Result<pb::CreateSnapshotResponse> {
        let name = names::object(required("name", &request.name)?);
        let volume = required("source_volume_id", &request.source_volume_id)?.to_owned();
        let class = parameters::SnapshotClass::parse(&request.parameters)?;
        let _turn = self.locks.take(&[&volume]).await?;
        let request = SnapshotRequest { name, volume, droppable: class.droppable };
        if class.is_backup {
            return Ok(pb::CreateSnapshotResponse { snapshot: Some(self.back_up(request, class).await?) });
        }
        let taken = self.take(&[request], Purpose::Single, class.freeze).await?;
        Ok(pb::CreateSnapshotResponse { snapshot: self.describe(&taken).await?.pop() })
    }

    /// Takes and confirms snapshots. The caller must hold the locks of their volumes.
    pub(super) async fn take(
        &self,
        requests: &[SnapshotRequest],
        purpose: Purpose<'_>,
        freezes: bool,
    ) -> Result<Vec<Snapshot>> {
        let mut found = Vec::new();
        for desired in requests {
            let Some(snapshot) = self.objects.find::<Snapshot>(&desired.name).await? else { continue };
            let is_for_this = purpose.labels().iter().all(|(name, value)| snapshot.labels().get(name) == Some(value));
            if snapshot.spec.volume != desired.volume || !is_for_this {
                let name = &desired.name;
                let volume = &snapshot.spec.volume;
                return Err(Status::already_exists(format!(
                    "a different snapshot {name} already exists, of volume {volume}"
                )));
            }
            found.push(snapshot);
        }
        // Confirmation starts only after all snapshots have succeeded, so one confirmed snapshot vouches for the
        // others.
        if found.len() < requests.len() || found.iter().any(is_deleted) || !found.iter().any(is_confirmed) {
            try_join_all(requests.iter().map(|desired| self.volume(&desired.volume))).await?;
            try_join_all(found.iter().map(|left| self.remove(left.name_any()))).await?;
            let taken = self.attempt(requests, purpose, freezes).await;
            for desired in requests.iter().filter(|_| taken.is_err()) {
                self.forget(&desired.name).await?;
            }
            taken?;
        }
        let confirmed = json!({"metadata": {"annotations": {names::CONFIRMED: "true"}}});
        try_join_all(requests.iter().map(|desired| self.objects.patch(&desired.name, confirmed.clone()))).await
    }

    async fn remove(&self, name: String) -> Result<()> {
        self.objects.delete::<Snapshot>(&name).await?;
        let timeout = Backoff::new();
        while self.objects.find::<Snapshot>(&name).await?.is_some() {
            timeout.pause(format!("an earlier snapshot {name} is still being deleted")).await?;
        }
        Ok(())
    }

    /// Returns the nodes that use each volume. With `strict`, fails if a volume is writable and cannot be frozen.
    async fn users(&self, requests: &[SnapshotRequest], strict: bool) -> Result<Users> {
        let mut all = Vec::new();
        for SnapshotRequest { volume, .. } in requests {
            let attachment = self.attachment(volume).await?;
            let nodes = tickets::nodes(&attachment);
            let is_raw = nodes.values().any(|terms| terms.block && !terms.read_only);
            if strict && (is_raw || tickets::foreign(&attachment).is_some()) {
                let why = "is in use as a block device, which cannot be frozen; stop its workload before taking a \
                 group snapshot";
                return Err(Status::failed_precondition(format!("volume {volume} {why}")));
            }
            all.push(nodes);
        }
        Ok(all)
    }

    async fn attempt(&self, requests: &[SnapshotRequest], purpose: Purpose<'_>, freezes: bool) -> Result<()> {
        let strict = requests.len() > 1;
        let id = uuid::Uuid::new_v4().to_string();
        let users = self.users(requests, strict).await?;
        let mut written = Vec::new();
        for (desired, nodes) in requests.iter().zip(&users).filter(|_| freezes) {
            let writer = nodes.iter().find(|(_, terms)| !terms.block && !terms.read_only);
            written.extend(writer.map(|(node, _)| (desired.volume.clone(), node.clone())));
        }
        let (frozen, others): (Vec<&SnapshotRequest>, Vec<&SnapshotRequest>) =
            requests.iter().partition(|desired| written.iter().any(|(volume, _)| *volume == desired.volume));
        self.take_all(&others, purpose).await?;
        let taken = async {
            self.ask_all(&written, Step::Freeze, &id).await?;
            self.take_all(&frozen, purpose).await?;
            self.ask_all(&written, Step::Thaw, &id).await
        };
        let taken = taken.await;
        try_join_all(written.iter().map(|(volume, _)| freeze::withdraw(&self.objects, volume))).await?;
        taken?;
        if strict && self.users(requests, strict).await? != users {
            return Err(Status::aborted(
                "a volume of the group was published or unpublished while the snapshots were being taken",
            ));
        }
        try_join_all(requests.iter().map(|desired| self.volume(&desired.volume))).await.map(drop)
    }

    /// Waits for all requests even if one fails. Otherwise a request in flight could arrive after its withdrawal.
    async fn ask_all(&self, written: &[(String, String)], step: Step, id: &str) -> Result<()> {
        let asked = written.iter().map(|(volume, node)| freeze::ask(&self.objects, volume, node, step, id));
        join_all(asked).await.into_iter().collect()
    }

    async fn take_all(&self, requests: &[&SnapshotRequest], purpose: Purpose<'_>) -> Result<()> {
        join_all(requests.iter().map(|desired| self.take_one(desired, purpose))).await.into_iter().collect()
    }

    async fn take_one(&self, request: &SnapshotRequest, purpose: Purpose<'_>) -> Result<()> {
        let SnapshotRequest { name, volume, droppable } = request;
        let spec = SnapshotSpec { volume: volume.clone(), droppable: *droppable, ..SnapshotSpec::default() };
        let mut snapshot = Snapshot::new(name, spec);
        snapshot.labels_mut().extend(purpose.labels());
        snapshot.labels_mut().insert(LABEL_VOLUME.to_owned(), volume.clone());
        let mut snapshot = self.objects.create(&snapshot).await?;
        let timeout = Backoff::new();
        loop {
            let status = snapshot.status.unwrap_or_default();
            let said = condition::get(&status.conditions, CONDITION_READY);
            let (reason, why) =
                said.map_or(("", "no manager has reconciled it yet"), |said| (&said.reason, &said.message));
            match SnapshotReason::parse(reason) {
                _ if status.ready => return Ok(()),
                Some(SnapshotReason::NoSpace) if !request.droppable => {
                    return Err(Status::resource_exhausted(format!("{why}{}", purpose.droppable_advice())));
                }
                Some(SnapshotReason::LimitReached | SnapshotReason::NoSpace) => {
                    return Err(Status::resource_exhausted(why));
                }
                Some(SnapshotReason::Dropped) => return Err(Status::resource_exhausted(dropped_message(name))),
                Some(SnapshotReason::Restoring) => {
                    return Err(Status::failed_precondition(why));
                }
                _ => timeout.pause(format!("snapshot {name} has not been taken yet: {why}")).await?,
            }
            snapshot = self.objects.get(name).await?;
        }
    }

    /// Deletes a snapshot, and its volume if that was kept only for this snapshot.
    pub(super) async fn forget(&self, name: &str) -> Result<()> {
        let Some(snapshot) = self.objects.find::<Snapshot>(name).await? else { return Ok(()) };
        self.objects.delete::<Snapshot>(name).await?;
        self.reap(&snapshot.spec.volume).await
    }

    /// Deletes a snapshot for its user. The deletion of a namespace deletes claims and VolumeSnapshots together, so a snapshot
    /// whose claim was deleted is only retired. The sweep deletes it unless it enters the trash with its volume first.
    async fn delete_or_retire(&self, snapshot: &Snapshot) -> Result<()> {
        let name = snapshot.name_any();
        if let Some(volume) = self.objects.find::<Volume>(&snapshot.spec.volume).await?
            && volume.spec.trash_retention_seconds != Some(0)
            && trash::is_abandoned(&self.objects, &volume).await?
        {
            let retired = json!({"metadata": {"labels": {names::RETIRED: "true"}}});
            self.objects.patch_if_present::<Snapshot>(&name, retired).await?;
            return self.reap(&snapshot.spec.volume).await;
        }
        self.forget(&name).await
    }

    pub(super) async fn delete_single(&self, id: &str) -> Result<pb::DeleteSnapshotResponse> {
        if let Some(location) = backups::location(id) {
            self.delete_backup(&location).await?;
        } else if let Some(snapshot) = self.objects.find::<Snapshot>(required("snapshot_id", id)?).await? {
            if let Some(group) = part_of(&snapshot, GROUP) {
                return Err(Status::invalid_argument(format!(
                    "snapshot {id} belongs to group snapshot {group}; delete the group snapshot instead"
                )));
            }
            let _turn = self.locks.take(&[&snapshot.spec.volume]).await?;
            self.delete_or_retire(&snapshot).await?;
        }
        Ok(pb::DeleteSnapshotResponse {})
    }

    pub(super) async fn list_all(&self, request: pb::ListSnapshotsRequest) -> Result<pb::ListSnapshotsResponse> {
        // Backups are listed only by ID, which is how Kubernetes checks a pre-provisioned snapshot.
        if let Some(location) = backups::location(&request.snapshot_id) {
            let found = self.find_backup(&location).await?;
            let found = found.filter(|_| ["", location.volume.as_str()].contains(&request.source_volume_id.as_str()));
            let entry = found.map(|one| pb::list_snapshots_response::Entry { snapshot: Some(backups::describe(&one)) });
            return Ok(pb::ListSnapshotsResponse { entries: entry.into_iter().collect(), next_token: String::new() });
        }
        let mut all: Vec<Snapshot> = match request.snapshot_id.as_str() {
            "" => self.objects.list("").await?,
            id => self.objects.find(id).await?.into_iter().collect(),
        };
        let volume = &request.source_volume_id;
        all.retain(|one| is_live(one) && (volume.is_empty() || one.spec.volume == *volume));
        let (some, next_token) = page(
            all,
            |one| one.metadata.name.as_deref().unwrap_or_default(),
            &request.starting_token,
            request.max_entries,
        )?;
        let entries = self.describe(&some).await?.into_iter();
        let entries = entries.map(|one| pb::list_snapshots_response::Entry { snapshot: Some(one) }).collect();
        Ok(pb::ListSnapshotsResponse { entries, next_token })
    }

    pub(super) async fn create_group(
        &self,
        request: pb::CreateVolumeGroupSnapshotRequest,
    ) -> Result<pb::VolumeGroupSnapshot> {
        let id = names::object(required("name", &request.name)?);
        let volumes: BTreeSet<&str> = request.source_volume_ids.iter().map(String::as_str).collect();
        if !(1..=GROUP_MAX).contains(&volumes.len()) {
            let count = volumes.len();
            return Err(Status::invalid_argument(format!(
                "source_volume_ids has {count} entries: must have 1 to {GROUP_MAX}"
            )));
        }
        if let Some(name) = parameters::own(&request.parameters).keys().next() {
            return Err(Status::invalid_argument(format!(
                "there is no parameter {name:?}: group snapshots take no parameters"
            )));
        }
        let _turn = self.locks.take(&volumes.iter().copied().collect::<Vec<_>>()).await?;
        let known = self.members(&id).await?;
        if known.iter().any(is_confirmed)
            && known.iter().map(|one| one.spec.volume.as_str()).collect::<BTreeSet<_>>() != volumes
        {
            return Err(Status::already_exists(format!("group snapshot {id} already exists with different volumes")));
        }
        let desired = |volume: &&str| SnapshotRequest {
            name: names::derived("member", &format!("{id} {volume}")),
            volume: (*volume).to_owned(),
            droppable: false,
        };
        let requests: Vec<SnapshotRequest> = volumes.iter().map(desired).collect();
        self.group(&id, &self.take(&requests, Purpose::Group(&id), true).await?).await
    }

    async fn members(&self, group: &str) -> Result<Vec<Snapshot>> {
        if names::object(required("group_snapshot_id", group)?) != group {
            return Ok(Vec::new());
        }
        self.objects.list(&format!("{}={GROUP},{}={group}", names::PURPOSE, names::PART_OF)).await
    }

    async fn group(&self, id: &str, members: &[Snapshot]) -> Result<pb::VolumeGroupSnapshot> {
        let snapshots = self.describe(members).await?;
        Ok(pb::VolumeGroupSnapshot {
            group_snapshot_id: id.to_owned(),
            creation_time: snapshots.iter().filter_map(|one| one.creation_time).min_by_key(|at| (at.seconds, at.nanos)),
            ready_to_use: snapshots.iter().all(|one| one.ready_to_use),
            snapshots,
        })
    }

    /// Returns the members of a group. `named` must be empty or list all of them.
    async fn named_members(&self, id: &str, named: &[String]) -> Result<Vec<Snapshot>> {
        let members = self.members(id).await?;
        match members.iter().map(ResourceExt::name_any).find(|name| !named.is_empty() && !named.contains(name)) {
            Some(name) => {
                Err(Status::invalid_argument(format!("snapshot_ids is missing {name}, which belongs to group {id}")))
            }
            None => Ok(members),
        }
    }

    pub(super) async fn get_group(&self, id: &str, named: &[String]) -> Result<pb::VolumeGroupSnapshot> {
        let members = self.named_members(id, named).await?;
        if members.is_empty() || members.len() < named.len() || !members.iter().all(is_live) {
            return Err(Status::not_found(format!("group snapshot {id:?} does not exist or is incomplete")));
        }
        self.group(id, &members).await
    }

    pub(super) async fn delete_group(
        &self,
        id: &str,
        named: &[String],
    ) -> Result<pb::DeleteVolumeGroupSnapshotResponse> {
        for member in self.named_members(id, named).await? {
            let _turn = self.locks.take(&[&member.spec.volume]).await?;
            self.delete_or_retire(&member).await?;
        }
        Ok(pb::DeleteVolumeGroupSnapshotResponse {})
    }

    /// Whether the snapshot was taken for a clone or a backup that no longer needs it.
    pub(super) async fn is_spent(&self, snapshot: &Snapshot) -> Result<bool> {
        if is_for_backup(snapshot) {
            let state = self.objects.find::<Backup>(&snapshot.name_any()).await?.map(|backup| backup.state());
            return Ok(!matches!(state, Some(BackupState::Pending | BackupState::InProgress)));
        }
        let Some(clone) = clone_of(snapshot) else { return Ok(false) };
        Ok(self.objects.find::<Volume>(clone).await?.is_none_or(|clone| volumes::present_size(&clone).is_some()))
    }
}
