//! BackingImage: stores a snapshot once on each disk that needs it (ADR 49).
//!
//! *Flow.* The first copy is transferred from the source snapshot. Once it is complete, `status.uuid` is set, and all
//! further copies are transferred from other copies. A new replica of a volume names the copy on its disk in
//! `spec.sources` (`source_for`), and this plan creates that copy if it is missing. `copy` has the decisions that the
//! Replica plan makes for a copy.
//!
//! *Invariants.*
//! - `status.uuid` never changes once it is set.
//! - A copy that backs a replica or an orphan is not deleted, and neither is an image that a volume uses.
//! - An unused copy is deleted only if the minimum number of other nodes have a complete one. A copy that has to leave
//!   its disk is also deleted if another complete copy exists and no disk can take a replacement.
//! - If all copies are on cordoned nodes, another node gets one, because their drains wait for that.
//!
//! *Failures.* `status.message` says what the image is waiting for.

pub(crate) mod copy;

use std::collections::{BTreeMap, BTreeSet};

use addax_api::backing_image::{
    ImageCopy, ImageSource, ImageState, LABEL_BACKING_IMAGE, copy_volume_name, image_of_copy,
};
use addax_api::description::{ImageDescription, VolumeDescription};
use addax_api::replica::ReplicaSource;
use addax_api::snapshot::CONDITION_READY;
use addax_api::volume::valid_sector_size;
use addax_api::{
    BackingImage, BackingImageSpec, BackingImageStatus, DesiredState, LABEL_NODE, LABEL_VOLUME, MIB, NAMESPACE, Orphan,
    Replica, ReplicaSpec, ResourceExt, Snapshot, SnapshotSpec, Volume, VolumeSpec, condition, name,
};
use jiff::Timestamp;

use crate::health::{self, Cause};
use crate::model::action::{Action, Key, Kind, Object};
use crate::model::observed::{Observed, Tabled};
use crate::model::{hash, patch};
use crate::scheduler::{MAKE_SPACE, Place, Request, Scheduler, Sharing};
use crate::source::{self, Unready};
use crate::volume::evict::is_leaving;

/// Plans the actions for a BackingImage.
pub(crate) fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.backing_images.get(name) else { return Vec::new() };
    let status = BackingImageStatus { message: String::new(), ..old.status.clone().unwrap_or_default() };
    let mut pass = Pass { observed, name, now, old, status, sector_size: old.spec.sector_size, actions: Vec::new() };
    let mut new = old.clone();
    let temporary = observed.snapshots.get(&temporary_snapshot(old));
    if let Some(snapshot) = temporary.filter(|_| old.is_deleting() || old.stored().is_some()) {
        pass.delete(snapshot);
    }
    if !old.is_deleting() {
        patch::hold(&mut new.metadata);
        pass.maintain();
    } else if let Some(users) = users(observed, name) {
        pass.maintain();
        pass.status.message = format!("the image is deleted when it is no longer in use; first remove {users}");
    } else if let Some(left) = patch::some(copies(observed, name).map(health::named)) {
        copies(observed, name).for_each(|copy| pass.delete(copy));
        pass.status.message = format!("waiting for the nodes to delete {left}");
    } else {
        patch::release(&mut new.metadata);
        return [pass.actions, patch::patches(old, &new)].concat();
    }
    new.spec.sector_size = pass.sector_size;
    new.status = Some(pass.status);
    [patch::patches(old, &new), pass.actions].concat()
}

struct Pass<'a> {
    observed: &'a Observed,
    name: &'a str,
    now: Timestamp,
    old: &'a BackingImage,
    status: BackingImageStatus,
    /// The draft of `spec.sectorSize`.
    sector_size: u32,
    actions: Vec<Action>,
}

impl Pass<'_> {
    fn maintain(&mut self) {
        self.update_state();
        if self.adopt_copies() {
            return;
        }
        let contents = match self.contents() {
            Ok(contents) => contents,
            Err(why) => return self.status.message = why,
        };
        let (current, outdated): (Vec<&Replica>, Vec<&Replica>) =
            copies(self.observed, self.name).partition(|copy| uuid_of(copy) == contents.snapshot);
        // The source snapshot was replaced before these copies were complete.
        outdated.into_iter().for_each(|copy| self.delete(copy));
        if !self.create_requested(&contents) {
            let is_replenishing = self.replenish(&contents, &current);
            self.remove_unused(&current, is_replenishing);
        }
        if let Some(why) = current.iter().find_map(|copy| copy::obstacle(self.observed, copy, self.now)) {
            self.status.message = why;
        }
    }

    fn update_state(&mut self) {
        let status = &mut self.status;
        let complete = || copies(self.observed, self.name).filter(|copy| copy.holds_image());
        if status.uuid.is_empty()
            && let Some(first) = complete().find(|copy| !copy.is_deleting())
            && let Some((contents, reported)) = first.spec.image_copy.as_ref().zip(first.status.as_ref())
        {
            status.uuid.clone_from(&contents.snapshot);
            status.size = contents.size;
            status.allocated_bytes = reported.used_bytes();
        }
        let available = complete().filter(|copy| copy::is_available(self.observed, copy, &status.uuid, self.now));
        status.ready_copies = u32::try_from(available.count()).unwrap_or(u32::MAX);
        status.state = if status.ready_copies > 0 {
            ImageState::Ready
        } else if !status.uuid.is_empty() {
            ImageState::Unavailable
        } else if status.import.as_ref().is_some_and(|import| import.failed) {
            ImageState::Failed
        } else {
            ImageState::Pending
        };
    }

    /// Recreates the objects of the image's copies that were found on disks (self-describing disks, rule 25). Returns
    /// whether there were any.
    fn adopt_copies(&mut self) -> bool {
        let observed = self.observed;
        let before = self.actions.len();
        for orphan in observed.orphans.of_volume(&copy_volume_name(self.name)) {
            let Some(found) = description_of(orphan).and_then(|description| description.image) else { continue };
            let is_own = [&self.status.uuid, &self.old.spec.source.adopted].contains(&&found.contents.snapshot);
            let place = Place { node: orphan.spec.node_id.clone(), disk: orphan.spec.disk_id.clone() };
            if is_own && observed.replicas.get(&orphan.name_any()).is_none() && self.is_usable(&place) {
                self.create(&orphan.name_any(), place, &found.contents);
                self.status.import = self.status.import.take().or(found.import);
                if self.sector_size == 0 {
                    self.sector_size = valid_sector_size(found.spec.sector_size).unwrap_or(0);
                }
            }
        }
        self.actions.len() > before
    }

    /// Returns what the copies must hold, or why that is not known yet.
    fn contents(&mut self) -> Result<ImageCopy, String> {
        let observed = self.observed;
        let status = &self.status;
        if !status.uuid.is_empty() {
            if !copies(observed, self.name).any(Replica::holds_image) {
                return Err("all copies were lost; import a disk that has one, or create the image again".to_owned());
            }
            let size = status.size;
            let allocated_bytes = status.allocated_bytes;
            return Ok(ImageCopy { snapshot: status.uuid.clone(), size, allocated_bytes });
        }
        if !self.old.spec.source.adopted.is_empty() {
            return Err("waiting for a disk that holds the image; `addax disk import` adds one".to_owned());
        }
        let name = source_snapshot(self.old);
        if name.is_empty() {
            let error = status.import.as_ref().map(|import| import.error.clone()).filter(|error| !error.is_empty());
            return Err(error.unwrap_or_else(|| "waiting for the import to finish".to_owned()));
        }
        let Some(snapshot) = observed.snapshots.get(&name) else { return Err(self.request_snapshot(&name)) };
        if snapshot.is_dropped() {
            let dropped = format!("snapshot {name} was dropped because its disks ran out of space");
            if self.old.spec.source.volume.is_empty() {
                return Err(format!("{dropped}; create the image from another source"));
            }
            self.delete(snapshot);
            return Err(format!("{dropped}; waiting for a new snapshot"));
        }
        if snapshot.is_deleting() {
            return Err(format!("snapshot {name} is being deleted; create the image from another source"));
        }
        let Some(taken) = snapshot.status.as_ref().filter(|status| status.is_taken() && status.ready) else {
            let ready = snapshot.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_READY));
            let why = ready.map(|ready| format!(": {}", ready.message)).unwrap_or_default();
            return Err(format!("waiting for snapshot {name}{why}"));
        };
        self.inherit_sector_size(&name)?;
        // The snapshots of a clone do not account for the data that it shares with its source.
        let volume = &snapshot.spec.volume;
        let is_clone = observed.replicas.of_volume(volume).any(|replica| !replica.spec.sources.is_empty());
        let chain = observed.snapshots.of_volume(volume).filter_map(|snapshot| snapshot.status.as_ref());
        let own = chain.map(|status| status.allocated_bytes).fold(0, i64::saturating_add);
        let allocated_bytes = if is_clone { taken.size } else { own.min(taken.size) };
        Ok(ImageCopy { snapshot: taken.uuid.clone(), size: taken.size, allocated_bytes })
    }

    /// Takes the sector size of the source volume. An import sets its own, which the staging volume does not share.
    fn inherit_sector_size(&mut self, snapshot: &str) -> Result<(), String> {
        let source = &self.old.spec.source;
        if source.volume.is_empty() && source.snapshot.is_empty() {
            return Ok(());
        }
        let original = source::sector_size_of(self.observed, snapshot)
            .ok_or_else(|| format!("waiting for the volume of snapshot {snapshot}"))?;
        if ![0, original].contains(&self.sector_size) {
            return Err(format!(
                "sectorSize is {}, but the source has {original}-byte sectors; recreate the image without sectorSize",
                self.sector_size
            ));
        }
        self.sector_size = original;
        Ok(())
    }

    /// Requests the snapshot of the source volume, if there is one. Returns what the image is waiting for.
    fn request_snapshot(&mut self, name: &str) -> String {
        let volume = &self.old.spec.source.volume;
        match self.observed.volumes.get(volume).filter(|found| !found.is_being_erased()) {
            _ if volume.is_empty() => format!("snapshot {name} does not exist; see `addax snapshot list`"),
            None => format!("volume {volume} does not exist; see `addax volume ls`"),
            Some(found) if found.is_restoring() => format!("waiting for the restore of volume {volume} to finish"),
            Some(_) => {
                let description = format!("temporary source of backing image {}", self.name);
                let spec =
                    SnapshotSpec { volume: volume.clone(), description, droppable: true, ..SnapshotSpec::default() };
                let snapshot = self.labeled(Snapshot::new(name, spec), (LABEL_VOLUME, volume));
                self.actions.push(Action::Create(Box::new(Object::Snapshot(snapshot))));
                format!("waiting for snapshot {name}")
            }
        }
    }

    /// Creates the missing copies that replicas name. Returns whether there were any.
    fn create_requested(&mut self, contents: &ImageCopy) -> bool {
        let observed = self.observed;
        let mut missing = BTreeMap::new();
        for replica in observed.replicas.notable().filter(|replica| !replica.is_deleting()) {
            if let Some(source) = copy::source_of(replica)
                && image_of_copy(&source.replica) == Some(self.name)
                && source.snapshot == contents.snapshot
                && observed.replicas.get(&source.replica).is_none()
                && self.is_usable(&Place::of(replica))
            {
                missing.insert(&source.replica, Place::of(replica));
            }
        }
        missing.iter().for_each(|(name, place)| self.create(name, place.clone(), contents));
        !missing.is_empty()
    }

    /// Creates one more copy if there are too few. Returns whether a copy that counts toward the minimum is incomplete.
    fn replenish(&mut self, contents: &ImageCopy, current: &[&Replica]) -> bool {
        let observed = self.observed;
        let settings = self.observed.settings_in_force();
        let mut counted = Vec::new();
        for copy in current.iter().copied().filter(|copy| !is_leaving(observed, copy)) {
            match health::fault(observed, copy, self.now).map(|fault| (fault.cause, fault.since(observed))) {
                None | Some((Cause::Starting, _) | (Cause::NodeDown, None)) => counted.push(copy),
                // A node that restarts gets as much time as it does for the replicas of a volume.
                Some((Cause::NodeDown, Some(since))) if copy.holds_image() => {
                    let due = patch::after(since, settings.replica_replenishment_wait_seconds);
                    if self.now < due {
                        self.actions.push(Action::RequeueAt(due));
                        counted.push(copy);
                    }
                }
                Some(_) => {}
            }
        }
        let is_copying = counted.iter().any(|copy| !copy.holds_image());
        let has = count_nodes(counted.iter().copied());
        let blocks_drains = counted.iter().all(|copy| is_cordoned(observed, copy));
        let minimum = (self.old.spec.min_number_of_copies as usize).max(if blocks_drains { has + 1 } else { 0 });
        // The source may be deleted as soon as one copy is complete, which would interrupt the other transfers.
        let wanted = if self.status.uuid.is_empty() { 1 } else { minimum };
        if has >= wanted {
            return is_copying;
        }
        let mut eligible = Vec::new();
        for (node, object) in observed.nodes.entries() {
            eligible.extend(object.spec.disks.keys().map(|disk| Place { node: node.to_owned(), disk: disk.clone() }));
        }
        eligible.retain(|place| current.iter().all(|copy| Place::of(copy) != *place));
        let head = VolumeSpec::with_size(MIB);
        let request = Request {
            snapshot_bytes: contents.allocated_bytes,
            stored_bytes: contents.allocated_bytes,
            node_selector: &self.old.spec.node_selector,
            disk_selector: &self.old.spec.disk_selector,
            may_share: Sharing { node: false, zone: true, disk: false },
            beside: counted.into_iter().map(Place::of).collect(),
            only: Some(&eligible),
            ..Request::new(self.name, &head, &settings)
        };
        match Scheduler::new(observed, &settings, self.now).place(&request) {
            Ok(place) => {
                self.create(&copy_name(observed, self.name, &contents.snapshot, &place), place, contents);
                true
            }
            Err(why) => {
                let why = if eligible.is_empty() { "no other disk is eligible".to_owned() } else { why.to_string() };
                self.status.message = format!("the image has {has} of {wanted} copies: {why}; {MAKE_SPACE}");
                is_copying
            }
        }
    }

    /// Deletes at most one copy, so that the next decision sees this one.
    fn remove_unused(&mut self, current: &[&Replica], is_replenishing: bool) {
        let observed = self.observed;
        let dependents = copy::dependents(self.observed);
        let is_safe = |copy: &&Replica| {
            !is_leaving(observed, copy) && copy::is_available(observed, copy, &self.status.uuid, self.now)
        };
        let is_unneeded = |copy: &&Replica| {
            let others = current.iter().copied().filter(|other| other.metadata.name != copy.metadata.name);
            let safe: Vec<&Replica> = others.filter(is_safe).collect();
            let frees_drains = !is_cordoned(observed, copy) && safe.iter().all(|other| is_cordoned(observed, other));
            let others = count_nodes(safe.into_iter());
            let must_leave = is_leaving(observed, copy) || observed.nodes.get(&copy.spec.node_id).is_none();
            let is_replaced = !copy.holds_image() || (others > 0 && !is_replenishing);
            let is_surplus = others >= self.old.spec.min_number_of_copies as usize && !frees_drains;
            !copy.is_deleting()
                && !dependents.contains_key(&copy.name_any())
                && (is_surplus || (must_leave && is_replaced))
        };
        let mut leaving = current.iter().filter(|copy| is_leaving(observed, copy));
        let users = leaving.find_map(|copy| patch::some(dependents.get(&copy.name_any())?.iter().cloned()));
        if let Some(users) = users.filter(|_| self.status.message.is_empty()) {
            self.status.message = format!("the image cannot leave a disk while it backs {users}");
        }
        if let Some(copy) = current.iter().copied().find(is_unneeded) {
            self.delete(copy);
        }
    }

    fn is_usable(&self, place: &Place) -> bool {
        let spec = self.observed.nodes.get(&place.node).and_then(|node| node.spec.disks.get(&place.disk));
        self.observed.is_alive(&place.node, self.now)
            && spec.is_some_and(|spec| !spec.released)
            && disk_at(self.observed, place).is_some_and(|disk| disk.failure().is_none())
    }

    fn create(&mut self, name: &str, place: Place, contents: &ImageCopy) {
        let spec = ReplicaSpec {
            volume_name: copy_volume_name(self.name),
            node_id: place.node.clone(),
            disk_id: place.disk,
            size: MIB,
            snapshot_bytes: contents.allocated_bytes,
            image_copy: Some(contents.clone()),
            desire_state: DesiredState::Running,
            ..ReplicaSpec::default()
        };
        let copy = self.labeled(Replica::new(name, spec), (LABEL_NODE, &place.node));
        self.actions.push(Action::Create(Box::new(Object::Replica(copy))));
    }

    fn labeled<T: Tabled>(&self, mut object: T, label: (&str, &str)) -> T {
        let labels = [label, (LABEL_BACKING_IMAGE, self.name)];
        object.labels_mut().extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
        object.meta_mut().namespace = Some(NAMESPACE.to_owned());
        patch::hold(object.meta_mut());
        object
    }

    fn delete(&mut self, object: &impl Tabled) {
        if !object.is_deleting() {
            self.actions.push(Action::Delete { object: object.reference() });
        }
    }
}

fn copies<'a>(observed: &'a Observed, image: &str) -> impl Iterator<Item = &'a Replica> + use<'a> {
    observed.replicas.of_volume(&copy_volume_name(image)).filter(|copy| copy.spec.image_copy.is_some())
}

fn uuid_of(copy: &Replica) -> &str {
    copy.spec.image_copy.as_ref().map_or("", |contents| &contents.snapshot)
}

fn is_cordoned(observed: &Observed, copy: &Replica) -> bool {
    observed.nodes.get(&copy.spec.node_id).is_some_and(addax_api::Node::is_cordoned)
}

fn count_nodes<'a>(copies: impl Iterator<Item = &'a Replica>) -> usize {
    copies.map(|copy| &copy.spec.node_id).collect::<BTreeSet<_>>().len()
}

fn disk_at<'a>(observed: &'a Observed, place: &Place) -> Option<&'a addax_api::node::DiskStatus> {
    observed.nodes.get(&place.node)?.status.as_ref()?.disk_status.get(&place.disk)
}

fn description_of(orphan: &Orphan) -> Option<VolumeDescription> {
    Some(VolumeDescription::parse(&orphan.status.as_ref()?.label.as_ref()?.description))
}

fn temporary_snapshot(image: &BackingImage) -> String {
    format!("{}-image-{}", image.name_any(), hash::suffix(&[&image.uid().unwrap_or_default()], 8))
}

/// Returns the name of the snapshot from which the first copy is transferred. It is empty until an import has finished.
fn source_snapshot(image: &BackingImage) -> String {
    let source = &image.spec.source;
    match image.status.as_ref().and_then(|status| status.import.as_ref()) {
        _ if !source.volume.is_empty() => temporary_snapshot(image),
        Some(import) if source.snapshot.is_empty() && !import.failed => import.snapshot.clone(),
        _ => source.snapshot.clone(),
    }
}

/// Names the volumes and orphans that prevent the deletion of the image.
fn users(observed: &Observed, image: &str) -> Option<String> {
    let dependents = copy::dependents(observed).into_iter().filter(|(copy, _)| image_of_copy(copy) == Some(image));
    patch::some(dependents.flat_map(|(_, users)| users).collect::<BTreeSet<_>>().into_iter())
}

/// Returns the name of the copy on a disk. Managers that request the same copy concurrently derive the same name.
fn copy_name(observed: &Observed, image: &str, uuid: &str, place: &Place) -> String {
    let existing = copies(observed, image).find(|copy| uuid_of(copy) == uuid && Place::of(copy) == *place);
    let lvstore = disk_at(observed, place).map_or("", |disk| &disk.disk_uuid);
    let suffix = hash::suffix(&[uuid, &place.node, &place.disk, lvstore], name::REPLICA_SUFFIX_LEN);
    existing.map_or_else(|| name::replica_name(&copy_volume_name(image), &suffix), ResourceExt::name_any)
}

/// Returns the copy from which a new replica of the volume is cloned. If the image was lost, returns `None`: the replica
/// is then rebuilt in full, which restores the volume's redundancy at the cost of space.
pub(crate) fn source_for(observed: &Observed, volume: &Volume, place: &Place) -> Option<ReplicaSource> {
    let name = &volume.spec.backing_image;
    let image = observed.backing_images.get(name)?.stored()?;
    let recorded = volume.status.as_ref().and_then(|status| status.config.as_ref());
    if recorded.is_some_and(|config| config.size < image.size || !copies(observed, name).any(Replica::holds_image)) {
        return None;
    }
    Some(ReplicaSource { replica: copy_name(observed, name, &image.uuid, place), snapshot: image.uuid.clone() })
}

/// Returns the UUID of the contents with which a new volume starts.
///
/// # Errors
/// Explains why the volume cannot be created from its image yet.
pub(crate) fn uuid_for<'a>(observed: &'a Observed, volume: &Volume) -> Result<&'a str, Unready> {
    let name = &volume.spec.backing_image;
    let unready = |reason, why: &str| Err(Unready { reason, message: format!("backing image {name} {why}") });
    let Some(image) = observed.backing_images.get(name) else {
        return unready("NoBackingImage", "does not exist; create it, or delete the volume");
    };
    let has_begun = observed.replicas.of_volume(&volume.name_any()).next().is_some();
    match image.stored() {
        _ if image.is_deleting() && !has_begun => {
            unready("BackingImageDeleting", "is being deleted; create the volume from another image")
        }
        Some(status) if volume.spec.size < status.size => {
            unready("TooSmall", &format!("has {} bytes; increase the volume's size to at least that", status.size))
        }
        // The contents of a restored volume, and therefore its sector size, are those of its backup.
        Some(status) if volume.spec.from_backup.is_some() => Ok(&status.uuid),
        Some(status) => match image.sector_size_for(valid_sector_size(volume.spec.sector_size)) {
            Ok(_) => Ok(&status.uuid),
            Err(why) => Err(Unready { reason: "SectorSizeMismatch", message: format!("{why}; recreate the volume") }),
        },
        None => {
            let why = image.status.as_ref().map(|status| &status.message).filter(|why| !why.is_empty());
            let why = why.map(|why| format!(": {why}")).unwrap_or_default();
            unready("BackingImageNotReady", &format!("is not ready{why}"))
        }
    }
}

/// Returns the sector size that a new volume inherits from its image.
///
/// # Errors
/// As for [`uuid_for`].
pub(crate) fn sector_size_for(observed: &Observed, volume: &Volume) -> Result<u32, Unready> {
    uuid_for(observed, volume)?;
    let image = observed.backing_images.get(&volume.spec.backing_image);
    Ok(image.and_then(|image| image.sector_size_for(None).ok()).unwrap_or(addax_api::volume::DEFAULT_SECTOR_SIZE))
}

/// Returns the bytes that a disk needs for a copy of the image. They are 0 if the disk has a copy.
pub(crate) fn missing_bytes(observed: &Observed, image: &str, node: &str, disk: &str) -> i64 {
    if image.is_empty() || copies(observed, image).any(|copy| copy.spec.node_id == node && copy.spec.disk_id == disk) {
        return 0;
    }
    let complete = copies(observed, image).filter(|copy| copy.holds_image());
    complete.filter_map(|copy| Some(copy.status.as_ref()?.used_bytes())).max().unwrap_or(0)
}

/// Returns the BackingImage that adopts an orphan, if the orphan is a complete copy of an image.
pub fn adopting(orphan: &Orphan) -> Option<BackingImage> {
    let ImageDescription { contents, spec, .. } = description_of(orphan)?.image?;
    let source = ImageSource { adopted: contents.snapshot, ..ImageSource::default() };
    let mut image = BackingImage::new(image_of_copy(&orphan.name_any())?, BackingImageSpec { source, ..spec });
    image.metadata.namespace = Some(NAMESPACE.to_owned());
    Some(image)
}

/// Returns the objects that a change affects because of backing images. See [`crate::related::of_object`].
pub(crate) fn related(observed: &Observed, key: &Key) -> Vec<Key> {
    let replica = observed.replicas.get(&key.name).filter(|_| key.kind == Kind::Replica);
    let sources = || replica.into_iter().flat_map(|replica| &replica.spec.sources).map(|source| &source.replica);
    let mut keys = Vec::new();
    for (name, image) in observed.backing_images.entries() {
        let is_pending = image.stored().is_none();
        let is_affected = match key.kind {
            Kind::BackingImage => key.name == name,
            Kind::Node | Kind::Orphan => true,
            Kind::Volume => {
                let snapshot = observed.snapshots.get(&image.spec.source.snapshot);
                is_pending && *snapshot.map_or(&image.spec.source.volume, |found| &found.spec.volume) == key.name
            }
            Kind::Snapshot => source_snapshot(image) == key.name,
            Kind::Replica => is_pending || sources().chain([&key.name]).any(|copy| image_of_copy(copy) == Some(name)),
            _ => false,
        };
        if is_affected {
            keys.push(Key::new(Kind::BackingImage, name));
            keys.extend(copies(observed, name).map(|copy| Key::new(Kind::Replica, &copy.name_any())));
        }
    }
    if key.kind == Kind::BackingImage {
        let users = observed.volumes.entries().filter(|(_, volume)| volume.spec.backing_image == key.name);
        let waiting = users.filter(|(name, _)| observed.config_of(name).is_none());
        keys.extend(waiting.map(|(name, _)| Key::new(Kind::Volume, name)));
    }
    if let Some(copy) = replica.filter(|replica| replica.spec.image_copy.is_some()) {
        let waits = |other: &&Replica| copy::source_of(other).is_some() && !source::is_initialized(other);
        let waiting = observed.replicas.on_node(&copy.spec.node_id).filter(waits);
        keys.extend(waiting.map(|other| Key::new(Kind::Replica, &other.name_any())));
    }
    keys
}
