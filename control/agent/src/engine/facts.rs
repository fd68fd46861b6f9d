//! Determines the facts of a volume that is being opened (irreversible facts, rule 30).
//!
//! *Invariants.* Every in-sync replica has all facts on which an engine has acted, so the newest copy among them is
//! current, even if some of them were rolled back. Only a forced open makes a replica in sync that has missed facts.
//! The first engine of a new lineage therefore adds what the Volume's status still knows.
//!
//! Facts that show an unwritten volume are compared with the Volume, which may know of a load that they lack (ADR 73).
//!
//! *Failures.* [`AgentError::Unavailable`], or [`AgentError::Refused`] if the facts are lost, unreadable or from a later
//! release. The open is retried.

use addax_api::facts::{Refusal, VolumeFacts};
use addax_api::recovery::{RecoveryAction, RecoveryHistoryEntry, RecoveryOutcome};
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
    // Facts that cannot be read may be the newest ones.
    let copies = reported.iter().filter_map(|text| VolumeFacts::read(text).transpose());
    let copies = copies.collect::<Result<Vec<_>, _>>()?;
    let mut facts = copies.iter().max_by_key(|copy| copy.version()).cloned().unwrap_or_default();
    // Copies of one version differ if a failed request has reached only some of the descriptions.
    let version = facts.version();
    let current = copies.iter().filter(|copy| copy.version() == version);
    current.flat_map(|copy| &copy.past_requests).for_each(|request| facts.remember(request));
    let mut forced_by = None;
    let is_new_lineage = facts.lineage != config.lineage.as_str();
    if (is_new_lineage || facts.is_unwritten()) && config.epoch.0 > 1 {
        let history = membership_store.read_history(volume).await;
        let history = history
            .map_err(|error| AgentError::Unavailable(format!("cannot read the volume's recovery history: {error}")))?;
        if let Some(known) = history.facts.as_ref().filter(|_| facts.epoch == 0) {
            known.check_features()?;
        }
        facts.awaits_load = false;
        if let Some(mut expected) = history.load {
            // The status may not show the loss yet.
            expected.may_have_begun |= copies.iter().any(VolumeFacts::are_lost);
            facts.expect_load(&expected, config.lineage.as_str(), config.size_blocks * u64::from(BLOCK_SIZE))?;
        }
        if is_new_lineage {
            let is_new_forced_open = |entry: &RecoveryHistoryEntry| {
                entry.action == RecoveryAction::ForceOpen
                    && entry.outcome == RecoveryOutcome::Done
                    && entry.to.as_ref().is_some_and(|to| to.epoch > facts.epoch)
            };
            forced_by = history.accounts.into_iter().rfind(is_new_forced_open);
            if let Some(known) = &history.facts {
                facts.inherit(known);
            }
        }
    }
    let head = config.tree.head.as_ref().map(|head| head.id.to_string()).unwrap_or_default();
    facts.opened(config.lineage.as_str(), config.epoch.0, &head);
    if let Some(entry) = forced_by {
        facts.forced_open(&entry.id);
    }
    Ok(facts)
}

/// Returns the facts that the agent has kept for the engine in `config`, if that engine has served here before.
pub(super) fn of_epoch(desired: &DesiredEngine, config: &Config) -> Result<Option<VolumeFacts>, Refusal> {
    let is_same = desired.facts.epoch == config.epoch.0 && desired.facts.lineage == config.lineage.as_str();
    // A later release may have kept them, before the agent was downgraded.
    is_same.then(|| desired.facts.check_features().map(|()| desired.facts.clone())).transpose()
}

/// Returns the facts of a running mirror that the agent adopts after a restart.
pub(super) async fn of_adopted(
    context: &EngineContext,
    desired: &DesiredEngine,
    config: &Config,
) -> Result<VolumeFacts, AgentError> {
    if let Some(facts) = of_epoch(desired, config)? {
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
