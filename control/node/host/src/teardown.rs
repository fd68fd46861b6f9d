//! Steps that release a file system in any state, and that replace a failed one. The caller must hold the volume's lock.
//!
//! *Invariants.*
//! - Teardown needs neither the cluster nor a working system disk (a way out, rule 37).
//! - A file system is thawed before its last mount is removed, because the kernel would otherwise keep it forever.
//! - A failed file system is never published to a new pod, and is never unmounted while it is published.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::freeze::thaw_at;
use crate::host::{Change, FileChange};
use crate::record::{self, Record};
use crate::steps::{Steps, done, mapping_name};
use crate::{Error, Result};

impl Steps {
    /// Returns the volume's record, unless it is missing or cannot be read.
    pub fn readable_record(&self, volume: &str) -> Option<Record> {
        self.load(volume).inspect_err(|error| tracing::warn!(volume, %error, "cannot read the record")).ok().flatten()
    }

    /// Applies a change that teardown skips if the system disk is full, read-only or failing.
    pub(crate) fn change_if_writable(&self, change: FileChange<'_>) -> Result<()> {
        // The kind of EIO and EUCLEAN has no stable name.
        let failing = io::Error::from_raw_os_error(nix::libc::EIO).kind();
        let unwritable = [failing, ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::ReadOnlyFilesystem];
        let change = Change::File(change);
        match self.host.apply(change) {
            Ok(()) => done(&change),
            Err(error) if unwritable.contains(&error.kind()) => tracing::warn!(%error, "cannot clean up a file"),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Saves a record after a step was undone. The outdated record is harmless, as it is after a reboot.
    pub(crate) fn save_if_writable(&self, volume: &str, record: &Record) -> Result<()> {
        let text = serde_json::to_string(record).map_err(io::Error::from)?;
        self.change_if_writable(FileChange::Write(&record::file(&self.state, volume), &text))
    }

    /// Thaws a file system that no pod uses any more, even if another program froze it. A failed file system may reject the request.
    pub(crate) fn thaw_unused(&self, path: &Path, may_wait: bool) -> Result<()> {
        if self.host.mounted(path)?.is_some_and(|found| found.file_system.is_some())
            && path.is_dir()
            && let Err(error) = thaw_at(&*self.host, path, may_wait)
        {
            tracing::warn!("cannot thaw a file system: {error}");
        }
        Ok(())
    }

    /// Ends another program's freeze of a volume that this host has lost, because its writers could otherwise never exit.
    /// This needs no lock, and must precede the removal of the device, after which XFS cannot be thawed.
    pub fn thaw_lost(&self, volume: &str) {
        // The freeze for a snapshot has its own time limit.
        if let Some(record) = self.readable_record(volume).filter(|record| !record.frozen)
            && let Err(error) = self.thaw_unused(&record.path, false)
        {
            tracing::warn!(volume, %error, "cannot thaw a file system");
        }
    }

    /// Fails the I/O of an NBD device whose volume is unpublished or denies this host. Linux waits forever for the requests
    /// that were in flight when the socket closed. This needs no lock.
    pub fn abort_lost_nbd(&self, volume: &str) -> Result<()> {
        if self.host.nbd(volume)?.is_some()
            && self.cluster.access(volume)?.is_none_or(|access| !access.is_published || access.is_denied)
        {
            self.change(Change::AbortNbd { volume })?;
        }
        Ok(())
    }

    /// Removes the copies of a former mount from other mount namespaces, which Linux does when the mount point is deleted.
    pub(crate) fn remove_leaked_mounts(&self, path: &Path) -> Result<()> {
        if let Err(error) = self.change(Change::File(FileChange::Remove(path))) {
            tracing::warn!("cannot remove leaked mounts: {}", error.message());
        }
        self.change_if_writable(FileChange::Directory(path))
    }

    /// Whether the staged file system has failed although its device still exists.
    pub(crate) fn has_failed(&self, record: &Record) -> Result<bool> {
        let staged = self.host.mounted(&record.path)?;
        Ok(!record.how.block
            && staged.is_some_and(|found| found.device.is_some() && found.file_system.is_some())
            && self.host.has_failed(&record.path)?)
    }

    pub(crate) fn refuse_failed(&self, volume: &str, record: &Record) -> Result<()> {
        if self.has_failed(record)? {
            return Err(Error::failed_precondition(format!(
                "the file system of volume {volume} has failed (see the kernel log); stop all pods that use it on this \
                 node, so that it can be checked and mounted again"
            )));
        }
        Ok(())
    }

    /// Unmounts the staged file system if it has failed. Returns an error if a pod still uses it.
    pub(crate) fn unmount_failed(&self, volume: &str) -> Result<()> {
        let Some(record) = self.load(volume)? else { return Ok(()) };
        if !self.published(&record)?.is_empty() {
            return self.refuse_failed(volume, &record);
        }
        if self.has_failed(&record)? { self.unmount_for_remount(volume, &record) } else { Ok(()) }
    }

    fn unmount_for_remount(&self, volume: &str, record: &Record) -> Result<()> {
        let path = record.path.as_path();
        let remount = self.host.mounted(path)?.and_then(|found| found.file_system);
        self.save(volume, &Record { remount, ..record.clone() })?;
        self.thaw_unused(path, true)?;
        self.change(Change::Unmount { path })?;
        self.remove_leaked_mounts(path)
    }

    /// Replaces a file system that has failed or lost its device before it is published, because the kubelet does not stage
    /// a volume again for a pod that replaces another one. This never formats the device.
    pub(crate) fn remount_failed(&self, volume: &str) -> Result<()> {
        // Only staging can tell whether a read-only mount would show every synced file.
        if let Some(record) = self.load(volume)?.filter(|record| record.how.read_only) {
            return self.refuse_failed(volume, &record);
        }
        self.unmount_failed(volume)?;
        // The mount of an encrypted volume keeps its mapping, so it never counts as lost here.
        if let Some(record) = self.load(volume)?.filter(|record| !record.how.block)
            && self
                .host
                .mounted(&record.path)?
                .is_some_and(|found| found.device.is_none() && found.file_system.is_some())
            && self.published(&record)?.is_empty()
        {
            self.unmount_for_remount(volume, &record)?;
        }
        let Some(mut record) = self.load(volume)? else { return Ok(()) };
        let Some(file_system) = record.remount.filter(|_| !record.how.block) else { return Ok(()) };
        if self.host.mounted(&record.path)?.is_none() {
            let (access, raw) = self.attach(volume)?;
            // Ending a denial unstages the volume, and only staging has the passphrase to open it again.
            if self.load(volume)?.is_none() {
                return Err(Error::failed_precondition(format!(
                    "volume {volume} is no longer staged; stop its pods on this node"
                )));
            }
            record.contents = Some(access.contents);
            self.save(volume, &record)?;
            let device = self.host.mapping(&mapping_name(volume))?.map_or(raw, |(mapping, _)| mapping);
            self.change(Change::File(FileChange::Directory(&record.path)))?;
            self.mounter().check_and_mount(&device.path, &record.path, file_system, &record.how)?;
        }
        record.remount = None;
        self.save(volume, &record)?;
        // A mount that remains elsewhere keeps the failed instance of the file system alive.
        self.refuse_failed(volume, &record)
    }
}
