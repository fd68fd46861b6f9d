//! Volumes that serve hosts while their source is copied in: the source of `addax volume create --import`, `addax volume
//! abandon-source`, and the progress that other commands show.
//!
//! *Invariant.* A source is abandoned only for the volume whose loss was listed, because the request carries its UUID.

use addax_api::restore::ImportSource;
use addax_api::volume::VolumeState;
use addax_api::{Node, Volume};
use anyhow::{Context as _, Result, bail, ensure};
use kube::Client;
use serde_json::json;

use super::restore::{running, status};
use super::wait::{Step, WaitArgs, follow};
use crate::commands::{existing, merge_spec, prompt};
use crate::context::Context;
use crate::output;

/// Returns the source for `--import URL` and `--import-node NODE`.
///
/// # Errors
/// Fails if the URL is not supported, or if the node is missing, unknown or not needed.
pub async fn import_source(client: &Client, url: String, node: Option<String>) -> Result<ImportSource> {
    crate::full::require("importing a disk")?;
    check_source(&url, node.is_some())?;
    if let Some(node) = &node {
        existing::<Node>(client, node).await?;
    }
    Ok(ImportSource { url, node_id: node.unwrap_or_default(), ..ImportSource::default() })
}

/// The options of `addax volume set` that change the source of an import.
#[derive(Clone, Debug, clap::Args)]
pub struct ImportArgs {
    /// New location of the disk that the volume is importing. The load continues if it recognizes the disk.
    #[arg(long, value_name = "URL")]
    import: Option<String>,
    /// Node that has the file or the socket of --import. Defaults to the present one.
    #[arg(long, value_name = "NODE", requires = "import")]
    import_node: Option<String>,
    /// Continue an import from a source that it does not recognize. `addax volume show` prints the fingerprint. If the
    /// source is another disk, the volume receives a mixture of both.
    #[arg(long, value_name = "FINGERPRINT")]
    accept_source: Option<String>,
}

impl ImportArgs {
    /// Returns the merge patch of `spec.importFrom`, if an option is given.
    pub async fn patch(self, client: &Client, name: &str) -> Result<Option<serde_json::Value>> {
        if self.import.is_none() && self.accept_source.is_none() {
            return Ok(None);
        }
        let found = existing::<Volume>(client, name).await?;
        let has_failed = status(&found).is_some_and(|status| status.phase == addax_api::restore::RestorePhase::Failed);
        let is_importing = found.is_loading() || (found.has_unfinished_load() && !has_failed);
        let Some(old) = found.spec.import_from.as_ref().filter(|_| is_importing) else {
            bail!(
                "volume {name} is not importing a disk; begin an import with `addax volume create NAME --import URL`"
            );
        };
        let url = self.import.unwrap_or_else(|| old.url.clone());
        let keeps_node = !url.starts_with("nbd://") && !old.node_id.is_empty();
        let node = self.import_node.or_else(|| keeps_node.then(|| old.node_id.clone()));
        let source = import_source(client, url, node.clone()).await?;
        let has_host =
            found.status.as_ref().is_some_and(|status| !status.maintenance) && !found.spec.node_id.is_empty();
        ensure!(
            !has_host || node.as_ref().is_none_or(|node| *node == found.spec.node_id),
            "volume {name} is attached to node {}, which cannot read that source; export the source over TCP, or run \
             `addax volume detach {name}` first",
            found.spec.node_id
        );
        Ok(Some(json!({ "url": source.url, "nodeID": node, "acceptedFingerprint": self.accept_source })))
    }
}

fn check_source(url: &str, has_node: bool) -> Result<()> {
    let is_local = ["file:///", "lvol:///", "nbd+unix:///"].iter().any(|scheme| url.starts_with(scheme));
    match (url.starts_with("nbd://"), is_local, has_node) {
        (true, _, true) => bail!("--import-node applies only to a file or a Unix socket; every node connects to {url}"),
        (_, true, false) => bail!("--import {url} requires --import-node, the node that has the file or the socket"),
        (false, false, _) => bail!(
            "--import {url}: must be nbd://HOST[:PORT][/EXPORT], nbd+unix:///[EXPORT]?socket=PATH, file:///PATH or \
             lvol:///PATH?name=LVOL"
        ),
        _ => Ok(()),
    }
}

/// Gives up the source of a loading volume, after listing what is lost.
pub async fn abandon(cx: &Context, name: &str, force: bool, yes: bool, wait: &WaitArgs) -> Result<()> {
    let found = existing::<Volume>(&cx.client, name).await?;
    let may_have_begun = found.is_loading() || found.expected_load().is_some_and(|load| load.may_have_begun);
    let loading = status(&found).filter(|_| may_have_begun);
    let loading = loading.with_context(|| format!("volume {name} is not loading, so it has no source to abandon"))?;
    let loss = if force {
        "All of it, including readable data,"
    } else {
        "Without --force, the load first copies all of it that may be readable. The rest"
    };
    eprintln!(
        "Volume {name} has not copied up to {} of its source. {loss} will be lost, and will read as zeroes.",
        output::bytes(if found.is_loading() { loading.remaining_bytes } else { found.spec.size })
    );
    failed_ranges(&found).for_each(|line| eprintln!("  {line}"));
    match loading.error.as_str() {
        "" => eprintln!("The load reports no error, so it may still complete without any loss."),
        error => eprintln!("The load is delayed: {}", output::printable(error)),
    }
    ensure!(yes || prompt("Type the name of the volume to continue: ")? == name, "{name}: the source is kept");
    let request = json!({ "abandonSource": found.uuid(), "forceAbandon": force.then_some(true) });
    merge_spec::<Volume>(&cx.client, name, request).await?;
    let Some(limit) = wait.limit() else { return Ok(()) };
    let lost = follow::<Volume, _>(cx, name, &format!("{name}: abandoning the source"), limit, |found| {
        let found = found.with_context(|| format!("volume {name} was removed"))?;
        let status = status(&found).cloned().unwrap_or_default();
        let is_running = found.is_loading() || found.has_unfinished_load();
        Ok(if is_running { running(&status) } else { Step::Done(status.abandoned_bytes) })
    })
    .await?;
    if lost > 0 {
        eprintln!("warning: up to {} of volume {name} read as zeroes; check its file system", output::bytes(lost));
    }
    Ok(())
}

/// Returns the state to show for a loading volume. It counts as detached while only the load has it open.
pub fn state(volume: &Volume) -> Option<String> {
    let progress = status(volume).filter(|_| volume.is_loading() && !volume.is_being_erased())?.progress;
    let status = volume.status.as_ref()?;
    let state = if status.maintenance { VolumeState::Detached } else { status.state };
    Some(format!("{},loading ({progress} %)", state.as_str()))
}

fn failed_ranges(volume: &Volume) -> impl Iterator<Item = String> {
    let ranges = status(volume).into_iter().flat_map(|status| &status.failed_ranges);
    ranges.map(|range| format!("unreadable in the source: {} at offset {}", output::bytes(range.length), range.offset))
}

/// Returns the lines of `addax volume show` that describe an import, and the dependence on a source.
pub fn describe(volume: &Volume) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(source) = &volume.spec.import_from {
        let node = if source.node_id.is_empty() { String::new() } else { format!(" on node {}", source.node_id) };
        lines.push(format!("imported from {}{node}", source.url));
    }
    let Some(status) = status(volume) else { return lines };
    if volume.is_loading() {
        let source =
            if status.backup.is_empty() { "its source".to_owned() } else { format!("backup {}", status.backup) };
        let remaining = output::bytes(status.remaining_bytes);
        lines.push(format!("loading: {} %, {remaining} remain; the volume depends on {source}", status.progress));
        lines.extend(failed_ranges(volume));
    }
    if status.abandoned_bytes > 0 {
        let lost = output::bytes(status.abandoned_bytes);
        lines.push(format!("warning: the source was abandoned, and up to {lost} were replaced with zeroes"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_local_sources_need_a_node() {
        for (url, needs_node) in [
            ("nbd://host/disk", false),
            ("file:///disk", true),
            ("lvol:///disk?name=a", true),
            ("nbd+unix:///?socket=/s", true),
        ] {
            assert!(check_source(url, needs_node).is_ok() && check_source(url, !needs_node).is_err(), "{url}");
        }
        assert!(check_source("/dev/sda", true).is_err() && check_source("http://host/disk", false).is_err());
    }
}
