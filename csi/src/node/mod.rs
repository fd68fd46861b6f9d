//! The node plugin, which exposes volumes as devices and mounts on one machine.
//!
//! `service` validates requests, and [`addax_host`] performs them. Devices and mounts belong to the kernel, so they outlive
//! the plugin. `upkeep` maintains them in the background.

mod cluster;
mod inline;
mod keys;
mod nfs;
mod service;
mod share;
mod upkeep;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use addax_credentials::host_keys::KeySource;
use addax_host::capability::VolumeAccess;
use addax_host::steps::{Passphrases, Stage, Steps};
use addax_host::{host, mkfs};
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;

use self::keys::NodeKeys;
use self::share::Shares;
use crate::controller::{force_detach, tickets};
use crate::error::to_status;
use crate::identity::Identity;
use crate::locks::{LockGuard, Locks};
use crate::objects::Objects;
use crate::parameters::Context;
use crate::pb::node_server::NodeServer;
use crate::{Abilities, Map, Result, registration, server};

/// Options of the node plugin.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the Node.
    pub node: String,
    /// Directory for state that must survive a restart of the plugin.
    pub state: PathBuf,
    /// Features that the machine supports.
    pub can: Abilities,
    /// Maximum size of an inline ephemeral volume, in bytes. `None` disables them.
    pub ephemeral_max_size: Option<i64>,
}

/// Serves on `socket` until `shutdown`. On exit, all volumes stay mounted and frozen file systems are thawed.
/// With a `share_directory`, the plugin also serves shared volumes over NFS, and hands them over to other nodes on exit.
///
/// # Errors
/// Fails if the socket or the state directory cannot be used.
pub fn run(
    socket: &Path,
    client: kube::Client,
    key_source: KeySource,
    host: Arc<dyn host::Host>,
    options: Options,
    share_directory: Option<PathBuf>,
    shutdown: CancellationToken,
) -> BoxFuture<'_, io::Result<()>> {
    // A boxed future is compiled in this crate, and not in every crate that awaits it.
    Box::pin(async move {
        host::FileChange::Directory(&options.state).apply()?;
        let objects = Objects(client);
        let runtime = tokio::runtime::Handle::current();
        let keys = NodeKeys { source: key_source, node: options.node.clone(), state: options.state.clone() };
        let cluster = Arc::new(cluster::Api {
            objects: objects.clone(),
            node: options.node.clone(),
            keys: keys.clone(),
            runtime,
        });
        let steps = Arc::new(Steps { host, cluster, can: options.can, state: options.state.clone() });
        let locks = Locks::default();
        let shares = Shares::new(share_directory, &options.node, &steps, &objects, &locks)?;
        let plugin = Plugin { steps, objects, keys, locks, shares, options: Arc::new(options) };
        plugin.thaw_all().await;
        let ended = tokio::select! {
            ended = server::serve(socket, Routes::new(NodeServer::new(plugin.clone())), Identity { has_metadata: false }) => ended,
            never = plugin.upkeep() => match never {},
            () = plugin.shares.run(&shutdown) => Ok(()),
        };
        plugin.thaw_all().await;
        ended
    })
}

/// Parses the parameters of a NodeStageVolume request.
fn parse_stage(path: PathBuf, how: VolumeAccess, context: &Map, secrets: &Map) -> Result<Stage> {
    let Context { encrypted, mkfs_options } = Context::parse(context)?;
    mkfs::check_request(&how, &mkfs_options).map_err(to_status)?;
    let passphrases = encrypted.then(|| Passphrases::of(secrets)).transpose().map_err(to_status)?;
    Ok(Stage { path, how, mkfs_options, passphrases })
}

#[derive(Clone)]
struct Plugin {
    steps: Arc<Steps>,
    objects: Objects,
    keys: NodeKeys,
    locks: Locks,
    shares: Shares,
    options: Arc<Options>,
}

impl Plugin {
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Steps) -> addax_host::Result<T> + Send + 'static,
    ) -> Result<T> {
        let steps = self.steps.clone();
        tokio::task::spawn_blocking(move || work(&steps).map_err(to_status))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
    }

    async fn with_lock<T: Send + 'static>(
        &self,
        volume: String,
        work: impl FnOnce(&Steps, &str) -> addax_host::Result<T> + Send + 'static,
    ) -> Result<T> {
        let _turn = self.locks.take(&[&volume]).await?;
        self.blocking(move |steps| work(steps, &volume)).await
    }

    /// Locks a volume. The error names the way out, because the lock's holder may wait for I/O without a time limit.
    async fn lock_for_teardown(&self, volume: &str) -> Result<LockGuard> {
        let advised =
            |status: Status| Status::aborted(format!("{}; {}", status.message(), force_detach::advice(volume)));
        self.locks.take(&[volume]).await.map_err(advised)
    }

    async fn register(&self) -> Result<()> {
        let _turn = self.locks.take(&["the registration"]).await?;
        // The controller plugin publishes volumes as soon as the registration exists, and their engines need the keys.
        let has_tls = async { self.options.can.tls && self.keys.current(true).await.is_ok() };
        let (keys, tls) = tokio::join!(self.keys.current(false), has_tls);
        // An older cluster controller delivers no keys for TLS, which must not affect the other volumes.
        keys?;
        registration::register(&self.objects, &self.options.node, Abilities { tls, ..self.options.can }).await
    }

    /// Fails if the volume would be connected without TLS. An older controller plugin ignores the request for it.
    async fn check_tls(&self, volume: &str) -> Result<()> {
        let attachment: addax_api::VolumeAttachment = self.objects.get(volume).await?;
        let why = if !self.options.can.tls {
            "this node lacks NVMe/TCP, host keys or a kernel with CONFIG_NVME_TCP_TLS; see the log of its CSI plugin"
        } else if !tickets::requires_tls(&attachment, &self.options.node) {
            "it is not published to this node with TLS; finish any upgrade, and stop its pods until it is detached"
        } else {
            return Ok(());
        };
        Err(Status::failed_precondition(format!("volume {volume} requires TLS, but {why}")))
    }
}
