//! Finds, checks and lists backup targets for the commands that use them. This module works only through API objects.

use std::time::Duration;

use addax_api::backup_target::{CONDITION_AVAILABLE, CONDITION_HIDDEN_BACKUPS, DEFAULT, suspended_message};
use addax_api::{BackupTarget, condition, redact};
use anyhow::{Context as _, Result, ensure};
use kube::{Client, ResourceExt};
use serde_json::{Map, Value};

use super::{api, api_error, patch_spec, reason_and_message, request_id, wait_until};
use crate::context::Context;
use crate::output;

/// Whether the value of `--target` is a URL or a path. The name of a BackupTarget contains neither `/` nor `:`.
pub fn is_url(text: &str) -> bool {
    text.contains(['/', ':'])
}

/// Whether two URLs name the same store. Options and trailing slashes do not matter.
pub fn is_same_store(a: &str, b: &str) -> bool {
    let base = |url: &str| url.split('?').next().unwrap_or_default().trim_end_matches('/').to_owned();
    base(a) == base(b)
}

/// Returns the named target, or an error that explains how to create it.
pub async fn require(client: &Client, name: &str) -> Result<BackupTarget> {
    ensure!(
        !is_url(name),
        "{name:?} is not the name of a backup target; register the URL with `addax backup-target create NAME URL`"
    );
    let found = api::<BackupTarget>(client).get_opt(name).await.map_err(api_error)?;
    let other = if name == DEFAULT { ", or choose another one with --target" } else { "" };
    found.with_context(|| {
        format!("backup target {name:?} does not exist; create it with `addax backup-target create {name} URL`{other}")
    })
}

/// Fails unless the named target exists and this cluster may change its contents.
pub async fn require_writable(client: &Client, name: &str) -> Result<()> {
    let spec = require(client, name).await?.spec;
    ensure!(!spec.suspend, suspended_message(name));
    ensure!(
        !spec.read_only,
        "backup target {name} is read-only; to allow changes, run `addax backup-target set {name} --read-only=false`"
    );
    Ok(())
}

/// Whether the target's URL is known to have backups that the target does not list.
pub fn has_hidden_backups(target: &BackupTarget) -> bool {
    target.status.as_ref().is_some_and(|status| condition::is_true(&status.conditions, CONDITION_HIDDEN_BACKUPS))
}

/// Prints a warning if the target's URL has or may have such backups.
pub fn warn_of_hidden_backups(target: &BackupTarget) {
    if let Some(found) =
        target.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_HIDDEN_BACKUPS))
    {
        eprintln!("warning: {}", output::printable(&found.message));
    }
}

/// Returns the fields of a spec that request a listing.
pub fn sync_request() -> Map<String, Value> {
    Map::from_iter([("sync".to_owned(), request_id().into())])
}

/// Lists the target now. Fails if the listing fails or takes longer than `limit`.
pub async fn sync(cx: &Context, name: &str, limit: Duration) -> Result<()> {
    let changed = patch_spec(&cx.client, name, sync_request()).await?;
    require_available(&wait_listed(cx, &changed, limit).await?)
}

/// Waits for the end of a listing that began with this version of the spec or a later one.
pub async fn wait_listed(cx: &Context, target: &BackupTarget, limit: Duration) -> Result<BackupTarget> {
    let name = target.name_any();
    let generation = target.metadata.generation.unwrap_or(1);
    let bar = cx.progress(format!("{name}: listing {}", output::printable(&redact::url(&target.spec.url))));
    let listed = wait_until(&api::<BackupTarget>(&cx.client), &name, limit, "listed", |found| {
        found.filter(|found| found.status.as_ref().is_some_and(|s| s.observed_generation >= generation)).cloned()
    })
    .await;
    bar.finish_and_clear();
    listed
}

/// Fails if the target is suspended, or if its latest listing has failed.
pub fn require_available(target: &BackupTarget) -> Result<()> {
    let name = target.name_any();
    let conditions = target.status.clone().unwrap_or_default().conditions;
    ensure!(!target.spec.suspend, suspended_message(&name));
    ensure!(
        condition::is_true(&conditions, CONDITION_AVAILABLE),
        "backup target {name} is registered, but cannot be listed: {}. Correct the cause and run `addax backup-target \
         sync {name}`, or change the target with `addax backup-target set {name}`",
        output::printable(&reason_and_message(&conditions, CONDITION_AVAILABLE).1)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_url_belongs_to_its_store() {
        let url = "s3://bucket@us-east-1/path/?backup=backup-1&volume=pvc-1";
        assert!(is_same_store(url, "s3://bucket@us-east-1/path"));
        assert!(!is_same_store(url, "s3://bucket@us-east-1/"));
    }
}
