//! Tracks which replicas are in use: writes the engine's view and the membership record into the replicas' specs.
//!
//! *Rules.* A replica that the record lists as in sync is healthy. A replica that the engine has ejected, and that the
//! record no longer names, has failed. A replica has also failed if it stopped before the engine added it, or if its
//! rebuild was aborted. These two cases count against its rebuild retries. A new replica that cannot be started is
//! marked failed with no retries left.
//!
//! *Invariant.* Except for a new replica that cannot be started, a replica is marked failed only while it is in the
//! engine's list. It is then removed from the list, and can be reused only after the engine has released it, so a
//! failure is never counted twice.

use addax_api::engine::{FailureCause, Mode};
use addax_api::replica::ReplicaFailure;
use addax_api::volume::VolumeConfig;
use addax_api::{InstanceState, Replica, Time};

use super::replenish;
use super::{Pass, create};
use crate::failover::hold_back;
use crate::health;
use crate::model::action::Action;
use crate::model::predicates::state_of;

pub(super) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let serving = serving(pass);
    let now = pass.now;
    let names: Vec<String> = pass.replicas.keys().cloned().collect();
    for name in names {
        let Some(seen) = pass.replicas.get(&name) else { continue };
        let is_outside = serving && !config.names(&name) && seen.spec.failed_at.is_none();
        let failure = (is_outside && has_failed(pass, &name)).then(|| cause(pass, seen));
        let abandoned_at = create::abandon_at(seen).filter(|_| is_outside && replenish::is_new(seen));
        let Some(replica) = pass.replicas.get_mut(&name) else { continue };
        match (failure, abandoned_at) {
            _ if config.is_in_sync(&name) => mark_healthy(replica, Time(now)),
            (Some(cause), _) => mark_failed(replica, cause, Time(now)),
            (None, Some(due)) if due > now => pass.actions.push(Action::RequeueAt(due)),
            (None, Some(_)) => {
                let message = health::agent_message(replica).to_owned();
                let out_of_space = create::has_no_space(replica);
                mark_failed(replica, ReplicaFailure { message, out_of_space, slow: false }, Time(now));
                replica.spec.rebuild_retry_count = replenish::RETRIES_MAX;
            }
            (None, None) => {}
        }
    }
}

/// Why the engine stopped using the replica.
fn cause(pass: &Pass<'_>, replica: &Replica) -> ReplicaFailure {
    let mode = pass.mode(replica);
    let message = mode.map_or(health::agent_message(replica), |mode| &mode.message).to_owned();
    let cause = mode.and_then(|mode| mode.cause);
    ReplicaFailure {
        message,
        out_of_space: cause == Some(FailureCause::OutOfSpace),
        slow: cause == Some(FailureCause::Slow),
    }
}

/// Whether the engine is running, so that its status is valid.
pub(crate) fn serving(pass: &Pass<'_>) -> bool {
    let status = pass.engine.and_then(|engine| engine.status.as_ref());
    status.is_some_and(|status| status.current_state == InstanceState::Running)
}

/// Whether a replica that the record does not name was given to the engine and has failed.
fn has_failed(pass: &Pass<'_>, name: &str) -> bool {
    let Some(engine) = pass.engine.filter(|engine| engine.spec.replica_addresses.contains_key(name)) else {
        return false;
    };
    let mode = engine.status.as_ref().and_then(|status| status.replica_modes.get(name)).map(|mode| mode.mode);
    match mode {
        Some(mode) => mode == Mode::ERR,
        None => pass.replicas.get(name).is_some_and(|replica| state_of(replica) != InstanceState::Running),
    }
}

fn mark_healthy(replica: &mut Replica, now: Time) {
    let spec = &mut replica.spec;
    let became_healthy =
        spec.failed_at.is_some() || spec.last_healthy_at.is_none() || spec.last_healthy_at < spec.last_failed_at;
    if became_healthy {
        spec.last_healthy_at = Some(now);
    }
    spec.failed_at = None;
    spec.out_of_sync_since = None;
    spec.last_failure = None;
    spec.rebuild_retry_count = 0;
}

fn mark_failed(replica: &mut Replica, cause: ReplicaFailure, now: Time) {
    let spec = &mut replica.spec;
    // If the replica has not been in sync since its last failure, or ever, this was a failed rebuild.
    let was_rebuilding = spec.last_healthy_at.is_none() || spec.last_failed_at >= spec.last_healthy_at;
    if was_rebuilding {
        spec.rebuild_retry_count = spec.rebuild_retry_count.saturating_add(1);
    } else {
        spec.out_of_sync_since = Some(now.clone());
        hold_back::count_failure(spec, &cause, now.0);
    }
    spec.last_failure = Some(cause);
    spec.failed_at = Some(now.clone());
    spec.last_failed_at = Some(now);
}
