//! The JSON document of a system backup, and the objects that a system restore creates from it.
//!
//! *Invariants.* A document holds no Secret, no credentials in URLs, no status, and nothing that refers to the nodes of its cluster. It is
//! untrusted when it is read: every object is sanitized again, and only the Kubernetes objects of the Addax CSI driver
//! are accepted. Its size and the number of its objects are bounded, and its targets and jobs start suspended.

use std::collections::BTreeMap;

use addax_api::backup_target::DEFAULT_IMPORT_LIMIT;
use addax_api::kubernetes::CSI_DRIVER;
use addax_api::restore::{BackupReference, Standby};
use addax_api::setting::{DEFAULT_ENGINE_IMAGE, RECOVERY_GENERATION};
use addax_api::{
    BackingImage, BackingImageSpec, BackupTarget, BackupTargetSpec, ObjectMeta, RecurringJob, RecurringJobSpec,
    SystemBackup, Volume, VolumeSpec,
};
use addax_plan::backup_health::is_in_system_backups;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{LABEL_SYSTEM_BACKUP, backup_for};
use crate::image_backups::{backup_of, restored_spec};
use crate::observed::{Observed, is_deleted, name};

/// Version of the format. A release rejects a document with a higher version.
const FORMAT: u32 = 1;
/// Domains of the annotations that record the state of controllers.
const STATE_DOMAINS: [&str; 2] = ["addax.io", "kubernetes.io"];
/// Annotations of these domains that are still needed: to recognize a repeated CSI request, to delete a volume, and to name
/// the claim in the backups of a retained volume.
const KEPT_ANNOTATIONS: [&str; 3] =
    ["addax.io/csi-origin", "pv.kubernetes.io/provisioned-by", addax_api::claim::ANNOTATION_LAST_CLAIM];
/// Maximum size of a document in bytes.
const BYTES_MAX: usize = 32 << 20;
/// Maximum number of JSON values. A parsed value can take hundreds of times its length in memory.
const VALUES_MAX: usize = 2 << 20;
/// Maximum number of volumes, of PersistentVolumes and of PersistentVolumeClaims.
const VOLUMES_MAX: usize = 10_000;
/// Maximum number of objects of each other kind.
const OTHERS_MAX: usize = 1000;

/// The contents of a system backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Document {
    /// See [`FORMAT`].
    pub format: u32,
    /// Name that the target which holds the document had in the original cluster.
    pub backup_target: String,
    /// The settings that have a value.
    pub settings: BTreeMap<String, String>,
    /// The backup targets.
    pub backup_targets: Vec<BackupTarget>,
    /// The recurring jobs.
    pub recurring_jobs: Vec<RecurringJob>,
    /// The backing images. The source of each is its backup in the same target.
    pub backing_images: Vec<BackingImage>,
    /// The volumes. `spec.fromBackup` names the backup of each, and is absent if there was none.
    pub volumes: Vec<Volume>,
    /// The StorageClasses of the driver.
    pub storage_classes: Vec<StorageClass>,
    /// The PersistentVolumes of the volumes.
    pub persistent_volumes: Vec<PersistentVolume>,
    /// The claims of the PersistentVolumes.
    pub persistent_volume_claims: Vec<PersistentVolumeClaim>,
}

/// The volumes that belong in a system backup.
pub fn volumes(observed: &Observed) -> impl Iterator<Item = &Volume> {
    observed.volumes.iter().filter(|volume| is_in_system_backups(volume))
}

/// The backing images that belong in a system backup.
pub fn images(observed: &Observed) -> impl Iterator<Item = &BackingImage> {
    observed.backing_images.iter().filter(|image| !is_deleted(*image) && image.stored().is_some())
}

/// The backup that a volume still waits for: that of a standby volume, or of an unfinished first restore. The
/// source of a loading volume does not count, because it lacks the writes of hosts.
fn awaited(volume: &Volume) -> Option<&BackupReference> {
    let restore = volume.status.as_ref().and_then(|status| status.restore.as_ref());
    volume
        .spec
        .from_backup
        .as_ref()
        .filter(|_| !volume.is_loading() && !restore.is_some_and(|restore| restore.initialized))
}

/// The backup from which a system restore would restore the volume.
pub fn source(observed: &Observed, system: &SystemBackup, volume: &Volume) -> Option<BackupReference> {
    let newest =
        || backup_for(observed, system, name(volume), volume.uuid(), Timestamp::MAX).map(addax_api::Backup::reference);
    awaited(volume).cloned().or_else(newest)
}

impl Document {
    /// Returns a document with the objects that the controller watches.
    pub fn of(observed: &Observed, system: &SystemBackup) -> Self {
        let with_source = |volume: &Volume| {
            let mut copy = volume.clone();
            copy.spec.from_backup = source(observed, system, volume);
            copy.spec.standby = volume.spec.standby.filter(|_| awaited(volume).is_some());
            copy.spec.standby_source.take_if(|_| awaited(volume).is_none());
            copy
        };
        let from_backup = |image: &BackingImage| {
            let target = &system.spec.backup_target;
            let stored = backup_of(observed, target, image)?;
            let BackingImageSpec { source, checksum, .. } =
                restored_spec(target, &stored.stored_name, &stored.checksum);
            Some(BackingImage { spec: BackingImageSpec { source, checksum, ..image.spec.clone() }, ..image.clone() })
        };
        let document = Self {
            format: FORMAT,
            backup_target: system.spec.backup_target.clone(),
            backup_targets: observed.targets.iter().filter(|target| !is_deleted(*target)).cloned().collect(),
            recurring_jobs: observed.recurring_jobs.iter().filter(|job| !is_deleted(*job)).cloned().collect(),
            backing_images: images(observed).filter_map(from_backup).collect(),
            volumes: volumes(observed).map(with_source).collect(),
            ..Self::default()
        };
        document.sanitized()
    }

    /// Reads and sanitizes a document. The error says why the document cannot be used.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let corrupt = |error| format!("the document of the system backup is corrupt: {error}");
        let Header { format } = serde_json::from_slice(bytes).map_err(corrupt)?;
        if format != FORMAT {
            return Err(format!(
                "the system backup has format {format}, and this release reads only format {FORMAT}; upgrade Addax"
            ));
        }
        check_limits(bytes)?;
        serde_json::from_slice(bytes).map(Self::sanitized).map_err(corrupt)
    }

    /// Returns the document as JSON, with its URLs redacted. StorageClasses and annotations can hold those of images.
    pub fn to_bytes(&self) -> Vec<u8> {
        // The API types are plain structs with string keys, so they always serialize.
        let mut value = serde_json::to_value(self).unwrap_or_default();
        addax_api::redact::json(&mut value);
        value.to_string().into_bytes()
    }

    /// Removes everything that must not be carried to another cluster.
    pub fn sanitized(mut self) -> Self {
        self.settings.retain(|name, value| {
            !value.is_empty() && ![RECOVERY_GENERATION, DEFAULT_ENGINE_IMAGE].contains(&name.as_str())
        });
        for target in &mut self.backup_targets {
            let spec = BackupTargetSpec { sync: String::new(), initialize: None, ..target.spec.clone() };
            *target = BackupTarget { metadata: portable(&target.metadata), spec, status: None };
        }
        for job in &mut self.recurring_jobs {
            let spec = RecurringJobSpec { run_now: String::new(), ..job.spec.clone() };
            *job = RecurringJob { metadata: portable(&job.metadata), spec, status: None };
        }
        // A staging volume would pass its contents off as those of a backing image.
        self.volumes.retain(|volume| crate::import::image_of(volume).is_none());
        for volume in &mut self.volumes {
            *volume = Volume { metadata: portable(&volume.metadata), spec: portable_spec(&volume.spec), status: None };
        }
        // Any other source would let a document download a URL or copy an existing volume.
        self.backing_images.retain(|image| image.spec.source.backup.is_some());
        for image in &mut self.backing_images {
            image.metadata = portable(&image.metadata);
            image.status = None;
        }
        self.storage_classes.retain(|class| class.provisioner == CSI_DRIVER);
        for class in &mut self.storage_classes {
            class.metadata = portable(&class.metadata);
            class.allowed_topologies = None;
        }
        let volumes: std::collections::BTreeSet<&str> = self.volumes.iter().map(name).collect();
        self.persistent_volumes.retain(|found| handle(found).is_some_and(|volume| volumes.contains(volume)));
        self.persistent_volumes.iter_mut().for_each(unbind);
        let claims: BTreeMap<&str, _> =
            self.persistent_volumes.iter().map(|found| (name(found), claim_of(found))).collect();
        self.persistent_volume_claims.retain(|claim| {
            let expected = bound_to(claim).and_then(|volume| *claims.get(volume)?);
            expected.is_some() && expected == claim.metadata.namespace.as_deref().zip(claim.metadata.name.as_deref())
        });
        for claim in &mut self.persistent_volume_claims {
            claim.metadata = ObjectMeta { namespace: claim.metadata.namespace.take(), ..portable(&claim.metadata) };
            claim.status = None;
            let spec = claim.spec.get_or_insert_default();
            spec.data_source = None;
            spec.data_source_ref = None;
            spec.selector = None;
        }
        self
    }

    /// Adapts the document to a cluster in which its target is named `target`, and labels the volumes with the name of
    /// the system backup. Other targets become read-only, so that a document cannot send data to another store. They and
    /// the recurring jobs are suspended, so that a document can neither use a Secret nor act on existing volumes.
    pub fn for_cluster(mut self, target: &str, system_backup: &str) -> Self {
        let original = std::mem::replace(&mut self.backup_target, target.to_owned());
        self.backup_targets.retain(|other| name(other) != original);
        // Another target of the document may have had the name that this cluster uses for the document's store.
        let renamed = |old: &str| match old {
            _ if old == original => target.to_owned(),
            _ if old == target => crate::plan::hashed_name(old, &[old, original.as_str()]),
            _ => old.to_owned(),
        };
        for other in &mut self.backup_targets {
            other.metadata.name = other.metadata.name.as_deref().map(renamed);
            other.spec.read_only = true;
            other.spec.suspend = true;
            other.spec.import_limit = other.spec.import_limit.min(DEFAULT_IMPORT_LIMIT);
        }
        for from in self.backing_images.iter_mut().filter_map(|image| image.spec.source.backup.as_mut()) {
            target.clone_into(&mut from.backup_target);
        }
        for job in &mut self.recurring_jobs {
            job.spec.suspend = true;
            if job.spec.task.is_backup() {
                job.spec.backup_target = renamed(crate::recurring::target_of(job));
            }
        }
        for volume in &mut self.volumes {
            let labels = volume.metadata.labels.get_or_insert_default();
            labels.insert(LABEL_SYSTEM_BACKUP.to_owned(), system_backup.to_owned());
            if let Some(from) = volume.spec.from_backup.as_mut() {
                from.backup_target = renamed(&from.backup_target);
            }
        }
        self
    }
}

/// Checks the size of a document and the numbers of its objects, without building the objects.
pub(crate) fn check_limits(bytes: &[u8]) -> Result<(), String> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct Lists {
        backup_targets: Vec<IgnoredAny>,
        recurring_jobs: Vec<IgnoredAny>,
        backing_images: Vec<IgnoredAny>,
        storage_classes: Vec<IgnoredAny>,
        volumes: Vec<IgnoredAny>,
        persistent_volumes: Vec<IgnoredAny>,
        persistent_volume_claims: Vec<IgnoredAny>,
    }
    let check = |what: &str, count: usize, limit: usize| match count <= limit {
        true => Ok(()),
        false => Err(format!("the system backup has {count} {what}, and the limit is {limit}")),
    };
    check("bytes", bytes.len(), BYTES_MAX)?;
    check("values", bytes.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count(), VALUES_MAX)?;
    // The caller reports a syntax error when it parses the objects.
    let lists: Lists = serde_json::from_slice(bytes).unwrap_or_default();
    check("backup targets", lists.backup_targets.len(), OTHERS_MAX)?;
    check("recurring jobs", lists.recurring_jobs.len(), OTHERS_MAX)?;
    check("backing images", lists.backing_images.len(), OTHERS_MAX)?;
    check("StorageClasses", lists.storage_classes.len(), OTHERS_MAX)?;
    check("volumes", lists.volumes.len(), VOLUMES_MAX)?;
    check("PersistentVolumes", lists.persistent_volumes.len(), VOLUMES_MAX)?;
    check("PersistentVolumeClaims", lists.persistent_volume_claims.len(), VOLUMES_MAX)
}

/// Name of the Addax volume behind a PersistentVolume.
pub fn handle(volume: &PersistentVolume) -> Option<&str> {
    let csi = volume.spec.as_ref()?.csi.as_ref().filter(|csi| csi.driver == CSI_DRIVER)?;
    Some(&csi.volume_handle)
}

/// Namespace and name of the claim for which a PersistentVolume is reserved.
pub fn claim_of(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    claim.namespace.as_deref().zip(claim.name.as_deref())
}

/// Name of a claim's PersistentVolume.
pub fn bound_to(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref()
}

/// Keeps a PersistentVolume reserved for the name of its claim, so that the restored claim binds to it. Only the fields
/// of a CSI volume are kept.
fn unbind(volume: &mut PersistentVolume) {
    let claim_ref = claim_of(volume).map(|(namespace, name)| ObjectReference {
        namespace: Some(namespace.to_owned()),
        name: Some(name.to_owned()),
        ..ObjectReference::default()
    });
    let old = volume.spec.take().unwrap_or_default();
    let spec = k8s_openapi::api::core::v1::PersistentVolumeSpec {
        claim_ref,
        access_modes: old.access_modes,
        capacity: old.capacity,
        csi: old.csi,
        mount_options: old.mount_options,
        persistent_volume_reclaim_policy: old.persistent_volume_reclaim_policy,
        storage_class_name: old.storage_class_name,
        volume_attributes_class_name: old.volume_attributes_class_name,
        volume_mode: old.volume_mode,
        ..Default::default()
    };
    *volume = PersistentVolume { metadata: portable(&volume.metadata), spec: Some(spec), status: None };
}

/// The name, the labels, and the annotations that users have set.
fn portable(metadata: &ObjectMeta) -> ObjectMeta {
    let mut portable = ObjectMeta {
        name: metadata.name.clone(),
        labels: metadata.labels.clone(),
        annotations: metadata.annotations.clone(),
        ..ObjectMeta::default()
    };
    let is_state = |key: &str| {
        key.split_once('/').is_some_and(|(domain, _)| STATE_DOMAINS.iter().any(|end| domain.ends_with(end)))
    };
    portable
        .annotations
        .iter_mut()
        .for_each(|all| all.retain(|key, _| !is_state(key) || KEPT_ANNOTATIONS.contains(&key.as_str())));
    portable.labels.iter_mut().for_each(|labels| drop(labels.remove(LABEL_SYSTEM_BACKUP)));
    portable
}

fn portable_spec(spec: &VolumeSpec) -> VolumeSpec {
    VolumeSpec {
        standby: spec.standby.map(|_| Standby::Follow),
        source: None,
        instant_restore: false,
        // An import would let a document read the files of a node, or connect to any address.
        import_from: None,
        abandon_source: String::new(),
        force_abandon: false,
        adoption: None,
        restore: None,
        node_id: String::new(),
        engine_image: String::new(),
        recovery: None,
        revert: None,
        verify: None,
        trim: String::new(),
        initial_node: String::new(),
        ..spec.clone()
    }
}
