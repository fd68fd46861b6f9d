//! Copies the checkpoints that a mirror has confirmed to the membership record (rollback detection, rule 24).
//!
//! One task runs per open mirror. The mirror raises an event at most every 5 seconds while hosts write, once after the
//! last write, and never while it is idle. Each event costs one read and one update of the Volume's status.
//!
//! *Invariants.* Neither host I/O nor a membership update waits for this task.
//!
//! *Failures.* The update is retried with exponential backoff, each time with the mirror's latest checkpoints, so
//! nothing queues up during an outage. The engine's log keeps them meanwhile.

use std::sync::Arc;
use std::time::Duration;

use super::Signals;
use super::device::Device;
use super::log::EngineLog;
use crate::membership_store::{MembershipStore, WriteOutcome, mirror_to_config};

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(4);

/// Records the mirror's checkpoints until the future is dropped or another engine takes over the volume.
pub(super) async fn keep_recorded(
    volume: String,
    device: Device,
    membership_store: Arc<dyn MembershipStore>,
    log: EngineLog,
    signals: Arc<Signals>,
) {
    let mut backoff = BACKOFF_MIN;
    loop {
        match record(&volume, &device, &*membership_store, &log).await {
            WriteOutcome::Refused => return,
            WriteOutcome::Done => {
                backoff = BACKOFF_MIN;
                signals.checkpoints.notified().await;
            }
            WriteOutcome::Unknown => {
                if let Err(error) = log.save().await {
                    tracing::warn!(volume, %error, "cannot log the checkpoints");
                }
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
        }
    }
}

/// Records the mirror's checkpoints once. No request is sent if the mirror has no checkpoint in this epoch, or if its
/// clean close has already recorded them.
pub(super) async fn record(
    volume: &str,
    device: &Device,
    membership_store: &dyn MembershipStore,
    log: &EngineLog,
) -> WriteOutcome {
    let Ok(mirror) = device.get().await else { return WriteOutcome::Unknown };
    let record = mirror.and_then(|mirror| mirror_to_config(&mirror.config).ok());
    match record.filter(|record| !record.clean && record.checkpoints.values().any(|at| at.epoch == record.epoch)) {
        Some(record) => {
            log.add_checkpoints(&record);
            membership_store.record_checkpoints(volume, &record).await
        }
        None => WriteOutcome::Done,
    }
}
