//! `addax disk create`: adds a disk to the Node's spec, and withdraws it if it does not become ready.
//!
//! *Invariants.* After a rejection, a timeout, a declined confirmation or a signal, the spec has the entry that it had
//! before, so the node does not format the device later. A withdrawal erases nothing, and never removes an entry that
//! existed before, is ready, or has replicas.
//!
//! *Failures.* If the entry cannot be withdrawn, the error names the command that removes it.

use std::time::Duration;

use addax_api::node::{CONDITION_READY, DiskSpec};
use addax_api::{Node, ResourceExt, condition, name};
use addax_plan::model::patch::merge_patch;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use super::{Disk, DiskName, Rejection, addition, disk_of, patch, refusal, wait_ready};
use crate::commands::limit::Limit;
use crate::commands::{api, api_error, existing, prompt, wait_until};
use crate::context::Context;

/// Maximum time to restore the spec.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait until the node has closed a withdrawn disk.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before a failed request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What the command does with a device that contains data.
#[derive(Debug)]
pub(super) enum Erase {
    Never,
    /// Erase it if the user types its fingerprint.
    Ask,
    /// Erase it if it has this fingerprint.
    Confirmed(String),
}

/// Adds a disk, and waits until it is ready.
pub(super) async fn create(
    cx: &Context,
    disk: &DiskName,
    spec: &DiskSpec,
    erase: Erase,
    limit: Limit<'_>,
) -> Result<()> {
    name::validate_label("disk name", &disk.name, name::MAX_LABEL)?;
    let there = disk_of(&existing::<Node>(&cx.client, &disk.node).await?, &disk.name);
    let added = addition(there.as_ref(), disk, spec)?;
    let before = there.as_ref().and_then(|there| refusal(&there.status));
    let interrupted = interruption()?;
    let attempt = async {
        // A signal does not cancel the request, which could otherwise take effect after the withdrawal.
        addax_client::within(RESTORE_TIMEOUT, patch(&cx.client, disk, added)).await?;
        tokio::select! {
            formatted = format(cx, disk, before, erase, limit) => formatted,
            () = interrupted => Err(anyhow!("the command was interrupted")),
        }
    };
    match attempt.await {
        Ok(()) => Ok(()),
        Err(error) => withdraw(&cx.client, disk, spec, there.and_then(|there| there.spec).as_ref(), error).await,
    }
}

/// Catches the signals that would end the command, and returns a future that completes when one of them arrives.
fn interruption() -> Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

/// Waits until a declared disk is ready, and authorizes erasing its device if the user confirms that.
async fn format(
    cx: &Context,
    disk: &DiskName,
    before: Option<Rejection>,
    erase: Erase,
    limit: Limit<'_>,
) -> Result<()> {
    let wait = async |before: Option<&Rejection>| {
        let bar = disk.spinner(cx, "formatting");
        let ready = wait_ready(&cx.client, disk, before, limit).await;
        bar.finish_and_clear();
        ready
    };
    // An outdated fingerprint cannot authorize an erase, so an earlier rejection is safe to use with --confirm.
    let before = before.filter(|_| !matches!(erase, Erase::Confirmed(_)));
    let Err(refused) = wait(before.as_ref()).await else { return Ok(()) };
    let fingerprint = &refused.fingerprint;
    let typed = match erase {
        _ if fingerprint.is_empty() => return Err(refused.into()),
        Erase::Never => bail!("{refused}; if you need none of its data, add `--force --confirm {fingerprint}`"),
        Erase::Ask => ask(disk, &refused).await?,
        Erase::Confirmed(given) => given,
    };
    ensure!(
        typed == *fingerprint,
        "{typed:?} is not {fingerprint}, the fingerprint of the disk's contents; nothing was destroyed"
    );
    patch(&cx.client, disk, json!({ "create": true, "erase": fingerprint })).await?;
    Ok(wait(Some(&refused)).await?)
}

/// Prompts for the fingerprint. The prompt has its own thread, because a runtime would wait for it after a signal.
async fn ask(disk: &DiskName, refused: &Rejection) -> Result<String> {
    // Use standard error, because a script may be reading standard output.
    eprintln!("{}/{}: {}", disk.node, disk.name, refused.message);
    let question = format!("All data on the disk will be destroyed. Type {} to continue: ", refused.fingerprint);
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(prompt(&question)));
    answer.await.context("cannot read the confirmation")?
}

/// The next step of a withdrawal.
#[derive(Debug, PartialEq)]
enum Undo {
    /// The spec has nothing of the command.
    Done,
    /// The disk has become ready after all.
    Ready,
    /// Replica objects refer to the disk, so it stays.
    HasReplicas,
    /// Apply this merge patch to the entry.
    Patch(Value),
}

/// Decides how to undo the addition of `added`, given the disk as it is `now` and its `previous` entry.
fn undo(now: Option<&Disk>, added: &DiskSpec, previous: Option<&DiskSpec>) -> Undo {
    let Some(Disk { spec: Some(spec), status, .. }) = now else { return Undo::Done };
    let fields = |spec: &DiskSpec| json!(spec).as_object().cloned().unwrap_or_default();
    match previous {
        // Another client has declared a different disk with this name.
        _ if spec.place() != added.place() => Undo::Done,
        Some(previous) if previous == spec => Undo::Done,
        Some(previous) => Undo::Patch(merge_patch(&fields(spec), &fields(previous)).into()),
        None if spec.allow_scheduling
            && status.location == spec.place()
            && condition::is_true(&status.conditions, CONDITION_READY) =>
        {
            Undo::Ready
        }
        None if !status.scheduled_replicas.is_empty() => Undo::HasReplicas,
        // The API removes only a disk whose scheduling is disabled.
        None if spec.allow_scheduling => Undo::Patch(json!({ "allowScheduling": false })),
        None => Undo::Patch(Value::Null),
    }
}

/// Takes the next step of a withdrawal. The patch applies only to the version of the Node that it was decided for.
async fn undo_step(client: &Client, disk: &DiskName, added: &DiskSpec, previous: Option<&DiskSpec>) -> Result<Undo> {
    let nodes = api::<Node>(client);
    let Some(node) = nodes.get_opt(&disk.node).await.map_err(api_error)? else { return Ok(Undo::Done) };
    let step = undo(disk_of(&node, &disk.name).as_ref(), added, previous);
    if let Undo::Patch(entry) = &step {
        let body = json!({
            "metadata": { "resourceVersion": node.resource_version() },
            "spec": { "disks": { disk.name.as_str(): entry } },
        });
        nodes.patch(&disk.node, &PatchParams::default(), &Patch::Merge(body)).await.map_err(api_error)?;
    }
    Ok(step)
}

/// Undoes the addition of a disk that has failed with `error`. Returns that error, unless the disk has become ready.
pub(super) async fn withdraw(
    client: &Client,
    disk: &DiskName,
    added: &DiskSpec,
    previous: Option<&DiskSpec>,
    error: anyhow::Error,
) -> Result<()> {
    let DiskName { node, name } = disk;
    let mut obstacle = "the API server does not respond".to_owned();
    let restored = tokio::time::timeout(RESTORE_TIMEOUT, async {
        loop {
            match undo_step(client, disk, added, previous).await {
                Ok(Undo::Patch(_)) => {}
                Ok(last) => return last,
                Err(failure) => {
                    obstacle = format!("{failure:#}");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    });
    match restored.await {
        Ok(Undo::Ready) => Ok(()),
        Ok(Undo::HasReplicas) => Err(error.context(format!("disk {node}/{name} stays, because it has replicas"))),
        Ok(_) if previous.is_some() => Err(error.context(format!("the existing disk {node}/{name} was not changed"))),
        Ok(_) => {
            let nodes = api::<Node>(client);
            let is_gone = |found: Option<&Node>| found.and_then(|found| disk_of(found, name)).is_none().then_some(());
            // The node closes the device in any case. The wait lets the user repeat the command at once.
            let closed = wait_until(&nodes, node, CLOSE_TIMEOUT, "closed", is_gone);
            let _ = addax_client::within(CLOSE_TIMEOUT, closed).await;
            Err(error.context(format!("disk {node}/{name} was not added")))
        }
        Err(_) => Err(anyhow!(
            "{error:#}; disk {node}/{name} may remain, because its withdrawal failed: {obstacle}; check it with \
             `addax disk show {node} {name}`, and remove it with `addax disk remove {node} {name}`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use addax_api::node::DiskStatus;

    use super::*;

    #[test]
    fn only_what_the_command_has_added_is_withdrawn() {
        let added = DiskSpec::file("/x", 4096);
        let disabled = DiskSpec { allow_scheduling: false, ..added.clone() };
        let imported = DiskSpec { create: false, size: 0, ..disabled.clone() };
        let erasing = DiskSpec { erase: "abc".to_owned(), ..added.clone() };
        let other = DiskSpec::file("/y", 4096);
        let waiting = DiskStatus::default();
        let mut ready = DiskStatus { location: "/x".to_owned(), ..DiskStatus::default() };
        condition::set(&mut ready.conditions, CONDITION_READY, true, "Ready", "", jiff::Timestamp::UNIX_EPOCH);
        let used = DiskStatus { scheduled_replicas: [("r".to_owned(), 1)].into(), ..DiskStatus::default() };
        let disarm = json!({"create": null, "size": null, "erase": null, "allowScheduling": false});
        for (spec, status, previous, expected) in [
            (None, &waiting, None, Undo::Done),
            (Some(&added), &waiting, None, Undo::Patch(json!({"allowScheduling": false}))),
            (Some(&disabled), &waiting, None, Undo::Patch(Value::Null)),
            (Some(&added), &ready, None, Undo::Ready),
            // No replica can have been placed since scheduling was disabled.
            (Some(&disabled), &ready, None, Undo::Patch(Value::Null)),
            (Some(&added), &used, None, Undo::HasReplicas),
            (Some(&other), &waiting, None, Undo::Done),
            (Some(&added), &waiting, Some(&added), Undo::Done),
            (Some(&erasing), &used, Some(&imported), Undo::Patch(disarm)),
        ] {
            let now = Disk { node: "n".to_owned(), name: "d".to_owned(), spec: spec.cloned(), status: status.clone() };
            assert_eq!(undo(Some(&now), &added, previous), expected, "{spec:?} {previous:?}");
        }
    }
}
