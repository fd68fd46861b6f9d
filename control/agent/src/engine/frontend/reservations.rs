//! Persists a volume's reservations alongside its membership record, so that fenced hosts stay fenced under the next
//! engine.
//!
//! One task runs per open mirror that offers reservations. Events only wake the task; the task then reads the proposed
//! reservations from the namespace.
//!
//! *Invariants.* A change takes effect only after it is written, and it is written only while the record names this
//! engine. The next engine reads the reservations after raising the epoch in the same object, so it sees every change
//! that a host saw succeed. The engine's log has those changes too, for a reopen in the same epoch.
//!
//! *Failures.* The write is retried until it is confirmed. After 10 s, the host's command fails as interrupted, and I/O
//! continues under the previous reservations.

use std::sync::Arc;
use std::time::Duration;

use addax_api::access::Reservations;
use addax_api::nqn::volume_nqn;

use crate::engine::Signals;
use crate::engine::build::Identity;
use crate::engine::log::EngineLog;
use crate::error::AgentError;
use crate::membership_store::{MembershipStore, WriteOutcome};
use crate::rpc::Client;

/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(250);

/// Returns the reservations with which an engine exports the volume.
pub(super) async fn read(
    membership_store: &dyn MembershipStore,
    log: &EngineLog,
    identity: &Identity,
) -> Result<Reservations, AgentError> {
    let logged = log.get().filter(|logged| logged.instance() == identity.instance);
    if let Some(known) = logged.and_then(|logged| logged.reservations) {
        return Ok(known);
    }
    let read = membership_store.reservations(&identity.volume).await;
    let read =
        read.map_err(|error| AgentError::Unavailable(format!("cannot read the volume's reservations: {error}")))?;
    log.change(&identity.instance, |logged| logged.reservations = Some(read.clone()));
    log.save().await?;
    Ok(read)
}

/// Persists reservation changes until the future is dropped or another engine takes over the volume.
pub(in crate::engine) async fn keep(
    client: Client,
    membership_store: Arc<dyn MembershipStore>,
    log: EngineLog,
    identity: Identity,
    signals: Arc<Signals>,
) {
    let volume = &identity.volume;
    let nqn = volume_nqn(&identity.volume);
    let settle = async || {
        let Some(next) = client.proposed_reservations(&nqn).await? else { return Ok(()) };
        match membership_store.put_reservations(volume, &identity.instance, &next).await {
            WriteOutcome::Done => {
                log.change(&identity.instance, |logged| logged.reservations = Some(next.clone()));
                log.save().await?;
                Ok(client.addax_nvmf_confirm_reservations(&nqn, &next).await?)
            }
            WriteOutcome::Refused => {
                Err(AgentError::Superseded("the membership record names another engine".to_owned()))
            }
            WriteOutcome::Unknown => Err(AgentError::Unavailable("the API server does not respond".to_owned())),
        }
    };
    while !client.is_closed() {
        match settle().await {
            Ok(()) => signals.reservations.notified().await,
            Err(error) => {
                tracing::warn!(volume, %error, "cannot persist a reservation change");
                if matches!(error, AgentError::Superseded(_)) {
                    return;
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
