//! The sequence that turns a connected device into a mounted file system: encrypt, open, format, check and mount. The CSI driver,
//! `addax mount` and the volume plugin all run it, so their volumes are interchangeable.
//!
//! *Invariants.* Only an unused volume is encrypted or formatted (format only unused volumes, rule 38). The formatting
//! marker is removed before the mount.
//!
//! *Failures.* A failed step can leave the mapping open, which the next attempt reuses. A failed expansion does not prevent the mount.

use std::path::Path;

use tokio::runtime::Handle;

use crate::capability::VolumeAccess;
use crate::content::{BLANK_HEAD, BLANK_TAIL, Content, Format, SIGNATURES};
use crate::ext4::{self, Superblock};
use crate::format_marker::{self, Event, FormatMarker};
use crate::host::{Change, CheckMode, Device, FileSystem, Host};
use crate::steps::{PASSPHRASE, PREVIOUS, Passphrases, Stage, Staging, done, mapping_name};
use crate::{Error, ErrorKind, LUKS_HEADER, Result};

/// The store of formatting markers, which is all that the sequence needs from the cluster.
pub trait Markers {
    /// Replaces or clears the marker of a volume. This call blocks.
    fn replace(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()>;
}

impl Markers for kube::Client {
    fn replace(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()> {
        Handle::current().block_on(format_marker::record(self, volume, Event::Replace { from, to }))
    }
}

pub(crate) struct Mounter<'a> {
    pub host: &'a dyn Host,
    pub markers: &'a dyn Markers,
}

/// Applies a change, and passes its fault-injection point.
pub(crate) fn apply(host: &dyn Host, change: Change<'_>) -> Result<()> {
    host.apply(change)?;
    done(&change);
    Ok(())
}

fn mount_options(how: &VolumeAccess, file_system: FileSystem) -> Vec<String> {
    let is_xfs = file_system == FileSystem::Xfs;
    // A share needs wsync for attribute changes, but cannot request it, because other file systems reject the option.
    let is_synchronous = is_xfs && how.flags.iter().any(|flag| flag == "dirsync");
    // Clones have the same file system UUID as their source.
    let own = [is_xfs.then_some("nouuid"), is_synchronous.then_some("wsync"), how.read_only.then_some("ro")];
    how.flags.iter().cloned().chain(own.into_iter().flatten().map(str::to_owned)).collect()
}

/// Returns the file system for a blank device of `size` bytes.
fn new_file_system(how: &VolumeAccess, mkfs_options: &[String], size: u64) -> FileSystem {
    // XFS syncs the attribute changes of a share at a lower cost. Options without a file system are those of ext4.
    let prefers_xfs = how.shared && !how.read_only && mkfs_options.is_empty();
    let is_xfs = prefers_xfs && size >= FileSystem::Xfs.min_size().unsigned_abs();
    how.file_system.unwrap_or(if is_xfs { FileSystem::Xfs } else { FileSystem::Ext4 })
}

/// Returns the volume's mapping, after expanding it to the size of its device.
pub(crate) fn resized_mapping(host: &dyn Host, volume: &str, raw: &Device) -> Result<Option<Device>> {
    let name = &mapping_name(volume);
    if host.mapping(name)?.is_some_and(|(mapping, _)| mapping.size + LUKS_HEADER.unsigned_abs() < raw.size) {
        apply(host, Change::Resize { name })?;
    }
    Ok(host.mapping(name)?.map(|(mapping, _)| mapping))
}

/// Expands a mounted file system. A failure is `FailedPrecondition`, the only kind after which the kubelet still starts the pod.
pub(crate) fn grow_mounted(
    host: &dyn Host,
    volume: &str,
    device: &Path,
    path: &Path,
    file_system: FileSystem,
) -> Result<()> {
    apply(host, Change::Grow { device, path, file_system }).map_err(|error| {
        let remedy = if file_system == FileSystem::Ext4 && !host.may_grow_mounted_ext4() {
            "a mounted ext4 can be expanded only with CAP_SYS_RESOURCE, which this process lacks; stop the volume's workloads \
             and start them again, so that it is expanded before the mount, which is possible up to about 1000 times its \
             original size"
        } else {
            "correct the cause, for example by freeing space, and then stop the volume's workloads and start them again"
        };
        Error::failed_precondition(format!("cannot expand the file system of volume {volume}: {error}; {remedy}"))
    })
}

impl Mounter<'_> {
    fn change(&self, change: Change<'_>) -> Result<()> {
        apply(self.host, change)
    }

    pub(crate) fn mark(&self, staging: &mut Staging<'_>, marker: Option<FormatMarker>) -> Result<()> {
        if staging.formatting != marker {
            self.markers.replace(staging.volume, staging.formatting.as_ref(), marker.as_ref())?;
            done(&format_args!("Mark {{ from: {:?}, to: {marker:?} }}", staging.formatting));
            staging.formatting = marker;
        }
        Ok(())
    }

    /// Detects the contents of a device. The check for zeroes reads the raw device from `offset`, because decrypted
    /// zeroes look like random data.
    pub(crate) fn content(&self, device: &Device, raw: &Device, offset: u64) -> Result<Content> {
        let start = self.host.read(&device.path, 0, SIGNATURES)?;
        if let Some(known) = Content::signed(&start) {
            return Ok(known);
        }
        if offset == 0 && start[510..512] == [0x55, 0xaa] {
            return Ok(Content::Partitioned);
        }
        let size = raw.size.saturating_sub(offset);
        let head = BLANK_HEAD.min(size);
        let tail = BLANK_TAIL.min(size);
        for (at, length) in [(offset, head), (raw.size - tail, tail)] {
            if !self.host.is_zero(&raw.path, at..at + length)? {
                return Ok(Content::Unknown);
            }
        }
        Ok(Content::Blank)
    }

    /// Opens an encrypted volume and returns its mapping. Creates the LUKS header or rotates the passphrase if
    /// necessary.
    pub(crate) fn decrypt(
        &self,
        staging: &mut Staging<'_>,
        Passphrases { current, previous }: &Passphrases,
    ) -> Result<Device> {
        let volume = staging.volume;
        let raw = staging.raw.clone();
        let how = &staging.desired.how;
        let device = raw.path.as_path();
        let name = &mapping_name(volume);
        let encrypt = |uuid: &str| self.change(Change::Encrypt { device, uuid, key: current });
        let holds = self.format(staging, &raw, Format::Luks, encrypt)?;
        if holds != Format::Luks {
            let holds = holds.name();
            return Err(Error::failed_precondition(format!(
                "volume {volume} holds {holds} without encryption; it was left unchanged"
            )));
        }
        let refused = |why: String| {
            Error::failed_precondition(format!(
                "the encryption of volume {volume} is unsafe: {why}; its LUKS header may have been tampered with, so restore \
                 the volume from a trusted copy"
            ))
        };
        // This precedes a change of the passphrase, which would move a forged volume key into a sound key slot.
        self.host.header_weakness(device)?.map_or(Ok(()), |why| Err(refused(why)))?;
        let mut key = current;
        if let Some(previous) = previous
            && self.host.opens(device, previous)?
        {
            if how.read_only {
                key = previous;
            } else {
                // Add the new passphrase before removing the old one, so that a crash never leaves the volume without a
                // known key.
                if !self.host.opens(device, current)? {
                    self.change(Change::AddKey { device, key: previous, new: current })?;
                }
                self.change(Change::RemoveKey { device, key: previous })?;
            }
        }
        if self.host.mapping(name)?.is_none() {
            let read_only = how.read_only && (how.block || how.shared);
            self.change(Change::Open { device, name, key, read_only }).map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied => Error::permission_denied(format!(
                    "the {PASSPHRASE} does not open volume {volume}; if it was changed, set {PREVIOUS} to \
                     the old one"
                )),
                _ => error,
            })?;
        }
        if let Some(why) = self.host.mapping_weakness(name)? {
            if let Err(error) = self.change(Change::Close { name }) {
                tracing::warn!(volume, "cannot close the unsafe mapping: {}", error.message());
            }
            return Err(refused(why));
        }
        if let Err(error) = resized_mapping(self.host, volume, &raw) {
            tracing::warn!(volume, "cannot expand the dm-crypt mapping: {error}");
        }
        let mapping = self.host.mapping(name)?.map(|(mapping, _)| mapping);
        mapping.ok_or_else(|| Error::internal(format!("the dm-crypt mapping {name} has disappeared")))
    }

    pub(crate) fn mount(&self, staging: &mut Staging<'_>, top: &Device) -> Result<()> {
        let volume = staging.volume;
        let Stage { path, how, mkfs_options: options, .. } = staging.desired;
        let device = top.path.as_path();
        let new = new_file_system(how, options, top.size);
        let make = |uuid: &str| self.change(Change::Format { device, file_system: new, uuid, options });
        let file_system = match self.format(staging, top, Format::FileSystem(new), make)? {
            Format::FileSystem(has) if how.file_system.is_none_or(|wanted| wanted == has) => has,
            has => {
                let hint = if has == Format::Luks { "encrypted: \"true\"" } else { "that fsType" };
                let has = has.name();
                let wanted = new.name();
                return Err(Error::failed_precondition(format!(
                    "volume {volume} holds {has}, not {wanted}: it needs {hint}"
                )));
            }
        };
        self.mark(staging, None)?;
        self.check_and_mount(device, path, file_system, how)
    }

    fn superblock(&self, device: &Path) -> Result<Superblock> {
        Ok(Superblock(self.host.read(device, 0, ext4::HEAD)?))
    }

    fn check_ext4(&self, device: &Path) -> Result<()> {
        let mode = if self.superblock(device)?.is_expanding() { CheckMode::Repair } else { CheckMode::Quick };
        self.change(Change::Check { device, mode }).map_err(|error| {
            let remedy = "if the file system needs a repair, stop the volume's workloads, take a snapshot, and run e2fsck on \
                          the device that `addax connect VOLUME` prints, or on its mapping if it is encrypted";
            Error::new(error.kind(), format!("{error}; {remedy}"))
        })
    }

    /// Expands a checked file system, unless the kernel can do that after the mount, which is faster and survives a crash.
    fn grow_unmounted_ext4(&self, device: &Path) -> Result<()> {
        let size = self.host.device(device)?.map_or(0, |found| found.size);
        if self.host.may_grow_mounted_ext4() || !self.superblock(device)?.can_expand_in_place(size) {
            return Ok(());
        }
        self.change(Change::Check { device, mode: CheckMode::Full })?;
        self.change(Change::MarkExpansion { device })?;
        self.change(Change::GrowUnmounted { device })
    }

    pub(crate) fn check_and_mount(
        &self,
        device: &Path,
        path: &Path,
        file_system: FileSystem,
        how: &VolumeAccess,
    ) -> Result<()> {
        // The other file systems check themselves when they are mounted. One that is still mounted elsewhere cannot be checked.
        if file_system == FileSystem::Ext4 && !how.read_only && !self.host.is_held(device)? {
            self.check_ext4(device)?;
            if let Err(error) = self.grow_unmounted_ext4(device) {
                tracing::warn!(device = %device.display(), "cannot expand the file system before its mount: {error}");
                self.check_ext4(device)?;
            }
        }
        match self.change(Change::Mount { device, path, file_system, options: &mount_options(how, file_system) }) {
            // The device of multiple readers is write-protected, so the kernel rejects a journal that needs recovery.
            Err(error) if how.read_only && how.shared => Err(Error::failed_precondition(format!(
                "cannot mount the volume as ReadOnlyMany: {}; if it was not unmounted cleanly, as in a snapshot of a \
                 mounted volume, mount it once as ReadWriteOnce to recover its journal",
                error.message()
            ))),
            Err(error) if file_system == FileSystem::Btrfs => {
                let hint = "before Linux 6.7, Btrfs cannot be mounted on a host that still has a mount of its source, a clone or \
                            its removed device";
                Err(Error::new(error.kind(), format!("{error}; note that {hint}")))
            }
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_share_gets_xfs_unless_its_request_or_size_prevents_that() {
        let share = VolumeAccess { shared: true, ..VolumeAccess::default() };
        let named = VolumeAccess { file_system: Some(FileSystem::Ext4), ..share.clone() };
        assert_eq!(new_file_system(&share, &[], 300 << 20), FileSystem::Xfs);
        assert_eq!(new_file_system(&share, &[], 299 << 20), FileSystem::Ext4);
        assert_eq!(new_file_system(&share, &["-m".to_owned(), "0".to_owned()], 1 << 30), FileSystem::Ext4);
        assert_eq!(new_file_system(&named, &[], 1 << 30), FileSystem::Ext4);
        assert_eq!(new_file_system(&VolumeAccess::default(), &[], 1 << 30), FileSystem::Ext4);
    }

    #[test]
    fn dirsync_implies_wsync_on_a_detected_xfs() {
        let how = VolumeAccess { flags: vec!["dirsync".to_owned()], ..VolumeAccess::default() };
        assert_eq!(mount_options(&how, FileSystem::Xfs), ["dirsync", "nouuid", "wsync"]);
        assert_eq!(mount_options(&how, FileSystem::Ext4), ["dirsync"]);
    }
}
