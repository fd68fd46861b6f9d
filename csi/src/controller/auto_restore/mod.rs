//! Automatic restore: finds the first contents of a new claim whose StorageClass names a backup target (ADR 114).
//!
//! *Flow.* The driver has the target listed, reads the objects, and lets `decide` choose. It reports the outcome in one
//! event for each claim, from which `addax status` learns which claims wait.
//!
//! With any StorageClass, a claim can instead name the ID of a backup that its namespace may restore (ADR 111).
//!
//! *Invariant.* The choice is made only while the Volume does not exist, and is recorded by identity in its
//! `spec.fromBackup`. A repeated call therefore never chooses again (rules 29 and 30).
//!
//! *Failures.* A claim that must wait fails with `FAILED_PRECONDITION`, and has no Volume. The provisioner shows the
//! message in the claim's events, and repeats the call until the claim is deleted.

mod decide;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use addax_api::auto_restore::{
    ANNOTATION_START_EMPTY, ANNOTATION_START_FROM, ANNOTATION_SUPERSEDES, ANNOTATION_WAITING, LABEL_CLAIM_HASH,
    REASON_WAITING, WaitingClaim,
};
use addax_api::claim::ClaimName;
use addax_api::name::{MAX_LABEL, validate_label};
use addax_api::{
    Backup, BackupTarget, BackupVolume, NAMESPACE, Replica, Resource, ResourceExt, Time, Volume, VolumeSpec,
};
use addax_plan::description::claim_hash;
use addax_plan::model::kubernetes::job_labels;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim};
use serde_json::json;
use tonic::{Code, Status};

use self::decide::{Step, View, Wait};
use super::Controller;
use crate::objects::Backoff;
use crate::parameters::{KUBERNETES, RESTORE_FROM_TARGET};
use crate::{Map, Result, names, trash};

/// Time for which one call waits for a listing. It is short, because the claim shows no reason until the call ends.
const LISTING_WAIT: Duration = Duration::from_secs(30);
/// Time for which the next call can continue a lookup. The provisioner repeats a call at least every five minutes.
const LOOKUP_KEPT: Duration = Duration::from_secs(600);

/// The lookups whose listing has outlasted a call, by volume and target, with the target as it was when they began. Without them, a
/// large store would be listed again by every call, and never in time.
#[derive(Clone, Default)]
pub struct Lookups(Arc<Mutex<BTreeMap<String, (Instant, BackupTarget)>>>);

impl Lookups {
    fn current(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, BackupTarget)>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (paused, _)| paused.elapsed() < LOOKUP_KEPT);
        all
    }
}

/// What a new Volume receives from its claim.
#[derive(Default)]
pub struct Start {
    /// The backup that was chosen for the claim.
    pub backup: Option<Backup>,
    pub labels: Map,
    pub annotations: Map,
}

impl Start {
    /// Records that the claim has chosen these contents over all its earlier backups.
    fn supersede(&mut self, backups: &[Backup], claim: &ClaimName) {
        let ends = decide::history_ends(backups, claim);
        if !ends.is_empty() {
            self.annotations.insert(ANNOTATION_SUPERSEDES.to_owned(), json!(ends).to_string());
        }
    }
}

/// The first contents that a claim asks for.
#[derive(Debug, PartialEq, Eq)]
enum Request<'a> {
    Newest,
    Named(&'a str),
    /// The claim starts empty, or from its data source.
    NoBackup,
}

impl<'a> Request<'a> {
    fn parse(annotations: &'a Map, has_source: bool) -> Result<Self> {
        let is_empty = match annotations.get(ANNOTATION_START_EMPTY) {
            None => false,
            Some(text) => text.parse().map_err(|_| {
                Status::invalid_argument(format!(
                    "annotation {ANNOTATION_START_EMPTY} is {text:?}: must be true or false"
                ))
            })?,
        };
        match (annotations.get(ANNOTATION_START_FROM), is_empty || has_source) {
            (None, false) => Ok(Self::Newest),
            (None, true) => Ok(Self::NoBackup),
            (Some(named), false) => Ok(Self::Named(named)),
            (Some(_), true) => Err(Status::invalid_argument(format!(
                "annotation {ANNOTATION_START_FROM} cannot be combined with {ANNOTATION_START_EMPTY} or a data source; \
                 remove one of them"
            ))),
        }
    }
}

impl Controller {
    /// Determines how the new volume `volume` starts. `parameters` are those of CreateVolume, and `labels` those of its class.
    pub(super) async fn choose_start(
        &self,
        volume: &str,
        parameters: &Map,
        labels: &Map,
        has_source: bool,
    ) -> Result<Start> {
        let get = |field: &str| parameters.get(&format!("{KUBERNETES}pvc/{field}"));
        let claim = get("namespace").zip(get("name")).and_then(|(namespace, name)| ClaimName::new(namespace, name));
        let mut start = Start::default();
        start.labels.extend(claim.as_ref().map(|claim| (LABEL_CLAIM_HASH.to_owned(), claim_hash(claim))));
        let object = match &claim {
            Some(claim) => trash::find_claim(&self.objects, &claim.namespace, &claim.name).await?.unwrap_or_default(),
            None => PersistentVolumeClaim::default(),
        };
        if let Some((claim, id)) = claim.as_ref().zip(object.annotations().get(ANNOTATION_START_FROM))
            && !has_source
        {
            let backups: Vec<Backup> = self.objects.list("").await?;
            if let Some(backup) = decide::permitted(&backups, claim, id) {
                start.supersede(&backups, claim);
                start.backup = Some(backup.clone());
                return Ok(start);
            }
            if !parameters.contains_key(RESTORE_FROM_TARGET) {
                return Err(Status::failed_precondition(format!(
                    "annotation {ANNOTATION_START_FROM} is {id:?}, which is not the ID of an intact backup that namespace \
                     {} may restore; delete the claim, and create it with `addax backup restore`",
                    claim.namespace
                )));
            }
        }
        let Some(target) = parameters.get(RESTORE_FROM_TARGET) else { return Ok(start) };
        validate_label(RESTORE_FROM_TARGET, target, MAX_LABEL)
            .map_err(|error| Status::invalid_argument(format!("parameter {error}")))?;
        let claim = claim.ok_or_else(|| {
            Status::invalid_argument(format!(
                "parameter {RESTORE_FROM_TARGET} needs the name of a claim; run the provisioner with --extra-create-metadata"
            ))
        })?;
        // A generic ephemeral volume is empty by definition.
        if trash::belongs_to_pod(&object) {
            return Ok(start);
        }
        let request = Request::parse(object.annotations(), has_source)?;
        let mut planned = Volume::new(volume, VolumeSpec::with_size(0));
        planned.labels_mut().extend(job_labels(object.labels()).into_iter().chain(labels.clone()));
        let others = decide::sources(target, &self.objects.list("").await?, &self.objects.list("").await?, &planned);
        let counts = |name: &str| name == target || others.contains_key(name);
        let backups = if request == Request::NoBackup {
            self.backups_in(counts).await?
        } else {
            let listed = match self.list_target(volume, target).await? {
                Ok(listed) => listed,
                Err(wait) => return Err(self.report_wait(&claim, volume, target, &wait, "").await),
            };
            for (other, _) in others.iter().filter(|(_, is_written)| **is_written && request == Request::Newest) {
                let listed = self.list_target(volume, other).await?;
                if let Err(wait) = listed.and_then(|listed| decide::require_complete(&listed, false)) {
                    let way_out = format!(
                        "; a job of the claim writes there, so if it is lost, run `addax backup-target suspend {other}`"
                    );
                    return Err(self.report_wait(&claim, volume, other, &wait, &way_out).await);
                }
            }
            let view = self.view(listed, counts).await?;
            let named = if let Request::Named(named) = request { Some(named) } else { None };
            match decide::decide(&view, &claim, volume, named) {
                Ok(chosen) => start.backup = chosen.cloned(),
                Err(wait) => return Err(self.report_wait(&claim, volume, target, &wait, "").await),
            }
            view.backups
        };
        if request != Request::Newest {
            start.supersede(&backups, &claim);
        }
        let outcome = match &start.backup {
            Some(backup) => format!("starts from backup {} of volume {}", backup.name_any(), backup.spec.volume),
            None if request == Request::NoBackup => "has asked not to start from its newest backup".to_owned(),
            None => format!("starts empty, because backup target {target} has no backup of it"),
        };
        self.report(&claim, volume, format!("claim {claim} {outcome}"), None).await;
        Ok(start)
    }

    /// Returns the target once its objects reflect a listing that began after the lookup. An earlier listing may lack the
    /// last backup of a cluster that has just failed.
    async fn list_target(&self, volume: &str, name: &str) -> Result<std::result::Result<BackupTarget, Wait>> {
        let lookup = format!("{volume} {name}");
        let mut first = self.lookups.current().remove(&lookup).map(|(_, first)| first);
        let timeout = Backoff::of(LISTING_WAIT);
        loop {
            let Some(target) = self.objects.find::<BackupTarget>(name).await? else { return Ok(Err(Wait::NoTarget)) };
            match decide::next_step(first.get_or_insert_with(|| target.clone()), &target) {
                Step::Decide => return Ok(decide::usable(Some(&target)).cloned()),
                Step::Restart => first = None,
                Step::Pause => {}
                Step::Request => {
                    let version = target.resource_version().unwrap_or_default();
                    let sync = names::derived("csi", &format!("{volume} {version}"));
                    let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"sync": sync}});
                    match self.objects.patch::<BackupTarget>(name, patch).await {
                        // After a conflict, another claim has usually requested the listing.
                        Err(status) if status.code() != Code::Aborted => return Err(status),
                        _ => {}
                    }
                }
            }
            if timeout.pause("").await.is_err() {
                self.lookups.current().extend(first.map(|first| (lookup, (Instant::now(), first))));
                return Ok(Err(Wait::Listing));
            }
        }
    }

    async fn backups_in(&self, counts: impl Fn(&str) -> bool) -> Result<Vec<Backup>> {
        let mut backups: Vec<Backup> = self.objects.list("").await?;
        backups.retain(|backup| counts(&backup.spec.backup_target));
        Ok(backups)
    }

    async fn view(&self, target: BackupTarget, counts: impl Fn(&str) -> bool) -> Result<View> {
        let objects = &self.objects;
        let mut stored: Vec<BackupVolume> = objects.list("").await?;
        stored.retain(|volume| counts(&volume.spec.backup_target));
        // A deleted volume has Orphans before its Volume disappears, so this order never misses it.
        Ok(View {
            backups: self.backups_in(counts).await?,
            stored,
            nodes: objects.list("").await?,
            replicas: objects.list::<Replica>("").await?.iter().map(ResourceExt::name_any).collect(),
            volumes: objects.list("").await?,
            orphans: objects.list("").await?,
            target: Some(target),
            now: Timestamp::now(),
        })
    }

    /// Reports why the claim waits, and returns the error of its call. `way_out` ends the remedy.
    async fn report_wait(&self, claim: &ClaimName, volume: &str, target: &str, wait: &Wait, way_out: &str) -> Status {
        let reason = format!("cannot start from backup target {target}: {wait}");
        let waiting = WaitingClaim { claim: claim.to_string(), reason, remedy: wait.remedy(target) + way_out };
        let message = format!("claim {claim} {}; {}", waiting.reason, waiting.remedy);
        self.report(claim, volume, message.clone(), Some(waiting)).await;
        Status::failed_precondition(message)
    }

    /// Replaces the claim's event. A failure does not affect the claim, and is only logged.
    async fn report(&self, claim: &ClaimName, volume: &str, message: String, waiting: Option<WaitingClaim>) {
        let name = names::derived("claim", &claim.to_string());
        let (type_, reason) = if waiting.is_some() { ("Warning", REASON_WAITING) } else { ("Normal", "ClaimStarting") };
        let fields = json!({
            "metadata": {"name": name, "annotations": {ANNOTATION_WAITING: json!(waiting).to_string()}},
            "involvedObject": {"apiVersion": Volume::api_version(&()), "kind": "Volume", "namespace": NAMESPACE, "name": volume},
            "source": {"component": "addax-csi-controller"},
            "type": type_,
            "reason": reason,
            "message": message,
            "lastTimestamp": Time(Timestamp::now()),
        });
        let written = match (self.objects.patch::<Event>(&name, fields.clone()).await, serde_json::from_value(fields)) {
            (Err(status), Ok(event)) if status.code() == Code::NotFound => self.objects.create::<Event>(&event).await,
            (patched, _) => patched,
        };
        if let Err(status) = written {
            tracing::warn!(%claim, "cannot write an event: {}", status.message());
        }
    }
}
