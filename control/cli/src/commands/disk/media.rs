//! `addax disk upgrade|clear-errors|delete-damaged`: the format of a disk, its I/O errors and its damaged lvols.
//!
//! *Failures.* A rejected command changes nothing. After a timeout, the request stays in the disk's spec.

use std::time::Duration;

use addax_api::node::{
    CONDITION_FORMAT_LIMITED, CONDITION_READY, DiskStatus, FORMAT_REDUNDANT, FORMAT_SPDK, format_upgrade_obstacle,
};
use addax_api::reason::FormatReason;
use addax_api::{Node, condition};
use anyhow::{Result, bail, ensure};
use serde_json::json;

use super::{DiskName, disk_of, find_declared, patch, print_one};
use crate::commands::limit::Limit;
use crate::commands::{api, list, prompt, reason_and_message, wait_until, with_reason};
use crate::context::Context;
use crate::output;

/// Maximum time for a node to reset the error counts.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for a status of the disk that satisfies `is_done`, and returns it.
async fn wait(
    cx: &Context,
    disk: &DiskName,
    limit: Limit<'_>,
    what: &str,
    is_done: impl Fn(&DiskStatus) -> bool,
) -> Result<DiskStatus> {
    let mut why = String::new();
    let waited = wait_until(&api::<Node>(&cx.client), &disk.node, limit, what, |node| {
        let status = disk_of(node?, &disk.name)?.status;
        why = reason_and_message(&status.conditions, CONDITION_READY).1;
        is_done(&status).then_some(status)
    })
    .await;
    waited.map_err(|error| {
        with_reason(error, Some(&why)).context(format!("the request for disk {} is pending", disk.name))
    })
}

pub(super) async fn upgrade(cx: &Context, disk: &DiskName, limit: Limit<'_>) -> Result<()> {
    let DiskName { node, name } = disk;
    let status = find_declared(&cx.client, disk).await?.status;
    if status.format == FORMAT_REDUNDANT {
        return print_one(cx, disk).await;
    }
    let refusal = format!("cannot upgrade disk {node}/{name}");
    if let Some(obstacle) = format_upgrade_obstacle(list::<Node>(&cx.client).await?.iter()) {
        bail!("{refusal}: {obstacle}");
    }
    ensure!(
        status.format != FORMAT_SPDK,
        "{refusal}: SPDK's format cannot be changed in place; run `addax disk evict {node} {name}`, remove the disk and \
         create it again"
    );
    ensure!(
        condition::is_true(&status.conditions, CONDITION_READY),
        "{refusal}: the disk is not ready; `addax disk show {node} {name}` shows why"
    );
    patch(&cx.client, disk, json!({ "upgradeTo": FORMAT_REDUNDANT })).await?;
    let bar = disk.spinner(cx, "upgrading");
    let limited = |status: &DiskStatus| reason_and_message(&status.conditions, CONDITION_FORMAT_LIMITED);
    let has_ended =
        |status: &DiskStatus| status.format == FORMAT_REDUNDANT || limited(status).0 == FormatReason::UpgradeFailed;
    let status = wait(cx, disk, limit, "upgraded", has_ended).await?;
    bar.finish_and_clear();
    ensure!(
        status.format == FORMAT_REDUNDANT,
        "{refusal} yet; the node retries about every 30 seconds, and its last attempt failed: {}",
        limited(&status).1
    );
    print_one(cx, disk).await
}

pub(super) async fn clear_errors(cx: &Context, disk: &DiskName) -> Result<()> {
    if find_declared(&cx.client, disk).await?.status.errors.is_some() {
        let id = uuid::Uuid::new_v4().to_string();
        patch(&cx.client, disk, json!({ "clearErrors": id })).await?;
        let is_cleared = |status: &DiskStatus| status.errors.as_ref().is_some_and(|errors| errors.cleared == id);
        wait(cx, disk, CLEAR_TIMEOUT.into(), "cleared", is_cleared).await?;
    }
    print_one(cx, disk).await
}

/// Describes each damaged lvol in one line.
pub(super) fn damaged_lines(status: &DiskStatus) -> impl Iterator<Item = String> {
    status.damaged.iter().map(|(id, lvol)| {
        let name = if lvol.name.is_empty() { "without a name" } else { &lvol.name };
        output::printable(&format!("damaged lvol {name} ({id}): {}", lvol.reason))
    })
}

pub(super) async fn delete_damaged(cx: &Context, disk: &DiskName, yes: bool, limit: Limit<'_>) -> Result<()> {
    let status = find_declared(&cx.client, disk).await?.status;
    let ids: Vec<&String> = status.damaged.keys().collect();
    if ids.is_empty() {
        return print_one(cx, disk).await;
    }
    if !yes {
        damaged_lines(&status).for_each(|line| eprintln!("{line}"));
        let typed = prompt("Delete these lvols permanently? Type the name of the disk: ")?;
        ensure!(typed == disk.name, "{typed:?} is not the name of disk {}; nothing was deleted", disk.name);
    }
    patch(&cx.client, disk, json!({ "deleteDamaged": ids })).await?;
    let bar = disk.spinner(cx, "deleting the damaged lvols");
    wait(cx, disk, limit, "deleted", |status| !ids.iter().any(|id| status.damaged.contains_key(*id))).await?;
    bar.finish_and_clear();
    print_one(cx, disk).await
}
