//! Mounts the NFS share of a volume. These steps never touch the volume's device, which belongs to the NFS server.

use std::path::Path;

use addax_api::ShareManager;

use crate::Result;
use crate::capability::VolumeAccess;
use crate::host::{Change, FileChange};
use crate::record;
use crate::steps::{Stage, Steps};

/// Returns the mount options. Those of the StorageClass override the defaults, but not the server's address.
fn mount_options(share: &ShareManager, how: &VolumeAccess) -> String {
    let mut options = vec![share.mount_options()];
    options.extend(how.flags.iter().cloned());
    options.extend(how.read_only.then(|| "ro".to_owned()));
    options.push(format!("addr={}", share.spec.address));
    options.join(",")
}

impl Steps {
    pub fn mount_share(&self, volume: &str, desired: &Stage, share: &ShareManager) -> Result<()> {
        let (old, record) = self.records(volume, desired)?;
        let path = desired.path.as_path();
        let device = self.host.mounted(path)?.filter(|found| found.nfs && old == record).and_then(|found| found.device);
        if self.has_mount(path, device, old.path == path)? {
            return Ok(());
        }
        self.save(volume, &record)?;
        self.change(Change::File(FileChange::Directory(path)))?;
        self.change(Change::MountNfs { source: &share.source(), path, options: &mount_options(share, &desired.how) })
    }

    /// Fails the pending requests of the share that is mounted at `path`. This needs no lock.
    pub fn interrupt_share(&self, path: &Path) -> Result<()> {
        if self.host.mounted(path)?.is_some_and(|found| found.nfs) {
            self.change(Change::InterruptNfs { path })?;
        }
        Ok(())
    }

    pub fn unmount_share(&self, volume: &str, path: &Path, abort: bool) -> Result<()> {
        if !self.should_unstage(volume, self.readable_record(volume).as_ref(), path)? {
            return Ok(());
        }
        if self.host.mounted(path)?.is_some_and(|found| found.nfs) {
            self.change(if abort { Change::AbortNfs { path } } else { Change::Unmount { path } })?;
        }
        self.change_if_writable(FileChange::Remove(&record::file(&self.state, volume)))
    }
}
