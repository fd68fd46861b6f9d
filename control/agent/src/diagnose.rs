//! State and logs of a node's data planes, for support bundles.
//!
//! *Invariant.* No secrets: only [`METHODS`] are called, and no file is read but logs.
//!
//! *When things fail.* What cannot be had is named, with the reason; a process that hangs is asked once.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flate2::{Compression, write::GzEncoder};
use serde_json::Value;

use crate::rpc::{Client, RpcError};
use crate::supervise::{isolated, process::LOG_FILE};

/// Of each question.
const DEADLINE: Duration = Duration::from_secs(5);
/// Bytes of the end of a log.
const LOG_BYTES: u64 = 8 << 20;
/// Bytes of a [packed](pack) archive: it has to fit into one object of the API.
const ARCHIVE_BYTES: usize = 900_000;
/// What data planes are asked. No answer to these holds a key.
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

/// Names, each with its bytes or why there are none.
pub type Files = Vec<(String, Result<Vec<u8>, String>)>;

/// Where a node's data planes are.
#[derive(Clone, Debug, Default)]
pub struct Whereabouts {
    /// The node.
    pub node: String,
    /// The agent's folder.
    pub runtime_dir: PathBuf,
    /// The socket of the node's own process.
    pub socket: PathBuf,
}

impl Whereabouts {
    /// `logs/<process>-data-plane.log` and `data-planes/<process>/<method>.json` of every process. It needs no agent.
    pub async fn gather(&self) -> Files {
        let mut all = vec![of_process(self.node.clone(), self.runtime_dir.clone(), self.socket.clone())];
        for (port, folder) in isolated::folders(&self.runtime_dir) {
            all.push(of_process(format!("{}-{port}", self.node), folder, isolated::socket(&self.socket, port)));
        }
        futures::future::join_all(all).await.concat()
    }
}

async fn of_process(name: String, folder: PathBuf, socket: PathBuf) -> Files {
    let log = tokio::task::spawn_blocking(move || tail(&folder.join(LOG_FILE)))
        .await
        .unwrap_or_else(|error| Err(error.into()));
    let mut files = vec![(format!("logs/{name}-data-plane.log"), log.map_err(|error| error.to_string()))];
    match Client::connect(&socket).await {
        Err(error) => files.push((format!("data-planes/{name}"), Err(error.to_string()))),
        Ok(client) => {
            for method in METHODS {
                let answer = client.call(method, Value::Null, DEADLINE).await;
                let hangs = matches!(answer, Err(RpcError::Timeout { .. }));
                let answer = answer.map(|value| format!("{value:#}").into_bytes()).map_err(|error| error.to_string());
                files.push((format!("data-planes/{name}/{method}.json"), answer));
                if hangs {
                    break;
                }
            }
        }
    }
    files
}

/// The end of a log.
///
/// # Errors
/// The file system's.
pub fn tail(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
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

/// One small archive. Of files that are too long it has the end, as `<name>.end`; a reason stands in `<name>.missing`.
pub(crate) fn pack(files: &Files) -> io::Result<Vec<u8>> {
    for most in (0..12).map(|step| LOG_BYTES as usize >> (2 * step)) {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, content) in files {
            match content {
                Ok(bytes) if bytes.len() > most => {
                    append(&mut archive, &format!("{name}.end"), &bytes[bytes.len() - most..])?
                }
                Ok(bytes) => append(&mut archive, name, bytes)?,
                Err(why) => append(&mut archive, &format!("{name}.missing"), why.as_bytes())?,
            }
        }
        let bytes = archive.into_inner()?.finish()?;
        if bytes.len() <= ARCHIVE_BYTES {
            return Ok(bytes);
        }
    }
    Err(io::Error::other("there are too many files for one archive"))
}
