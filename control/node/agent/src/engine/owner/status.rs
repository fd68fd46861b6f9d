//! Reports an engine's status to managers.
//!
//! This module converts the owner's phase, mirror state and desired state to gRPC messages.
//!
//! *Invariants.* Reporting has no side effects and makes no calls. The membership record determines a replica's role,
//! and its leg determines its connection state.
//!
//! *Failures.* Nothing here can fail. An unhealthy engine gives the reason in its message.

use std::collections::BTreeSet;

use addax_api::nqn::volume_nqn;
use addax_proto::engine_v1 as pb;
use mirror_core::{ReplicaId, Shortfall};
use pb::event::Object;

use super::unconnected::CONNECT_DEADLINE;
use super::{EngineOwner, Open, Phase};
use crate::engine::frontend;
use crate::hub::Key;
use crate::membership_store::describe_rollback;
use crate::rpc::{CorruptedRange, CorruptionOutcome, FailureCause, LegState, MirrorConfig, MirrorIntegrity};
use crate::state::BLOCK_SIZE;

/// Maximum number of access problems in one report.
const PROBLEMS_MAX: usize = 3;
const FROZEN: &str = "writes wait: the in-sync set may not shrink further";
const LEASE_WAIT: &str = "a replica cannot be reached: waiting for the read lease of an older engine to expire";
const RESYNCING: &str = "the in-sync replicas are being resynchronized; writes wait until that is complete";

impl EngineOwner {
    pub(super) fn epoch(&self) -> u64 {
        match &self.phase {
            Phase::Open(open) => open.identity.epoch,
            Phase::Opening(opening) => opening.progress.borrow().raised,
            _ => 0,
        }
    }

    pub(super) fn tell(&self) {
        self.context.hub.set(Key::Engine(self.desired.volume.clone()), Object::Engine(self.describe()));
    }

    pub(super) fn describe(&self) -> pb::Engine {
        let plane = self.context.plane.borrow().plane.clone();
        let is_waiting = matches!(self.phase, Phase::Waiting { .. }) && !self.stopping;
        let unsupported =
            plane.filter(|_| is_waiting).and_then(|plane| frontend::check_supported(&plane, &self.desired).err());
        let (state, message) = match &self.phase {
            _ if let Some(error) = &unsupported => (pb::State::Starting, error.to_string()),
            _ if self.stopping => (pb::State::Stopping, String::new()),
            Phase::Waiting { reason } => (pb::State::Starting, reason.clone()),
            Phase::Opening(opening)
                if !opening.is_reopen
                    && let Some(shortfall) = opening.progress.borrow().shortfall.clone() =>
            {
                (pb::State::Starting, describe_shortfall(&self.desired.volume, &shortfall))
            }
            Phase::Opening(opening) if opening.progress.borrow().waits_for_lease => {
                (pb::State::Starting, LEASE_WAIT.to_owned())
            }
            Phase::Opening(_) => (pb::State::Starting, "opening".to_owned()),
            Phase::Open(open) => match &open.unexported {
                None if open.frozen => (pb::State::Running, FROZEN.to_owned()),
                None if open.resyncing => (pb::State::Running, RESYNCING.to_owned()),
                None => (pb::State::Running, String::new()),
                Some(reason) => (pb::State::Starting, reason.clone()),
            },
            Phase::Lost(reason) => (pb::State::Error, reason.clone()),
        };
        let address = pb::Address {
            traddr: self.context.data_address.ip().to_string(),
            trsvcid: u32::from(self.context.data_address.port()),
            nqn: volume_nqn(&self.desired.volume),
        };
        let open = match &self.phase {
            Phase::Open(open) => Some(open),
            _ => None,
        };
        // The controller of a host that was removed is listed until its I/O has drained.
        let mut connected = open.map(|_| self.signals.lock().connected.clone()).unwrap_or_default();
        connected.retain(|host| self.desired.allowed_hosts.contains(host));
        pb::Engine {
            volume: self.desired.volume.clone(),
            state: state.into(),
            message,
            address: Some(address),
            epoch: self.epoch(),
            engine_incarnation: open.map(|open| open.identity.instance.clone()).unwrap_or_default(),
            replicas: open.map(|open| self.describe_replicas(open)).unwrap_or_default(),
            agents: self.desired.members.iter().map(|(name, member)| (name.clone(), member.agent.clone())).collect(),
            allowed_hosts: self.desired.allowed_hosts.clone(),
            connected_hosts: connected.into_iter().collect(),
            denied_hosts: self.desired.denied_hosts(),
            access_policy: Some(self.desired.access_policy.describe()),
            access_error: self.access_error(),
            path: open.map(|open| open.path.clone()).unwrap_or_default(),
            config_number: open.map_or(0, |open| open.config.config_number),
            facts: open.map(|_| self.desired.facts.clone().summary().to_json()).unwrap_or_default(),
            stale_record: self.lifecycle.has_stale_record(),
            unsupported: unsupported.is_some(),
            rollbacks: self
                .rollbacks
                .iter()
                .map(|(replica, found)| (replica.clone(), describe_rollback(*found)))
                .collect(),
            settings: Some(self.desired.settings),
            verdict_wait: open.and_then(|open| open.verdicts.describe()),
            image_state: self.desired.own_port.map(|_| {
                let reported = self.context.plane.borrow().program.clone().unwrap_or_default();
                let error = if reported.desired == self.desired.image { reported.error } else { String::new() };
                pb::ImageState { desired: self.desired.image.clone(), error, ..reported }
            }),
            trim: self.signals.lock().trim.clone(),
            integrity: open.and_then(|open| open.integrity.as_ref()).map(describe_integrity),
        }
    }

    fn access_error(&self) -> String {
        let mut problems: Vec<String> = self.desired.access_policy.problems().collect();
        if let Phase::Open(open) = &self.phase {
            problems.extend(frontend::problems(&open.plane, &self.desired));
            problems.extend(open.unexported.clone().filter(|_| self.desired.frontend.is_local() && !open.closing));
        }
        problems.truncate(PROBLEMS_MAX);
        problems.join(". ")
    }

    fn describe_replicas(&self, open: &Open) -> Vec<pb::ReplicaMode> {
        let named = open.config.in_sync.iter().chain(&open.config.rebuilding);
        let names: BTreeSet<&String> = named.chain(self.desired.members.keys()).collect();
        names.into_iter().map(|replica| describe_replica(open, replica)).collect()
    }
}

/// Says which replicas an open lacks after an unclean shutdown, and what the operator can do (a majority keeps serving,
/// rule 33).
pub(super) fn describe_shortfall(volume: &str, Shortfall { in_sync, usable, needed }: &Shortfall) -> String {
    let missing: Vec<&str> = in_sync.difference(usable).map(ReplicaId::as_str).collect();
    let chosen = usable.first().map_or("REPLICA", ReplicaId::as_str);
    format!(
        "the volume was not closed cleanly, so it needs {needed} of its {} in-sync replicas; bring back {} of {}, or \
         detach the volume and run `addax volume force-open {volume} --replica {chosen}`, which can lose recent writes",
        in_sync.len(),
        needed.saturating_sub(usable.len()),
        missing.join(", ")
    )
}

fn describe_integrity(found: &MirrorIntegrity) -> pb::Integrity {
    let outcome = |place: &CorruptedRange| match place.outcome {
        CorruptionOutcome::Repaired => pb::CorruptionOutcome::Repaired,
        CorruptionOutcome::Lost => pb::CorruptionOutcome::Lost,
        CorruptionOutcome::Undecided => pb::CorruptionOutcome::Undecided,
        CorruptionOutcome::Accepted => pb::CorruptionOutcome::Accepted,
        CorruptionOutcome::Unknown => pb::CorruptionOutcome::Unspecified,
    };
    let place = |place: &CorruptedRange| pb::Corruption {
        replica: place.replica.clone(),
        offset: place.offset,
        length: place.length,
        outcome: outcome(place).into(),
    };
    pb::Integrity {
        scrub_id: found.scrub.clone(),
        finished: found.finished,
        position: found.position,
        repaired: found.pass.repaired_bytes,
        lost: found.pass.lost_bytes,
        undecided: found.pass.undecided_bytes,
        corrupted: found.corrupted,
        corruptions: found.corruptions.iter().map(place).collect(),
    }
}

pub(super) fn is_named(config: &MirrorConfig, replica: &str) -> bool {
    config.in_sync.iter().chain(&config.rebuilding).any(|name| name == replica)
}

fn describe_replica(open: &Open, replica: &str) -> pb::ReplicaMode {
    let leg = open.legs.iter().find(|leg| leg.replica == replica);
    let member = open.config.in_sync.iter().any(|name| name == replica);
    let rebuilding = open.config.rebuilding.iter().any(|name| name == replica);
    let lost = leg.is_some_and(|leg| leg.state == LegState::Lost);
    // The record determines the replica's role, and the leg determines its connection state.
    let mode = match (member, rebuilding) {
        (true, _) if lost => pb::Mode::Lost,
        (true, _) => pb::Mode::InSync,
        (_, true) => pb::Mode::Rebuilding,
        _ => pb::Mode::Out,
    };
    let block = u64::from(BLOCK_SIZE);
    let (copied, total) = leg.map_or((0, 0), |leg| (leg.copied_blocks, leg.total_blocks));
    let departure = open.departures.iter().find(|departure| departure.replica == replica);
    let cause = departure.map(|departure| match departure.cause {
        FailureCause::OutOfSpace => pb::FailureCause::OutOfSpace,
        FailureCause::ConnectionLost => pb::FailureCause::ConnectionLost,
        FailureCause::Unresponsive => pb::FailureCause::Unresponsive,
        FailureCause::IoError => pb::FailureCause::IoError,
        FailureCause::DataLost => pb::FailureCause::DataLost,
        FailureCause::NoSource => pb::FailureCause::NoSource,
        FailureCause::OperationMissed => pb::FailureCause::OperationMissed,
        FailureCause::Slow => pb::FailureCause::Slow,
        FailureCause::Unknown => pb::FailureCause::Unspecified,
    });
    let slow = leg.and_then(|leg| leg.slow.clone());
    let is_overdue = !member && open.unconnected.is_overdue(replica);
    let cause = cause.or(slow.is_some().then_some(pb::FailureCause::Slow));
    let cause = cause.or(is_overdue.then_some(pb::FailureCause::ConnectionLost));
    let message = match departure {
        Some(departure) => departure.message.clone(),
        None if is_overdue => format!("the engine could not connect to the replica within {CONNECT_DEADLINE:?}"),
        None if rebuilding && leg.is_none() => "waiting to be connected".to_owned(),
        None => slow.unwrap_or_default(),
    };
    pb::ReplicaMode {
        replica: replica.to_owned(),
        mode: mode.into(),
        copied_bytes: copied.saturating_mul(block),
        total_bytes: total.saturating_mul(block),
        message,
        cause: cause.unwrap_or_default().into(),
    }
}
