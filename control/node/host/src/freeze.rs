//! The host's side of [`addax_api::freeze`], which the CSI node plugin and the follower of a plain host share.
//!
//! *Invariant.* A freeze ends after [`LIMIT`], even without the API server. It is recorded before it begins, so that a restarted
//! daemon thaws the file system.

use std::sync::Arc;
use std::time::{Duration, Instant};

use addax_api::Volume;
use addax_api::freeze::{self, LIMIT, Response, Step};
use kube::Api;
use kube::api::{Patch, PatchParams};

use crate::cluster::ask;
use crate::{Error, Result};

/// Interval at which a host with a frozen file system checks whether the snapshot was taken.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The mounted file systems of a host. All functions block, and do nothing for a volume that is not mounted.
pub trait Freezer: Send + Sync {
    /// Flushes the volume's file system.
    fn sync(&self, volume: &str) -> Result<()>;
    /// Freezes the volume's file system. Returns true if another program has already frozen it.
    fn freeze(&self, volume: &str) -> Result<bool>;
    /// Thaws the volume's file system, if this process or an earlier one has frozen it.
    fn thaw(&self, volume: &str) -> Result<()>;
}

/// Flushes a file system until one flush takes less than `limit`. A freeze blocks the writers during its own flush, which cannot
/// be interrupted.
pub(crate) fn sync_until_fast(freezer: &dyn Freezer, volume: &str, limit: Duration) -> Result<()> {
    const ATTEMPTS: usize = 3;
    for _ in 0..ATTEMPTS {
        let began = Instant::now();
        freezer.sync(volume)?;
        if began.elapsed() < limit {
            return Ok(());
        }
    }
    Err(Error::aborted(
        "the file system has too much unwritten data to be frozen in time; reduce the writes, or set freeze to false in the \
         VolumeSnapshotClass or the recurring job",
    ))
}

/// Prepares a freeze, so that half of its time remains for the snapshot.
fn prepare(freezer: &dyn Freezer, volume: &str) -> Result<()> {
    sync_until_fast(freezer, volume, LIMIT / 2)
}

/// A request that this host has received.
pub struct Request {
    /// The API of Volumes.
    pub volumes: Api<Volume>,
    /// Name of the volume.
    pub volume: String,
    /// The step that was requested first.
    pub step: Step,
    /// ID of the request.
    pub id: String,
}

impl Request {
    /// Performs the request. A freeze succeeds only if the file system stayed frozen from the first response until the thaw was
    /// requested. Pass the result to [`Self::finish`].
    pub async fn perform(&self, freezer: &Arc<dyn Freezer>) -> Result<()> {
        match self.step {
            Step::Sync => self.blocking(freezer, |freezer, volume| freezer.sync(volume)).await,
            Step::Freeze => {
                let held = self.hold(freezer).await;
                self.blocking(freezer, |freezer, volume| freezer.thaw(volume)).await.and(held)
            }
            Step::Thaw => Err(Error::aborted("the host's daemon restarted and thawed the file system")),
        }
    }

    /// Writes the last response, unless the request was withdrawn. It could otherwise replace the response to the next request.
    pub async fn finish(&self, result: Result<()>) -> Result<()> {
        if self.requested_step().await.is_err_and(|error| error.kind() == crate::ErrorKind::Aborted) {
            return result;
        }
        let step = if self.step == Step::Sync { Step::Sync } else { Step::Thaw };
        let response = result.as_ref().map_or_else(|why| Response::Failed(why.message()), |()| Response::Done);
        self.respond(step, response).await.and(result)
    }

    /// Writes a response.
    pub async fn respond(&self, step: Step, response: Response<'_>) -> Result<()> {
        let patch = Patch::Merge(freeze::response_patch(step, &self.id, response));
        ask(self.volumes.patch(&self.volume, &PatchParams::default(), &patch)).await.map(drop)
    }

    async fn hold(&self, freezer: &Arc<dyn Freezer>) -> Result<()> {
        self.blocking(freezer, prepare).await?;
        // The requester may have given up during the flush.
        self.requested_step().await?;
        let deadline = tokio::time::Instant::now() + LIMIT;
        let is_foreign = self.blocking(freezer, |freezer, volume| freezer.freeze(volume)).await?;
        let waited = async {
            self.respond(Step::Freeze, Response::Done).await?;
            while self.requested_step().await? == Step::Freeze {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok::<(), Error>(())
        };
        let expired = |_| Error::aborted(format!("the freeze timed out after {} s", LIMIT.as_secs()));
        tokio::time::timeout_at(deadline, waited).await.map_err(expired)??;
        if is_foreign {
            // Only another attempt to freeze shows whether a file system is still frozen.
            self.blocking(freezer, prepare).await?;
            if !self.blocking(freezer, |freezer, volume| freezer.freeze(volume)).await? {
                return Err(Error::aborted("another program thawed the file system during the snapshot"));
            }
        }
        Ok(())
    }

    async fn requested_step(&self) -> Result<Step> {
        let found = ask(self.volumes.get(&self.volume)).await?;
        let request = freeze::request(&found).filter(|(_, id)| *id == self.id);
        request.map(|(step, _)| step).ok_or_else(|| Error::aborted("the request was withdrawn"))
    }

    async fn blocking<T: Send + 'static>(
        &self,
        freezer: &Arc<dyn Freezer>,
        work: fn(&dyn Freezer, &str) -> Result<T>,
    ) -> Result<T> {
        let freezer = freezer.clone();
        let volume = self.volume.clone();
        let task = tokio::task::spawn_blocking(move || work(&*freezer, &volume));
        task.await.map_err(|error| Error::internal(error.to_string()))?
    }
}
