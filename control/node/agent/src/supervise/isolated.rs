//! Dedicated data-plane processes that each serve one volume. They host a mirror and its frontend, but no disk.
//!
//! *Invariants.* A process is identified by its port, one of the [`PORTS`] ports that follow the port of the node's
//! main process. The port is reserved while the directory `isolated/<port>` exists, and that directory is removed only
//! after the process has exited. Hosts therefore find the volume at the same address after the agent or the process
//! restarts.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use engine_rpc::cpus::{Cpus, REACTOR_MEMORY_MIB, parse_cpus};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::images::Images;
use super::{DataPlaneConfig, PlaneStatus, Supervision, limit_rebuilds};
use crate::error::{AgentError, blocking};
use crate::state::reserve::with_space;

/// Maximum number of dedicated processes per node.
pub const PORTS: u16 = 1000;
const DIRECTORY: &str = "isolated";
/// Grace period for a process to exit after its volume is closed.
const END_GRACE: std::time::Duration = std::time::Duration::from_secs(5);

/// Returns the reserved ports, with their directories.
pub fn directories(runtime_dir: &Path) -> Vec<(u16, PathBuf)> {
    let entries = fs::read_dir(runtime_dir.join(DIRECTORY)).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect()
}

/// Returns the JSON-RPC socket of the process at a port, next to the socket of the node's process.
pub fn socket(of_node: &Path, port: u16) -> PathBuf {
    of_node.with_file_name(format!("{port}-{}", of_node.file_name().unwrap_or_default().display()))
}

/// Returns the configuration of the process at a port. It gets one of the node's CPUs, with its share of the buffers, for each of
/// the volume's `reactors`.
fn config_at(of_node: &DataPlaneConfig, port: u16, reactors: u32) -> DataPlaneConfig {
    let mut config = DataPlaneConfig { rpc_socket: socket(&of_node.rpc_socket, port), ..of_node.clone() };
    if let Ok(Cpus(cpus)) = parse_cpus(&of_node.cores) {
        let count = reactors.clamp(1, cpus.len() as u32);
        let own = cpus.iter().cycle().skip(usize::from(port) % cpus.len()).take(count as usize);
        config.cores = format!("[{}]", own.map(ToString::to_string).collect::<Vec<_>>().join(","));
        let per_reactor = (of_node.memory_mib / cpus.len() as u32).max(REACTOR_MEMORY_MIB);
        config.memory_mib = (per_reactor * count).min(of_node.memory_mib);
    }
    config
}

/// Starts and stops dedicated processes.
#[derive(Clone, Debug)]
pub struct Isolator {
    /// Configuration of the node's process, from which that of a dedicated process is derived.
    pub config: DataPlaneConfig,
    /// The agent's runtime directory.
    pub runtime_dir: PathBuf,
    /// The available engine images.
    pub images: Images,
    /// Rebuild rate limit of each process, in bytes per second.
    pub rebuild_limit: watch::Receiver<u64>,
}

impl Isolator {
    fn directory(&self, port: u16) -> PathBuf {
        self.runtime_dir.join(DIRECTORY).join(port.to_string())
    }

    /// Reserves a free port.
    pub(crate) async fn reserve(&self) -> Result<u16, AgentError> {
        let this = self.clone();
        let address = self.config.address;
        let ports = address.port().saturating_add(1)..=address.port().saturating_add(PORTS);
        let none = format!(
            "no port in {ports:?} is free for a dedicated process, or {} cannot be written",
            self.runtime_dir.display()
        );
        let take = move || {
            with_space(&this.runtime_dir, || fs::create_dir_all(this.runtime_dir.join(DIRECTORY))).ok()?;
            // Do not test-bind a reserved port, because its process may be about to listen on it.
            let is_free =
                |port| !this.directory(port).exists() && TcpListener::bind(SocketAddr::new(address.ip(), port)).is_ok();
            let create = |port| with_space(&this.runtime_dir, || fs::create_dir(this.directory(port)));
            ports.into_iter().find(|port| is_free(*port) && create(*port).is_ok())
        };
        blocking(take).await?.ok_or(AgentError::Unavailable(none))
    }

    /// Supervises the process at a port until `stop`.
    pub(crate) fn supervise(
        &self,
        port: u16,
        reactors: u32,
        image: watch::Receiver<String>,
        stop: &CancellationToken,
    ) -> watch::Receiver<PlaneStatus> {
        // The directory may have been lost in a power failure. If it cannot be created, the supervisor reports the
        // error.
        let _ = fs::create_dir_all(self.directory(port));
        let config = config_at(&self.config, port, reactors);
        let of_node =
            Supervision::new(config.program.clone(), config.args(), config.rpc_socket, self.runtime_dir.clone());
        let supervision = Supervision { runtime_dir: self.directory(port), image, ..of_node.for_one_volume() };
        let plane = super::start(supervision, stop.clone());
        tokio::spawn(limit_rebuilds(plane.clone(), self.rebuild_limit.clone()));
        plane
    }

    /// Stops the process at a port, which must no longer be supervised, and frees the port.
    pub(crate) async fn release(self, port: u16) {
        let directory = self.directory(port);
        if !super::stop_data_plane(&directory, END_GRACE).await || tokio::fs::remove_dir_all(&directory).await.is_err()
        {
            tracing::warn!(
                port,
                "cannot remove the process or directory of a closed volume; the agent retries at its next start"
            );
        }
    }

    /// Stops processes left by an agent that crashed while opening or closing a volume.
    pub(crate) fn sweep(&self, wanted: &BTreeSet<u16>) {
        for (port, _) in directories(&self.runtime_dir).into_iter().filter(|(port, _)| !wanted.contains(port)) {
            tokio::spawn(self.clone().release(port));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedicated_processes_get_the_reactors_of_their_volumes_on_different_cpus() {
        for (memory_mib, port, reactors, expected) in [
            (512, 4421, 0, ("[5]", 128)),
            (128, 4422, 1, ("[6]", 64)),
            (32, 4424, 1, ("[4]", 32)),
            (512, 4423, 2, ("[7,4]", 256)),
            (128, 4424, 8, ("[4,5,6,7]", 128)),
        ] {
            let of_node = DataPlaneConfig {
                program: None,
                address: ([127, 0, 0, 1], 4420).into(),
                rpc_socket: "s".into(),
                cores: "0xf0".to_owned(),
                memory_mib,
                hugepages: false,
                extra_args: Vec::new(),
            };
            let config = config_at(&of_node, port, reactors);
            assert_eq!((config.cores.as_str(), config.memory_mib), expected);
        }
    }
}
