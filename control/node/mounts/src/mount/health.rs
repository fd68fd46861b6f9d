//! The part of the follower that reports a failed mount in the VolumeAttachment (healthy means usable, rule 42).
//!
//! *Invariant.* Each volume has its own task, which takes no lock, so a check that blocks delays nothing else.
//!
//! *Failures.* A check or a report that fails is repeated in the next round.

use std::time::Duration;

use addax_api::VolumeAttachment;
use addax_client::{api, ignore_not_found, tickets, within};
use addax_host::plain_host::PlainHost;
use addax_host::plain_mount::MountState;
use anyhow::{Context, Result};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::connect::API_TIMEOUT;
use crate::state::HostState;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps this host's entry in `mountFailures` up to date, and never returns.
pub(crate) async fn follow(state: &HostState, volume: &str) {
    let mut reported = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let result = report(state, volume, reported).await;
        reported = result.inspect_err(|error| tracing::debug!(volume, "cannot report on the mount: {error:#}")).ok();
    }
}

/// Returns why the volume's mount fails I/O, or an empty text. This call blocks.
fn failure(state: &HostState, volume: &str) -> Result<&'static str> {
    if let Some(record) = super::load(state, volume)?
        && record.spec.state(volume)? == MountState::Dead
    {
        return Ok(
            "the device of the mount has disappeared; stop the processes and containers that use it, and mount it again",
        );
    }
    // This also finds a mount that a user has made after `addax connect`.
    let host = PlainHost::new(state.nqn()?, &state.state_dir).host;
    if host.mount_point(volume)?.map_or(Ok(false), |path| host.has_failed(&path))? {
        return Ok("the file system has failed; stop the processes and containers that use it, and mount it again");
    }
    Ok("")
}

/// Reports the current failure, unless that was already `reported`, and returns it.
async fn report(state: &HostState, volume: &str, reported: Option<&'static str>) -> Result<&'static str> {
    let local = state.clone();
    let name = volume.to_owned();
    let current = spawn_blocking(move || failure(&local, &name)).await??;
    if reported == Some(current) {
        return Ok(current);
    }
    let record = state.load(volume)?.context("it was disconnected")?;
    let nqn = state.nqn()?;
    let request = async {
        let client = addax_standalone::client_from_file(&record.kubeconfig).await?;
        let found = tickets::get(&client, volume).await?;
        if found.spec.mount_failures.get(&nqn).map_or("", String::as_str) != current {
            let entry = (!current.is_empty()).then_some(current);
            let patch = Patch::Merge(json!({"spec": {"mountFailures": {nqn.as_str(): entry}}}));
            ignore_not_found(api::<VolumeAttachment>(&client).patch(volume, &PatchParams::default(), &patch).await)?;
        }
        anyhow::Ok(current)
    };
    within(API_TIMEOUT, request).await
}
