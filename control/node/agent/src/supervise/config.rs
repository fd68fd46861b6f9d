//! The settings of a data-plane process: its command line, and the rebuild rate limit, which can change while it runs.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use engine_rpc::method;
use engine_rpc::request::SetRebuildLimit;
use tokio::sync::watch;

use super::PlaneStatus;

/// Option that makes the data plane wait for [`crate::rpc::Client::framework_start_init`].
const WAIT_FOR_RPC: &str = "--wait-for-rpc";

/// Configuration of the data-plane process.
#[derive(Clone, Debug)]
pub struct DataPlaneConfig {
    /// The executable: `addax-engine` or `addax-spdk`. If `None`, an externally managed process serves
    /// [`Self::rpc_socket`].
    pub program: Option<PathBuf>,
    /// NVMe/TCP listen address: an IP address of this node and a port.
    pub address: SocketAddr,
    /// Path of the JSON-RPC socket.
    pub rpc_socket: PathBuf,
    /// Core mask (`-m`), `0x1` for example.
    pub cores: String,
    /// Memory in MiB (`-s`).
    pub memory_mib: u32,
    /// Whether hugepages are used; otherwise `--no-huge`.
    pub hugepages: bool,
    /// Additional command-line arguments.
    pub extra_args: Vec<String>,
}

impl DataPlaneConfig {
    /// Returns the command-line arguments of the process.
    pub fn args(&self) -> Vec<String> {
        let socket = self.rpc_socket.display().to_string();
        let mut args: Vec<String> =
            ["-r", &socket, "-m", &self.cores, "-s", &self.memory_mib.to_string()].map(str::to_owned).to_vec();
        if !self.hugepages {
            args.push("--no-huge".to_owned());
        }
        // The initiator accepts its options only before the framework is initialized.
        if !self.extra_args.iter().any(|arg| arg == WAIT_FOR_RPC) {
            args.push(WAIT_FOR_RPC.to_owned());
        }
        args.extend(self.extra_args.iter().cloned());
        args
    }
}

/// Applies the rebuild rate limit whenever the limit changes or the data plane restarts.
pub(crate) async fn limit_rebuilds(mut plane: watch::Receiver<PlaneStatus>, mut limit: watch::Receiver<u64>) {
    loop {
        let target = plane.borrow_and_update().plane.clone().filter(|plane| !plane.client.is_closed());
        let rate = SetRebuildLimit { bytes_per_second: *limit.borrow_and_update() };
        if let Some(target) = target
            && let Err(error) = target.client.request(method::addax_set_rebuild_limit.without_result(), &rate).await
        {
            tracing::warn!(%error, "cannot set the rebuild rate limit on the data plane");
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        }
        tokio::select! {
            changed = plane.changed() => if changed.is_err() { return },
            changed = limit.changed() => if changed.is_err() { return },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_plane_gets_the_usual_options() {
        let config = DataPlaneConfig {
            program: Some("addax-engine".into()),
            address: "127.0.0.1:4420".parse().unwrap(),
            rpc_socket: "/run/addax/rpc.sock".into(),
            cores: "0x3".to_owned(),
            memory_mib: 512,
            hugepages: false,
            extra_args: vec!["-L".to_owned(), "nvmf".to_owned()],
        };
        assert_eq!(config.args().join(" "), "-r /run/addax/rpc.sock -m 0x3 -s 512 --no-huge --wait-for-rpc -L nvmf");
    }
}
