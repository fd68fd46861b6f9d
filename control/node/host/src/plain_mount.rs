//! The file systems of a host without Kubernetes, for `addax mount` and the volume plugin. All functions block, and the caller
//! must hold the lock of the mount while it changes anything.
//!
//! *Invariants.*
//! - A mount is identified by its device number, so the mount of a removed device is never mistaken for one of its successor.
//! - A volume is mounted through dm-crypt if and only if a passphrase was given. Only the path of its file is stored.
//! - A failed file system is never reported as mounted.
//!
//! *Failures.* Teardown needs neither the cluster nor the passphrase, and each of its commands has a time limit (a way
//! out, rule 37).

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_api::nqn::volume_nqn;
use addax_api::volume::LABEL_ENCRYPTED;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::capability::VolumeAccess;
use crate::content::Format;
use crate::format_marker::FormatMarker;
use crate::host::{Change, Device, FileSystem, Host, Key, MountSource};
use crate::mounter::{Markers, Mounter, grow_mounted, resized_mapping};
use crate::steps::{Passphrases, Stage, Staging, mapping_name};
use crate::{Error, ErrorKind, Result};

/// The mount option that makes systemd unmount a file system before it stops the network.
pub(crate) const NETWORK_DEVICE: &str = "_netdev";
/// Maximum size of a passphrase file, which is that of a Kubernetes Secret.
const PASSPHRASE_BYTES_MAX: u64 = 1 << 20;

/// Where and how a volume is mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MountSpec {
    /// The mount point, as an absolute path.
    pub directory: PathBuf,
    /// `None` accepts the existing file system, and formats a blank volume with the default one.
    pub file_system: Option<FileSystem>,
    /// Mount options, one in each element.
    pub options: Vec<String>,
    /// The file with the passphrase of an encrypted volume, as an absolute path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase_file: Option<PathBuf>,
}

/// What is mounted at a volume's mount point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountState {
    /// Nothing.
    Absent,
    /// The volume's current device, or its mapping.
    Live,
    /// An NVMe device that was removed, or its mapping. All I/O to it fails.
    Dead,
    /// Another file system.
    Foreign,
}

/// Reads a passphrase from a private file. A final newline is part of it, as in a Secret and in a key file of cryptsetup.
pub fn read_passphrase(path: &Path) -> Result<Key> {
    let invalid =
        |why: &str| Error::invalid_argument(format!("cannot use the passphrase file {}: {why}", path.display()));
    let unreadable = |error: io::Error| invalid(&error.to_string());
    let found = fs::metadata(path).map_err(unreadable)?;
    if !found.is_file() || !(1..=PASSPHRASE_BYTES_MAX).contains(&found.len()) {
        return Err(invalid("it must be a regular file with 1 byte to 1 MiB of text"));
    }
    if found.uid() != nix::unistd::geteuid().as_raw() || found.mode() & 0o077 != 0 {
        return Err(invalid("other users can access it; run `chown root` and `chmod 600` on it"));
    }
    let text = Zeroizing::new(fs::read_to_string(path).map_err(unreadable)?);
    Ok(Key::new(&text))
}

fn needs_passphrase(volume: &str) -> Error {
    Error::failed_precondition(format!(
        "volume {volume} is encrypted; pass --passphrase-file to `addax mount`, or add the file {volume} to the \
         --passphrase-dir of the volume plugin"
    ))
}

impl MountSpec {
    /// Reads the passphrase, if there is one. Fails if that contradicts [`addax_api::Volume::is_encrypted`], which applies even
    /// before the volume has a LUKS header.
    pub fn passphrase(&self, volume: &str, is_encrypted: Option<bool>) -> Result<Option<Key>> {
        match (self.passphrase_file.as_deref(), is_encrypted) {
            (None, Some(true)) => Err(needs_passphrase(volume)),
            (Some(_), Some(false)) => Err(Error::failed_precondition(format!(
                "volume {volume} is not encrypted, according to its StorageClass or its label {LABEL_ENCRYPTED}; mount it \
                 without a passphrase"
            ))),
            (file, _) => file.map(read_passphrase).transpose(),
        }
    }
}

/// The mount of one volume on a machine.
pub struct PlainMount {
    pub host: Arc<dyn Host>,
    pub volume: String,
    pub spec: MountSpec,
}

impl PlainMount {
    fn mapping(&self) -> Result<Option<(Device, Option<Device>)>> {
        Ok(self.host.mapping(&mapping_name(&self.volume))?)
    }

    /// Returns what is mounted at the directory, without accessing it.
    pub fn state(&self) -> Result<MountState> {
        let number = match self.host.mount_source(&self.spec.directory)? {
            None => return Ok(MountState::Absent),
            Some(MountSource::Removed) => return Ok(MountState::Dead),
            Some(MountSource::Other) => return Ok(MountState::Foreign),
            Some(MountSource::Device(number)) => number,
        };
        let raw = match self.mapping()?.filter(|(mapping, _)| mapping.number == number) {
            Some((_, None)) => return Ok(MountState::Dead),
            Some((_, Some(under))) => under.number,
            None => number,
        };
        let is_own = self.host.namespace(&volume_nqn(&self.volume))?.is_some_and(|(device, _)| device.number == raw);
        Ok(if is_own { MountState::Live } else { MountState::Foreign })
    }

    /// Whether the file system has shut down or has made itself read-only, although its device exists.
    pub fn has_failed(&self) -> Result<bool> {
        Ok(self.state()? == MountState::Live && self.host.has_failed(&self.spec.directory)?)
    }

    /// The error for a failed file system that cannot be replaced yet.
    pub fn failure(&self) -> Error {
        Error::failed_precondition(format!(
            "the file system of volume {} has failed (see the kernel log); stop the processes and containers that use it, so \
             that it can be checked and mounted again",
            self.volume
        ))
    }

    /// Removes a dead or failed mount, unless it is in use. Returns whether the volume must be mounted.
    pub fn prepare(&self, limit: Duration) -> Result<bool> {
        let volume = &self.volume;
        let path = self.spec.directory.display();
        let rejected = |why: String| Error::failed_precondition(why);
        match self.state()? {
            MountState::Absent => {}
            MountState::Foreign => return Err(rejected(format!("another file system is mounted at {path}"))),
            MountState::Dead => self.unmount(limit).map_err(|error| {
                rejected(format!(
                    "{path} is a mount of a removed device of volume {volume}; stop the processes that use it: {error}"
                ))
            })?,
            MountState::Live if self.has_failed()? => {
                self.unmount(limit).map_err(|error| rejected(format!("{}: {error}", self.failure())))?;
            }
            MountState::Live if self.mapping()?.is_some() == self.spec.passphrase_file.is_some() => return Ok(false),
            MountState::Live => {
                let how = if self.spec.passphrase_file.is_some() { "without" } else { "with" };
                return Err(rejected(format!("volume {volume} is already mounted at {path} {how} encryption")));
            }
        }
        Ok(true)
    }

    /// Encrypts and formats the device if it is unused (ADR 90), and then checks and mounts it. This follows [`Self::prepare`].
    /// `formatting` and `is_encrypted` come from the Volume.
    pub fn mount(
        &self,
        markers: &dyn Markers,
        formatting: Option<FormatMarker>,
        is_encrypted: Option<bool>,
        raw: Device,
        limit: Duration,
    ) -> Result<()> {
        let volume = self.volume.as_str();
        let passphrases =
            self.spec.passphrase(volume, is_encrypted)?.map(|current| Passphrases { current, previous: None });
        self.close_outdated(Some(&raw), limit)?;
        let how = VolumeAccess {
            file_system: self.spec.file_system,
            flags: self.spec.options.iter().cloned().chain([NETWORK_DEVICE.to_owned()]).collect(),
            read_only: self.spec.options.iter().any(|option| option == "ro"),
            ..VolumeAccess::default()
        };
        let desired = Stage { path: self.spec.directory.clone(), how, mkfs_options: Vec::new(), passphrases };
        let mounter = Mounter { host: &*self.host, markers };
        let result = self.open_and_mount(&mounter, &mut Staging { volume, desired: &desired, raw, formatting });
        if result.is_err()
            && let Err(error) = self.close(limit)
        {
            tracing::warn!(volume, "cannot close the mapping: {error}");
        }
        result?;
        // A mount that remains elsewhere keeps the failed instance of the file system alive.
        if self.has_failed()? { Err(self.failure()) } else { Ok(()) }
    }

    /// As [`Self::close`], but fails if a mapping remains that does not belong to the `current` device.
    pub fn close_outdated(&self, current: Option<&Device>, limit: Duration) -> Result<()> {
        let volume = &self.volume;
        self.close(limit)?;
        if self
            .mapping()?
            .is_some_and(|(_, under)| under.zip(current).is_none_or(|(under, raw)| under.number != raw.number))
        {
            return Err(Error::failed_precondition(format!(
                "the mapping of a removed device of volume {volume} is still in use; stop the processes and containers that \
                 use it"
            )));
        }
        Ok(())
    }

    /// Runs the common sequence, and replaces the errors whose remedies apply only to Kubernetes.
    fn open_and_mount(&self, mounter: &Mounter<'_>, staging: &mut Staging<'_>) -> Result<()> {
        let volume = &self.volume;
        let desired = staging.desired;
        let device = match &desired.passphrases {
            None => staging.raw.clone(),
            Some(passphrases) => mounter.decrypt(staging, passphrases).map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied => Error::permission_denied(format!(
                    "the passphrase does not open volume {volume}; check its file, in which a final newline is part of the \
                     passphrase"
                )),
                _ => error,
            })?,
        };
        match (mounter.kept_format(staging, &device)?, desired.how.file_system) {
            (Some(Format::Luks), _) => Err(needs_passphrase(volume)),
            (Some(Format::FileSystem(has)), Some(wanted)) if has != wanted => {
                mounter.mark(staging, None)?;
                Err(Error::failed_precondition(format!(
                    "volume {volume} holds {}, not {}; it was left unchanged",
                    has.name(),
                    wanted.name()
                )))
            }
            _ => mounter.mount(staging, &device),
        }
    }

    /// Expands the mapping and the file system to the size of the device, unless the mount is read-only.
    pub fn grow(&self, raw: &Device) -> Result<()> {
        let path = &self.spec.directory;
        let writable = self.host.mounted(path)?.filter(|found| !found.read_only);
        let Some(file_system) = writable.and_then(|found| found.file_system) else { return Ok(()) };
        let device = resized_mapping(&*self.host, &self.volume, raw)?.unwrap_or_else(|| raw.clone());
        grow_mounted(&*self.host, &self.volume, &device.path, path, file_system)
    }

    /// Thaws and removes the topmost mount at the directory. Fails if it is in use, or its data is not written within `limit`.
    pub fn unmount(&self, limit: Duration) -> Result<()> {
        Ok(self.host.apply(Change::UnmountWithin { path: &self.spec.directory, limit })?)
    }

    /// Removes the volume's mapping unless it is in use. The mapping of a removed device then disappears with its last user.
    pub fn close(&self, limit: Duration) -> Result<()> {
        let Some((mapping, under)) = self.mapping()? else { return Ok(()) };
        let is_deferred = under.is_none();
        if is_deferred || !self.host.is_held(&mapping.path)? {
            self.host.apply(Change::CloseWithin { name: &mapping_name(&self.volume), is_deferred, limit })?;
        }
        Ok(())
    }
}
