//! Sends the hosts of an engine that is cut off to the volume's other paths (ADR 64).
//!
//! An engine that reaches neither its replicas nor the API server cannot learn of a failover. It holds the commands of
//! its hosts, and Linux retries a command on another path only after its I/O timeout or a lost connection. The owner
//! therefore removes all hosts from the subsystem until the mirror no longer waits for a verdict. A host treats that
//! as a failed path and reconnects. An ANA change would not release the held commands, and would be an I/O error for
//! a host without multipath.
//!
//! *Invariants.* The mirror keeps the held writes. Both targets complete a host's next connection only after those have
//! ended, and another engine fences them, so none lands after its retry (host reconnection, rule 17).
//!
//! *Failures.* A failed step is retried. A restarted agent admits the hosts again, and then repeats the check.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{EngineOwner, Phase};
use crate::engine::frontend;

/// Delay between the start of a wait for a verdict and the first check, and between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the API server may take to respond before the engine counts as cut off.
const STORE_DEADLINE: Duration = Duration::from_secs(2);

/// State of the checks during one wait for a verdict.
#[derive(Default)]
pub(super) struct Cutoff {
    /// Time of the next check, if one is scheduled.
    pub(super) check_at: Option<Instant>,
    /// Whether hosts may have been removed from the subsystem.
    pub(super) has_removed_hosts: bool,
}

impl EngineOwner {
    /// Disconnects the hosts if the engine is cut off, and admits them again when that has ended.
    pub(super) async fn settle_cutoff(&mut self) {
        let Phase::Open(open) = &mut self.phase else { return };
        let applies = open.verdicts.is_waiting()
            && self.desired.own_port.is_none()
            && self.context.paths.may_have_others(&self.desired.volume);
        if !applies {
            if std::mem::take(&mut open.cutoff).has_removed_hosts {
                tracing::info!(volume = %self.desired.volume, "the engine is no longer cut off; admitting its hosts");
                self.export().await;
            }
            return;
        }
        match open.cutoff.check_at {
            None if !open.cutoff.has_removed_hosts => open.cutoff.check_at = Some(Instant::now() + CHECK_INTERVAL),
            Some(at) if at <= Instant::now() => self.check_cutoff().await,
            _ => {}
        }
    }

    async fn check_cutoff(&mut self) {
        let record = timeout(STORE_DEADLINE, self.context.membership_store.read(&self.desired.volume)).await;
        // The replicas may have returned meanwhile.
        self.refresh(true).await;
        let Phase::Open(open) = &mut self.phase else { return };
        open.cutoff.check_at = Some(Instant::now() + CHECK_INTERVAL);
        let volume = &self.desired.volume;
        match record {
            Ok(Ok(record)) if record.epoch.0 > open.identity.epoch => {
                self.end("the membership record has a newer epoch").await;
            }
            Ok(Err(_)) | Err(_) if open.verdicts.is_waiting() => {
                tracing::warn!(
                    volume,
                    "the engine reaches neither enough replicas nor the API server; disconnecting its hosts"
                );
                open.cutoff.has_removed_hosts = true;
                match frontend::disconnect_hosts(&open.plane, volume).await {
                    Ok(()) => open.cutoff.check_at = None,
                    Err(error) => tracing::warn!(volume, %error, "cannot disconnect the hosts yet"),
                }
            }
            _ => {}
        }
    }
}
