//! The part of the follower that flushes or freezes a file system for a snapshot, as [`addax_host::freeze`] describes.
//!
//! *Invariants.* A volume has at most one such task. It takes no lock, so a blocked flush never delays the failover that ends it.
//!
//! *Failures.* A freeze that an earlier follower or a failed thaw has left is ended without the API server. A guard
//! process ends the freeze of a follower that is killed or hangs.

use std::process::Stdio;
use std::sync::Arc;

use addax_api::freeze::{self, Response, Step};
use addax_api::{ResourceExt, Volume};
use addax_client::api;
use addax_host::freeze::{Freezer, Request};
use addax_host::plain_host::{PlainHost, end_freezes, freeze_marker};
use anyhow::Result;
use kube::Client;
use tokio::process::{Child, Command};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::CancellationToken;

use super::API_TIMEOUT;
use crate::state::HostState;

/// Whether the volume has a request for a plain host that has no response yet.
pub(super) fn is_pending(volume: &Volume) -> bool {
    freeze::pending(volume).is_some() && !volume.labels().contains_key(freeze::NODE)
}

/// Responds to the requests for one volume.
pub(super) struct Responder {
    state: HostState,
    volume: String,
    shutdown: CancellationToken,
    task: Option<JoinHandle<()>>,
    /// ID of the last request. A response that could not be written must not cause a second freeze.
    last: String,
}

impl Responder {
    pub(super) fn new(state: &HostState, volume: &str, shutdown: CancellationToken) -> Self {
        Self { state: state.clone(), volume: volume.to_owned(), shutdown, task: None, last: String::new() }
    }

    /// Starts a task for the pending request of the `current` Volume, or else one that ends a leftover freeze.
    pub(super) fn step(&mut self, current: Option<(&Client, &Volume)>) {
        if self.task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let request = current.filter(|(_, volume)| is_pending(volume)).and_then(|(client, volume)| {
            let (step, id) = freeze::pending(volume).filter(|(_, id)| *id != self.last)?;
            Some(Request { volumes: api(client), volume: self.volume.clone(), step, id: id.to_owned() })
        });
        if let Some(request) = &request {
            self.last.clone_from(&request.id);
        } else if !freeze_marker(&self.state.state_dir, &self.volume).exists() {
            return;
        }
        let state = self.state.clone();
        let volume = self.volume.clone();
        let shutdown = self.shutdown.clone();
        self.task = Some(tokio::spawn(async move {
            if let Some(Err(error)) = shutdown.run_until_cancelled(respond(&state, &volume, request)).await {
                tracing::warn!(volume, "cannot flush, freeze or thaw the file system: {error:#}");
            }
        }));
    }
}

/// Starts [`addax_host::linux::freeze_guard`]. It exits when the result is dropped or this process dies, and no freeze is left.
fn start_guard(state: &HostState) -> std::io::Result<Child> {
    // This path works even after an upgrade has replaced the executable.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("addax").args(["freeze-guard", "--until-end-of-input"]).arg(&state.state_dir);
    command.process_group(0).stdin(Stdio::piped()).spawn()
}

async fn respond(state: &HostState, volume: &str, request: Option<Request>) -> Result<()> {
    let host = Arc::new(PlainHost::new(state.nqn()?, &state.state_dir));
    let local = host.clone();
    let name = volume.to_owned();
    let mount_point = spawn_blocking(move || {
        local.thaw(&name)?;
        anyhow::Ok(local.host.mount_point(&name)?)
    });
    let is_mounted = mount_point.await??.is_some();
    let freezer: Arc<dyn Freezer> = host;
    match request {
        Some(request) if is_mounted => {
            let result = match (request.step == Step::Freeze).then(|| start_guard(state)).transpose() {
                Ok(_guard) => request.perform(&freezer).await,
                Err(error) => {
                    Err(addax_host::Error::internal(format!("cannot start the guard of the freeze: {error}")))
                }
            };
            Ok(request.finish(result).await?)
        }
        Some(request) => Ok(request.respond(request.step, Response::Unmounted).await?),
        None => Ok(()),
    }
}

/// Thaws the file systems that this follower has frozen, before it exits.
pub(super) async fn thaw_all(state: &HostState) {
    let state = state.clone();
    let thawed = spawn_blocking(move || {
        end_freezes();
        for volume in state.volumes().into_iter().filter(|volume| freeze_marker(&state.state_dir, volume).exists()) {
            let result = state.nqn().and_then(|nqn| Ok(PlainHost::new(nqn, &state.state_dir).thaw(&volume)?));
            if let Err(error) = result {
                tracing::warn!(volume, "cannot thaw the file system: {error:#}");
            }
        }
    });
    // The next follower thaws a file system whose device does not respond now.
    let _ = tokio::time::timeout(API_TIMEOUT, thawed).await;
}
