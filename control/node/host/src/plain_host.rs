//! The connected volumes of a host without Kubernetes. All functions block, and those that change a volume need root and the
//! volume's lock.
//!
//! *Invariant.* A record follows only the volume with its UUID, never a later volume of the same name.
//!
//! *Failures.* Without the API server, or when it denies a request, the recorded endpoint and keys are used.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK, Initiator};
use addax_api::contents::ContentsVersion;
use addax_api::nqn::volume_nqn;
use addax_api::volume::Endpoint;
use serde::{Deserialize, Serialize};

use crate::cluster::Access;
use crate::connection::plan::{AdmissionStep, Obstacle};
use crate::connection::{Connector, Request};
use crate::freeze::{Freezer, thaw_at};
use crate::host::{Change, Device, FileChange, Host, HostKeys, Key};
use crate::linux::{Linux, kernel};
use crate::record::file;
use crate::{Error, Result};

/// Reads a state file. If it has become unreadable, as on a failed system disk, this returns what the process has last read.
pub fn read_state(path: &Path) -> io::Result<Vec<u8>> {
    static LAST: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());
    let result = fs::read(path);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    match &result {
        Ok(bytes) => drop(last.insert(path.to_owned(), bytes.clone())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => drop(last.remove(path)),
        Err(_) => {}
    }
    result.or_else(|error| last.get(path).cloned().ok_or(error))
}

/// A connected volume.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub kubeconfig: PathBuf,
    pub endpoint: Endpoint,
    /// The entries of the host's Secret.
    pub keys: BTreeMap<String, String>,
    /// Version of the contents to which the device was connected.
    #[serde(default)]
    pub contents: Option<ContentsVersion>,
}

impl Record {
    fn host_keys(&self) -> HostKeys {
        let key = |entry: &str| self.keys.get(entry).map(|text| Key::new(text.trim()));
        HostKeys { own: key(ENTRY_DHCHAP), controller: key(ENTRY_DHCHAP_CTRLR), psk: key(ENTRY_PSK) }
    }

    /// Reads the record of a volume from the directory `state`.
    pub fn load(state: &Path, volume: &str) -> Result<Option<Self>> {
        let path = file(state, volume);
        let record = match read_state(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => serde_json::from_slice(&text?),
        };
        let path = path.display();
        record
            .map_err(|error| Error::internal(format!("{path} is damaged; run `addax connect {volume}` again: {error}")))
    }

    /// Stores the record. This bypasses [`Host`], whose changes are logged.
    fn save(&self, state: &Path, volume: &str) -> Result<()> {
        FileChange::Write(&file(state, volume), &serde_json::to_string(self).map_err(io::Error::from)?).apply()?;
        Ok(File::open(state)?.sync_all()?)
    }
}

/// What the caller has learned from the API server. The default value stands for an outage.
#[derive(Default)]
pub struct Update {
    pub access: Option<Access>,
    /// The current endpoint and keys.
    pub newer: Option<Record>,
    /// UUID of a volume whose deletion was seen to proceed, or whose grant has ended. Its object may no longer exist.
    pub deleted: Option<String>,
    /// Whether a command has requested the connection, which creates the record or replaces a damaged one.
    pub is_requested: bool,
}

/// The NVMe-oF controllers of one host NQN.
pub struct PlainHost {
    pub host: Arc<dyn Host>,
    /// Directory of the records and the host ID.
    pub state: PathBuf,
    /// Probes the kernel for multipath.
    pub multipath: fn() -> Option<bool>,
}

impl PlainHost {
    /// Returns the local machine as the host with this NQN. Must be called inside a runtime.
    pub fn new(nqn: String, state: &Path) -> Self {
        let host = Arc::new(Linux::with_nqn(nqn, state));
        Self { host, state: state.to_owned(), multipath: || kernel::local().multipath() }
    }

    fn connector<'a>(&'a self, volume: &'a str) -> Connector<'a> {
        Connector { host: &*self.host, volume, multipath: None, initiator: Initiator::Kernel }
    }

    /// Thaws the volume's file system before its device is removed. XFS cannot be thawed later, so its writers could never exit.
    fn thaw_lost(&self, volume: &str) {
        if self.connector(volume).connections().is_ok_and(|own| !own.is_empty())
            && let Ok(Some(path)) = self.host.mount_point(volume)
            && let Err(error) = thaw_at(&*self.host, &path, false)
        {
            tracing::warn!(volume, %error, "cannot thaw the file system");
        }
    }

    /// Applies an update to the volume's record, and returns the result.
    fn update_record(&self, volume: &str, update: &Update) -> Result<Option<Record>> {
        let mut stored = match Record::load(&self.state, volume) {
            Err(_) if update.is_requested => None,
            result => result?,
        };
        let uuid = update.access.as_ref().map(|access| &access.contents.uuid);
        if stored.take_if(|record| uuid.is_some_and(|uuid| *uuid != record.endpoint.uuid)).is_some() {
            let connector = self.connector(volume);
            self.thaw_lost(volume);
            connector.remove_device(&connector.connections()?, Obstacle::Outdated)?;
            if self.has_device(volume)? {
                return Err(Obstacle::Outdated.into());
            }
            fs::remove_file(file(&self.state, volume))?;
        }
        let applies = |newer: &Record| {
            stored.as_ref().map_or(update.is_requested, |old| old.endpoint.uuid == newer.endpoint.uuid)
        };
        let Some(mut newer) = update.newer.clone().filter(applies) else { return Ok(stored) };
        let is_new_device = update.is_requested && !self.has_device(volume)?;
        newer.contents = stored.as_ref().filter(|_| !is_new_device).and_then(|old| old.contents.clone());
        if stored.as_ref() != Some(&newer) {
            match newer.save(&self.state, volume) {
                // A full file system must not prevent a failover.
                Err(error) if !update.is_requested => tracing::warn!(volume, "{error}"),
                result => result?,
            }
        }
        Ok(Some(newer))
    }

    /// Runs the connection sequence once, and returns the device if it serves I/O. `send` is called only if the update has
    /// the volume's state.
    pub fn converge(&self, volume: &str, update: Update, send: impl Fn(&Request) -> Result<()>) -> Result<Device> {
        let record = self.update_record(volume, &update)?;
        let mut connector = self.connector(volume);
        let (transport, keys) =
            record.as_ref().map(|record| (record.endpoint.transport, record.host_keys())).unwrap_or_default();
        // Without a record, the host is not allowed yet. Most hosts are then allowed with a key.
        let has_key = record.is_none() || keys.own.is_some();
        connector.initiator = self.host.initiator(&volume_nqn(volume), transport, has_key, keys.psk.is_some());
        connector.multipath = if connector.initiator == Initiator::Userspace { Some(true) } else { (self.multipath)() };
        if record.as_ref().is_some_and(|record| update.deleted.as_ref() == Some(&record.endpoint.uuid)) {
            let state = connector.observe(Access::deleted(), None)?;
            if let AdmissionStep::RemoveDevice(obstacle) = state.next_step() {
                self.thaw_lost(volume);
                connector.remove_device(&state.connections, obstacle)?;
            }
            if connector.connections()?.is_empty() {
                return Err(Obstacle::Gone.into());
            }
        }
        let save = |device: &ContentsVersion| match record.clone() {
            Some(record) => Record { contents: Some(device.clone()), ..record }.save(&self.state, volume),
            None => Ok(()),
        };
        let mut failure = None;
        if let Some(access) = update.access.filter(|_| record.is_some() || update.is_requested) {
            let recorded = record.as_ref().and_then(|record| record.contents.clone());
            let state = connector.observe(access, recorded)?;
            let is_unusable = state.is_unusable();
            if matches!(state.next_step(), AdmissionStep::RemoveDevice(_)) {
                self.thaw_lost(volume);
            }
            match connector.admit(state, save, send) {
                Err(error) if is_unusable => return Err(error),
                Ok(Err(obstacle)) => return Err(obstacle.into()),
                // A failed request must not prevent the failover of a current device.
                result => failure = result.err(),
            }
        }
        let record = record.ok_or_else(|| Error::unavailable("it is not attached for this host"));
        let device = record.and_then(|record| connector.connect(&record.endpoint, &record.host_keys(), 0));
        failure.map_or(device, Err)
    }

    /// Whether the kernel has a block device for the volume.
    pub fn has_device(&self, volume: &str) -> Result<bool> {
        Ok(self.connector(volume).namespace()?.is_some())
    }

    /// Whether a connection of the volume serves I/O.
    pub fn serves(&self, volume: &str) -> Result<bool> {
        Ok(self.connector(volume).connections()?.iter().any(|one| one.serves))
    }

    /// Returns the device of the volume with this UUID, if it serves I/O.
    pub fn serving_device(&self, volume: &str, uuid: &str) -> Result<Option<Device>> {
        let connector = self.connector(volume);
        let serves = self.serves(volume)?;
        Ok(connector.namespace()?.filter(|(_, found)| serves && found == uuid).map(|(device, _)| device))
    }

    /// Deletes the connections of a volume. Fails if its device is mounted or otherwise held.
    pub fn disconnect(&self, volume: &str) -> Result<()> {
        if let Some((device, _)) = self.connector(volume).namespace()?
            && self.host.is_held(&device.path)?
        {
            return Err(Error::failed_precondition(format!("{} is in use; unmount it first", device.path.display())));
        }
        self.remove_device(volume)
    }

    /// Deletes the connections of a volume even if its device is in use. All I/O to that device then fails.
    pub fn remove_device(&self, volume: &str) -> Result<()> {
        let connector = self.connector(volume);
        self.thaw_lost(volume);
        connector.disconnect(&connector.connections()?)
    }
}

/// Whether this process is exiting. Each freeze holds a read lock until it is in effect, so that none takes effect afterwards.
static IS_EXITING: RwLock<bool> = RwLock::new(false);

/// Waits for the freezes that are being started, and rejects later ones. The caller then thaws all volumes.
pub fn end_freezes() {
    *IS_EXITING.write().unwrap_or_else(PoisonError::into_inner) = true;
}

/// Returns the file that exists while a follower may have frozen the volume's file system.
pub fn freeze_marker(state: &Path, volume: &str) -> PathBuf {
    state.join(format!("{volume}.frozen"))
}

impl Freezer for PlainHost {
    fn sync(&self, volume: &str) -> Result<()> {
        Ok(self.host.mount_point(volume)?.map_or(Ok(()), |path| self.host.apply(Change::Sync { path: &path }))?)
    }

    fn freeze(&self, volume: &str) -> Result<bool> {
        let is_exiting = IS_EXITING.read().unwrap_or_else(PoisonError::into_inner);
        let Some(path) = self.host.mount_point(volume)?.filter(|_| !*is_exiting) else {
            return Err(Error::aborted("the file system was unmounted, or the service is stopping"));
        };
        let marker = freeze_marker(&self.state, volume);
        let was_marked = marker.exists();
        FileChange::Empty(&marker).apply()?;
        match self.host.apply(Change::Freeze { path: &path }) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && was_marked => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(fs::remove_file(marker).map(|()| true)?),
            result => Ok(result.map(|()| false)?),
        }
    }

    fn thaw(&self, volume: &str) -> Result<bool> {
        let marker = freeze_marker(&self.state, volume);
        if !marker.exists() {
            return Ok(false);
        }
        let was_frozen = self.host.mount_point(volume)?.map_or(Ok(false), |path| thaw_at(&*self.host, &path, true))?;
        FileChange::Remove(&marker).apply()?;
        Ok(!was_frozen)
    }
}
