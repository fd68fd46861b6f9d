//! Background tasks of the node plugin. They keep its registration and connection keys up to date, reconnect to engines
//! that move, report failed mounts, clean up after unpublished volumes, and flush or freeze file systems for snapshots.
//!
//! *Invariants.* In steady state, the plugin keeps only its watches open, and checks its volumes once every [`CLEANUP_INTERVAL`].
//!
//! *Failures.* Errors are logged, and the operation is retried in the next round.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use addax_api::{ResourceExt, Volume, VolumeAttachment};
use addax_host::freeze::{Freezer, Request};
use addax_host::record;
use addax_host::steps::{Problem, Steps};
use futures::StreamExt;
use kube::runtime::{WatchStreamExt, watcher};
use serde_json::json;
use tokio::task::{JoinHandle, JoinSet};

use super::Plugin;
use crate::Result;
use crate::controller::force_detach;
use crate::error::{from_status, to_status};
use crate::freeze;

/// Interval at which the kernel is polled for connections that are not live.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the mounts are checked for failures.
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
/// Delay before a failed registration or deletion is retried.
const RETRY: Duration = Duration::from_secs(5);

fn logged<T>(what: &str, outcome: Result<T>) -> Option<T> {
    outcome.inspect_err(|status| tracing::warn!("{what}: {}", status.message())).ok()
}

impl Plugin {
    pub(super) async fn upkeep(&self) -> Infallible {
        tokio::join!(
            self.follow_engines(),
            self.follow_secret(false),
            self.follow_secret(true),
            self.follow_freezes(),
            self.report_mounts(),
            self.follow_forced_detaches(),
            self.delete_inline_volumes(),
            self.tidy()
        )
        .0
    }

    async fn recorded(&self) -> Vec<String> {
        logged("listing volume records", self.blocking(|steps| Ok(record::volumes(&steps.state)?)).await)
            .unwrap_or_default()
    }

    pub(super) async fn thaw_all(&self) {
        for volume in self.recorded().await {
            logged("thawing", self.blocking(move |steps| steps.thaw(&volume)).await);
        }
    }

    async fn delete_inline_volumes(&self) -> Infallible {
        loop {
            for name in logged("listing inline volumes", self.pending_deletions().await).unwrap_or_default() {
                logged(&format!("deleting volume {name}"), self.finish_deletion(&name).await);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn tidy(&self) -> Infallible {
        loop {
            self.register_with_retries().await;
            for volume in self.recorded().await {
                logged("cleaning up volumes", self.tidy_volume(volume).await);
            }
            tokio::time::sleep(CLEANUP_INTERVAL).await;
        }
    }

    async fn tidy_volume(&self, volume: String) -> Result<()> {
        let _turn = self.locks.take(&[&volume]).await?;
        let is_detached = self.is_force_detached(&volume).await?;
        let name = volume.clone();
        // The pods may still exist. Without its mount, a restarted container would write to the system disk.
        if is_detached && self.blocking(move |steps| is_in_use(steps, &name)).await? {
            return Ok(());
        }
        let name = volume.clone();
        match self.nfs_record(&volume).await? {
            Some(record) => self.tidy_nfs(name, record).await?,
            None => self.blocking(move |steps| steps.tidy(&name).and_then(|()| steps.declare_staged(&name))).await?,
        }
        if is_detached { force_detach::release(&self.objects, &volume, &self.options.node).await } else { Ok(()) }
    }

    async fn is_force_detached(&self, volume: &str) -> Result<bool> {
        let found = self.objects.find::<Volume>(volume).await?;
        Ok(found.is_some_and(|found| force_detach::nodes(&found).contains(&self.options.node)))
    }

    async fn follow_forced_detaches(&self) {
        let labelled = watcher::Config::default().labels(&format!("{}=true", force_detach::KEY));
        let mut events = watcher(self.objects.api::<Volume>(), labelled).default_backoff().boxed();
        let mut tasks: BTreeMap<String, JoinHandle<()>> = BTreeMap::new();
        while let Some(event) = events.next().await {
            tasks.retain(|_, task| !task.is_finished());
            match event {
                Ok(watcher::Event::Apply(volume) | watcher::Event::InitApply(volume))
                    if force_detach::nodes(&volume).contains(&self.options.node) =>
                {
                    let start = |name: &String| tokio::spawn(self.clone().abandon(name.clone()));
                    tasks.entry(volume.name_any()).or_insert_with_key(start);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot watch for forced detaches"),
            }
        }
    }

    /// Fails the I/O of a forcibly detached volume until the kubelet has unstaged it.
    async fn abandon(self, volume: String) {
        let name = volume.clone();
        let thawed = self.blocking(move |steps| {
            steps.thaw_lost(&name);
            Ok(())
        });
        logged("thawing", thawed.await);
        let what = format!("releasing volume {volume}");
        loop {
            // The Volume may be deleted before the pods of its share have stopped.
            let is_interrupted = logged(&what, self.fail_io(&volume).await) == Some(true);
            match logged(&what, self.is_force_detached(&volume).await) {
                Some(false) if !is_interrupted => return,
                Some(true) => logged(&what, self.tidy_volume(volume.clone()).await).unwrap_or_default(),
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails the pending I/O of an unpublished volume. Returns true for a share, whose later requests block again. The
    /// device of ublk needs no step here, because it fails when the agent closes the engine.
    async fn fail_io(&self, volume: &str) -> Result<bool> {
        let name = volume.to_owned();
        let failed = self.blocking(move |steps| {
            steps.abort_lost_nbd(&name)?;
            steps.reconnect(&name)?;
            Ok(steps.readable_record(&name))
        });
        let record = failed.await?;
        let Some(record) = record.filter(|record| record.how.nfs) else { return Ok(false) };
        if self.published_share(volume).await?.is_some() {
            return Ok(false);
        }
        self.blocking(move |steps| steps.interrupt_share(&record.path)).await.map(|()| true)
    }

    /// Reconnects each volume in its own task, because connecting to a node that is down takes a long time to fail.
    async fn follow_engines(&self) -> Infallible {
        let mut mending: BTreeMap<String, JoinHandle<_>> = BTreeMap::new();
        loop {
            mending.retain(|_, task| !task.is_finished());
            for volume in logged("listing connections", self.blocking(|steps| steps.disconnected_volumes()).await)
                .unwrap_or_default()
            {
                let steps = self.steps.clone();
                let start = |volume: &String| {
                    let volume = volume.clone();
                    tokio::task::spawn_blocking(move || {
                        logged(&format!("reconnecting volume {volume}"), steps.reconnect(&volume).map_err(to_status))
                    })
                };
                mending.entry(volume).or_insert_with_key(start);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps `mountFailures` of the VolumeAttachments up to date (healthy means usable, rule 42). Each volume has its own task,
    /// because the check of a file system can block.
    async fn report_mounts(&self) -> Infallible {
        // Each task returns what the VolumeAttachment then reports, or `None` if that is unknown.
        let mut checks: BTreeMap<String, JoinHandle<Option<&'static str>>> = BTreeMap::new();
        loop {
            tokio::time::sleep(MOUNT_CHECK_INTERVAL).await;
            let recorded = self.recorded().await;
            let volumes: BTreeSet<String> = recorded.iter().chain(checks.keys()).cloned().collect();
            for volume in volumes {
                if checks.get(&volume).is_some_and(|check| !check.is_finished()) {
                    continue;
                }
                let reported = match checks.remove(&volume) {
                    Some(check) => check.await.ok().flatten(),
                    None => None,
                };
                if reported != Some("") || recorded.contains(&volume) {
                    let this = self.clone();
                    let name = volume.clone();
                    let check = async move { logged("checking a mount", this.report_mount(&name, reported).await) };
                    checks.insert(volume, tokio::spawn(check));
                }
            }
        }
    }

    /// Reports why the volume's mount has failed, unless that was already `reported`. The text of a working mount is empty.
    async fn report_mount(&self, volume: &str, reported: Option<&str>) -> Result<&'static str> {
        let name = volume.to_owned();
        let problems = self.blocking(move |steps| match steps.readable_record(&name) {
            Some(record) if !record.how.nfs => steps.health(&name),
            _ => Ok(Vec::new()),
        });
        let failure = problems.await?.into_iter().find(Problem::needs_restart).map_or("", |problem| problem.message);
        let node = &self.options.node;
        if reported != Some(failure)
            && let Some(found) = self.objects.find::<VolumeAttachment>(volume).await?
            && found.spec.mount_failures.get(node).map_or("", String::as_str) != failure
        {
            let patch = json!({"spec": {"mountFailures": {node: (!failure.is_empty()).then_some(failure)}}});
            self.objects.patch::<VolumeAttachment>(volume, patch).await?;
        }
        Ok(failure)
    }

    async fn register_with_retries(&self) {
        while logged("registering", self.register().await).is_none() {
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn follow_secret(&self, tls: bool) {
        if tls && !self.options.can.tls {
            return;
        }
        let mut known = None;
        loop {
            match logged("fetching host keys", self.keys.fetch(tls, known.as_deref()).await) {
                Some((version, _)) if known.as_ref() != Some(&version) => {
                    let applied = self.rekey().await;
                    // The Secret is recreated after its Node was deleted, which deletes the registration too.
                    self.register_with_retries().await;
                    match logged("applying new host keys", applied) {
                        Some(true) => known = Some(version),
                        _ => tokio::time::sleep(POLL_INTERVAL).await,
                    }
                }
                Some(_) => {}
                None => tokio::time::sleep(RETRY).await,
            }
        }
    }

    async fn rekey(&self) -> Result<bool> {
        // If both Secrets change, concurrent calls would each create a replacement for the same connection.
        let _turn = self.locks.take(&["the host keys"]).await?;
        self.blocking(Steps::rekey).await
    }

    async fn follow_freezes(&self) {
        let ours = watcher::Config::default().labels(&format!("{}={}", freeze::NODE, self.options.node));
        let mut events = watcher(self.objects.api::<Volume>(), ours).default_backoff().boxed();
        // ID of the last request that this process handled, by volume.
        let mut known = BTreeMap::new();
        let mut tasks = JoinSet::new();
        while let Some(event) = events.next().await {
            while tasks.try_join_next().is_some() {}
            match event {
                Ok(watcher::Event::Apply(volume) | watcher::Event::InitApply(volume)) => {
                    let Some((step, id)) = freeze::pending(&volume) else { continue };
                    let this = self.clone();
                    let request =
                        Request { volumes: self.objects.api(), volume: volume.name_any(), step, id: id.to_owned() };
                    if known.insert(volume.name_any(), id.to_owned()).as_deref() != Some(id) {
                        tasks.spawn(async move { logged("preparing a snapshot", this.answer(&request).await) });
                    }
                }
                Ok(watcher::Event::Delete(volume)) => drop(known.remove(&volume.name_any())),
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot watch for freeze requests"),
            }
        }
    }

    async fn answer(&self, request: &Request) -> Result<()> {
        let performed = async {
            let _turn = self.locks.take(&[&request.volume]).await.map_err(from_status)?;
            // The file system of a shared volume belongs to its NFS server.
            let freezer: Arc<dyn Freezer> = self.shares.steps_of(&request.volume).unwrap_or_else(|| self.steps.clone());
            request.perform(&freezer).await
        };
        request.finish(performed.await).await.map_err(to_status)
    }
}

/// Whether the volume is staged or connected.
fn is_in_use(steps: &Steps, volume: &str) -> addax_host::Result<bool> {
    let staged = steps.load(volume)?.map(|record| steps.host.mounted(&record.point())).transpose()?.flatten();
    let nqn = addax_api::nqn::volume_nqn(volume);
    Ok(staged.is_some() || steps.host.connections()?.iter().any(|one| one.to.nqn == nqn))
}
