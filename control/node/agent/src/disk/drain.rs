//! Waits until the writes of an earlier data plane can no longer reach a local disk (earlier writes, rule 40; ADR 98).
//!
//! The agent waits before it probes, opens, wipes or gives up a device that no data plane should have open. See
//! [`engine_rpc::writers`] for how it detects the writes.
//!
//! *States.* A disk whose writes have not drained is `Starting`, so volumes open without its replicas. After [`HUNG`] it
//! is `DeviceFailed`, like any other hung disk. In both states it opens as soon as the writes have completed.
//!
//! # Example: the data plane is killed while a write hangs in the device
//!
//! 1. The new data plane starts, and the disk's owner calls `wait`, which still finds the write after 0.5 s.
//! 2. The disk is `Starting`, and its owner repeats the wait. Volumes open with their other replicas.
//! 3. After 15 s, the disk is `DeviceFailed`, and the owner retries less often.
//! 4. The device is reset, which ends the write. The next `wait` succeeds, and the owner opens the disk.

use std::path::Path;
use std::time::Duration;

use addax_api::reason::DiskReason;
use engine_rpc::writers;
use tokio::time::{Instant, sleep};

use super::NotReady;
use super::claim::DeviceClaim;
use super::probe::ProbeError;
use crate::error::{AgentError, blocking};

/// Duration of one [`wait`]. The writes of a healthy disk drain well within it.
const WAIT: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(10);
/// Time after which a disk that has not drained counts as failed. The health check allows a hung disk as long.
const HUNG: Duration = Duration::from_secs(15);

/// Waits briefly, and returns whether the device has no earlier writes. A device that cannot be opened has none.
///
/// `claim` is that of a block device. The agent shares it with the open file of the earlier writes, so the agent gives it
/// up and claims the device again. If that keeps failing without any sign of writes, the device has another user.
pub(super) async fn wait(path: &Path, claim: Option<&DeviceClaim>) -> Result<bool, AgentError> {
    let deadline = Instant::now() + WAIT;
    loop {
        let path = path.to_owned();
        let claim = claim.cloned();
        let check = move || {
            let is_busy = claim.is_some_and(|claim| matches!(claim.renew(&path), Err(ProbeError::InUse(_))));
            (is_busy, !writers::exist(&path).unwrap_or(false))
        };
        let (is_busy, is_drained) = blocking(check).await?;
        if (is_drained && !is_busy) || Instant::now() >= deadline {
            return Ok(is_drained);
        }
        sleep(POLL).await;
    }
}

/// Returns the state of a disk whose writes have not drained for `waited`.
pub(super) fn state(waited: Duration) -> NotReady {
    if waited < HUNG {
        return NotReady::transient(
            DiskReason::Starting,
            "waiting for the writes of an earlier data plane to complete",
        );
    }
    let message = "writes of an earlier data plane have not completed, or another data plane has the device open. Check the \
                   kernel log for a hung device, and reset or replace the device";
    NotReady::lasting(DiskReason::DeviceFailed, message)
}
