//! Keeps a volume's reservations beside its record, so that hosts which were fenced stay so under the next engine.
//!
//! *What it is.* One task per open mirror that offers reservations. Events only wake it; what counts is what the namespace proposes.
//!
//! *Invariants.* A change holds only after it was written, and it is written only while the record names this engine. The next engine
//! reads them after it has raised the epoch in the same object: it finds all that any host was ever promised.
//!
//! *When things fail.* The same change is written again until that is known to be done. Hosts are told after 10 s that their
//! command was interrupted; their I/O goes on under the reservations of before.

use std::sync::Arc;
use std::time::Duration;

use addax_api::nqn::volume_nqn;

use crate::arbiter::{Arbiter, Concluded};
use crate::engine::Signals;
use crate::engine::build::Identity;
use crate::error::AgentError;
use crate::rpc::Client;

/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(250);

/// Runs until it is dropped, or another engine has the volume.
pub(in crate::engine) async fn keep(
    client: Client,
    arbiter: Arc<dyn Arbiter>,
    identity: Identity,
    signals: Arc<Signals>,
) {
    let (volume, nqn) = (&identity.volume, volume_nqn(&identity.volume));
    let settle = async || {
        let Some(next) = client.proposed_reservations(&nqn).await? else { return Ok(()) };
        match arbiter.put_reservations(volume, &identity.instance, &next).await {
            Concluded::Done => Ok(client.addax_nvmf_confirm_reservations(&nqn, &next).await?),
            Concluded::Refused => Err(AgentError::Superseded("the record names another engine".to_owned())),
            Concluded::Unknown => Err(AgentError::Unavailable("the arbiter does not answer".to_owned())),
        }
    };
    while !client.is_closed() {
        match settle().await {
            Ok(()) => signals.reservations.notified().await,
            Err(error) => {
                tracing::warn!(volume, %error, "a change of reservations is not kept");
                if matches!(error, AgentError::Superseded(_)) {
                    return;
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
