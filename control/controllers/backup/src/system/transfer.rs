//! The jobs of system backups and restores. Besides calling an agent, they read and create the kinds that the controller
//! does not watch. The embedded API server has no PersistentVolumes, claims or StorageClasses.
//!
//! *Invariants.* A restore only creates objects, and sets settings that have no value. It creates a PersistentVolume
//! only for a volume of the same system backup, and a claim only for such a PersistentVolume, so a document cannot
//! expose an existing volume. It creates a volume from a backup in another target only while that target is suspended, so
//! a document cannot expose other stores either. Repeating a restore after an interruption gives the same result.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use addax_api::backup_target::suspended_message;
use addax_api::restore::BackupReference;
use addax_api::system_restore::SystemRestoreState;
use addax_api::{
    BackupTarget, NAMESPACE, ObjectMeta, Resource, ResourceExt, Setting, SettingSpec, SystemRestore, Volume, condition,
    setting,
};
use addax_proto::backup_v1 as pb;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use pb::job::Task;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::Status;

use super::document::{Document, bound_to, check_limits, claim_of, handle};
use super::restore::CONDITION_CREATED;
use super::{LABEL_SYSTEM_BACKUP, STORED_UID, is_namesake};
use crate::history;
use crate::job::{Call, Outcome};
use crate::observed::name;
use crate::plan::{Key, signed};

/// Deadline of one request to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of objects per page of a list.
const PAGE: u32 = 500;
/// Maximum length of `status.skipped`.
const SKIPPED_MAX: usize = 100;
/// Maximum length of a message in the status, in characters. Messages quote names from the document.
const MESSAGE_MAX: usize = 512;
/// Maximum size of a restored object in bytes.
const OBJECT_BYTES_MAX: usize = 64 << 10;
/// The settings that a restore leaves to the administrator, because they can delete data, evict pods or stop repairs.
const WITHHELD_SETTINGS: [&str; 13] = [
    setting::CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT,
    setting::FAST_POD_FAILOVER,
    setting::NODE_DOWN_OUT_OF_SERVICE_TAINT,
    setting::NODE_DOWN_POD_DELETION_POLICY,
    setting::NODE_DOWN_WAIT_SECONDS,
    setting::NODE_DRAIN_POLICY,
    setting::NODE_DRAIN_TIMEOUT_SECONDS,
    setting::NODE_LEASE_DURATION_SECONDS,
    setting::NODE_LEASE_RENEW_SECONDS,
    setting::ORPHAN_AUTO_DELETION,
    setting::ORPHAN_AUTO_DELETION_GRACE_SECONDS,
    setting::TRASH_RETENTION_SECONDS,
    setting::VERIFY_INTERVAL_DAYS,
];

/// Runs a job of the key. The tasks that do not transfer a document go straight to the agent.
pub async fn run(call: &Call, key: &Key, task: Task, progress: impl Fn(pb::JobUpdate)) -> Result<Outcome, Status> {
    match &task {
        Task::Delete(_) => require_installed::<addax_api::Backup>(&call.client).await?,
        Task::DeleteImageBackup(_) => require_installed::<addax_api::BackupBackingImage>(&call.client).await?,
        Task::DeleteSystemBackup(_) => require_installed::<addax_api::SystemBackup>(&call.client).await?,
        _ => {}
    }
    match (key, task) {
        (_, Task::PutSystemBackup(info)) => upload(call, info).await,
        (Key::SystemRestore(restore), Task::GetSystemBackup(stored)) => restore_objects(call, restore, stored).await,
        (Key::SystemBackup(backup), Task::DeleteSystemBackup(stored)) => delete(call, backup, stored).await,
        (_, task) => call.run(task, progress).await,
    }
}

/// Fails while the namespace or the kind's CRD is being deleted, so that the stored data is kept.
async fn require_installed<K: Resource<DynamicType = ()>>(client: &Client) -> Result<(), Status> {
    let checked = addax_reconcile::require_installed(client, NAMESPACE, &ApiResource::erase::<K>(&())).await;
    checked.map_err(|error| Status::unavailable(error.to_string()))
}

/// Whether the stored document is another one than the SystemBackup stands for, or the object is gone.
async fn is_replaced(call: &Call, backup: &str, stored: &pb::SystemBackupInfo) -> Result<bool, Status> {
    let api = Api::<addax_api::SystemBackup>::namespaced(call.client.clone(), NAMESPACE);
    Ok(require("read the system backup", api.get(backup)).await?.is_none_or(|object| is_namesake(&object, stored)))
}

/// Deletes the stored document of a SystemBackup, unless a namesake has replaced it.
async fn delete(call: &Call, backup: &str, stored: String) -> Result<Outcome, Status> {
    match download(call, stored.clone()).await {
        Ok(found) if is_replaced(call, backup, &found).await? => Ok(Outcome::default()),
        Err(status) if ![tonic::Code::NotFound, tonic::Code::DataLoss].contains(&status.code()) => Err(status),
        _ => call.run(Task::DeleteSystemBackup(stored), drop).await,
    }
}

/// Sends a request. The inner error is a rejection that repeating the request would not change.
async fn request<T>(
    what: &str,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<Result<T, Box<kube::core::Status>>, Status> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(answer)) => Ok(Ok(answer)),
        Ok(Err(kube::Error::Api(status))) if [400, 403, 404, 409, 422].contains(&status.code) => Ok(Err(status)),
        Ok(Err(error)) => Err(Status::unavailable(format!("cannot {what}: {error}"))),
        Err(_) => Err(Status::unavailable(format!("cannot {what}: the API server did not respond"))),
    }
}

/// Sends a request that must succeed. Returns `None` if the object or its kind does not exist.
async fn require<T>(what: &str, sent: impl Future<Output = kube::Result<T>>) -> Result<Option<T>, Status> {
    match request(what, sent).await? {
        Err(status) if status.code != 404 => Err(Status::unavailable(format!("cannot {what}: {}", status.message))),
        answer => Ok(answer.ok()),
    }
}

async fn list<K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug>(
    api: Api<K>,
    keep: fn(&K) -> bool,
) -> Result<Vec<K>, Status> {
    let what = format!("list {}", K::plural(&()));
    let mut params = ListParams::default().limit(PAGE);
    let mut all = Vec::new();
    while let Some(page) = require(&what, api.list(&params)).await? {
        all.extend(page.items.into_iter().filter(keep));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            break;
        }
    }
    Ok(all)
}

async fn download(call: &Call, stored: String) -> Result<pb::SystemBackupInfo, Status> {
    let (mut update, _) = call.run(Task::GetSystemBackup(stored), drop).await?;
    update.system_backups.pop().ok_or_else(|| Status::unavailable("the agent returned no system backup"))
}

/// Adds the remaining kinds to the document, stores it, and reads it back.
async fn upload(call: &Call, mut info: pb::SystemBackupInfo) -> Result<Outcome, Status> {
    let client = &call.client;
    let mut document = Document::parse(&info.document).map_err(Status::invalid_argument)?;
    let settings = list(Api::<Setting>::namespaced(client.clone(), NAMESPACE), |_| true).await?;
    document.settings = settings.into_iter().map(|setting| (setting.name_any(), setting.spec.value)).collect();
    document.storage_classes = list(Api::<StorageClass>::all(client.clone()), |_| true).await?;
    document.persistent_volumes =
        list(Api::<PersistentVolume>::all(client.clone()), |found| handle(found).is_some()).await?;
    for (namespace, claim) in document.persistent_volumes.iter().filter_map(claim_of) {
        let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace);
        document
            .persistent_volume_claims
            .extend(require(&format!("read claim {namespace}/{claim}"), api.get(claim)).await?);
    }
    info.document = document.sanitized().to_bytes();
    check_limits(&info.document).map_err(Status::invalid_argument)?;
    let name = info.name.clone();
    let writer = info.labels.get(STORED_UID).cloned();
    call.run(Task::PutSystemBackup(info), drop).await?;
    let stored = pb::SystemBackupInfo { document: Vec::new(), ..download(call, name.clone()).await? };
    if stored.labels.get(STORED_UID) != writer.as_ref() {
        return Err(Status::invalid_argument(format!(
            "the store already has another system backup named {name}; choose another name"
        )));
    }
    Ok((pb::JobUpdate { finished: true, system_backups: vec![stored], ..Default::default() }, Default::default()))
}

/// Creates the objects of a system backup, and moves the SystemRestore to the state `Restoring`.
async fn restore_objects(call: &Call, restore: &str, stored: String) -> Result<Outcome, Status> {
    let api = Api::<SystemRestore>::namespaced(call.client.clone(), NAMESPACE);
    let Some(object) = require("read the system restore", api.get(restore)).await? else {
        return Ok(Outcome::default());
    };
    let stored = download(call, stored).await?;
    if is_replaced(call, &object.spec.system_backup, &stored).await? {
        return Err(Status::not_found(format!(
            "system backup {} was deleted, and another one has its name; run `addax backup-target sync`, and choose again",
            object.spec.system_backup
        )));
    }
    let document = Document::parse(&stored.document).map_err(|why| Status::invalid_argument(shorten(why)))?;
    let mut document = document.for_cluster(call.target.as_ref().map_or("", name), &object.spec.system_backup);
    let (_, listed) = call.run(Task::List(pb::ListTask::default()), drop).await?;
    let mut creator = Creator { client: &call.client, failures: Vec::new(), notes: Vec::new(), review: Vec::new() };
    for volume in &mut document.volumes {
        let from = volume.spec.from_backup.as_ref().filter(|from| from.backup_target == document.backup_target);
        let Some(from) = from else { continue };
        volume.spec.instant_restore = object.spec.instant_restore && volume.spec.standby.is_none();
        let stored = listed.get(&from.volume);
        if let Some(error) = stored.map(|stored| &stored.error).filter(|error| !error.is_empty()) {
            creator.notes.push(format!("Volume {}: its backups cannot be listed: {error}", name(volume)));
        } else {
            creator.notes.extend(stored.and_then(|stored| choose_backup(volume, stored)));
        }
    }
    let volumes = creator.create_all(&document).await?;

    let Creator { failures, notes, review, .. } = creator;
    let latest = require("read the system restore", api.get(restore)).await?;
    let Some(latest) = latest.filter(|latest| latest.uid() == object.uid()) else { return Ok(Outcome::default()) };
    let mut status = latest.status.unwrap_or_default();
    let (reason, message) = match failures.first() {
        Some(first) => ("ObjectsFailed", format!("{} objects were not restored; the first is {first}", failures.len())),
        None => ("Created", String::new()),
    };
    condition::set(
        &mut status.conditions,
        CONDITION_CREATED,
        failures.is_empty(),
        reason,
        &shorten(message),
        Timestamp::now(),
    );
    status.state = SystemRestoreState::Restoring;
    status.volumes = u32::try_from(volumes).unwrap_or(u32::MAX);
    status.owner_id.clone_from(&call.node);
    status.skipped = failures.into_iter().chain(notes).take(SKIPPED_MAX).map(shorten).collect();
    status.review = review.into_iter().take(SKIPPED_MAX).map(shorten).collect();
    let patch =
        Patch::Merge(json!({"metadata": {"resourceVersion": latest.metadata.resource_version}, "status": status}));
    require("update the system restore", api.patch_status(restore, &PatchParams::default(), &patch)).await?;
    Ok(Outcome::default())
}

/// Replaces the volume's backup with the newest stored one of the same volume if it has been deleted. Returns a note in
/// that case.
pub fn choose_backup(volume: &mut Volume, stored: &pb::VolumeInfo) -> Option<String> {
    let from: &mut BackupReference = volume.spec.from_backup.as_mut().filter(|from| !from.backup.is_empty())?;
    let is_wanted = |backup: &pb::BackupInfo| from.id.is_empty() || !backup.complete || backup.id == from.id;
    if stored.backups.iter().any(|backup| backup.name == from.backup && is_wanted(backup)) {
        return None;
    }
    let backups = history::of_listing(stored);
    let entry = if from.volume_uid.is_empty() { backups.newest() } else { backups.newest_of(&from.volume_uid) }?;
    let newest = entry.backup;
    from.id.clone_from(&entry.identity.id);
    let deleted = std::mem::replace(&mut from.backup, newest.name.clone());
    volume.spec.size = volume.spec.size.max(signed(newest.volume_size_bytes));
    Some(format!(
        "Backup {deleted}: it is not in the store, so volume {} is restored from {}",
        name(volume),
        newest.name
    ))
}

fn shorten(message: String) -> String {
    message.chars().take(MESSAGE_MAX).collect()
}

/// The Secrets that the kubelet and the CSI sidecars read for a PersistentVolume, as `namespace/name`.
fn secrets_of(volume: &PersistentVolume) -> impl Iterator<Item = String> {
    let csi = volume.spec.iter().filter_map(|spec| spec.csi.as_ref());
    let references = csi.flat_map(|csi| {
        [
            &csi.controller_expand_secret_ref,
            &csi.controller_publish_secret_ref,
            &csi.node_expand_secret_ref,
            &csi.node_publish_secret_ref,
            &csi.node_stage_secret_ref,
        ]
    });
    references.flatten().map(|secret| {
        format!("{}/{}", secret.namespace.as_deref().unwrap_or_default(), secret.name.as_deref().unwrap_or_default())
    })
}

struct Creator<'a> {
    client: &'a Client,
    /// The objects that could not be created.
    failures: Vec<String>,
    /// The objects that were left alone or changed.
    notes: Vec<String>,
    /// The items that an administrator should review.
    review: Vec<String>,
}

impl Creator<'_> {
    /// Creates the objects. Returns the number of volumes that belong to this system backup.
    async fn create_all(&mut self, document: &Document) -> Result<usize, Status> {
        let mut suspended = Vec::new();
        for job in &document.recurring_jobs {
            if self.create(NAMESPACE, job, "/spec").await? {
                suspended.push(name(job));
            }
        }
        self.review.extend((!suspended.is_empty()).then(|| {
            format!(
                "the restored recurring jobs are suspended; check each with `addax recurring-job show NAME`, and then \
                 run `addax recurring-job resume NAME`: {}",
                super::some_of(&suspended)
            )
        }));
        for target in &document.backup_targets {
            if self.create(NAMESPACE, target, "/spec").await? {
                self.review.push(suspended_message(name(target)));
            }
        }
        for (setting, value) in &document.settings {
            self.set(setting, value).await?;
        }
        for image in &document.backing_images {
            self.create(NAMESPACE, image, "/spec/checksum").await?;
        }
        let label = format!("/metadata/labels/{}", LABEL_SYSTEM_BACKUP.replace('/', "~1"));
        let mut volumes = BTreeSet::new();
        let mut persistent = BTreeSet::new();
        for volume in &document.volumes {
            if volume.spec.from_backup.is_none() {
                self.failures
                    .push(format!("Volume {}: it had no backup when the system backup was made", name(volume)));
            } else if self.may_read_source(document, volume).await? && self.create(NAMESPACE, volume, &label).await? {
                volumes.insert(name(volume));
            }
        }
        for class in &document.storage_classes {
            let names_secret = class.parameters.iter().flatten().any(|(key, _)| key.ends_with("-secret-name"));
            if self.create("", class, "/parameters").await? && names_secret {
                self.review.push(format!("StorageClass {} names Secrets; check them before you use it", name(class)));
            }
        }
        let mut secrets = BTreeSet::new();
        for volume in &document.persistent_volumes {
            if handle(volume).is_some_and(|handle| volumes.contains(handle))
                && self.create("", volume, "/spec/csi").await?
            {
                persistent.insert(name(volume));
                secrets.extend(secrets_of(volume));
            }
        }
        self.review.extend(secrets.iter().map(|secret| {
            format!("a restored PersistentVolume names Secret {secret}; check it before you start the volume's pods")
        }));
        for claim in &document.persistent_volume_claims {
            if bound_to(claim).is_some_and(|volume| persistent.contains(volume)) {
                let metadata = ObjectMeta { name: claim.namespace(), ..ObjectMeta::default() };
                let namespace = claim.namespace().unwrap_or_default();
                if self.create("", &Namespace { metadata, ..Namespace::default() }, "/kind").await? {
                    // A workload whose claim is bound to another volume would run without the restored data.
                    let notes = self.notes.len();
                    self.create(&namespace, claim, "/spec/volumeName").await?;
                    self.failures.extend(self.notes.drain(notes..));
                }
            }
        }
        Ok(volumes.len())
    }

    /// Whether the volume may be created. A backup in another target is read only after the administrator has resumed
    /// that target, because the writer of the document chooses the hosts of the volume.
    async fn may_read_source(&mut self, document: &Document, volume: &Volume) -> Result<bool, Status> {
        let from = volume.spec.from_backup.as_ref().filter(|from| from.backup_target != document.backup_target);
        let Some(from) = from else { return Ok(true) };
        let target = &from.backup_target;
        let is_legal = |text: &str| addax_api::name::validate_label("name", text, addax_api::name::MAX_LABEL).is_ok();
        if is_legal(name(volume)) && is_legal(target) {
            let targets = Api::<BackupTarget>::namespaced(self.client.clone(), NAMESPACE);
            let volumes = Api::<Volume>::namespaced(self.client.clone(), NAMESPACE);
            if require("read a backup target", targets.get(target)).await?.is_some_and(|found| found.spec.suspend) {
                let stored = &from.volume;
                self.review
                    .push(format!("volume {} will read volume {stored} in backup target {target}", name(volume)));
                return Ok(true);
            }
            if require("read a volume", volumes.get(name(volume))).await?.is_some() {
                return Ok(true);
            }
        }
        self.failures.push(format!(
            "Volume {}: its backup is in another backup target, {target}, which must exist and be suspended; run `addax \
             backup-target suspend {target}`, repeat the restore, check the volume, and resume the target",
            name(volume)
        ));
        Ok(false)
    }

    /// Sets a setting, unless it has a value or is withheld.
    async fn set(&mut self, name: &str, value: &str) -> Result<(), Status> {
        if setting::find(name).is_none() || setting::validate(name, value).is_err() {
            if self.notes.len() < SKIPPED_MAX {
                self.notes.push(format!("Setting {name}: this release does not accept it"));
            }
            return Ok(());
        }
        let api = Api::<Setting>::namespaced(self.client.clone(), NAMESPACE);
        let what = format!("restore setting {name}");
        let old = require(&what, api.get(name)).await?;
        if old.as_ref().is_none_or(|old| old.spec.value.is_empty()) {
            if WITHHELD_SETTINGS.contains(&name) {
                let command = format!("addax setting set {name} {}", addax_api::shell::quote(value));
                self.review.push(format!("setting {name} was not restored; to apply it, run `{command}`"));
                return Ok(());
            }
            self.review.push(format!("setting {name} was set to {value}"));
        }
        match old {
            None => {
                self.create(NAMESPACE, &Setting::new(name, SettingSpec { value: value.to_owned() }), "/spec").await?;
            }
            Some(old) if old.spec.value.is_empty() => {
                let patch = json!({"metadata": {"resourceVersion": old.resource_version()}, "spec": {"value": value}});
                require(&what, api.patch(name, &PatchParams::default(), &Patch::Merge(patch))).await?;
            }
            Some(old) if old.spec.value == value => {}
            Some(old) => {
                self.notes.push(format!("Setting {name}: it keeps the value {} instead of {value}", old.spec.value))
            }
        }
        Ok(())
    }

    /// Creates an object. Returns whether it was created, or exists with the same value at the JSON pointer `identity`.
    async fn create<K: Resource<DynamicType = ()> + Serialize>(
        &mut self,
        namespace: &str,
        object: &K,
        identity: &str,
    ) -> Result<bool, Status> {
        self.create_json(namespace, ApiResource::erase::<K>(&()), name(object), json!(object), identity).await
    }

    async fn create_json(
        &mut self,
        namespace: &str,
        resource: ApiResource,
        name: &str,
        body: Value,
        identity: &str,
    ) -> Result<bool, Status> {
        let (api, title) = match namespace {
            "" => (Api::<DynamicObject>::all_with(self.client.clone(), &resource), format!("{} {name}", resource.kind)),
            NAMESPACE => {
                (Api::namespaced_with(self.client.clone(), namespace, &resource), format!("{} {name}", resource.kind))
            }
            _ => (
                Api::namespaced_with(self.client.clone(), namespace, &resource),
                format!("{} {namespace}/{name}", resource.kind),
            ),
        };
        // Names become part of a URL.
        let is_legal =
            |text: &str| !text.starts_with('.') && text.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        let parsed = serde_json::from_value::<DynamicObject>(body.clone()).ok();
        let Some(object) = parsed.filter(|_| !name.is_empty() && is_legal(name) && is_legal(namespace)) else {
            self.failures.push(format!("{}: its name is not valid", title.escape_debug()));
            return Ok(false);
        };
        if body.to_string().len() > OBJECT_BYTES_MAX {
            self.failures.push(format!("{title}: it has more than {OBJECT_BYTES_MAX} bytes"));
            return Ok(false);
        }
        let what = format!("create {title}");
        if let Some(existing) = require(&what, api.get(name)).await? {
            if existing.data["status"]["phase"] == "Released" {
                self.review.push(format!(
                    "{title} still belongs to a deleted claim; to bind the restored one, run `kubectl patch pv {name} \
                     -p '{{\"spec\":{{\"claimRef\":{{\"uid\":null}}}}}}'`"
                ));
            }
            let is_same = json!(existing).pointer(identity) == body.pointer(identity);
            self.notes.extend((!is_same).then(|| format!("{title}: it already exists, and is not replaced")));
            return Ok(is_same);
        }
        match request(&what, api.create(&PostParams::default(), &object)).await? {
            Ok(_) => return Ok(true),
            Err(status) if status.code == 409 => {
                return Err(Status::aborted(format!("cannot {what}: {}", status.message)));
            }
            Err(status) if status.code == 404 && namespace != NAMESPACE => {
                self.notes.push(format!("{title}: this cluster does not have the kind"));
            }
            Err(status) => self.failures.push(format!("{title}: {}", status.message)),
        }
        Ok(false)
    }
}
