//! The host's side of [`addax_api::freeze`], which the CSI node plugin and the follower of a plain host share.
//!
//! *Invariant.* A freeze ends after [`LIMIT`], even without the API server. It is recorded before it begins, so that a restarted
//! daemon or the [guard](crate::linux::freeze_guard) thaws the file system. A freeze that anybody else has ended fails.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use addax_api::Volume;
use addax_api::freeze::{self, LIMIT, Response, Step};
use kube::Api;
use kube::api::{Patch, PatchParams};

use crate::cluster::ask;
use crate::host::{Change, Host};
use crate::steps::done;
use crate::{Error, Result};

/// Interval at which a host with a frozen file system checks whether the snapshot was taken.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const THAWED_EARLY: &str = "another program thawed the file system during the snapshot";

/// The mounted file systems of a host. All functions block, and do nothing for a volume that is not mounted.
pub trait Freezer: Send + Sync {
    /// Flushes the volume's file system.
    fn sync(&self, volume: &str) -> Result<()>;
    /// Freezes the volume's file system. Returns true if another program has already frozen it.
    fn freeze(&self, volume: &str) -> Result<bool>;
    /// Thaws the volume's file system, if this process or an earlier one has frozen it. Returns true if that freeze had already
    /// ended.
    fn thaw(&self, volume: &str) -> Result<bool>;
}

/// Thaws the file system at a path, and returns whether it was frozen.
pub(crate) fn thaw_at(host: &dyn Host, path: &Path, may_wait: bool) -> io::Result<bool> {
    let change = Change::Thaw { path, may_wait };
    let was_frozen = match host.apply(change) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => false,
        result => result.map(|()| true)?,
    };
    done(&change);
    Ok(was_frozen)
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
                let had_ended = self.blocking(freezer, |freezer, volume| freezer.thaw(volume)).await?;
                held?;
                if had_ended { Err(Error::aborted(THAWED_EARLY)) } else { Ok(()) }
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
                return Err(Error::aborted(THAWED_EARLY));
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
