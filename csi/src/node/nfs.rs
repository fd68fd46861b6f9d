//! The client side of a ReadWriteMany file system. Staging mounts the volume's NFS share, and publishing bind-mounts it
//! like any other file system.
//!
//! *Invariants.*
//! - A client never touches the volume's device or mapping, which belong to the server if that runs on this node.
//! - A system call on the mount blocks for as long as the server is unavailable. Such calls run on separate threads, at
//!   most two per volume, which do not hold the volume's lock and do not delay the plugin's exit.
//! - Unpublishing and unstaging do not require the server. Pending requests are aborted only when the last mount is
//!   removed and the server does not respond, or after a forced detach.

use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_api::ShareManager;
use addax_host::LUKS_HEADER;
use addax_host::capability::VolumeAccess;
use addax_host::host::VolumeUsage;
use addax_host::record::Record;
use addax_host::steps::{Stage, Steps};
use tonic::{Code, Status};

use super::Plugin;
use crate::controller::{force_detach, shares};
use crate::error::to_status;
use crate::objects::Backoff;
use crate::pb::volume_health::VolumeHealthEntry;
use crate::{Map, Result, pb};

/// Time within which the server must respond to a usage query.
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a call waits for `fsGroup` to be applied. The work continues afterwards, and a retry waits again.
const GROUP_TIMEOUT: Duration = Duration::from_secs(90);

fn usable_size(share: &ShareManager) -> u64 {
    let header = if share.spec.encrypted { LUKS_HEADER } else { 0 };
    share.status.as_ref().map_or(0, |status| status.size.saturating_sub(header).max(0).unsigned_abs())
}

impl Plugin {
    /// Returns the record of a volume that is staged as an NFS mount.
    pub(super) async fn nfs_record(&self, volume: &str) -> Result<Option<Record>> {
        let volume = volume.to_owned();
        Ok(self.blocking(move |steps| steps.load(&volume)).await?.filter(|record| record.how.nfs))
    }

    /// Whether unstaging concerns an NFS mount. A repeated call finds no record, and must not detach the server's device.
    pub(super) async fn uses_nfs(&self, volume: &str, path: &Path) -> Result<bool> {
        let name = volume.to_owned();
        let path = path.to_owned();
        match self.blocking(move |steps| Ok((steps.readable_record(&name), steps.host.mounted(&path)?))).await? {
            (Some(record), _) => Ok(record.how.nfs),
            (None, Some(mounted)) => Ok(mounted.nfs),
            (None, None) => match tokio::time::timeout(USAGE_TIMEOUT, shares::find_active(&self.objects, volume)).await
            {
                Ok(Ok(share)) => Ok(share.is_some()),
                // Unstaging must work without the cluster, and a server on this node has its own record.
                _ => Ok(self.shares.steps_of(volume).is_some()),
            },
        }
    }

    /// Runs an operation that may block on the mount. The thread holds a lock, so retries do not add more threads.
    async fn with_timeout<T: Send + 'static>(
        &self,
        volume: &str,
        operation: &str,
        timeout: Duration,
        work: impl FnOnce(&Steps, &str) -> addax_host::Result<T> + Send + 'static,
    ) -> Result<T> {
        let subject = format!("the {operation} of volume {volume}");
        let finished = async {
            let guard = self.locks.take(&[&subject]).await?;
            let steps = self.steps.clone();
            let volume = volume.to_owned();
            let (sender, receiver) = tokio::sync::oneshot::channel::<Result<T>>();
            std::thread::Builder::new().name("nfs-client".to_owned()).spawn(move || {
                // The receiver no longer exists after a timeout.
                let _ = sender.send(work(&steps, &volume).map_err(to_status));
                drop(guard);
            })?;
            receiver.await.map_err(|_| Status::internal(format!("{subject} ended without a result")))?
        };
        tokio::time::timeout(timeout, finished).await.unwrap_or_else(|_| {
            Err(Status::unavailable(format!(
                "the NFS server did not complete {subject} within {} s; check the status of its ShareManager; {}",
                timeout.as_secs(),
                force_detach::advice(volume)
            )))
        })
    }

    /// Returns the volume's share if this node is one of its clients.
    pub(super) async fn published_share(&self, volume: &str) -> Result<Option<ShareManager>> {
        let share = self.objects.find::<ShareManager>(volume).await?;
        Ok(share.filter(|share| share.spec.clients.contains_key(&self.options.node)))
    }

    async fn wait_for_share(
        &self,
        volume: &str,
        goal: &str,
        is_ready: impl Fn(&ShareManager) -> bool,
    ) -> Result<ShareManager> {
        let timeout = Backoff::new();
        loop {
            let unpublished = || Status::failed_precondition(format!("volume {volume} is not published to this node"));
            let share = self.published_share(volume).await?.ok_or_else(unpublished)?;
            if is_ready(&share) {
                return Ok(share);
            }
            let message = share.status.map(|status| status.message).filter(|message| !message.is_empty());
            let why = message.as_deref().unwrap_or("check the status of its ShareManager");
            timeout.pause(format!("the NFS server of volume {volume} has not {goal} yet: {why}")).await?;
        }
    }

    pub(super) async fn stage_nfs(&self, volume: String, desired: Stage, secrets: &Map) -> Result<()> {
        if desired.passphrases.is_some() {
            self.shares.store_passphrases(&volume, secrets)?;
        }
        let is_admitted = |share: &ShareManager| share.admits(&self.options.node);
        let share = self.wait_for_share(&volume, "admitted this node", is_admitted).await?;
        self.with_lock(volume, move |steps, volume| steps.mount_share(volume, &desired, &share)).await
    }

    /// Unmounts the share. The caller must hold the volume's lock.
    pub(super) async fn unstage_nfs(&self, volume: String, path: PathBuf) -> Result<()> {
        let abort = self.nfs_usage(&volume, path.clone()).await.is_err_and(|status| status.code() == Code::Unavailable);
        self.blocking(move |steps| steps.unmount_share(&volume, &path, abort)).await
    }

    /// For an NFS mount, checks that the server responds and applies `fsGroup`. Returns the access that remains to be set up.
    pub(super) async fn prepare_nfs_publish(&self, volume: &str, how: VolumeAccess) -> Result<VolumeAccess> {
        let Some(Record { path, how: staged, .. }) = self.nfs_record(volume).await? else { return Ok(how) };
        self.nfs_usage(volume, path.clone()).await.map_err(|status| match status.code() {
            Code::NotFound => Status::failed_precondition(status.message()),
            _ => status,
        })?;
        let access = VolumeAccess { read_only: how.read_only || staged.read_only, ..how.clone() };
        self.with_timeout(volume, "fsGroup change", GROUP_TIMEOUT, move |steps, _| steps.give_to_group(&path, &access))
            .await?;
        Ok(VolumeAccess { group: None, ..how })
    }

    /// Waits until the server has expanded the file system, and returns the usable size in bytes.
    pub(super) async fn expand_nfs(&self, volume: &str, path: PathBuf, least: u64) -> Result<u64> {
        self.with_lock(volume.to_owned(), move |steps, volume| steps.at(volume, &path)).await?;
        let share =
            self.wait_for_share(volume, "expanded the file system", |share| usable_size(share) >= least).await?;
        Ok(usable_size(&share))
    }

    /// Queries the server for the usage. Fails with `UNAVAILABLE` if it does not respond.
    pub(super) async fn nfs_usage(&self, volume: &str, path: PathBuf) -> Result<Vec<VolumeUsage>> {
        self.with_timeout(volume, "usage query", USAGE_TIMEOUT, move |steps, volume| steps.usage(volume, &path)).await
    }

    pub(super) async fn nfs_health(&self, volume: &str, record: Record) -> Vec<VolumeHealthEntry> {
        let Err(status) = self.nfs_usage(volume, record.path).await else { return Vec::new() };
        vec![VolumeHealthEntry {
            status: pb::VolumeHealthErrorType::Inaccessible.into(),
            reason: if status.code() == Code::NotFound { "NotMounted" } else { "ShareUnavailable" }.to_owned(),
            message: status.message().to_owned(),
        }]
    }

    /// Removes the mounts of a share that is no longer published to this node. The caller must hold the volume's lock.
    pub(super) async fn tidy_nfs(&self, volume: String, record: Record) -> Result<()> {
        if self.published_share(&volume).await?.is_some() {
            return Ok(());
        }
        self.blocking(move |steps| {
            record.targets.keys().try_for_each(|target| steps.unpublish(&volume, target))?;
            steps.unmount_share(&volume, &record.path, true)
        })
        .await
    }
}
