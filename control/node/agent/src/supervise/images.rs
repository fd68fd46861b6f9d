//! The versions of `addax-engine` stored on this node, and the one selected for the node's process.
//!
//! ```text
//! images/<name>/addax-engine   the agent's own copy, unaffected by package upgrades or removal
//! images/<name>/about.json     digest and version
//! images/.wanted               image of the node's process; absent for the installed binary
//! ```
//! *Invariants.* An image is complete or absent, because it is staged and then renamed into place. No binary runs
//! before its digest is verified. Only one change runs at a time.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use sha2::{Digest, Sha256};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use super::process::ProcessId;
use crate::error::{AgentError, blocking};

const PROGRAM: &str = "addax-engine";
const ABOUT: &str = "about.json";
const WANTED: &str = ".wanted";
/// Maximum size of a binary, in bytes.
const BYTES_MAX: u64 = 1 << 30;
/// Timeout for a binary to print its version.
const PROBE_DEADLINE: Duration = Duration::from_secs(10);

/// The images of this node; cheap to clone.
#[derive(Clone, Debug)]
pub struct Images {
    directory: PathBuf,
    /// The images that are present.
    pub present: watch::Sender<Vec<pb::Image>>,
    /// The image selected for the node's process.
    pub wanted: watch::Sender<String>,
    turn: Arc<Semaphore>,
}

/// Returns the path of an image's binary.
pub(super) fn program(directory: &Path, image: &str) -> PathBuf {
    directory.join(image).join(PROGRAM)
}

/// Returns the image that a process runs, or an empty string for any other binary.
pub(super) fn image_of(directory: &Path, process: &ProcessId) -> String {
    let named = || {
        let line = fs::read_to_string(format!("/proc/{}/cmdline", process.pid)).ok()?;
        let inside = Path::new(line.split('\0').next()?).strip_prefix(directory).ok()?;
        Some(inside.parent()?.to_str()?.to_owned())
    };
    named().unwrap_or_default()
}

impl Images {
    /// Scans the image directory. An unreadable image counts as absent, and is deployed again.
    pub fn open(directory: PathBuf) -> Self {
        let read = |entry: fs::DirEntry| {
            let (sha256, version) = serde_json::from_slice(&fs::read(entry.path().join(ABOUT)).ok()?).ok()?;
            let name = entry.file_name().into_string().ok().filter(|name| !name.starts_with('.'))?;
            Some(pb::Image { name, sha256, version })
        };
        let present =
            watch::Sender::new(fs::read_dir(&directory).into_iter().flatten().flatten().filter_map(read).collect());
        let wanted = watch::Sender::new(fs::read_to_string(directory.join(WANTED)).unwrap_or_default());
        Self { directory, present, wanted, turn: Arc::new(Semaphore::new(1)) }
    }

    fn find(&self, name: &str) -> Option<pb::Image> {
        self.present.borrow().iter().find(|image| image.name == name).cloned()
    }

    /// Fails unless the name is empty or that of an image on this node.
    pub(crate) fn require(&self, name: &str) -> Result<(), AgentError> {
        let is_here = name.is_empty() || self.find(name).is_some();
        is_here.then_some(()).ok_or_else(|| AgentError::NotFound { kind: "engine image", name: name.to_owned() })
    }

    fn turn(&self) -> Result<SemaphorePermit<'_>, AgentError> {
        self.turn.try_acquire().map_err(|_| AgentError::Unavailable("another image is being changed".to_owned()))
    }

    /// Copies a binary into an image. An existing image of that name is replaced unless it `is_used`.
    pub(crate) async fn put(&self, request: pb::PutImageRequest, is_used: bool) -> Result<(), AgentError> {
        let pb::PutImageRequest { name, binary: program, sha256 } = request;
        if addax_api::name::validate_node_name(&name).is_err() {
            return Err(AgentError::Invalid {
                field: "name",
                value: name,
                allowed: "a DNS name of at most 63 characters is allowed".to_owned(),
            });
        }
        if self.find(&name).is_some_and(|image| image.sha256 == sha256) {
            return Ok(());
        }
        self.remove(&name, is_used).await?;
        let _turn = self.turn()?;
        let refuse = |error: io::Error| AgentError::Forbidden(format!("{program}: {error}"));
        let new = self.directory.join(".new");
        let place = self.directory.join(&name);
        let from = PathBuf::from(&program);
        let to = new.clone();
        let digest = sha256.clone();
        blocking(move || copy(&from, &to, &digest)).await?.map_err(refuse)?;
        let version = probe(&new.join(PROGRAM)).await.map_err(refuse)?;
        let about = serde_json::json!([sha256, version]).to_string();
        let finish = move || {
            write(&new.join(ABOUT), about.as_bytes())?;
            File::open(&new)?.sync_all()?;
            remove_directory(&place)?;
            rename(&new, &place)
        };
        blocking(finish).await?.map_err(refuse)?;
        self.present.send_modify(|all| all.push(pb::Image { name, sha256, version }));
        Ok(())
    }

    /// Deletes an image, unless it `is_used`. Succeeds if the image does not exist.
    pub(crate) async fn remove(&self, name: &str, is_used: bool) -> Result<(), AgentError> {
        let _turn = self.turn()?;
        if self.find(name).is_none() {
            return Ok(());
        }
        if is_used || *self.wanted.borrow() == name {
            return Err(AgentError::Forbidden(format!("engine image '{name}' is in use on this node")));
        }
        let place = self.directory.join(name);
        let old = self.directory.join(".old");
        let removed = blocking(move || {
            remove_directory(&old).and_then(|()| rename(&place, &old)).and_then(|()| remove_directory(&old))
        });
        removed
            .await?
            .map_err(|error| AgentError::Internal(format!("engine image '{name}' cannot be deleted: {error}")))?;
        self.present.send_modify(|all| all.retain(|image| image.name != name));
        Ok(())
    }

    /// Persists the image for the node's process, and notifies the supervisor.
    pub(crate) async fn want(&self, name: String) -> Result<(), AgentError> {
        let _turn = self.turn()?;
        self.require(&name)?;
        let directory = self.directory.clone();
        let text = name.clone();
        let keep = move || {
            fs::create_dir_all(&directory)?;
            let new = directory.join(".wanted.new");
            write(&new, text.as_bytes())?;
            rename(&new, &directory.join(WANTED))
        };
        blocking(keep)
            .await?
            .map_err(|error| AgentError::Internal(format!("cannot persist the selected engine image: {error}")))?;
        self.wanted.send_replace(name);
        Ok(())
    }
}

fn copy(from: &Path, directory: &Path, wanted: &str) -> io::Result<()> {
    let found = fs::metadata(from)?;
    if !found.is_file() || found.len() > BYTES_MAX {
        return Err(io::Error::other("must be a regular file of at most 1 GiB"));
    }
    let bytes = fs::read(from)?;
    if digest(&bytes) != wanted {
        return Err(io::Error::other(format!("its SHA-256 is not {wanted}")));
    }
    remove_directory(directory)?;
    fs::create_dir_all(directory)?;
    write(&directory.join(PROGRAM), &bytes)
}

/// Returns the SHA-256 digest in lower-case hexadecimal, the format that images use.
pub fn digest(program: &[u8]) -> String {
    Sha256::digest(program).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the version of an `addax-engine` binary, which also verifies that it runs on this machine.
async fn probe(program: &Path) -> io::Result<String> {
    let run = tokio::process::Command::new(program).arg("--version").kill_on_drop(true).output();
    let said = String::from_utf8(tokio::time::timeout(PROBE_DEADLINE, run).await??.stdout).unwrap_or_default();
    let version = said.trim().strip_prefix("addax-engine ").filter(|version| version.len() <= 64);
    version
        .map(str::to_owned)
        .ok_or_else(|| io::Error::other("the output of --version does not identify it as addax-engine"))
}

fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o700).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.parent().unwrap_or(to))?.sync_all()
}

fn remove_directory(path: &Path) -> io::Result<()> {
    fs::remove_dir_all(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
