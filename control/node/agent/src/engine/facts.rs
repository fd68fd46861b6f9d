//! Determines the facts of a volume that is being opened (irreversible facts, rule 30).
//!
//! This module reads the stores, and [`addax_owner::stores`] decides which copy wins.
//!
//! *Failures.* [`AgentError::Unavailable`], or [`AgentError::Refused`] if the facts are lost, unreadable or from a later
//! release. The open is retried.

use addax_api::facts::VolumeFacts;
use addax_api::recovery::{RecoveryAction, RecoveryOutcome};
use addax_owner::stores::{ReportedFacts, StatusFacts, kept_facts};
use futures::future::join_all;
use mirror_core::Config;

use super::EngineContext;
use crate::error::AgentError;
use crate::membership_store::MembershipStore;
use crate::state::{BLOCK_SIZE, DesiredEngine};

/// Returns the facts of the engine in `config`, given those that the in-sync replicas report.
pub(super) async fn merge(
    membership_store: &dyn MembershipStore,
    volume: &str,
    config: &Config,
    reported: &[String],
) -> Result<VolumeFacts, AgentError> {
    let reported = ReportedFacts::read(reported)?;
    let mut status = None;
    if reported.needs_status(config) {
        let history = membership_store.read_history(volume).await;
        let history = history
            .map_err(|error| AgentError::Unavailable(format!("cannot read the volume's recovery history: {error}")))?;
        let forced_opens = history
            .accounts
            .into_iter()
            .filter(|entry| entry.action == RecoveryAction::ForceOpen && entry.outcome == RecoveryOutcome::Done)
            .filter_map(|entry| Some((entry.id, entry.to?.epoch)))
            .collect();
        status = Some(StatusFacts { facts: history.facts, load: history.load, forced_opens });
    }
    Ok(reported.resolve(config, BLOCK_SIZE, status)?)
}

/// Returns the facts of a running mirror that the agent adopts after a restart.
pub(super) async fn of_adopted(
    context: &EngineContext,
    desired: &DesiredEngine,
    config: &Config,
) -> Result<VolumeFacts, AgentError> {
    if let Some(facts) = kept_facts(&desired.facts, config)? {
        return Ok(facts);
    }
    let members = config.in_sync.iter().filter_map(|replica| desired.members.get(replica.as_str()));
    let found = join_all(members.map(|member| context.peers.replica(member))).await;
    let replicas = found.into_iter().filter_map(|found| found.ok().flatten());
    let copies: Vec<_> = replicas.map(|replica| replica.facts).collect();
    if copies.is_empty() {
        return Err(AgentError::Unavailable("no agent of an in-sync replica reports the volume's facts".to_owned()));
    }
    merge(&*context.membership_store, &desired.volume, config, &copies).await
}
