//! The state directory of a host, and the locks that order the changes to its connections.
//!
//! ```text
//! <state>/hostnqn, hostid    the identity of this host
//! <state>/machine            the firmware UUID and MAC addresses of the machine that has this identity
//! <state>/kubeconfig         the credentials of a client, from `addax enroll`
//! <state>/VOLUME.json        a connected volume: its kubeconfig, last endpoint and keys
//! <state>/VOLUME.lock        held while the volume's connections change
//! <state>/VOLUME.frozen      exists while the follower may have frozen the file system
//! <state>/mounts/            the records of `addax mount` and of the volume plugin
//! ```
//!
//! *Failures.* A read-only state directory prevents neither a failover nor a teardown.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_client::text;
use addax_host::plain_host::{PlainHost, Record, read_state};
use addax_standalone::access::client::name_in;
use addax_standalone::layout::{Layout, write_durable};
use anyhow::{Context, Result, bail, ensure};
use tokio::time::timeout;

/// The state directory of the service addax-connect.
pub const STATE_DEFAULT: &str = "/var/lib/addax-connect";

pub(crate) const ENROLL: &str =
    "run `addax client add NAME --volume VOLUME` on a control node, and `addax enroll TOKEN` on this machine";

/// The state directory of this host, and the time limit of its operations.
#[derive(Debug, Clone, clap::Args)]
pub struct HostState {
    /// Directory for this host's identity and for the keys of its volumes.
    #[arg(long, value_name = "DIR", default_value = STATE_DEFAULT)]
    pub(crate) state_dir: PathBuf,
    /// Maximum time to wait, in seconds.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
    pub(crate) timeout: u64,
}

/// The path of a client's kubeconfig in its state directory.
pub fn kubeconfig_in(state_dir: &Path) -> PathBuf {
    state_dir.join("kubeconfig")
}

/// Opens a lock file, even if its file system has become read-only.
pub(crate) fn open_lock(path: &Path) -> Result<File> {
    let opened = File::create(path).or_else(|error| if path.exists() { File::open(path) } else { Err(error) });
    opened.with_context(|| format!("cannot open {}", path.display()))
}

/// Deletes a record. A failure does not stop the teardown, because the record of a detached volume never attaches it.
pub(crate) fn remove_record(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && path.exists()
    {
        eprintln!("warning: cannot delete {}: {error}; repeat the command when it is writable", path.display());
    }
}

impl HostState {
    /// The names of the volumes that have a record.
    pub(crate) fn volumes(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.state_dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned())).collect()
    }

    /// Returns the `given` kubeconfig, or else that of this client, or else that of the local cluster.
    pub fn kubeconfig(&self, layout: Option<&Layout>, given: Option<PathBuf>) -> Result<PathBuf> {
        let defaults = [Some(kubeconfig_in(&self.state_dir)), layout.map(Layout::kubeconfig)];
        let found = given.or_else(|| defaults.into_iter().flatten().find(|path| path.exists()));
        let found = found.with_context(|| format!("this machine has no kubeconfig; pass --kubeconfig, or {ENROLL}"))?;
        Ok(std::path::absolute(found)?)
    }

    pub(crate) fn record_file(&self, volume: &str) -> PathBuf {
        self.state_dir.join(format!("{volume}.json"))
    }

    pub(crate) fn load(&self, volume: &str) -> Result<Option<Record>> {
        Ok(Record::load(&self.state_dir, volume)?)
    }

    /// Returns the NQN of this host, which is chosen at the first call.
    pub(crate) fn nqn(&self) -> Result<String> {
        if let Ok(stored) = read_state(&self.state_dir.join("hostnqn")) {
            return Ok(String::from_utf8(stored)?.trim().to_owned());
        }
        self.update_nqn(|stored| Ok(stored.map_or_else(random_nqn, str::to_owned)))
    }

    /// Stores and returns the NQN that `choose` derives from the stored one.
    fn update_nqn(&self, choose: impl FnOnce(Option<&str>) -> Result<String>) -> Result<String> {
        let path = self.state_dir.join("hostnqn");
        fs::create_dir_all(&self.state_dir).with_context(|| format!("cannot create {}", self.state_dir.display()))?;
        let directory = File::open(&self.state_dir)?;
        directory.lock()?;
        let stored = path.exists().then(|| fs::read_to_string(&path)).transpose();
        let stored = stored.with_context(|| format!("cannot read {}", path.display()))?;
        let stored = stored.as_deref().map(str::trim);
        let nqn = choose(stored)?;
        if stored != Some(nqn.as_str()) {
            write_durable(&path, nqn.as_bytes(), 0o600)?;
        }
        Ok(nqn)
    }

    /// Returns the NQN for a new connection: the one that the cluster has `assigned` to a client, or else one of this host's
    /// own. The NQN cannot change while volumes are connected, because their controllers would no longer be found.
    pub(crate) fn use_nqn(&self, assigned: Option<String>) -> Result<String> {
        self.update_nqn(|stored| {
            let own = || stored.filter(|nqn| name_in(nqn).is_none()).map_or_else(random_nqn, str::to_owned);
            let nqn = assigned.unwrap_or_else(own);
            let volumes = self.volumes();
            if let Some(old) = stored.filter(|old| *old != nqn && !volumes.is_empty()) {
                bail!(
                    "this machine has connected the volumes {} as host {old}, but this kubeconfig needs another NQN; unmount \
                     them and run `addax disconnect` first, or pass the kubeconfig with which they were connected",
                    text::list(&volumes)
                );
            }
            Ok(nqn)
        })
    }

    /// Runs `work` on a blocking thread while it holds the volume's lock.
    pub(crate) async fn locked<T: Send + 'static>(
        &self,
        volume: &str,
        work: impl FnOnce(&Self, &str, PlainHost) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let state = self.clone();
        let volume = volume.to_owned();
        let task = tokio::task::spawn_blocking(move || {
            let host = PlainHost::new(state.nqn()?, &state.state_dir);
            let is_failed = |error: &std::io::Error| error.raw_os_error() == Some(nix::libc::EIO);
            let lock = match open_lock(&state.state_dir.join(format!("{volume}.lock"))) {
                // No new command can read the state of a failed file system, so none competes with the follower.
                Err(error) if error.downcast_ref().is_some_and(is_failed) => None,
                lock => Some(lock?),
            };
            lock.iter().try_for_each(File::lock)?;
            work(&state, &volume, host)
        });
        let late = "the kernel or another `addax connect` does not respond; see the kernel log";
        timeout(Duration::from_secs(self.timeout), task).await.context(late)??
    }

    /// Removes the volume's device, if there is one, even if it is in use. The volume's lock must be held.
    pub(crate) fn remove_device(volume: &str, host: &PlainHost, reason: &str) -> Result<()> {
        if host.has_device(volume)? {
            tracing::warn!(volume, "{reason}; removing the old device, which must be unmounted");
        }
        host.remove_device(volume)?;
        ensure!(!host.has_device(volume)?, "the old device still exists; see the kernel log");
        Ok(())
    }
}

pub(crate) fn random_nqn() -> String {
    format!("nqn.2014-08.org.nvmexpress:uuid:{}", uuid::Uuid::new_v4())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_needs_no_write_access() {
        // Not even root can open a directory for writing.
        let directory = tempfile::tempdir().unwrap();
        let held = open_lock(directory.path()).unwrap();
        held.lock().unwrap();
        assert!(open_lock(directory.path()).unwrap().try_lock().is_err());
    }

    #[test]
    fn the_nqn_follows_the_kubeconfig_unless_a_volume_is_connected() {
        let directory = tempfile::tempdir().unwrap();
        let state = HostState { state_dir: directory.path().to_owned(), timeout: 1 };
        let assigned = |uid: u32| Some(format!("nqn.2026-11.io.addax:client:a:{uid}"));
        let own = state.use_nqn(None).unwrap();
        assert_eq!(state.use_nqn(None).unwrap(), own);
        assert_eq!(state.use_nqn(assigned(1)).ok(), assigned(1));

        fs::write(state.record_file("v"), "").unwrap();
        assert!(state.use_nqn(assigned(2)).is_err() && state.use_nqn(None).is_err());
        assert_eq!(state.use_nqn(assigned(1)).ok(), assigned(1));
        assert_eq!(state.nqn().ok(), assigned(1));

        fs::remove_file(state.record_file("v")).unwrap();
        assert_eq!(name_in(&state.use_nqn(None).unwrap()), None);
    }
}
