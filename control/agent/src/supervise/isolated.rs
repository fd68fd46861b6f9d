//! Processes that serve one volume each, beside the node's: they hold a mirror and its frontend, and no disk.
//!
//! *Invariants.* A process is known by its port, one of the [`PORTS`] behind the node's. The port is taken as long as the folder
//! `isolated/<port>` is there, which goes only when no process is left; so hosts find a volume at the same place after a restart
//! of either process.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::images::Images;
use super::{PlaneStatus, Supervision};
use crate::error::{AgentError, blocking};
use crate::run::{DataPlaneConfig, limit_rebuilds};
use crate::state::reserve::with_space;

/// How many there may be on a node.
pub const PORTS: u16 = 1000;
const FOLDER: &str = "isolated";
/// How long one whose volume is closed may take to end.
const END_GRACE: std::time::Duration = std::time::Duration::from_secs(5);

/// The ports that are taken, with their folders.
pub fn folders(runtime_dir: &Path) -> Vec<(u16, PathBuf)> {
    let entries = fs::read_dir(runtime_dir.join(FOLDER)).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect()
}

/// The JSON-RPC socket of the process at a port, beside that of the node's.
pub fn socket(of_node: &Path, port: u16) -> PathBuf {
    of_node.with_file_name(format!("{port}-{}", of_node.file_name().unwrap_or_default().display()))
}

/// Starts and ends such processes.
#[derive(Clone, Debug)]
pub struct Isolator {
    /// How the node's process is run; the others are run alike.
    pub config: DataPlaneConfig,
    /// The agent's folder.
    pub runtime_dir: PathBuf,
    /// What they can be.
    pub images: Images,
    /// Bytes per second that the rebuilds of each are to keep to.
    pub rebuild_limit: watch::Receiver<u64>,
}

impl Isolator {
    fn folder(&self, port: u16) -> PathBuf {
        self.runtime_dir.join(FOLDER).join(port.to_string())
    }

    /// Takes a port that nobody has.
    pub(crate) async fn reserve(&self) -> Result<u16, AgentError> {
        let (this, address) = (self.clone(), self.config.address);
        let ports = address.port().saturating_add(1)..=address.port().saturating_add(PORTS);
        let none = format!(
            "no port of {ports:?} is free for a process of its own, or {} cannot be written",
            self.runtime_dir.display()
        );
        let take = move || {
            with_space(&this.runtime_dir, || fs::create_dir_all(this.runtime_dir.join(FOLDER))).ok()?;
            // One that is taken is not tried: its process may be about to listen.
            let is_free =
                |port| !this.folder(port).exists() && TcpListener::bind(SocketAddr::new(address.ip(), port)).is_ok();
            let create = |port| with_space(&this.runtime_dir, || fs::create_dir(this.folder(port)));
            ports.into_iter().find(|port| is_free(*port) && create(*port).is_ok())
        };
        blocking(take).await?.ok_or(AgentError::Unavailable(none))
    }

    /// Supervises the process at a port until `stop`.
    pub(crate) fn supervise(
        &self,
        port: u16,
        image: watch::Receiver<String>,
        stop: &CancellationToken,
    ) -> watch::Receiver<PlaneStatus> {
        // A loss of power may have taken it. When it cannot be made the supervisor says so.
        let _ = fs::create_dir_all(self.folder(port));
        let config = DataPlaneConfig { rpc_socket: socket(&self.config.rpc_socket, port), ..self.config.clone() };
        let of_node =
            Supervision::new(config.program.clone(), config.args(), config.rpc_socket, self.runtime_dir.clone());
        let plane = super::start(Supervision { runtime_dir: self.folder(port), image, ..of_node }, stop.clone());
        tokio::spawn(limit_rebuilds(plane.clone(), self.rebuild_limit.clone()));
        plane
    }

    /// Ends the process at a port, which nobody supervises any more, and frees the port.
    pub(crate) async fn release(self, port: u16) {
        let folder = self.folder(port);
        if !super::stop_data_plane(&folder, END_GRACE).await || tokio::fs::remove_dir_all(&folder).await.is_err() {
            tracing::warn!(
                port,
                "the process of a volume that was closed, or its folder, is left for the next start of the agent"
            );
        }
    }

    /// Ends what an agent has left that died while it opened or closed a volume.
    pub(crate) fn sweep(&self, wanted: &BTreeSet<u16>) {
        for (port, _) in folders(&self.runtime_dir).into_iter().filter(|(port, _)| !wanted.contains(port)) {
            tokio::spawn(self.clone().release(port));
        }
    }
}
