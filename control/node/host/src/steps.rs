//! Staging, publishing and expansion, and their reverse operations, as steps on a [`Host`]. The caller must hold the
//! volume's lock.
//!
//! *Flow.* Staging connects the device, opens its encryption, formats it if it is blank, and checks and mounts it. For
//! a block volume, it bind-mounts the device file in the staging path instead. Publishing bind-mounts the staged mount.
//! Each step runs only if the kernel's state shows that it is missing.
//!
//! *Invariants.*
//! - No path is mounted twice, and no volume is staged at two paths.
//! - The formatting marker is removed before any workload can use the volume.
//! - A mounted device is disconnected only if its volume was unpublished or its contents were replaced.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use addax_api::nqn::volume_nqn;
use addax_api::volume::LABEL_ENCRYPTED;

use self::Severity::{Degraded, Inaccessible};
use crate::capability::VolumeAccess;
use crate::cluster::Cluster;
use crate::content::{Content, Format, SIGNATURES};
use crate::format_marker::FormatMarker;
use crate::freeze::{Freezer, thaw_at};
use crate::host::{Change, Device, FileChange, Host, Key, Mounted, Unit, VolumeUsage};
use crate::mounter::{Markers, Mounter, apply, grow_mounted, resized_mapping};
use crate::record::{self, Record};
use crate::{Abilities, Error, Map, Result};

/// Secret entry with the passphrase of an encrypted volume.
pub(crate) const PASSPHRASE: &str = "passphrase";
/// Secret entry with the previous passphrase, during a rotation.
pub(crate) const PREVIOUS: &str = "previousPassphrase";

/// The passphrase of an encrypted volume, and the one that it replaces.
#[derive(Clone, Debug)]
pub struct Passphrases {
    pub(crate) current: Key,
    pub(crate) previous: Option<Key>,
}

impl Passphrases {
    pub(crate) fn all(&self) -> impl Iterator<Item = &Key> {
        std::iter::once(&self.current).chain(&self.previous)
    }

    pub fn of(secrets: &Map) -> Result<Self> {
        let entry = |name: &str| secrets.get(name).filter(|text| !text.is_empty()).map(|text| Key::new(text));
        let current = entry(PASSPHRASE).ok_or_else(|| {
            let hint = "set csi.storage.k8s.io/node-stage-secret-name in the StorageClass to a Secret with this key";
            Error::invalid_argument(format!("an encrypted volume needs the secret {PASSPHRASE}: {hint}"))
        })?;
        Ok(Self { previous: entry(PREVIOUS).filter(|previous| *previous != current), current })
    }
}

/// Parameters of a NodeStageVolume request.
#[derive(Clone, Debug)]
pub struct Stage {
    pub path: PathBuf,
    pub how: VolumeAccess,
    pub mkfs_options: Vec<String>,
    /// `None` for a volume that is not encrypted.
    pub passphrases: Option<Passphrases>,
}

/// A problem with a staged volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Problem {
    pub severity: Severity,
    pub reason: &'static str,
    pub message: &'static str,
}

const REASON_NOT_MOUNTED: &str = "NotMounted";
const REASON_NO_PATH: &str = "NoPath";

impl Problem {
    /// Whether the problem lasts until the volume's pods restart.
    pub fn needs_restart(&self) -> bool {
        ![REASON_NOT_MOUNTED, REASON_NO_PATH].contains(&self.reason)
    }
}

/// How much a [`Problem`] affects the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    Degraded,
    Inaccessible,
}

pub struct Steps {
    pub host: Arc<dyn Host>,
    pub cluster: Arc<dyn Cluster>,
    pub can: Abilities,
    /// Directory of the volume records.
    pub state: PathBuf,
}

/// State of a staging operation in progress.
pub(crate) struct Staging<'a> {
    pub volume: &'a str,
    pub desired: &'a Stage,
    pub raw: Device,
    /// Formatting marker of the Volume.
    pub formatting: Option<FormatMarker>,
}

pub(crate) fn mapping_name(volume: &str) -> String {
    format!("addax-{volume}")
}

/// A fault-injection point. With `ADDAX_CSI_DEATHS=FILE`, a debug build kills itself after each step that the file does
/// not list yet, and adds the step to the file. Release builds only log the step.
pub(crate) fn done(step: &dyn std::fmt::Debug) {
    tracing::debug!("{step:?}");
    if cfg!(debug_assertions)
        && let Some(file) = std::env::var_os("ADDAX_CSI_DEATHS")
        && let Ok(listed) = std::fs::read_to_string(&file)
        && let line = format!("{step:?}\n")
        && !listed.contains(&line)
        && std::fs::write(file, listed + &line).is_ok()
    {
        let _ = nix::sys::signal::raise(nix::sys::signal::SIGKILL);
    }
}

impl Markers for Steps {
    fn replace(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()> {
        self.cluster.mark(volume, from, to)
    }
}

impl Steps {
    pub(crate) fn change(&self, change: Change<'_>) -> Result<()> {
        apply(&*self.host, change)
    }

    pub(crate) fn mounter(&self) -> Mounter<'_> {
        Mounter { host: &*self.host, markers: self }
    }

    pub fn load(&self, volume: &str) -> Result<Option<Record>> {
        Ok(record::load(&self.state, volume)?)
    }

    pub(crate) fn save(&self, volume: &str, record: &Record) -> Result<()> {
        if self.load(volume)?.as_ref() == Some(record) {
            return Ok(());
        }
        let text = serde_json::to_string(record).map_err(std::io::Error::from)?;
        self.change(Change::File(FileChange::Write(&record::file(&self.state, volume), &text)))
    }

    /// Returns the record's target paths that are mounted, and whether each is read-only.
    pub(crate) fn published<'a>(&self, record: &'a Record) -> Result<Vec<(&'a Path, bool)>> {
        let mut all = Vec::new();
        for (path, read_only) in &record.targets {
            all.extend(self.host.mounted(path)?.map(|_| (path.as_path(), *read_only)));
        }
        Ok(all)
    }

    /// Whether `device` is mounted at `path`. If the path `is_ours`, a stale mount of an earlier device is removed.
    pub(crate) fn has_mount(&self, path: &Path, device: Option<u64>, is_ours: bool) -> Result<bool> {
        match self.host.mounted(path)? {
            None => Ok(false),
            Some(found) if device.is_some() && found.device == device => Ok(true),
            Some(_) if is_ours => self.change(Change::Unmount { path }).map(|()| false),
            Some(_) => Err(Error::failed_precondition(format!(
                "another device or file system is mounted at {}",
                path.display()
            ))),
        }
    }

    /// Returns the volume's current record and the desired one. Fails if the volume is staged differently.
    pub(crate) fn records(&self, volume: &str, desired: &Stage) -> Result<(Record, Record)> {
        let how = VolumeAccess { group: None, ..desired.how.clone() };
        let old = self.load(volume)?.unwrap_or_default();
        let record = Record { path: desired.path.clone(), how, ..old.clone() };
        if old != Record::default() && old != record && self.host.mounted(&old.point())?.is_some() {
            let said = format!(
                "volume {volume} is already staged at {} as {}",
                old.path.display(),
                serde_json::json!(old.how)
            );
            return Err(if old.path == record.path {
                Error::already_exists(said)
            } else {
                Error::failed_precondition(said)
            });
        }
        Ok((old, record))
    }

    /// Undoes an earlier staging whose NBD device has lost its connection, unless a pod still uses it. Such a device never
    /// recovers, and the kubelet does not unstage a volume whose staging has failed.
    fn discard_dead_nbd(&self, volume: &str, path: &Path) -> Result<()> {
        let is_dead = self.host.nbd(volume)?.is_some_and(|device| self.host.read(&device.path, 0, SIGNATURES).is_err());
        if is_dead && self.published(&self.load(volume)?.unwrap_or_default())?.is_empty() {
            self.unstage(volume, path)?;
        }
        Ok(())
    }

    /// Ends an NBD attachment that has neither a device nor a pod, and fails so that the caller retries. Kubernetes keeps
    /// the attachment of version 0.2 when the node reboots, or when a pod restarts on the same node.
    fn release_unused_nbd(&self, volume: &str, path: &Path) -> Result<()> {
        let is_unused = self.host.nbd(volume)?.is_none()
            && self.cluster.access(volume)?.is_some_and(|access| access.is_published && access.is_nbd())
            && self.published(&self.load(volume)?.unwrap_or_default())?.is_empty();
        if !is_unused {
            return Ok(());
        }
        self.unstage(volume, path)?;
        self.cluster.release_local(volume)?;
        Err(Error::unavailable(format!(
            "volume {volume} was attached through NBD, which version 0.3 does not mount; wait a few minutes until \
             Kubernetes has attached it again with another frontend"
        )))
    }

    pub fn stage(&self, volume: &str, desired: &Stage) -> Result<()> {
        self.discard_dead_nbd(volume, &desired.path)?;
        self.release_unused_nbd(volume, &desired.path)?;
        self.unmount_failed(volume)?;
        let (old, record) = self.records(volume, desired)?;
        self.watched(volume, desired, &record, || self.connect_and_mount(volume, desired, &old, record.clone()))
    }

    fn connect_and_mount(&self, volume: &str, desired: &Stage, old: &Record, mut record: Record) -> Result<()> {
        let (access, raw) = self.attach(volume)?;
        record.contents = Some(access.contents.clone());
        let name = mapping_name(volume);
        let point = record.point();
        let mapping = self.host.mapping(&name)?;
        let is_stale =
            mapping.as_ref().is_some_and(|(_, under)| under.as_ref().map(|one| one.number) != Some(raw.number));
        let top = match &desired.passphrases {
            Some(_) => mapping.as_ref().filter(|_| !is_stale).map(|(device, _)| device.number),
            None => Some(raw.number),
        };
        let is_mounted = self.has_mount(&point, top, old.point() == point)?;
        // Save the record before mounting, so that a mount is never left without one after a crash.
        self.save(volume, &record)?;
        if is_stale {
            self.change(Change::Close { name: &name })?;
        }
        if !is_mounted {
            let read_only = desired.how.read_only && (desired.how.block || desired.how.shared);
            self.change(Change::Protect { device: &raw.path, read_only })?;
        }
        let mut staging = Staging { volume, desired, raw, formatting: access.formatting };
        let device = match &desired.passphrases {
            Some(passphrases) => self.mounter().decrypt(&mut staging, passphrases)?,
            None => staging.raw.clone(),
        };
        if !is_mounted {
            self.change(Change::File(FileChange::Directory(&desired.path)))?;
            if desired.how.block {
                if desired.passphrases.is_none() && access.is_encrypted != Some(false) {
                    self.refuse_ciphertext(volume, &device)?;
                }
                self.mounter().mark(&mut staging, None)?;
                self.change(Change::File(FileChange::Empty(&point)))?;
                self.change(Change::Bind { from: &device.path, to: &point })?;
            } else {
                self.mounter().mount(&mut staging, &device)?;
            }
        }
        self.mounter().mark(&mut staging, None)?;
        // The volume may be larger than its source, or may have been expanded while it was not staged.
        if let Err(error) = self.grow(volume, &record, &device) {
            // The expansion of a full file system can fail, and only a workload can free space. NodeExpandVolume reports it.
            self.refuse_failed(volume, &record)?;
            tracing::warn!(volume, "{error}");
        }
        self.give_to_group(&desired.path, &desired.how)
    }

    /// Fails if the device has a LUKS header, which a workload that expects the decrypted data would overwrite.
    fn refuse_ciphertext(&self, volume: &str, device: &Device) -> Result<()> {
        match Content::signed(&self.host.read(&device.path, 0, SIGNATURES)?) {
            Some(Content::Known(Format::Luks, _)) => Err(Error::failed_precondition(format!(
                "volume {volume} has a LUKS header, so its PersistentVolume needs the attribute encrypted: \"true\" and a \
                 nodeStageSecretRef; if the workload decrypts the volume itself, run `kubectl -n {} label --overwrite \
                 volumes.addax.io {volume} {LABEL_ENCRYPTED}=false`",
                addax_api::NAMESPACE
            ))),
            _ => Ok(()),
        }
    }

    /// Stages an inline volume directly at its target path. It is formatted even if it will be used read-only.
    pub fn stage_inline(&self, volume: &str, desired: &Stage, read_only: bool) -> Result<()> {
        // The staged mount is the pod's own, so it must not be replaced.
        self.load(volume)?.map_or(Ok(()), |record| self.refuse_failed(volume, &record))?;
        if read_only && self.host.mounted(&desired.path)?.is_some_and(|found| found.read_only) {
            return Ok(());
        }
        self.stage(volume, desired)?;
        if read_only { self.change(Change::Restrict { path: &desired.path }) } else { Ok(()) }
    }

    fn grow(&self, volume: &str, record: &Record, device: &Device) -> Result<()> {
        let mounted = self.host.mounted(&record.point())?.filter(|_| !record.how.block && !record.how.read_only);
        match mounted.and_then(|mounted| mounted.file_system) {
            Some(file_system) => grow_mounted(&*self.host, volume, &device.path, &record.path, file_system),
            None => Ok(()),
        }
    }

    pub fn give_to_group(&self, path: &Path, how: &VolumeAccess) -> Result<()> {
        how.group.filter(|_| !how.read_only).map_or(Ok(()), |group| self.change(Change::GiveToGroup { path, group }))
    }

    /// Returns false if the volume is staged at another path. Fails if it is still published.
    pub(crate) fn should_unstage(&self, volume: &str, record: Option<&Record>, path: &Path) -> Result<bool> {
        let Some(record) = record else { return Ok(true) };
        if record.path != path && self.host.mounted(&record.point())?.is_some() {
            return Ok(false);
        }
        match self.published(record)?.first() {
            Some((target, _)) => {
                Err(Error::failed_precondition(format!("volume {volume} is still published at {}", target.display())))
            }
            None => Ok(true),
        }
    }

    pub fn unstage(&self, volume: &str, path: &Path) -> Result<()> {
        let record = self.readable_record(volume);
        if !self.should_unstage(volume, record.as_ref(), path)? {
            return Ok(());
        }
        let name = &mapping_name(volume);
        let mapping = self.host.mapping(name)?.map(|(device, _)| device);
        // If there is no record, the volume's mounts are identified by their devices.
        let devices = [
            mapping.clone(),
            self.host.namespace(&volume_nqn(volume))?.map(|(device, _)| device),
            self.host.nbd(volume)?,
        ];
        // An unusable record still shows that the volume was staged, so the caller's path is trusted.
        let file = record::file(&self.state, volume);
        let has_file = file.try_exists().unwrap_or(true);
        let is_recorded = record.as_ref().map_or(has_file, |record| record.path == path);
        let is_ours =
            |found: &Mounted| is_recorded || devices.iter().flatten().any(|one| found.device == Some(one.number));
        let block = record::block_point(path);
        if self.host.mounted(path)?.is_some_and(|found| is_ours(&found)) {
            self.thaw_unused(path, true)?;
            self.change(Change::Unmount { path })?;
        }
        if record.as_ref().map_or(has_file, |record| record.point() == path)
            && let Some(top) = devices.iter().flatten().next()
            && self.host.is_held(&top.path)?
        {
            self.remove_leaked_mounts(path)?;
        }
        let is_bound = self.host.mounted(&block)?.is_some_and(|found| is_ours(&found));
        if is_bound {
            self.change(Change::Unmount { path: &block })?;
        }
        let may_be_left = has_file && self.host.mounted(path)?.is_none();
        if is_bound || record.as_ref().map_or(may_be_left, |record| record.point() == block) {
            self.change_if_writable(FileChange::Remove(&block))?;
        }
        if mapping.is_some() {
            self.change(Change::Close { name })?;
        }
        self.detach(volume)?;
        if has_file { self.change_if_writable(FileChange::Remove(&file)) } else { Ok(()) }
    }

    pub fn publish(&self, volume: &str, staging: &Path, target: &Path, how: &VolumeAccess) -> Result<()> {
        let refused = |why: String| Error::failed_precondition(format!("volume {volume} {why}"));
        let not_staged = || refused(format!("is not staged at {} for this use", staging.display()));
        if self.host.mounted(target)?.is_none() {
            self.remount_failed(volume)?;
        }
        let record = self.load(volume)?.filter(|record| record.path == staging && record.how.block == how.block);
        let mut record = record.ok_or_else(not_staged)?;
        let point = record.point();
        let how = VolumeAccess { read_only: how.read_only || record.how.read_only, ..how.clone() };
        let lost =
            "has lost its device; stop all pods that use it on this node until it is detached, and start them again";
        let device =
            self.host.mounted(&point)?.ok_or_else(not_staged)?.device.ok_or_else(|| refused(lost.to_owned()))?;
        for (other, read_only) in self.published(&record)? {
            let is_same = other == target;
            let other = other.display();
            if is_same && read_only != how.read_only {
                return Err(Error::already_exists(format!(
                    "volume {volume} is published at {other} with readonly {read_only}"
                )));
            }
            if !is_same && (how.exclusive || record.how.exclusive) {
                return Err(refused(format!("is restricted to a single pod and is already published at {other}")));
            }
            if how.block && read_only != how.read_only {
                return Err(refused(format!(
                    "is published at {other} with readonly {read_only}, which applies to the whole device"
                )));
            }
        }
        let is_mounted = self.has_mount(target, Some(device), record.targets.contains_key(target))?;
        record.targets.insert(target.to_owned(), how.read_only);
        self.save(volume, &record)?;
        self.give_to_group(&point, &how)?;
        if how.block {
            // A read-only bind mount of a device file does not prevent writes to the device.
            self.change(Change::Protect { device: &point, read_only: how.read_only })?;
        }
        if !is_mounted {
            self.change(Change::File(if how.block {
                FileChange::Empty(target)
            } else {
                FileChange::Directory(target)
            }))?;
            self.change(Change::Bind { from: &point, to: target })?;
        }
        if how.read_only && !how.block && self.host.mounted(target)?.is_some_and(|found| !found.read_only) {
            self.change(Change::Restrict { path: target })?;
        }
        Ok(())
    }

    pub fn unpublish(&self, volume: &str, target: &Path) -> Result<()> {
        if self.host.mounted(target)?.is_some() {
            // A writer that waits for the thaw keeps the mount busy. The freeze stays while another pod may need it.
            if let Some(record) = self.readable_record(volume)
                && matches!(self.published(&record)?[..], [(only, _)] if only == target)
            {
                // An outage can block the request, which must then not hold the target path open.
                self.thaw_unused(&record.path, false)?;
            }
            self.change(Change::Unmount { path: target })?;
        }
        self.change_if_writable(FileChange::Remove(target))?;
        let Some(mut record) = self.readable_record(volume) else { return Ok(()) };
        record.targets.remove(target).map_or(Ok(()), |_| self.save_if_writable(volume, &record))
    }

    /// Returns the record of a volume that is staged or published at `path`, or `NOT_FOUND`.
    pub fn at(&self, volume: &str, path: &Path) -> Result<Record> {
        if let Some(record) =
            self.load(volume)?.filter(|record| record.path == path || record.targets.contains_key(path))
            && self.host.mounted(&if record.path == path { record.point() } else { path.to_owned() })?.is_some()
        {
            return Ok(record);
        }
        Err(Error::not_found(format!("volume {volume} is not staged or published at {}", path.display())))
    }

    /// Expands the mapping and the file system, and returns the usable size in bytes.
    pub fn expand(&self, volume: &str, path: &Path, least: u64) -> Result<u64> {
        let record = self.at(volume, path)?;
        let (access, raw) = self.attach(volume)?;
        if raw.size < access.size {
            let has = raw.size;
            let size = access.size;
            let why = "with ublk and NBD, the new size takes effect at the next attachment";
            return Err(Error::failed_precondition(format!(
                "the device has {has} of the {size} bytes of {volume}: {why}"
            )));
        }
        let mapping = resized_mapping(&*self.host, volume, &raw).map_err(|error| {
            Error::failed_precondition(format!(
                "cannot expand the dm-crypt mapping of volume {volume}: {error}; stop the volume's pods and start them again"
            ))
        })?;
        let device = mapping.unwrap_or(raw);
        if device.size < least {
            return Err(Error::out_of_range(format!(
                "volume {volume} has {} bytes, less than the required {least}",
                device.size
            )));
        }
        self.grow(volume, &record, &device)?;
        Ok(device.size)
    }

    pub fn usage(&self, volume: &str, path: &Path) -> Result<Vec<VolumeUsage>> {
        let record = self.at(volume, path)?;
        if !record.how.block {
            return Ok(self.host.usage(path)?);
        }
        let device = self.host.device(&record.point())?;
        let size =
            device.ok_or_else(|| Error::not_found(format!("the device of volume {volume} has disappeared")))?.size;
        Ok(vec![VolumeUsage { total: size.cast_signed(), unit: Unit::Bytes, used: 0, available: 0 }])
    }

    pub fn health(&self, volume: &str) -> Result<Vec<Problem>> {
        let record = self
            .load(volume)?
            .ok_or_else(|| Error::not_found(format!("volume {volume} is not staged on this node")))?;
        let staged = self.host.mounted(&record.point())?;
        let connections = self.connections(volume)?;
        let found = match staged {
            None => Some((Inaccessible, REASON_NOT_MOUNTED, "the volume is not mounted at its staging path")),
            Some(Mounted { device: None, .. }) => {
                Some((Inaccessible, "DeviceLost", "the volume's device has disappeared; restart its pods"))
            }
            Some(_) if !connections.is_empty() && !connections.iter().any(|one| one.serves) => Some((
                Inaccessible,
                REASON_NO_PATH,
                "the volume's engine is unreachable; I/O is blocked until it reconnects, or until you run \
                 `addax volume detach VOLUME --force`",
            )),
            Some(Mounted { read_only: true, .. }) if !record.how.block && !record.how.read_only => {
                Some((Degraded, "ReadOnly", "the volume's file system has become read-only; restart its pods"))
            }
            Some(_) if self.has_failed(&record)? => {
                Some((Inaccessible, "FileSystemFailed", "the volume's file system has shut down; restart its pods"))
            }
            Some(_) => None,
        };
        Ok(found.map(|(severity, reason, message)| Problem { severity, reason, message }).into_iter().collect())
    }

    /// Returns the record of a volume with a mounted file system. At any other path, the node's own could be frozen.
    fn freezable(&self, volume: &str) -> Result<Option<Record>> {
        let Some(record) = self.load(volume)?.filter(|record| !record.how.block && !record.how.nfs) else {
            return Ok(None);
        };
        Ok(self.host.mounted(&record.path)?.map(|_| record))
    }

    /// Cleans up a volume that was unpublished from the node without being unstaged, for example after a reboot.
    pub fn tidy(&self, volume: &str) -> Result<()> {
        self.abort_lost_nbd(volume)?;
        let Some(record) = self.load(volume)? else { return Ok(()) };
        if let Some(access) = self.cluster.access(volume)?.filter(|access| access.is_published) {
            if access.is_denied || access.is_deleted {
                self.thaw_lost(volume);
            }
            return Ok(());
        }
        record.targets.keys().try_for_each(|target| self.unpublish(volume, target))?;
        self.unstage(volume, &record.path)
    }
}

impl Freezer for Steps {
    fn sync(&self, volume: &str) -> Result<()> {
        self.freezable(volume)?.map_or(Ok(()), |record| self.change(Change::Sync { path: &record.path }))
    }

    fn freeze(&self, volume: &str) -> Result<bool> {
        let Some(record) = self.freezable(volume)? else { return Ok(false) };
        // Record the freeze first, so that a restarted plugin knows that it must thaw.
        self.save(volume, &Record { frozen: true, ..record.clone() })?;
        let change = Change::Freeze { path: &record.path };
        match self.host.apply(change) {
            Ok(()) => {
                done(&change);
                Ok(false)
            }
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
                self.save(volume, &record).map(|()| !record.frozen)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn thaw(&self, volume: &str) -> Result<bool> {
        let Some(record) = self.load(volume)?.filter(|record| record.frozen) else { return Ok(false) };
        let was_frozen = self.host.mounted(&record.path)?.is_some() && thaw_at(&*self.host, &record.path, true)?;
        self.save_if_writable(volume, &Record { frozen: false, ..record })?;
        Ok(!was_frozen)
    }
}
