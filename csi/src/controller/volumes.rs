//! Creation, modification and deletion of volumes.
//!
//! *Invariants.*
//! - A Volume is created only if it can be scheduled. A volume that was created outside the driver or for another
//!   request is never returned.
//! - CSI requires snapshots to outlive their volume, but they are stored in its replicas. A deleted volume is therefore
//!   *retired*, which hides it, and is deleted with the driver's last snapshot of it. Deletion retires the volume
//!   before listing its snapshots, and a new snapshot is confirmed only if the volume is still not retired afterwards,
//!   so in a race at least one side sees the other.
//! - The snapshot for a clone is taken after the clone's Volume is created, so no snapshot is left unreferenced.

use addax_api::restore::RestorePhase;
use addax_api::volume::{CONDITION_EXPANDED, CONDITION_INITIALIZED, CONDITION_SCHEDULED, VolumeSource};
use addax_api::{ConditionStatus, LABEL_VOLUME, ResourceExt, Snapshot, Volume, condition};
use addax_host::LUKS_HEADER;
use addax_host::capability::VolumeAccess;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tonic::Status;

use super::auto_restore::Start;
use super::capacity::{self, CapacityView};
use super::snapshots::{self, Purpose, SnapshotRequest};
use super::{Controller, backups, placement, tickets};
use crate::error::to_status;
use crate::objects::{Backoff, absent, is_deleting};
use crate::parameters::{self, Class, Context};
use crate::pb::volume_content_source::{SnapshotSource, Type, VolumeSource as CloneSource};
use crate::trash::{self, Binding, is_retired};
use crate::{Map, Result, names, pb, required};

/// Immutable part of the request with which a volume was created.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    parameters: Map,
    source: Option<Source>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Source {
    Snapshot(String),
    Volume(String),
}

impl Origin {
    fn of(volume: &Volume) -> Option<Self> {
        serde_json::from_str(volume.annotations().get(names::ORIGIN)?).ok()
    }
}

/// Returns the bytes of a volume with these parameters that the workload cannot use.
pub fn overhead(parameters: &Map) -> i64 {
    if parameters::is_encrypted(parameters) { LUKS_HEADER } else { 0 }
}

pub fn overhead_of(volume: &Volume) -> i64 {
    if volume.is_encrypted() == Some(true) { LUKS_HEADER } else { 0 }
}

/// Whether the volume is visible through CSI.
pub fn is_live(volume: &Volume) -> bool {
    !volume.is_being_erased() && !is_retired(volume)
}

/// Returns the size that hosts see, in bytes, or `None` until the volume is initialized.
pub fn present_size(volume: &Volume) -> Option<i64> {
    Some(volume.status.as_ref()?.config.as_ref()?.size)
}

/// Returns the source snapshot of a volume that the driver has not finished creating.
pub fn waits_for(volume: &Volume) -> Option<&str> {
    // A volume that is being restored from the trash has no size either, but no longer needs its source.
    let is_begun = is_live(volume)
        && volume.spec.adoption.is_none()
        && Origin::of(volume).is_some()
        && present_size(volume).is_none();
    volume.spec.source.as_ref().filter(|_| is_begun).map(|source| source.snapshot.as_str())
}

/// Returns the message of the first of these conditions that is not true.
pub fn pending_reason(volume: &Volume, types: &[&str]) -> String {
    let conditions = volume.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let open =
        types.iter().filter_map(|type_| condition::get(conditions, type_)).find(|c| c.status != ConditionStatus::True);
    open.map_or("run `addax volume show` for details", |open| &open.message).to_owned()
}

pub fn describe(volume: &Volume) -> pb::Volume {
    let origin = Origin::of(volume).unwrap_or_default();
    let source = origin.source.map(|source| match source {
        Source::Snapshot(snapshot_id) => Type::Snapshot(SnapshotSource { snapshot_id }),
        Source::Volume(volume_id) => Type::Volume(CloneSource { volume_id }),
    });
    pb::Volume {
        capacity_bytes: present_size(volume).unwrap_or(volume.spec.size) - overhead_of(volume),
        volume_id: volume.name_any(),
        volume_context: Context::part(&origin.parameters),
        content_source: source.map(|source| pb::VolumeContentSource { r#type: Some(source) }),
        accessible_topology: placement::topology(volume),
    }
}

fn uses(capabilities: &[pb::VolumeCapability]) -> Result<Vec<VolumeAccess>> {
    if capabilities.is_empty() {
        return Err(Status::invalid_argument("volume_capabilities is required"));
    }
    capabilities.iter().map(|one| crate::capability::parse(Some(one))).collect()
}

impl Controller {
    /// Returns the volume with this ID. A retired or deleted volume is `NOT_FOUND`.
    pub(super) async fn volume(&self, id: &str) -> Result<Volume> {
        self.objects.find(required("volume_id", id)?).await?.filter(is_live).ok_or_else(|| absent::<Volume>(id))
    }

    pub(crate) async fn create(&self, request: pb::CreateVolumeRequest) -> Result<pb::CreateVolumeResponse> {
        let name = names::object(required("name", &request.name)?);
        let uses = uses(&request.volume_capabilities)?;
        let least = uses.iter().map(VolumeAccess::min_size).fold(0, i64::max);
        let mut class = Class::parse(&request.parameters, &request.mutable_parameters)?;
        class.workload = placement::Workload::of(&self.objects, &request, &uses).await?;
        if trash::is_ephemeral(&self.objects, &request.parameters).await? {
            class.spec.insert(parameters::TRASH_RETENTION.to_owned(), 0.into());
        }
        let mkfs_options = Context::parse(&Context::part(&request.parameters))?.mkfs_options;
        uses.iter().try_for_each(|how| addax_host::mkfs::check_request(how, &mkfs_options)).map_err(to_status)?;
        uses.iter().try_for_each(|how| parameters::requires_tls(&request.parameters, how).map(drop))?;
        let source = match request.volume_content_source.map(|source| source.r#type) {
            None => None,
            Some(Some(Type::Snapshot(from))) => Some(Source::Snapshot(from.snapshot_id)),
            Some(Some(Type::Volume(from))) => Some(Source::Volume(from.volume_id)),
            Some(None) => return Err(Status::invalid_argument("volume_content_source needs a snapshot or a volume")),
        };
        let origin = Origin { parameters: parameters::own(&request.parameters), source };
        let _turn = self.locks.take(&[&name]).await?;
        let mut volume = match self.objects.find::<Volume>(&name).await? {
            Some(found) => same(found, &origin, request.capacity_range)?,
            None => {
                let start =
                    self.choose_start(&name, &request.parameters, &class.labels, origin.source.is_some()).await?;
                self.declare(&name, class, start, &origin, request.capacity_range, least).await?
            }
        };
        if let (Some(Source::Volume(from)), None) = (&origin.source, present_size(&volume)) {
            let _turn = self.locks.take(&[from]).await?;
            let droppable = !parameters::is_linked(&origin.parameters);
            let desired = SnapshotRequest { name: clone_snapshot(&name), volume: from.clone(), droppable };
            self.take(&[desired], Purpose::Clone(&name), true).await?;
        }
        let timeout = Backoff::new();
        while present_size(&volume).is_none() {
            self.require_source(&volume).await?;
            self.require_topology(&volume).await?;
            let why = pending_reason(&volume, &[CONDITION_SCHEDULED, CONDITION_INITIALIZED]);
            timeout.pause(format!("volume {name} is still being created: {why}")).await?;
            volume = self.volume(&name).await?;
        }
        while volume.is_restoring() {
            let restore = volume.status.and_then(|status| status.restore).unwrap_or_default();
            let progress = restore.progress;
            let error = &restore.error;
            // Kubernetes does not delete a volume whose creation has failed.
            if restore.phase == RestorePhase::Failed {
                self.objects.delete::<Volume>(&name).await?;
                return Err(Status::data_loss(format!("volume {name} could not be restored: {error}")));
            }
            let error = if error.is_empty() { String::new() } else { format!(": {error}") };
            timeout.pause(format!("volume {name} is still being restored ({progress}%){error}")).await?;
            volume = self.volume(&name).await?;
        }
        if matches!(origin.source, Some(Source::Volume(_))) {
            self.forget(&clone_snapshot(&name)).await?;
        }
        Ok(pb::CreateVolumeResponse { volume: Some(describe(&volume)) })
    }

    /// Fails if the source snapshot of an unfinished volume was dropped. The volume is then deleted, so that the next request
    /// for a clone starts again with a new snapshot.
    async fn require_source(&self, volume: &Volume) -> Result<()> {
        let Some(source) = waits_for(volume) else { return Ok(()) };
        let found = self.objects.find::<Snapshot>(source).await?;
        let Some(snapshot) = found.filter(Snapshot::is_dropped) else { return Ok(()) };
        let name = volume.name_any();
        self.objects.delete::<Volume>(&name).await?;
        if snapshots::clone_of(&snapshot) == Some(name.as_str()) {
            self.forget(source).await?;
        }
        Err(Status::aborted(format!("volume {name} could not be created: {}", snapshots::dropped_message(source))))
    }

    async fn declare(
        &self,
        name: &str,
        mut class: Class,
        start: Start,
        origin: &Origin,
        range: Option<pb::CapacityRange>,
        mut least: i64,
    ) -> Result<Volume> {
        let overhead = overhead(&origin.parameters);
        let mut snapshot = None;
        let location = match &origin.source {
            Some(Source::Snapshot(id)) => backups::location(id),
            _ => None,
        };
        let restored = match &location {
            Some(location) => Some(self.restorable(location).await?),
            None => start.backup,
        };
        let from_backup = restored.as_ref().map(addax_api::Backup::reference);
        if let Some(backup) = restored {
            // A backup without the label may still be encrypted, so only this direction can be checked.
            if backups::overhead(&backup) > overhead {
                return Err(Status::invalid_argument("parameter encrypted must be true, as it is for the source"));
            }
            least = least.max(backups::size(&backup) - overhead);
            // The backup controller restores the image if it does not exist.
            if let Some(status) = backup.status.as_ref().filter(|status| !status.backing_image.is_empty()) {
                let image = addax_api::backup_backing_image::restored_name(&status.backing_image);
                class.spec.insert("backingImage".to_owned(), image.into());
            }
            class.spec.entry(parameters::SECTOR_SIZE).or_insert(backup.sector_size().into());
        } else if let Some(source) = &origin.source {
            let (from, size, taken) = match source {
                Source::Volume(id) => {
                    self.volume(id).await.map(|from| (from.clone(), from.spec.size, clone_snapshot(name)))?
                }
                Source::Snapshot(id) => {
                    let found = self.snapshot(id).await?;
                    if found.is_dropped() {
                        let why = snapshots::dropped_message(id);
                        return Err(Status::not_found(format!("{why}; use another snapshot or a backup")));
                    }
                    (self.objects.get(&found.spec.volume).await?, snapshots::size(&found), id.clone())
                }
            };
            if from.is_encrypted().is_some() && overhead_of(&from) != overhead {
                let is = overhead == 0;
                return Err(Status::invalid_argument(format!(
                    "parameter encrypted must be {is}, as it is for the source"
                )));
            }
            let sector_size = from.spec.sector_size;
            if *class.spec.entry(parameters::SECTOR_SIZE).or_insert(sector_size.into()) != sector_size {
                return Err(Status::invalid_argument(format!(
                    "parameter sectorSize must be {sector_size}, as it is for the source"
                )));
            }
            least = least.max(size - overhead);
            snapshot = Some(taken);
        } else if let Some(image) = self.requested_image(&origin.parameters).await? {
            least = least.max(image.stored().map_or(0, |status| status.size));
            class.spec.insert("backingImage".to_owned(), image.name_any().into());
            let requested = class.spec.get(parameters::SECTOR_SIZE).and_then(|size| size.as_u64()?.try_into().ok());
            let sector_size =
                image.sector_size_for(requested).map_err(|error| Status::invalid_argument(error.to_string()))?;
            class.spec.insert(parameters::SECTOR_SIZE.to_owned(), sector_size.into());
        }
        class.spec.entry(parameters::SECTOR_SIZE).or_insert(addax_api::volume::DEFAULT_SECTOR_SIZE.into());
        let room = CapacityView::load(&self.objects).await?;
        let mut spec = room.spec(&class, capacity::size(range, least, overhead)? + overhead)?;
        spec.source =
            snapshot.map(|snapshot| VolumeSource { snapshot, full: !parameters::is_linked(&origin.parameters) });
        let is_automatic = location.is_none() && origin.parameters.contains_key(parameters::RESTORE_FROM_TARGET);
        spec.instant_restore = from_backup.is_some() && parameters::is_instant(&origin.parameters, is_automatic);
        spec.from_backup = from_backup;
        let mut volume = Volume::new(name, spec);
        volume.labels_mut().extend(class.labels.into_iter().chain(start.labels));
        volume.annotations_mut().extend(start.annotations);
        volume.annotations_mut().insert(names::ORIGIN.to_owned(), json!(origin).to_string());
        self.create_for(&class.workload, room, volume).await
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<pb::DeleteVolumeResponse> {
        let _turn = self.locks.take(&[required("volume_id", id)?]).await?;
        if let Some(volume) = self.objects.find::<Volume>(id).await?.filter(|found| !found.is_being_erased()) {
            super::shares::require_inactive(&self.objects, id).await?;
            if let Some(node) = self.objects.find(id).await?.as_ref().and_then(tickets::user) {
                return Err(Status::failed_precondition(format!(
                    "volume {id} is in use on node {node}: detach it first"
                )));
            }
            if Origin::of(&volume).is_some_and(|origin| matches!(origin.source, Some(Source::Volume(_)))) {
                self.forget(&clone_snapshot(id)).await?;
            }
            if !is_retired(&volume) {
                let binding = trash::read_binding(&self.objects, &volume).await?;
                let annotations = trash::record(binding, &trash::released(&volume));
                let metadata = json!({"labels": {names::RETIRED: "true"}, "annotations": annotations});
                self.objects.patch::<Volume>(id, json!({"metadata": metadata})).await?;
            }
            self.reap(id).await?;
        }
        Ok(pb::DeleteVolumeResponse {})
    }

    /// Deletes a volume if it is retired, unpublished, and holds no snapshots of the driver.
    pub(super) async fn reap(&self, name: &str) -> Result<()> {
        let found = self.objects.find::<Volume>(name).await?;
        let Some(volume) = found.filter(is_retired) else {
            return Ok(());
        };
        let mut ours: Vec<Snapshot> = self.objects.list(&format!("{LABEL_VOLUME}={name}")).await?;
        let uuids = ours.iter().filter_map(|one| Some(one.status.as_ref()?.uuid.clone()));
        let uuids: Vec<String> = uuids.filter(|uuid| !uuid.is_empty()).collect();
        let released = trash::released(&volume);
        ours.retain(|one| snapshots::may_be_ours(one) && !released.contains(&one.spec.adopted_uuid));
        // An operator may have attached the volume since it was retired.
        let is_unused = self.objects.find(name).await?.as_ref().and_then(tickets::user).is_none();
        if is_unused && ours.iter().all(snapshots::is_deleted) {
            // After a restore, these snapshots would look like the driver's, and prevent the next deletion.
            if uuids != released && !volume.is_being_erased() {
                let metadata = json!({"uid": volume.uid(), "annotations": trash::record(Binding::of(&volume), &uuids)});
                self.objects.patch_if_present::<Volume>(name, json!({"metadata": metadata})).await?;
            }
            self.objects.erase(&volume).await?;
        }
        Ok(())
    }

    pub(super) async fn expand(
        &self,
        request: pb::ControllerExpandVolumeRequest,
    ) -> Result<pb::ControllerExpandVolumeResponse> {
        let id = required("volume_id", &request.volume_id)?;
        let range = request.capacity_range.filter(|range| range.required_bytes != 0);
        let range = range.ok_or_else(|| Status::invalid_argument("capacity_range.required_bytes is required"))?;
        let _turn = self.locks.take(&[id]).await?;
        let volume = self.volume(id).await?;
        let overhead = overhead_of(&volume);
        let has = present_size(&volume).unwrap_or(volume.spec.size);
        let size = capacity::size(Some(range), has - overhead, overhead)? + overhead;
        if size > has {
            CapacityView::load(&self.objects).await?.require_growth(&self.objects, id, size).await?;
            self.objects.patch::<Volume>(id, json!({"spec": {"size": size}})).await?;
            self.grow(id, size).await?;
        }
        // Node expansion is also required for block volumes: the node waits until its kernel sees the new size, and may
        // have to resize a dm-crypt mapping.
        Ok(pb::ControllerExpandVolumeResponse { capacity_bytes: size - overhead, node_expansion_required: true })
    }

    async fn grow(&self, id: &str, size: i64) -> Result<()> {
        let mut volume = self.volume(id).await?;
        let timeout = Backoff::new();
        while !volume.is_expanded_to(size) {
            timeout
                .pause(format!(
                    "volume {id} has not been expanded yet: {}",
                    pending_reason(&volume, &[CONDITION_EXPANDED])
                ))
                .await?;
            volume = self.objects.get(id).await?;
        }
        Ok(())
    }

    /// Changes only the given parameters. Replicas are added or removed asynchronously.
    pub(super) async fn modify(
        &self,
        request: pb::ControllerModifyVolumeRequest,
    ) -> Result<pb::ControllerModifyVolumeResponse> {
        let id = required("volume_id", &request.volume_id)?;
        let class = Class::parse(&Map::new(), &request.mutable_parameters)?;
        let _turn = self.locks.take(&[id]).await?;
        self.volume(id).await?;
        self.objects.patch::<Volume>(id, json!({"spec": class.spec})).await?;
        Ok(pb::ControllerModifyVolumeResponse {})
    }

    pub(super) async fn validate(
        &self,
        request: pb::ValidateVolumeCapabilitiesRequest,
    ) -> Result<pb::ValidateVolumeCapabilitiesResponse> {
        let pb::ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_context,
            volume_capabilities,
            parameters,
            mutable_parameters,
            ..
        } = request;
        required("volume_id", &volume_id)?;
        let possible = uses(&volume_capabilities);
        if volume_capabilities.is_empty() {
            possible.clone()?;
        }
        let made_with = Origin::of(&self.volume(&volume_id).await?).unwrap_or_default().parameters;
        let possible = possible
            .and_then(|uses| uses.iter().try_for_each(|how| parameters::requires_tls(&volume_context, how).map(drop)));
        let checked = possible.and(Class::parse(&parameters, &mutable_parameters)).and(Context::parse(&volume_context));
        let other = parameters::own(&parameters).into_iter().find(|(name, text)| made_with.get(name) != Some(text));
        let other = other.map(|(name, text)| format!("the volume was not created with {name}: {text:?}"));
        let why = checked.err().map(|status| status.message().to_owned()).or(other);
        let confirmed = why.is_none().then_some(pb::validate_volume_capabilities_response::Confirmed {
            volume_context,
            volume_capabilities,
            parameters,
            mutable_parameters,
        });
        Ok(pb::ValidateVolumeCapabilitiesResponse { confirmed, message: why.unwrap_or_default() })
    }
}

/// Returns the name of the source snapshot of a clone.
fn clone_snapshot(clone: &str) -> String {
    names::derived("clone", clone)
}

/// Returns an existing volume if it matches the request.
fn same(found: Volume, origin: &Origin, range: Option<pb::CapacityRange>) -> Result<Volume> {
    let name = found.name_any();
    if is_deleting(&found) {
        return Err(Status::aborted(format!("an earlier volume {name} is still being deleted")));
    }
    let size = found.spec.size - overhead_of(&found);
    let range = range.unwrap_or_default();
    let why = match Origin::of(&found) {
        None => "and was not created by this driver".to_owned(),
        Some(_) if !is_live(&found) => "and was deleted, but is kept until its snapshots are deleted".to_owned(),
        Some(known) if known != *origin => format!("and was created with {}", json!(known)),
        Some(_) if size < range.required_bytes || (1..size).contains(&range.limit_bytes) => {
            format!("with a size of {size} bytes")
        }
        Some(_) => return Ok(found),
    };
    Err(Status::already_exists(format!("volume {name} already exists {why}")))
}
