//! `addax backup verify` in a cluster: requests a verification of each selected BackupVolume and reports the results.

use std::time::Duration;

use addax_api::BackupVolume;
use addax_api::backup_volume::BackupVerifyStatus;
use anyhow::{Context, Result, ensure};
use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::json;

use super::wait::{Step, follow};
use super::{Filter, all, request_id, require, target};
use crate::commands::{api, api_error};
use crate::output::{self, Format};

/// The result for one volume in one target.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub backup_target: String,
    pub volume: String,
    #[serde(flatten)]
    pub result: BackupVerifyStatus,
}

impl Report {
    fn is_intact(&self) -> bool {
        self.result.error.is_empty() && self.result.bad_blocks == 0 && self.result.corrupt_backups.is_empty()
    }
}

/// Verifies one backup, or all backups that match the filter.
///
/// # Errors
/// Fails if nothing matches, if a verification fails, or if a backup cannot be restored completely.
pub async fn run(
    client: &Client,
    name: Option<String>,
    mut filter: Filter,
    limit: Duration,
    format: Format,
    quiet: bool,
) -> Result<()> {
    let mut backup = String::new();
    if let Some(name) = name {
        let at = require(client, &name).await?.location();
        ensure!(
            filter.matches(&at.backup_target, &at.volume),
            "backup {name} belongs to volume {} in target {}, which does not match the options",
            at.volume,
            at.backup_target
        );
        (filter, backup) = (Filter { target: Some(at.backup_target), volume: Some(at.volume) }, at.backup);
    }
    let mut volumes = select(client, &filter).await?;
    if let Some(name) = filter.target.as_ref().filter(|_| volumes.is_empty()) {
        target::require(client, name).await?;
        target::sync(client, name, limit, quiet).await?;
        volumes = select(client, &filter).await?;
    }
    let mut reports = Vec::new();
    for volume in volumes {
        let result = verify(client, &volume, &backup, limit, quiet).await;
        let result =
            result.unwrap_or_else(|error| BackupVerifyStatus { error: format!("{error:#}"), ..Default::default() });
        reports.push(Report { backup_target: volume.spec.backup_target, volume: volume.spec.volume, result });
    }
    conclude(&reports, format)
}

/// Prints the reports, and fails if there are none or if a backup cannot be restored completely.
pub fn conclude(reports: &[Report], format: Format) -> Result<()> {
    ensure!(!reports.is_empty(), "there are no matching backups to verify; `addax backup ls` lists the backups");
    let header = ["volume", "target", "blocks", "repaired", "bad", "corrupt backups", "error"];
    output::print(format, &header, reports, |Report { backup_target, volume, result }| {
        vec![
            volume.clone(),
            backup_target.clone(),
            result.checked_blocks.to_string(),
            result.repaired_blocks.to_string(),
            result.bad_blocks.to_string(),
            output::list(&result.corrupt_backups),
            result.error.clone(),
        ]
    })?;
    let bad: Vec<&str> = reports.iter().filter(|report| !report.is_intact()).map(|r| r.volume.as_str()).collect();
    ensure!(
        bad.is_empty(),
        "backups of these volumes are corrupt or could not be verified: {}; make a new backup with `addax backup create \
         VOLUME --full`",
        output::printable(&bad.join(", "))
    );
    Ok(())
}

async fn select(client: &Client, filter: &Filter) -> Result<Vec<BackupVolume>> {
    let mut volumes = all::<BackupVolume>(client).await?;
    volumes.retain(|volume| filter.matches(&volume.spec.backup_target, &volume.spec.volume));
    Ok(volumes)
}

async fn verify(
    client: &Client,
    volume: &BackupVolume,
    backup: &str,
    limit: Duration,
    quiet: bool,
) -> Result<BackupVerifyStatus> {
    let (volumes, name, id) = (api::<BackupVolume>(client), volume.name_any(), request_id());
    // The null removes the backup that an earlier request named.
    let request = json!({ "id": id, "backup": Some(backup).filter(|backup| !backup.is_empty()) });
    let patch = Patch::Merge(json!({ "spec": { "verify": request } }));
    volumes.patch(&name, &PatchParams::default(), &patch).await.map_err(api_error)?;
    follow(&volumes, &name, &format!("{}: verifying backups", volume.spec.volume), (limit, quiet), |found| {
        let found = found.context("the volume is no longer in the target")?;
        Ok(match found.status.and_then(|status| status.verify).filter(|status| status.id == id) {
            Some(status) if status.finished => Step::Done(status),
            Some(status) => {
                Step::Running { percent: status.progress, count: status.checked_blocks, note: status.error }
            }
            None => {
                ensure!(found.spec.verify.is_some_and(|request| request.id == id), "another request replaced this one");
                Step::waiting("")
            }
        })
    })
    .await
}
