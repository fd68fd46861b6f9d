//! `addax disk clear-errors|delete-damaged`: the I/O errors of a disk and its damaged lvols.
//!
//! *Failures.* A rejected command changes nothing. After a timeout, the request stays in the disk's spec.

use std::time::Duration;

use addax_agent::state::{lvol_prefixes, meta_lvol_name};
use addax_api::Node;
use addax_api::node::{CONDITION_READY, DiskStatus};
use anyhow::{Result, ensure};
use serde_json::json;

use super::{DiskName, disk_of, find_declared, patch, print_one};
use crate::commands::limit::Limit;
use crate::commands::{api, prompt, reason_and_message, wait_until, with_reason};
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

pub(super) async fn clear_errors(cx: &Context, disk: &DiskName) -> Result<()> {
    if find_declared(&cx.client, disk).await?.status.errors.is_some() {
        let id = uuid::Uuid::new_v4().to_string();
        patch(&cx.client, disk, json!({ "clearErrors": id })).await?;
        let is_cleared = |status: &DiskStatus| status.errors.as_ref().is_some_and(|errors| errors.cleared == id);
        wait(cx, disk, CLEAR_TIMEOUT.into(), "cleared", is_cleared).await?;
    }
    print_one(cx, disk).await
}

/// Describes what an lvol holds, if it belongs to the replica.
fn content(lvol: &str, replica: &str) -> Option<String> {
    let [is_snapshot, is_head, is_part, is_metadata] = lvol_prefixes(replica).map(|prefix| lvol.starts_with(&prefix));
    let what = if is_head || lvol == replica {
        "the current data"
    } else if is_metadata || lvol == meta_lvol_name(replica) {
        "the metadata"
    } else {
        (is_snapshot || is_part).then_some("a snapshot")?
    };
    Some(format!(", {what} of replica {replica}"))
}

/// Describes each damaged lvol in one line.
pub(super) fn damaged_lines(status: &DiskStatus) -> impl Iterator<Item = String> {
    status.damaged.iter().map(move |(id, lvol)| {
        let name = if lvol.name.is_empty() { "without a name" } else { &lvol.name };
        let held = status.scheduled_replicas.keys().find_map(|replica| content(name, replica)).unwrap_or_default();
        output::printable(&format!("damaged lvol {name} ({id}){held}: {}", lvol.reason))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_lvol_is_attributed_to_its_replica_even_if_its_name_has_a_hash() {
        let replica = "pvc-18db03f9-554d-4325-8908-661db640f6d5-r-1a2b3c4d";
        let [snapshot, head, ..] = lvol_prefixes(replica);
        for (lvol, what) in
            [(snapshot, "a snapshot"), (head, "the current data"), (meta_lvol_name(replica), "the metadata")]
        {
            assert_eq!(content(&lvol, replica), Some(format!(", {what} of replica {replica}")));
            assert_eq!(content(&lvol, "other-r-1a2b3c4d"), None);
        }
    }
}
