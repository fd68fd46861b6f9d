//! `addax backup verify` in a cluster: requests a verification of each selected BackupVolume, and of the stored backing
//! images that none of their backups depends on, and reports the results.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_api::backup_volume::BackupVerifyStatus;
use addax_api::{Backup, BackupBackingImage, BackupVolume};
use addax_client::backups::{claims, named};
use anyhow::{Context as _, Result, ensure};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::json;

use super::Filter;
use crate::commands::targets;
use crate::commands::wait::{Step, follow};
use crate::commands::{list, merge_spec, request_id};
use crate::context::Context;
use crate::output::{self, Format};

/// The result for one volume or backing image in one target.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub backup_target: String,
    pub volume: String,
    /// Set instead of `volume` for an image that is verified by itself.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub backing_image: String,
    #[serde(flatten)]
    pub result: BackupVerifyStatus,
}

impl Report {
    fn subject(&self) -> String {
        if self.backing_image.is_empty() { self.volume.clone() } else { format!("image {}", self.backing_image) }
    }

    fn is_intact(&self) -> bool {
        self.result.error.is_empty() && self.result.bad_blocks == 0 && self.result.corrupt_backups.is_empty()
    }
}

/// Verifies one backup, or all backups that match the filter.
///
/// # Errors
/// Fails if nothing matches, if a verification fails, or if a backup cannot be restored completely.
pub async fn run(cx: &Context, name: Option<String>, mut filter: Filter, limit: Duration) -> Result<()> {
    let mut backup = String::new();
    if let Some(name) = name {
        let all = list::<Backup>(&cx.client).await?;
        let claims = claims(&cx.client).await?;
        let found = named(&all, &claims, &name, filter.volume.as_deref())?;
        let at = found.location();
        ensure!(
            filter.matches(found, &claims),
            "backup {name} belongs to volume {} in target {}, which does not match the options",
            at.volume,
            at.backup_target
        );
        filter = Filter { target: Some(at.backup_target), volume: Some(at.volume), ..Filter::default() };
        backup = at.backup;
    }
    let mut volumes = select(&cx.client, &filter).await?;
    if let Some(name) = filter.target.as_ref().filter(|_| volumes.is_empty()) {
        targets::require(&cx.client, name).await?;
        targets::sync(cx, name, limit).await?;
        volumes = select(&cx.client, &filter).await?;
    }
    let mut reports = Vec::new();
    for volume in volumes {
        let result = verify(cx, &volume, &backup, limit).await;
        let result =
            result.unwrap_or_else(|error| BackupVerifyStatus { error: format!("{error:#}"), ..Default::default() });
        reports.push(Report {
            backup_target: volume.spec.backup_target,
            volume: volume.spec.volume,
            result,
            ..Report::default()
        });
    }
    if filter.volume.is_none() && !filter.needs_claims() {
        reports.extend(verify_other_images(cx, &filter, limit).await?);
    }
    conclude(&reports, cx.format)
}

/// Prints the reports, and fails if there are none or if a backup cannot be restored completely.
pub fn conclude(reports: &[Report], format: Format) -> Result<()> {
    ensure!(!reports.is_empty(), "there are no matching backups to verify; `addax backup ls` lists the backups");
    let header = ["volume", "target", "blocks", "repaired", "bad", "corrupt backups", "error"];
    output::print(format, &header, reports, |report| {
        let Report { backup_target, result, .. } = report;
        vec![
            report.subject(),
            backup_target.clone(),
            result.checked_blocks.to_string(),
            result.repaired_blocks.to_string(),
            result.bad_blocks.to_string(),
            output::list(&result.corrupt_backups),
            result.error.clone(),
        ]
    })?;
    let bad: Vec<String> = reports.iter().filter(|report| !report.is_intact()).map(Report::subject).collect();
    ensure!(
        bad.is_empty(),
        "backups of these volumes or images are corrupt or could not be verified: {}; in the cluster that creates them, \
         repair them with `addax backup verify --volume VOLUME` unless you have just run it there, or make a new backup with \
         `addax backup create VOLUME --full` or `addax backup image create IMAGE`",
        output::printable(&bad.join(", "))
    );
    Ok(())
}

async fn select(client: &Client, filter: &Filter) -> Result<Vec<BackupVolume>> {
    let mut volumes = list::<BackupVolume>(client).await?;
    volumes.retain(|volume| filter.has_target(&volume.spec.backup_target));
    if filter.needs_claims() {
        let claims = claims(client).await?;
        let backups = list::<Backup>(client).await?;
        let selected = backups.iter().filter(|backup| filter.matches(backup, &claims));
        let places: BTreeSet<_> = selected.map(|backup| (&backup.spec.backup_target, &backup.spec.volume)).collect();
        volumes.retain(|volume| places.contains(&(&volume.spec.backup_target, &volume.spec.volume)));
    } else if let Some(name) = &filter.volume {
        volumes.retain(|volume| volume.spec.volume == *name);
    }
    Ok(volumes)
}

async fn verify(cx: &Context, volume: &BackupVolume, backup: &str, limit: Duration) -> Result<BackupVerifyStatus> {
    let name = volume.name_any();
    let id = request_id();
    // The null removes the backup that an earlier request named.
    let request = json!({ "id": id, "backup": Some(backup).filter(|backup| !backup.is_empty()) });
    merge_spec::<BackupVolume>(&cx.client, &name, json!({ "verify": request })).await?;
    follow::<BackupVolume, _>(cx, &name, &format!("{}: verifying backups", volume.spec.volume), limit, |found| {
        let found = found.context("the volume is no longer in the target")?;
        let is_requested = found.spec.verify.is_some_and(|request| request.id == id);
        progress(&id, found.status.and_then(|status| status.verify), is_requested)
    })
    .await
}

/// Verifies the stored backing images that no backup depends on. The others are verified with their backups.
async fn verify_other_images(cx: &Context, filter: &Filter, limit: Duration) -> Result<Vec<Report>> {
    let backups = list::<Backup>(&cx.client).await?.into_iter();
    let mut covered: BTreeSet<(String, String)> =
        backups.filter_map(|backup| Some((backup.spec.backup_target, backup.status?.backing_image))).collect();
    let mut reports = Vec::new();
    for image in list::<BackupBackingImage>(&cx.client).await? {
        let backup_target = image.spec.backup_target.clone();
        let Some(backing_image) = image.stored_name().map(str::to_owned) else { continue };
        // Only a verification of the image itself replaces its earlier result.
        let last = image.status.as_ref().and_then(|status| status.verify.as_ref());
        let is_due = covered.insert((backup_target.clone(), backing_image.clone()))
            || last.is_some_and(|last| last.bad_blocks > 0);
        if filter.has_target(&backup_target) && is_due {
            let result = verify_image(cx, &image.name_any(), &backing_image, limit).await;
            let result =
                result.unwrap_or_else(|error| BackupVerifyStatus { error: format!("{error:#}"), ..Default::default() });
            reports.push(Report { backup_target, backing_image, result, ..Report::default() });
        }
    }
    Ok(reports)
}

async fn verify_image(cx: &Context, name: &str, stored: &str, limit: Duration) -> Result<BackupVerifyStatus> {
    let id = request_id();
    merge_spec::<BackupBackingImage>(&cx.client, name, json!({ "verify": id })).await?;
    follow::<BackupBackingImage, _>(cx, name, &format!("{stored}: verifying the backing image"), limit, |found| {
        let found = found.context("the image is no longer in the target")?;
        progress(&id, found.status.and_then(|status| status.verify), found.spec.verify == id)
    })
    .await
}

/// Interprets the status of the request with this ID. `is_requested` is whether the spec still holds that request.
fn progress(id: &str, status: Option<BackupVerifyStatus>, is_requested: bool) -> Result<Step<BackupVerifyStatus>> {
    Ok(match status.filter(|status| status.id == id) {
        Some(status) if status.finished => Step::Done(status),
        Some(status) => Step::Running { percent: status.progress, count: status.checked_blocks, note: status.error },
        None => {
            ensure!(is_requested, "another request replaced this one");
            Step::waiting("")
        }
    })
}
