//! A real manager on a thread of its own, which can be ended, killed and paused.

use std::sync::mpsc;

use addax_manager::{Manager, ManagerConfig, ManagerError};
use anyhow::Result;
use kube::{Client, Config};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::link::Link;

/// Dropped, it ends as by a loss of power.
#[derive(Debug)]
pub struct RunningManager {
    runtime: Runtime,
    shutdown: CancellationToken,
    run: JoinHandle<Result<(), ManagerError>>,
}

impl RunningManager {
    /// Starts one that reaches the API through the link.
    pub fn start(api: Config, link: &Link, config: impl FnOnce(Client) -> ManagerConfig) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let client = runtime.block_on(async { Client::try_from(api).map(|client| link.before(client)) })?;
        let shutdown = CancellationToken::new();
        let run = runtime.spawn(Manager::run(config(client), shutdown.clone()));
        Ok(Self { runtime, shutdown, run })
    }

    /// It does nothing at all until what is returned is dropped.
    pub fn pause(&self) -> mpsc::Sender<()> {
        let (resume, wait) = mpsc::channel();
        self.runtime.spawn(async move { wait.recv() });
        resume
    }

    /// Ends it in order.
    pub fn stop(self) -> Result<()> {
        self.shutdown.cancel();
        Ok(self.runtime.block_on(self.run)??)
    }
}
