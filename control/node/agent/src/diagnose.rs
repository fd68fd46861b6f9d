//! State and logs of a node's data planes, for support bundles.
//!
//! *Invariants.* No secrets are collected: only [`METHODS`] are called, and only log files are read.
//!
//! *Failures.* An item that cannot be collected is listed with the reason. After one call times out, that process is
//! not queried again.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flate2::{Compression, write::GzEncoder};
use serde_json::Value;

use crate::rpc::{Client, RpcError};
use crate::supervise::{isolated, process::LOG_FILE, socket};

/// Timeout of each RPC call.
const DEADLINE: Duration = Duration::from_secs(5);
/// Number of bytes collected from the end of a log.
const LOG_BYTES: u64 = 8 << 20;
/// Maximum size of a [packed](pack) archive, in bytes. The archive must fit into one Kubernetes object.
const ARCHIVE_BYTES: usize = 900_000;
/// RPC methods called on each data plane. None of their responses contains a key.
pub const METHODS: [&str; 8] = [
    "spdk_get_version",
    "framework_get_reactors",
    "bdev_get_bdevs",
    "bdev_get_iostat",
    "bdev_lvol_get_lvstores",
    "bdev_nvme_get_controllers",
    "nvmf_get_subsystems",
    "addax_mirror_get",
];

/// File names, each with the file's contents or the reason why it is missing.
pub type Files = Vec<(String, io::Result<Vec<u8>>)>;

/// Location of a node's data planes.
#[derive(Clone, Debug, Default)]
pub struct DataPlaneLocation {
    /// Name of the node.
    pub node: String,
    /// The agent's runtime directory.
    pub runtime_dir: PathBuf,
    /// RPC socket of the node's main data-plane process.
    pub socket: PathBuf,
}

impl DataPlaneLocation {
    /// Collects `logs/<process>-data-plane.log` and `data-planes/<process>/<method>.json` for every process. Works
    /// without a running agent.
    pub async fn gather(&self) -> Files {
        let mut all = vec![gather_process(self.node.clone(), self.runtime_dir.clone(), self.socket.clone())];
        for (port, directory) in isolated::directories(&self.runtime_dir) {
            all.push(gather_process(format!("{}-{port}", self.node), directory, isolated::socket(&self.socket, port)));
        }
        futures::future::join_all(all).await.into_iter().flatten().collect()
    }
}

async fn gather_process(name: String, directory: PathBuf, socket: PathBuf) -> Files {
    let log = tokio::task::spawn_blocking(move || tail(&directory.join(LOG_FILE)))
        .await
        .unwrap_or_else(|error| Err(error.into()));
    let mut files = vec![(format!("logs/{name}-data-plane.log"), log)];
    match Client::connect(&socket::current(&socket)).await {
        Err(error) => files.push((format!("data-planes/{name}"), Err(io::Error::other(error)))),
        Ok(client) => {
            for method in METHODS {
                let answer = client.call(method, Value::Null, DEADLINE).await;
                let hangs = matches!(answer, Err(RpcError::Timeout { .. }));
                let answer = answer.map(|value| format!("{value:#}").into_bytes()).map_err(io::Error::other);
                files.push((format!("data-planes/{name}/{method}.json"), answer));
                if hangs {
                    break;
                }
            }
        }
    }
    files
}

/// Reads the end of a log file.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn tail(path: &Path) -> io::Result<Vec<u8>> {
    crate::logs::tail(path, LOG_BYTES)
}

/// Adds a file that only its owner may read.
///
/// # Errors
/// When the archive cannot be written.
pub fn append(archive: &mut tar::Builder<impl Write>, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
    archive.append_data(&mut header, name, bytes)
}

/// Packs the files into a size-limited archive. A file that is too long is truncated to its end and named `<name>.end`.
/// For a missing file, `<name>.missing` holds the reason.
pub(crate) fn pack(files: &Files) -> io::Result<Vec<u8>> {
    for limit in (0..12).map(|step| LOG_BYTES as usize >> (2 * step)) {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, content) in files {
            match content {
                Ok(bytes) if bytes.len() > limit => {
                    append(&mut archive, &format!("{name}.end"), &bytes[bytes.len() - limit..])?
                }
                Ok(bytes) => append(&mut archive, name, bytes)?,
                Err(why) => append(&mut archive, &format!("{name}.missing"), why.to_string().as_bytes())?,
            }
        }
        let bytes = archive.into_inner()?.finish()?;
        if bytes.len() <= ARCHIVE_BYTES {
            return Ok(bytes);
        }
    }
    Err(io::Error::other("there are too many files for one archive"))
}
