//! Performs the membership updates that a mirror requests (rules 6, 7, 8 and 23).
//!
//! One task runs per open mirror. It reads the mirror's pending update, performs the compare-and-swap in the membership
//! store, and reports the outcome. Events only wake the task; the mirror's state is authoritative.
//!
//! *Invariants.* One proposal is in flight at a time. A proposal is sent only if its lineage, epoch and incarnation ID
//! are those of this engine. The stored record must be this engine's and have the configuration number that the mirror
//! expects.
//!
//! *Failures.* A response that does not reach the mirror is harmless: the update stays pending, and the retry finds
//! that the record already equals the proposal. The task ends when the data plane exits.

use std::sync::Arc;
use std::time::Duration;

use mirror_core::{Config, ConfigNumber, ConfigVersion};
use tokio_util::sync::CancellationToken;

use super::Signals;
use super::build::Identity;
use super::device::Device;
use crate::membership_store::{MembershipStore, RecordParseError, config_to_mirror, mirror_to_config};
use crate::rpc::{MirrorStatus, PendingUpdate, UpdateOutcome};

/// Delay before a retry.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) struct MembershipUpdater {
    pub(super) device: Device,
    pub(super) membership_store: Arc<dyn MembershipStore>,
    pub(super) identity: Identity,
    pub(super) signals: Arc<Signals>,
    pub(super) stop: CancellationToken,
}

impl MembershipUpdater {
    pub(super) async fn run(self) {
        while !self.device.client.is_closed() {
            let mut pause = None;
            match self.device.get().await {
                Ok(Some(MirrorStatus { config, pending_update: Some(pending), .. })) => {
                    match self.serve(&config, &pending).await {
                        Ok(()) => continue,
                        Err(reason) => {
                            tracing::warn!(volume = %self.identity.volume, update = pending.update, %reason, "the membership update did not complete");
                            pause = Some(PAUSE);
                        }
                    }
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(volume = %self.identity.volume, %error, "cannot read the mirror");
                    pause = Some(PAUSE);
                }
            }
            let wait = async {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => self.signals.updates.notified().await,
                }
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.device.client.closed() => return,
                () = wait => {}
            }
        }
    }

    async fn serve(&self, now: &crate::rpc::MirrorConfig, pending: &PendingUpdate) -> Result<(), String> {
        let next = mirror_to_config(&pending.next).map_err(|error| error.to_string())?;
        let expect = expected(now, pending).map_err(|error| error.to_string())?;
        if !self.is_ours(&next) || expect.lineage != next.lineage || expect.epoch != next.epoch {
            return Err(format!("the proposal does not belong to this engine: {:?}", pending.next));
        }
        let outcome = self.membership_store.swap(&self.identity.volume, &expect, &next).await;
        let (result, config) = match &outcome {
            mirror_core::UpdateOutcome::Committed => (UpdateOutcome::Committed, Some(config_to_mirror(&next))),
            mirror_core::UpdateOutcome::Refused { current } => {
                (UpdateOutcome::Refused, Some(config_to_mirror(current)))
            }
            mirror_core::UpdateOutcome::Unknown => (UpdateOutcome::Unknown, None),
        };
        tracing::info!(volume = %self.identity.volume, update = pending.update, reason = %pending.reason, outcome = ?result,
            config_number = next.config_number.0, in_sync = ?pending.next.in_sync, rebuilding = ?pending.next.rebuilding,
            "membership update");
        let answered = self
            .device
            .client
            .addax_mirror_complete_update(&self.device.name, pending.update, result, config.as_ref())
            .await;
        self.signals.stale();
        answered.map_err(|error| error.to_string())
    }

    fn is_ours(&self, next: &Config) -> bool {
        next.lineage.as_str() == self.identity.lineage
            && next.epoch.0 == self.identity.epoch
            && next.engine_incarnation.as_str() == self.identity.instance
    }
}

/// Returns the version that the stored record must have: that of the mirror's current record.
fn expected(now: &crate::rpc::MirrorConfig, pending: &PendingUpdate) -> Result<ConfigVersion, RecordParseError> {
    let mut expect = mirror_to_config(now)?.version();
    if let Some(number) = pending.expect_config_number {
        expect.config_number = ConfigNumber(number);
    }
    Ok(expect)
}
