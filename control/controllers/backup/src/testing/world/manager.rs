//! The volume manager and the engines of a simulated cluster.
//!
//! The model opens and closes volumes for their tickets, takes and deletes snapshots, reverts and erases volumes, and
//! completes imported images. It keeps the irreversible facts with the real [`VolumeFacts`], and the description for
//! an adoption with the planner's [`spec_for_adoption`]. After a loss of API objects, it holds each volume for one round
//! and then recovers it from its replica.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::backing_image::{ImageCopy, ImageState, copy_volume_name};
use addax_api::facts::VolumeFacts;
use addax_api::replica::{ReplicaSource, SnapshotCopy};
use addax_api::revert::{RevertPhase, RevertRequest, RevertStatus};
use addax_api::snapshot::{CONDITION_READY, Holder};
use addax_api::volume::{Adoption, CONDITION_RECOVERY_HOLD, Robustness, VolumeState};
use addax_api::volume_attachment::TicketType;
use addax_api::{
    BackingImage, FINALIZER, MIB, ObjectMeta, Replica, ReplicaSpec, ReplicaStatus, ResourceExt, Snapshot, SnapshotSpec,
    SnapshotStatus, Volume, VolumeAttachment, VolumeConfig, VolumeSpec, condition,
};
use addax_plan::description::spec_for_adoption;
use serde_json::{Value, json};

use super::api::{Api, Saved};
use super::oracle::{Expectation, Oracle, Promise, Reached};
use super::{BLOCK_BYTES, BLOCKS, Blocks, Cluster, NODE};
use crate::backups::taken;
use crate::injected::Bug;
use crate::observed::{is_deleted, name};

/// The replica of a volume, and its engine.
pub struct Disk {
    /// UUID of the volume.
    pub uuid: String,
    pub blocks: Blocks,
    /// The contents and the object of each snapshot, by UUID.
    pub snapshots: BTreeMap<String, (Blocks, Snapshot)>,
    /// The UUIDs of the snapshots that the disk has dropped.
    pub dropped: BTreeSet<String>,
    pub facts: VolumeFacts,
    pub engine: Engine,
    pub expected: Expectation,
    /// While this is set, the volume takes no snapshots, and reports this robustness.
    pub stuck: Option<Robustness>,
    /// The membership record, once the replica exists.
    config: Option<VolumeConfig>,
    description: Option<VolumeSpec>,
    recovery: Recovery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    Closed,
    WithoutHosts,
    WithHosts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recovery {
    Unneeded,
    Unnoticed,
    Held,
}

impl Disk {
    pub fn new(uuid: &str, promise: Promise) -> Self {
        Self {
            uuid: uuid.to_owned(),
            blocks: Blocks::default(),
            snapshots: BTreeMap::new(),
            dropped: BTreeSet::new(),
            facts: VolumeFacts::default(),
            engine: Engine::Closed,
            expected: Expectation::new(promise),
            stuck: None,
            config: None,
            description: None,
            recovery: Recovery::Unneeded,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.recovery == Recovery::Unneeded
    }

    /// Whether the manager and the agent would admit a host.
    pub fn is_usable(&self, volume: &Volume) -> bool {
        let is_reverting = volume.status.as_ref().is_none_or(|status| status.reverting().is_some());
        self.config.is_some()
            && self.is_idle()
            && !is_reverting
            && !volume.is_restoring()
            && !volume.is_being_erased()
            && self.facts.check_complete().is_ok()
    }

    /// Begins a new epoch.
    fn open(&mut self) {
        let config = self.config.as_mut().unwrap();
        config.epoch += 1;
        self.facts.opened(&config.lineage, config.epoch, &config.snapshots.head);
    }

    fn set_engine(&mut self, engine: Engine) {
        if engine != self.engine && engine != Engine::Closed {
            self.open();
        }
        if engine != self.engine && engine == Engine::WithHosts {
            if !Bug::ForgetHosts.is_enabled() {
                self.facts.admit_hosts().unwrap();
            }
            self.expected.admit_host(self.blocks);
        }
        self.engine = engine;
    }

    fn revert(&mut self, api: &Api, volume: &Volume, request: &RevertRequest) -> Result<(), String> {
        let restore = volume.status.as_ref().and_then(|status| status.restore.as_ref());
        let undone = restore.filter(|_| volume.is_restoring());
        if undone.is_some_and(|restore| restore.snapshot != request.snapshot) || self.engine == Engine::WithHosts {
            return Err("the volume is in use".to_owned());
        }
        let config = self.config.as_ref().unwrap();
        let binding = undone.map_or_else(|| config.bind_revert(&request.id), |restore| restore.binding());
        let snapshot = api.observed.snapshots.get(&request.snapshot).filter(|found| !is_deleted(*found));
        let snapshot = snapshot.and_then(taken).and_then(|status| self.snapshots.get(&status.uuid));
        let blocks = snapshot.ok_or("the snapshot does not exist")?.0;
        self.open();
        self.facts.begin_revert(&binding).map_err(|refusal| refusal.to_string())?;
        self.blocks = blocks;
        self.expected.is_torn = false;
        let config = self.config.as_mut().unwrap();
        config.snapshots.version += 1;
        config.snapshots.head = format!("head-{}", config.snapshots.version);
        self.open();
        Ok(())
    }

    /// Takes the snapshot, and returns the object with its status.
    fn take_snapshot(&mut self, api: &mut Api, mut snapshot: Snapshot, oracle: &mut Oracle) -> Snapshot {
        if self.engine == Engine::Closed {
            self.open();
        }
        let uuid = api.uuid();
        let config = self.config.as_mut().unwrap();
        config.snapshots.version += 1;
        config.snapshots.last.clone_from(&uuid);
        snapshot.finalizers_mut().push(FINALIZER.to_owned());
        snapshot.status = Some(SnapshotStatus {
            ready: true,
            uuid: uuid.clone(),
            created_at: Some(api.time()),
            tree_version: config.snapshots.version,
            epoch: config.epoch,
            size: (BLOCKS * BLOCK_BYTES) as i64,
            replicas: [(snapshot.spec.volume.clone(), Holder { reported: true, ..Holder::default() })].into(),
            ..SnapshotStatus::default()
        });
        oracle.record_snapshot(&uuid, self);
        self.snapshots.insert(uuid, (self.blocks, snapshot.clone()));
        snapshot
    }

    fn manage_snapshots(&mut self, api: &mut Api, volume: &str, oracle: &mut Oracle) {
        let objects: Vec<Snapshot> = api.observed.snapshots.of(volume).cloned().collect();
        for mut snapshot in objects {
            match taken(&snapshot).map(|status| status.uuid.clone()) {
                uuid if is_deleted(&snapshot) && snapshot.finalizers() == [FINALIZER] => {
                    self.snapshots.remove(&uuid.unwrap_or_default());
                    snapshot.finalizers_mut().clear();
                    api.put(snapshot);
                }
                _ if is_deleted(&snapshot) || self.stuck.is_some() => {}
                None if self.facts.check_complete().is_ok() && self.facts.check_loaded().is_ok() => {
                    let snapshot = self.take_snapshot(api, snapshot, oracle);
                    api.put(snapshot);
                }
                Some(uuid) if !self.snapshots.contains_key(&uuid) => {
                    let now = api.now;
                    let reason = if self.dropped.contains(&uuid) { "Dropped" } else { "Lost" };
                    api.edit(name(&snapshot), |lost: &mut Snapshot| {
                        let status = lost.status.get_or_insert_default();
                        status.ready = false;
                        status.replicas.clear();
                        condition::set(&mut status.conditions, CONDITION_READY, false, reason, "it is lost", now);
                    });
                }
                _ => {}
            }
        }
    }

    /// Creates the missing objects of the replica's snapshots.
    fn restore_snapshots(&self, api: &mut Api, volume: &str) {
        for (uuid, (_, stored)) in &self.snapshots {
            if api.observed.snapshots.of(volume).filter_map(taken).any(|status| status.uuid == *uuid) {
                continue;
            }
            let is_free = api.observed.snapshots.get(name(stored)).is_none();
            let metadata = ObjectMeta {
                name: Some(if is_free { stored.name_any() } else { format!("{volume}-{uuid:.8}") }),
                labels: stored.metadata.labels.clone(),
                finalizers: Some(vec![FINALIZER.to_owned()]),
                ..ObjectMeta::default()
            };
            let spec = SnapshotSpec { adopted_uuid: uuid.clone(), ..stored.spec.clone() };
            api.create(Snapshot { metadata, spec, status: stored.status.clone() });
        }
    }
}

impl Cluster {
    /// Reconciles every volume and image once.
    pub(super) fn manage(&mut self, oracle: &mut Oracle) {
        let volumes: Vec<String> = self.api.observed.volumes.iter().map(ResourceExt::name_any).collect();
        volumes.iter().for_each(|volume| self.manage_volume(volume, oracle));
        let imported =
            self.api.observed.backing_images.iter().filter(|image| image.stored().is_none()).find_map(|image| {
                let snapshot = self.api.observed.snapshots.get(&image.import_status()?.snapshot)?;
                let (blocks, _) = self.disks.get(&snapshot.spec.volume)?.snapshots.get(&taken(snapshot)?.uuid)?;
                Some((image.name_any(), *blocks))
            });
        if let Some((image, blocks)) = imported {
            self.complete_image(&image, blocks);
            oracle.reach(Reached::ImageRestored);
        }
    }

    /// Makes the image ready on the node. The image covers half of a volume.
    pub(super) fn complete_image(&mut self, image: &str, blocks: Blocks) {
        let uuid = self.api.uuid();
        let size = (BLOCKS / 2 * BLOCK_BYTES) as i64;
        self.images.insert(uuid.clone(), blocks);
        let spec = ReplicaSpec {
            volume_name: copy_volume_name(image),
            node_id: NODE.to_owned(),
            size: MIB,
            image_copy: Some(ImageCopy { snapshot: uuid.clone(), size, ..ImageCopy::default() }),
            ..ReplicaSpec::default()
        };
        let snapshots = Some([(uuid.clone(), SnapshotCopy { copied: true, ..SnapshotCopy::default() })].into());
        let status = Some(ReplicaStatus { snapshots, ..ReplicaStatus::default() });
        self.api.create(Replica { status, ..Replica::new(&copy_volume_name(image), spec) });
        self.api.edit(image, |image: &mut BackingImage| {
            let status = image.status.get_or_insert_default();
            status.state = ImageState::Ready;
            status.uuid = uuid;
            status.size = size;
        });
    }

    pub(super) fn manage_volume(&mut self, volume: &str, oracle: &mut Oracle) {
        let api = &mut self.api;
        let Some(old) = api.observed.volumes.get(volume).cloned() else { return };
        if old.is_being_erased() {
            return self.erase(volume);
        }
        // Only the staging volume of an image is created without a promise.
        let disk = self.disks.entry(volume.to_owned()).or_insert_with(|| Disk::new(old.uuid(), Promise::Nothing));
        let mut new = old.clone();
        new.metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
        let status = new.status.get_or_insert_default();
        let image = api.observed.backing_images.get(&old.spec.backing_image).and_then(BackingImage::stored);
        let image = image.map(|image| image.uuid.clone());
        if disk.config.is_none() && (image.is_some() || old.spec.backing_image.is_empty()) {
            disk.blocks = image.as_ref().map(|image| self.images[image]).unwrap_or_default();
            let in_sync = vec![volume.to_owned()];
            disk.config =
                Some(VolumeConfig { lineage: api.uuid(), in_sync, min_in_sync: 1, ..VolumeConfig::default() });
        }
        if disk.recovery == Recovery::Unnoticed {
            disk.recovery = Recovery::Held;
            condition::set(&mut status.conditions, CONDITION_RECOVERY_HOLD, true, "Restored", "on hold", api.now);
        } else if let Some(config) = &mut disk.config {
            config.size = old.spec.size;
            if disk.recovery == Recovery::Held {
                if status.config.as_ref() != Some(&*config) {
                    config.lineage = api.uuid();
                    config.epoch += 1;
                }
                condition::remove(&mut status.conditions, CONDITION_RECOVERY_HOLD);
                disk.recovery = Recovery::Unneeded;
                disk.restore_snapshots(api, volume);
            }
            if api.observed.attachments.get(volume).is_none() {
                api.create_json::<VolumeAttachment>(volume, json!({"spec": {"volume": volume}}));
            }
            if api.observed.replicas.get(volume).is_none() {
                let source = image.map(|snapshot| ReplicaSource { snapshot, ..ReplicaSource::default() });
                let spec = ReplicaSpec {
                    volume_name: volume.to_owned(),
                    node_id: NODE.to_owned(),
                    size: MIB,
                    sources: source.into_iter().collect(),
                    ..ReplicaSpec::default()
                };
                api.create(Replica::new(volume, spec));
            }
            let tickets = &api.observed.attachments.get(volume).unwrap().spec.tickets;
            let has_host = tickets.values().any(|ticket| ticket.type_.is_for_hosts());
            // Hosts wait until the manager has published the recovered record.
            let engine = if tickets.values().any(|ticket| ticket.type_ == TicketType::Restore) {
                Engine::WithoutHosts
            } else if has_host
                && disk.is_usable(&old)
                && old.facts().is_none_or(|facts| *facts == disk.facts.clone().summary())
            {
                oracle.check_contents(&old, disk);
                Engine::WithHosts
            } else if has_host && disk.engine == Engine::WithHosts {
                Engine::WithHosts
            } else {
                Engine::Closed
            };
            disk.set_engine(engine);
            let is_new = |request: &&RevertRequest| status.revert.as_ref().is_none_or(|last| last.id != request.id);
            if let Some(request) = old.spec.revert.as_ref().filter(is_new) {
                let result = disk.revert(api, &old, request);
                status.revert = Some(RevertStatus {
                    id: request.id.clone(),
                    phase: if result.is_ok() { RevertPhase::Reverted } else { RevertPhase::Rejected },
                    snapshot: request.snapshot.clone(),
                    message: result.err().unwrap_or_default(),
                    ended_at: Some(api.time()),
                    ..RevertStatus::default()
                });
            }
            disk.manage_snapshots(api, volume, oracle);
            let is_open = engine != Engine::Closed;
            status.state = if is_open { VolumeState::Attached } else { VolumeState::Detached };
            status.robustness = disk.stuck.unwrap_or(Robustness::Healthy);
            status.maintenance = engine == Engine::WithoutHosts;
            status.current_node_id = if is_open { NODE.to_owned() } else { String::new() };
            status.in_use = old.is_deletion_pending() || (has_host && !old.is_restoring());
            status.config.clone_from(&disk.config);
            status.facts = (disk.facts.epoch > 0).then(|| Box::new(disk.facts.clone().summary()));
            new.spec.node_id.clone_from(&status.current_node_id);
            disk.description = Some(spec_for_adoption(&new, old.spec.size));
        }
        if new != old {
            api.put(new);
        }
    }

    fn erase(&mut self, volume: &str) {
        self.disks.remove(volume);
        let api = &mut self.api;
        let snapshots: Vec<String> = api.observed.snapshots.of(volume).map(ResourceExt::name_any).collect();
        for snapshot in &snapshots {
            api.edit(snapshot, |snapshot: &mut Snapshot| snapshot.finalizers_mut().retain(|other| other != FINALIZER));
            api.delete::<Snapshot>(snapshot);
        }
        if snapshots.is_empty() {
            api.delete::<Replica>(volume);
            api.delete::<VolumeAttachment>(volume);
            api.edit(volume, |volume: &mut Volume| volume.finalizers_mut().clear());
        }
    }

    /// Replaces the API objects, and lets the operator follow the recovery guide: a Volume whose data is gone is removed,
    /// and a replica without a Volume is adopted. Ready images are kept. Returns the number of adopted volumes.
    pub(super) fn replace_objects(&mut self, mut objects: Saved) -> usize {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let identity = |object: &Value| [&object["kind"], &object["metadata"]["name"]].map(text);
        let mut images = self.api.save();
        images.retain(|object| object["status"]["state"] == "ready" || object["spec"]["imageCopy"].is_object());
        objects.retain(|object| images.iter().all(|image| identity(image) != identity(object)));
        let volumes = objects.iter().filter(|object| object["kind"] == "Volume");
        let volumes = volumes.map(|object| serde_json::from_value::<Volume>(object.clone()).unwrap());
        let has_data = |volume: &Volume| self.disks.get(name(volume)).is_some_and(|disk| disk.uuid == volume.uuid());
        let kept: Vec<String> = volumes.filter(has_data).map(|volume| volume.name_any()).collect();
        objects.retain(|object| match text(&object["kind"]).as_str() {
            "Volume" | "VolumeAttachment" | "Replica" => kept.contains(&text(&object["metadata"]["name"])),
            "Snapshot" => kept.contains(&text(&object["spec"]["volume"])),
            _ => true,
        });
        objects.append(&mut images);
        self.api.load(objects);
        self.disks.retain(|volume, disk| {
            kept.contains(volume) || (disk.description.is_some() && !volume.starts_with("import-"))
        });
        let mut adopted = 0;
        for (volume, disk) in &mut self.disks {
            if !kept.contains(volume) {
                let adoption = Some(Adoption { uuid: disk.uuid.clone(), lvol: None });
                self.api.create(Volume::new(volume, VolumeSpec { adoption, ..disk.description.clone().unwrap() }));
                adopted += 1;
            }
            disk.engine = Engine::Closed;
            disk.recovery = if disk.config.is_some() { Recovery::Unnoticed } else { Recovery::Unneeded };
            disk.expected.lose_status(self.api.observed.volumes.get(volume).unwrap());
        }
        self.restart();
        adopted
    }
}
