//! Performs the membership updates that a mirror requests (record before acknowledgement, rule 6; unknown outcomes,
//! rule 7; monotonic configuration, rule 8; direct updates, rule 23; a majority keeps serving, rule 33).
//!
//! One task runs per open mirror. It reads the mirror's pending update, logs it, lets the mirror commit it on the
//! replicas, performs the compare-and-swap in the membership store, and reports the outcome. Events only wake the task;
//! the mirror's state is authoritative.
//!
//! *Invariants.* An update is logged before the store or a replica can have it. Logging never waits for the store: a
//! new update abandons the request for the previous one, whose outcome is then unknown. A proposal is sent only if its
//! lineage, epoch and incarnation ID are those of this engine. The stored record must be this engine's and have the
//! configuration number that the mirror expects.
//!
//! *Failures.* A response that does not reach the mirror is harmless: the update stays pending, and the retry finds
//! that the record already equals the proposal. The task ends when the data plane exits.

use std::sync::Arc;
use std::time::Duration;

use engine_rpc::request::{CompleteUpdate, UpdateLogged};
use engine_rpc::{RequestConfig, method};
use mirror_core::{Config, ConfigNumber, ConfigVersion};
use tokio_util::task::AbortOnDropHandle;

use super::Signals;
use super::build::Identity;
use super::device::Device;
use super::log::EngineLog;
use crate::error::AgentError;
use crate::membership_store::{MembershipStore, RecordParseError, config_to_mirror, mirror_to_config};
use crate::rpc::{MirrorStatus, PendingUpdate, UpdateOutcome};

/// Delay before a retry.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(super) struct MembershipUpdater {
    pub(super) device: Device,
    pub(super) membership_store: Arc<dyn MembershipStore>,
    pub(super) log: EngineLog,
    pub(super) identity: Identity,
    pub(super) signals: Arc<Signals>,
}

/// The request to the membership store for the update with this ID.
struct Request {
    update: u64,
    task: AbortOnDropHandle<()>,
}

impl MembershipUpdater {
    /// Serves updates until the future is dropped or the data plane exits.
    pub(super) async fn run(self) {
        let mut request: Option<Request> = None;
        while !self.device.client.is_closed() {
            let started = self.start_pending(&mut request).await;
            if let Err(reason) = &started {
                tracing::warn!(volume = %self.identity.volume, %reason, "cannot start the membership update yet");
            }
            let answered = async {
                match &mut request {
                    Some(request) => drop((&mut request.task).await),
                    None => std::future::pending().await,
                }
            };
            let is_answered = tokio::select! {
                () = self.device.client.closed() => return,
                () = answered => true,
                () = self.signals.updates.notified() => false,
                () = tokio::time::sleep(PAUSE), if started.is_err() => false,
            };
            request.take_if(|_| is_answered);
        }
    }

    /// Logs and sends the mirror's pending update, unless `request` is already sending it.
    async fn start_pending(&self, request: &mut Option<Request>) -> Result<(), String> {
        let found = self.device.get().await.map_err(|error| error.to_string())?;
        let Some(MirrorStatus { config, pending_update: Some(pending), .. }) = found else { return Ok(()) };
        let update = pending.update;
        if request.as_ref().is_some_and(|request| request.update == update) {
            return Ok(());
        }
        let next = mirror_to_config(&pending.next).map_err(|error| error.to_string())?;
        let expect = expected(&config, &pending).map_err(|error| error.to_string())?;
        if !self.is_ours(&next) || expect.lineage != next.lineage || expect.epoch != next.epoch {
            return Err(format!("the proposal does not belong to this engine: {:?}", pending.next));
        }
        let committed = pending.committed.map_or(expect.config_number, ConfigNumber);
        self.log.append(&expect, committed, &next).await.map_err(|error| format!("cannot log it: {error}"))?;
        if pending.committed.is_some() {
            let logged = UpdateLogged { name: self.device.name.clone(), update };
            let told = self.device.client.request(method::addax_mirror_update_logged, &logged).await;
            told.map_err(|error| error.to_string())?;
        }
        let updater = self.clone();
        let task = tokio::spawn(async move {
            if let Err(error) = updater.send(&pending, &expect, &next).await {
                tracing::warn!(volume = %updater.identity.volume, update, %error, "the membership update did not complete");
                tokio::time::sleep(PAUSE).await;
            }
        });
        *request = Some(Request { update, task: AbortOnDropHandle::new(task) });
        Ok(())
    }

    async fn send(&self, pending: &PendingUpdate, expect: &ConfigVersion, next: &Config) -> Result<(), AgentError> {
        let outcome = self.membership_store.swap(&self.identity.volume, expect, next).await;
        let (result, config) = match &outcome {
            mirror_core::UpdateOutcome::Committed => (UpdateOutcome::Committed, Some(config_to_mirror(next))),
            mirror_core::UpdateOutcome::Refused { current } => {
                (UpdateOutcome::Refused, Some(config_to_mirror(current)))
            }
            mirror_core::UpdateOutcome::Unknown => (UpdateOutcome::Unknown, None),
        };
        tracing::info!(volume = %self.identity.volume, update = pending.update, reason = %pending.reason, outcome = ?result,
            config_number = next.config_number.0, in_sync = ?pending.next.in_sync, rebuilding = ?pending.next.rebuilding,
            "membership update");
        let Device { client, name } = &self.device;
        let config = config.map(RequestConfig);
        let completion = CompleteUpdate { name: name.clone(), update: pending.update, outcome: result, config };
        let answered = client.request(method::addax_mirror_complete_update, &completion).await;
        self.signals.stale();
        answered?;
        if matches!(outcome, mirror_core::UpdateOutcome::Committed) {
            self.log.settle(next).await?;
        }
        Ok(())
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
