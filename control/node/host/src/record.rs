//! Per-volume records of the plugin's requests, stored as files in its state directory.
//!
//! *Invariants.* A record is written before the operation that it describes, and holds only desired state. The actual
//! state is always read from the kernel, so a record that survives a reboot is harmless.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use addax_api::contents::ContentsVersion;
use serde::{Deserialize, Serialize};

use crate::capability::{FileSystem, VolumeAccess};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The staging path.
    pub path: PathBuf,
    pub how: VolumeAccess,
    /// The target paths, and whether each is read-only.
    pub targets: BTreeMap<PathBuf, bool>,
    /// Whether this plugin may have frozen the file system.
    pub frozen: bool,
    /// The file system that was unmounted after a failure, and must be mounted again before it is published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remount: Option<FileSystem>,
    /// Version of the contents to which the staged device was connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<ContentsVersion>,
}

impl Record {
    /// Returns the mount point of the staged volume.
    pub fn point(&self) -> PathBuf {
        if self.how.block { block_point(&self.path) } else { self.path.clone() }
    }
}

/// Returns the mount point of a block volume within its staging path.
pub fn block_point(path: &Path) -> PathBuf {
    path.join("device")
}

pub fn file(state: &Path, volume: &str) -> PathBuf {
    state.join(format!("{volume}.json"))
}

/// Reads a record. A damaged one counts as lost, so that staging replaces it.
pub fn load(state: &Path, volume: &str) -> io::Result<Option<Record>> {
    let file = file(state, volume);
    match std::fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::other(format!("{}: {error}", file.display()))),
        Ok(bytes) => Ok(serde_json::from_slice::<Record>(&bytes)
            .inspect_err(|error| tracing::warn!(volume, %error, "ignoring the damaged record of the volume"))
            .ok()),
    }
}

/// The volumes that have a record.
pub fn volumes(state: &Path) -> io::Result<Vec<String>> {
    let names = std::fs::read_dir(state)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    Ok(names.iter().filter_map(|name| Some(name.to_str()?.strip_suffix(".json")?.to_owned())).collect())
}
