//! `addax connect --follow`: keeps one connection to the current endpoint of every recorded volume.
//!
//! *Invariant.* The follower never attaches a volume.
//!
//! *Failures.* A missing Volume is not taken for a deleted one, because it may be restored.

use std::collections::BTreeMap;

use addax_api::contents::ContentsVersion;
use addax_api::node::CONDITION_READY;
use addax_api::{Node, Volume, condition};
use addax_client::{api, api_error, within};
use addax_host::linux::load_driver;
use addax_host::plain_host::{Record, Update};
use addax_standalone::client_from_file as client;
use anyhow::{Context, Result};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kube::Client;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::watch_object;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::freeze::{self, Responder};
use super::{API_TIMEOUT, PATIENCE, POLL_INTERVAL, converge, fetch, is_client_rejected};
use crate::identity::{self, CONNECTION_EXPIRY};
use crate::mount;
use crate::state::HostState;

/// Keeps every recorded volume connected, each in its own task, so that none delays another.
///
/// Returns when `shutdown` is cancelled. A follower that `is_temporary` also returns when it is no longer needed.
pub async fn follow(state: HostState, is_temporary: bool, shutdown: CancellationToken) {
    // A full file system must not stop the service.
    let registration = mount::launch::register(&state, is_temporary);
    if is_temporary && registration.is_err() {
        return;
    }
    tokio::spawn(mount::follow(state.clone()));
    let mut tasks = BTreeMap::<String, tokio::task::JoinHandle<()>>::new();
    loop {
        tasks.retain(|_, task| !task.is_finished());
        for volume in state.volumes() {
            let start =
                |volume: &String| tokio::spawn(follow_and_report(state.clone(), volume.clone(), shutdown.clone()));
            tasks.entry(volume).or_insert_with_key(start);
        }
        if shutdown.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_none()
            || (is_temporary && !mount::launch::is_needed(&state))
        {
            shutdown.cancel();
            freeze::thaw_all(&state).await;
            mount::close_mappings(&state).await;
            return;
        }
    }
}

/// Returns the UUID of a volume whose deletion is confirmed or needs no confirmation.
fn deleted_uuid(volume: &Volume) -> Option<String> {
    (volume.is_deletion_confirmed() || volume.is_being_erased()).then(|| volume.uuid().to_owned())
}

/// Yields [`deleted_uuid`] whenever the volume gets another endpoint, needs a flush or is being deleted, and never ends. Polling alone could
/// miss a deletion. Errors are ignored, because the caller also polls.
fn volume_changes(client: &Client, name: &str) -> BoxStream<'static, Option<String>> {
    let mut last = None;
    let changes = watch_object(api::<Volume>(client), name).default_backoff().filter_map(move |found| {
        let volume = found.ok().flatten();
        let deleted = volume.as_ref().and_then(deleted_uuid);
        let needs_flush = volume.as_ref().is_some_and(freeze::is_pending);
        let endpoint = volume.and_then(|volume| volume.status?.endpoint);
        let is_new = endpoint.is_some_and(|endpoint| last.replace(endpoint.clone()) != Some(endpoint));
        std::future::ready((is_new || needs_flush || deleted.is_some()).then_some(deleted))
    });
    changes.chain(stream::pending()).boxed()
}

/// Returns the record with rotated keys once the engine that serves the volume can be expected to have them. A kernel
/// without multipath authenticates as soon as it gets new keys, and deletes the controller if they are rejected. The keys must
/// therefore have been `seen` by the previous call, and the manager that delivers them must be running.
async fn rotated(
    client: &Client,
    volume: &Volume,
    record: &Record,
    nqn: &str,
    seen: &mut Option<Record>,
) -> Option<Record> {
    let newer =
        fetch(client, &record.kubeconfig, volume, nqn).await.ok()?.newer.filter(|newer| newer.keys != record.keys)?;
    let was_seen = seen.replace(newer.clone()).as_ref() == Some(&newer);
    let node = api::<Node>(client).get(&volume.status.as_ref()?.current_node_id).await.ok()?;
    (was_seen && condition::is_true(&node.status?.conditions, CONDITION_READY)).then_some(newer)
}

/// The time since which the API server has rejected this client while its device has not served I/O.
#[derive(Default)]
struct Revocation(Option<Instant>);

impl Revocation {
    /// Records an observation, and returns whether the client has lost the volume.
    fn observe(&mut self, is_rejected: bool, is_serving: bool, now: Instant) -> bool {
        self.0 = (is_rejected && !is_serving).then_some(self.0.unwrap_or(now));
        self.0.is_some_and(|since| now.duration_since(since) >= PATIENCE)
    }
}

/// Waits until this machine may connect a recorded volume, or the record is deleted. Fails if this machine is a clone.
async fn wait_for_identity(state: &HostState, name: &str) -> Result<()> {
    let mut is_reported = false;
    while let Ok(Some(record)) = state.load(name) {
        let cluster = within(API_TIMEOUT, client(&record.kubeconfig)).await.ok();
        if identity::verify(state, cluster.as_ref(), name, CONNECTION_EXPIRY * 2).await? {
            identity::set_own(name, true);
            break;
        }
        if identity::may_connect_offline(state, name) {
            break;
        }
        if !std::mem::replace(&mut is_reported, true) {
            tracing::info!(volume = name, "not connected: waiting for an API server to accept this host");
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Runs [`follow_volume`], and meanwhile reports the failures of the volume's mount.
async fn follow_and_report(state: HostState, name: String, shutdown: CancellationToken) {
    tokio::select! {
        () = follow_volume(state.clone(), name.clone(), shutdown) => {}
        () = mount::health::follow(&state, &name) => {}
    }
}

/// Follows one volume until its record is deleted, and logs each change of its state.
async fn follow_volume(state: HostState, name: String, shutdown: CancellationToken) {
    let mut responder = Responder::new(&state, &name, shutdown);
    responder.step(None);
    // After a reboot, the driver must be loaded before it can be probed. The connection reports a failure to load it.
    if let Ok(Some(record)) = state.load(&name) {
        let _ = tokio::task::spawn_blocking(move || load_driver(record.endpoint.transport)).await;
        if let Err(error) = wait_for_identity(&state, &name).await {
            tracing::warn!(volume = name, "{error:#}; then run `addax mount` or `addax connect`");
            // A repeated check would pass during the other machine's next failover.
            while state.record_file(&name).exists() && !identity::has_device(&state, &name) {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
    let mut cached = None::<Client>;
    let mut changes = stream::pending::<Option<String>>().boxed();
    let mut deleted = None::<String>;
    let mut reported = String::new();
    let mut seen = None;
    let mut is_serving = false;
    let mut revocation = Revocation::default();
    // The endpoint and keys that could not be stored. An outage of the API server must not bring the old ones back.
    let mut unsaved = None::<Record>;
    let mut last_client = None::<Client>;
    let mut is_own = None::<bool>;
    while state.record_file(&name).try_exists().unwrap_or(true) {
        let is_new_client = cached.is_none();
        let mut rejected = None::<String>;
        let refresh = async {
            let record = state.load(&name)?.context("it was disconnected")?;
            // A failed request drops the client, so that the next one reads a replaced kubeconfig.
            let client = match cached.take() {
                Some(client) => client,
                None => client(&record.kubeconfig).await.or_else(|error| last_client.clone().ok_or(error))?,
            };
            last_client = Some(client.clone());
            let nqn = state.nqn()?;
            let found = api::<Volume>(&client).get(&name).await;
            if found.as_ref().is_err_and(|error| is_client_rejected(&nqn, error)) {
                rejected = Some(record.endpoint.uuid.clone());
            }
            let volume = found.map_err(api_error)?;
            deleted = deleted_uuid(&volume);
            // A host that has lost the volume must not respond in the place of its successor.
            responder.step((is_serving && volume.uuid() == record.endpoint.uuid).then_some((&client, &volume)));
            let is_current = volume.status.as_ref().and_then(|status| status.endpoint.as_ref())
                == Some(&record.endpoint)
                && record.contents.as_ref().is_some_and(|device| !ContentsVersion::of(&volume).replaces(device));
            let update = match is_serving && is_current {
                true => {
                    Update { newer: rotated(&client, &volume, &record, &nqn, &mut seen).await, ..Update::default() }
                }
                false => fetch(&client, &record.kubeconfig, &volume, &nqn).await?,
            };
            anyhow::Ok((client, update))
        };
        let refreshed = within(API_TIMEOUT, refresh).await;
        let (update, problem) = match refreshed {
            Ok((client, update)) => {
                if is_new_client {
                    changes = volume_changes(&client, &name);
                }
                cached = Some(client);
                (update, String::new())
            }
            Err(error) => (
                Update { newer: unsaved.take(), ..Update::default() },
                format!("; cannot check the volume's endpoint: {error:#}"),
            ),
        };
        responder.step(None);
        let is_revoked = revocation.observe(rejected.is_some(), is_serving, Instant::now());
        let lost = rejected.filter(|_| is_revoked).or_else(|| deleted.clone());
        let newer = update.newer.clone();
        let lacks_device = !is_serving && !identity::has_device(&state, &name);
        // An existing device, such as one of version 0.1, is claimed only while it serves I/O, so that no failover waits.
        if let Some(client) = cached.as_ref().filter(|_| lacks_device || (is_serving && is_own.is_none())) {
            is_own = identity::claim(&state, client, &name, true).await.ok().or(is_own);
        }
        let result = if lacks_device && is_own == Some(false) {
            Err(identity::claimed_elsewhere(&state, &name))
        } else {
            converge(&state, cached.clone(), &name, Update { deleted: lost, ..update }).await
        };
        let stored = state.load(&name).ok().flatten();
        unsaved = newer.filter(|new| stored.is_some_and(|old| old.endpoint != new.endpoint || old.keys != new.keys));
        is_serving = result.is_ok();
        let report = match result {
            Ok(device) => format!("connected as {}{problem}", device.display()),
            Err(error) => format!("not connected: {error:#}{problem}"),
        };
        if report != reported {
            tracing::info!(volume = name, "{report}");
            reported = report;
        }
        deleted = timeout(POLL_INTERVAL, changes.next()).await.ok().flatten().flatten().or(deleted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_loses_its_device_only_if_it_stays_both_rejected_and_disconnected() {
        let began = Instant::now();
        for (is_rejected, is_serving, is_lost) in [(true, false, true), (true, true, false), (false, false, false)] {
            let mut revocation = Revocation::default();
            assert!(!revocation.observe(true, false, began));
            assert_eq!(revocation.observe(is_rejected, is_serving, began + PATIENCE), is_lost);
            assert_eq!(revocation.observe(true, false, began + PATIENCE * 2), is_lost);
        }
    }
}
