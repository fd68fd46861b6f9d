//! Flattening: makes the replicas of a linked clone independent of their sources while `spec.flatten` is set (ADR 47).
//!
//! *Invariants.*
//! - A replica stops counting as a clone only after its agent has reported that no source backs it.
//! - Every linked replica is flattened, whether or not it is in sync, because each one keeps the source snapshot.
//! - Agents do not store the request. The plan repeats it whenever a running replica reports no progress, even after
//!   completion, so a disk that was rolled back is flattened again.
//!
//! *Failures.* The volume's `Flattened` condition gives the reason for each replica that is not making progress.

use addax_api::replica::{FlattenProgress, ReplicaSource};
use addax_api::volume::CONDITION_FLATTENED;
use addax_api::{InstanceState, Replica, ResourceExt, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::health;
use crate::model::action::{Action, AgentCall, CallTarget, Key, Kind};
use crate::model::observed::{AgentView, Observed};
use crate::volume::Pass;

fn progress(replica: &Replica) -> Option<&FlattenProgress> {
    replica.status.as_ref()?.flatten.as_ref()
}

fn is_flattened(replica: &Replica) -> bool {
    progress(replica).is_some_and(|progress| progress.complete)
}

/// Returns the entries of `spec.sources` from which flattening has not separated the replica.
pub(crate) fn backing(replica: &Replica) -> &[ReplicaSource] {
    if is_flattened(replica) {
        return &[];
    }
    let last = replica.status.as_ref().map_or("", |status| status.flattened_source.as_str());
    replica.spec.sources.split_inclusive(|source| source.replica == last).next().unwrap_or_default()
}

/// Returns the clones that have to record that this replica is flattened.
pub(crate) fn descendants(observed: &Observed, replica: &Replica) -> Vec<Key> {
    if !is_flattened(replica) {
        return Vec::new();
    }
    let name = replica.name_any();
    let is_clone = |other: &&Replica| other.spec.sources.iter().any(|source| source.replica == name);
    observed.replicas.notable().filter(is_clone).map(|clone| Key::new(Kind::Replica, &clone.name_any())).collect()
}

/// Records the progress in the replica's draft, and returns the call that starts or cancels flattening.
pub(crate) fn step(
    observed: &Observed,
    new: &mut Replica,
    agent: Option<&AgentView>,
    now: Timestamp,
) -> Option<Action> {
    if new.spec.sources.is_empty() {
        return None;
    }
    // The status keeps this name, so that deleting the flattened source does not link the replica to older sources.
    let mut sources = backing(new).iter().map(|source| &source.replica);
    let flattened_source = sources.find(|name| observed.replicas.get(name).is_some_and(is_flattened)).cloned();
    let name = new.name_any();
    let was_flattened = is_flattened(new);
    let status = new.status.get_or_insert_default();
    if let Some(source) = flattened_source {
        status.flattened_source = source;
    }
    let agent = agent?;
    let seen = agent.replicas.get(&name).filter(|_| status.current_state == InstanceState::Running)?;
    let volume = observed.volumes.get(&new.spec.volume_name)?;
    let is_requested = volume.spec.flatten && !volume.is_being_erased();
    if seen.flatten.is_some() || !was_flattened {
        let failure = agent.failures.get(&CallTarget::Flatten(name.clone())).filter(|_| is_requested);
        let failed = failure.map(|failure| FlattenProgress { message: failure.message.clone(), ..Default::default() });
        status.flatten = seen.flatten.clone().or(failed);
    }
    let must_call = seen.flatten.as_ref().map_or(is_requested, |progress| !is_requested && !progress.complete);
    must_call.then(|| {
        agent.ask(
            &new.spec.node_id,
            AgentCall::FlattenReplica(pb::FlattenReplicaRequest { name, cancel: !is_requested }),
            now,
        )
    })
}

/// Sets the volume's `Flattened` condition.
pub(crate) fn report(pass: &mut Pass<'_>) {
    if !pass.old.spec.flatten {
        condition::remove(&mut pass.status().conditions, CONDITION_FLATTENED);
        return;
    }
    let mut waiting = Vec::new();
    let mut copying = Vec::new();
    for replica in pass.replicas.values().filter(|replica| !backing(replica).is_empty()) {
        let name = health::named(replica);
        match (pass.fault(replica), progress(replica)) {
            (Some(fault), _) => waiting.push(fault.with_remedy()),
            (None, None) => copying.push(format!("{name} has not started copying")),
            (None, Some(progress)) if progress.message.is_empty() => {
                copying.push(format!("{name} has {} MiB left to copy", progress.remaining_bytes >> 20));
            }
            (None, Some(progress)) => waiting.push(format!("{name}: {}", progress.message)),
        }
    }
    let reason = match (waiting.is_empty(), copying.is_empty()) {
        (true, true) => "Independent",
        (true, false) => "Copying",
        (false, _) => crate::usability::REASON_WAITING,
    };
    let message = [waiting, copying].concat().join("; ");
    pass.set_condition(CONDITION_FLATTENED, message.is_empty(), reason, &message);
}
