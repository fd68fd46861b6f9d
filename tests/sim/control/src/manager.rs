//! A real manager on its own thread, which can be stopped, killed and paused.

use std::sync::mpsc;

use addax_manager::{Manager, ManagerConfig, ManagerError};
use anyhow::Result;
use kube::{Client, Config};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::link::Link;

/// A running manager. Dropping it kills the manager abruptly, like a power loss.
#[derive(Debug)]
pub struct RunningManager {
    runtime: Runtime,
    shutdown: CancellationToken,
    run: JoinHandle<Result<(), ManagerError>>,
}

impl RunningManager {
    /// Starts a manager that reaches the API server through `link`.
    pub fn start(api: Config, link: &Link, config: impl FnOnce(Client) -> ManagerConfig) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let client = runtime.block_on(async { Client::try_from(api).map(|client| link.before(client)) })?;
        let shutdown = CancellationToken::new();
        let run = runtime.spawn(Manager::run(config(client), shutdown.clone()));
        Ok(Self { runtime, shutdown, run })
    }

    /// Suspends the manager until the returned sender is dropped.
    pub fn pause(&self) -> mpsc::Sender<()> {
        let (resume, wait) = mpsc::channel();
        self.runtime.spawn(async move { wait.recv() });
        resume
    }

    /// Shuts the manager down gracefully.
    pub fn stop(self) -> Result<()> {
        self.shutdown.cancel();
        Ok(self.runtime.block_on(self.run)??)
    }
}
