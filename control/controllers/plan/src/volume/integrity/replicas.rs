//! The part of a volume's integrity that its replicas report: their checksums, and the verification of their snapshots.
//!
//! *Invariants.* A verification waits for every in-sync replica that has snapshots and has ever reported its integrity, also
//! while the replica restarts. Only a healthy replica delays the attachment of a detached volume, because the engine
//! removes the replicas that it cannot use. A finished verification stays in the replica's status when its agent restarts.

use addax_api::integrity::{
    ChecksumState, IntegrityStatus, ReplicaIntegrity, SnapshotTotals, SnapshotVerification, VerifyStatus,
};
use addax_api::volume::{CONDITION_CHECKSUMS_MISSING, VolumeConfig};
use addax_api::{InstanceState, Replica, ResourceExt, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use super::Pass;
use crate::model::action::{Action, AgentCall};
use crate::model::observed::{AgentView, Observed};
use crate::model::predicates::state_of;
use crate::volume::serving;

fn integrity_of(replica: &Replica) -> Option<&ReplicaIntegrity> {
    replica.status.as_ref()?.integrity.as_deref()
}

fn run_of<'a>(replica: &'a Replica, verify: &VerifyStatus) -> Option<&'a SnapshotVerification> {
    integrity_of(replica)?.verification.as_ref().filter(|run| run.id == verify.id)
}

/// Whether the replica has yet to verify its snapshots. That phase ends when the engine has made progress.
fn is_pending(replica: &Replica, verify: &VerifyStatus) -> bool {
    let snapshots = replica.status.as_ref().and_then(|status| status.snapshots.as_ref());
    verify.is_under_way()
        && verify.position == 0
        && snapshots.is_some_and(|all| !all.is_empty())
        && integrity_of(replica).is_some()
        && run_of(replica, verify).is_none_or(|run| !run.finished)
}

/// Copies the agent's report into the draft of a replica, and starts the verification of its snapshots if one is due.
pub(crate) fn step(observed: &Observed, replica: &mut Replica, agent: &AgentView, now: Timestamp) -> Option<Action> {
    let name = replica.name_any();
    let mut report = agent.replicas.get(&name)?.integrity.clone()?;
    let status = replica.status.as_mut().filter(|status| status.current_state == InstanceState::Running)?;
    let finished = status.integrity.take().and_then(|known| known.verification).filter(|run| run.finished);
    report.verification = report.verification.or(finished);
    status.integrity = Some(report);
    let volume = observed.volumes.get(&replica.spec.volume_name)?.status.as_ref()?;
    let verify = volume.integrity.as_ref()?.verify.as_ref()?;
    let is_due =
        volume.config.as_ref()?.is_in_sync(&name) && is_pending(replica, verify) && run_of(replica, verify).is_none();
    let bytes_per_second = verify.bytes_per_second.unsigned_abs();
    let call = AgentCall::VerifyReplica(pb::VerifyReplicaRequest { name, id: verify.id.clone(), bytes_per_second });
    is_due.then(|| agent.ask(&replica.spec.node_id, call, now))
}

/// Describes the first replica for which the verification waits.
pub(super) fn awaited(pass: &Pass<'_>, config: &VolumeConfig, verify: &VerifyStatus) -> Option<String> {
    pass.in_sync(config).filter(|replica| serving(pass) || pass.is_healthy(replica)).find_map(|replica| {
        let name = replica.name_any();
        // The engine would compute checksums that the replica may be about to import.
        if integrity_of(replica)?.checksums == ChecksumState::Computing && state_of(replica) == InstanceState::Running {
            return Some(format!("replica {name} is computing the checksums of existing data"));
        }
        if let Some(fault) = pass.fault(replica).filter(|fault| !fault.is_readable() && is_pending(replica, verify)) {
            return Some(format!("the snapshots cannot be verified yet: {:.1024}", fault.with_remedy()));
        }
        let stalled = run_of(replica, verify).filter(|run| !run.message.is_empty());
        let why = stalled.map(|run| format!(": {:.1024}", run.message)).unwrap_or_default();
        is_pending(replica, verify).then(|| format!("replica {name} is verifying its snapshots{why}"))
    })
}

/// Adds up the results of the replicas. A lost block is lost on every holder, so it counts only once.
pub(super) fn totals(pass: &Pass<'_>, verify: &VerifyStatus) -> SnapshotTotals {
    let runs = pass.replicas.values().filter_map(|replica| run_of(replica, verify));
    runs.fold(SnapshotTotals::default(), |sum, run| SnapshotTotals {
        read: sum.read.saturating_add(run.totals.read),
        repaired: sum.repaired.saturating_add(run.totals.repaired),
        lost: sum.lost.max(run.totals.lost),
    })
}

/// Reports which in-sync replicas lack checksums. Does nothing while no replica has a report.
pub(super) fn report_checksums(pass: &mut Pass<'_>, config: &VolumeConfig, status: &mut IntegrityStatus) {
    let reports: Vec<_> =
        pass.in_sync(config).filter_map(|replica| Some((replica.name_any(), integrity_of(replica)?))).collect();
    if reports.is_empty() {
        return;
    }
    let mut reason = "Computing";
    let mut lines = Vec::new();
    status.without_checksums.clear();
    status.checksums = reports.len() == config.in_sync.len()
        && reports.iter().all(|(_, report)| report.checksums == ChecksumState::Active);
    for (name, report) in reports.into_iter().filter(|_| pass.old.spec.checksums) {
        lines.push(match report.checksums {
            ChecksumState::Active => continue,
            ChecksumState::Disabled | ChecksumState::Computing => {
                format!("replica {name} is computing the checksums of existing data")
            }
            ChecksumState::Unavailable => {
                reason = "Unavailable";
                format!("replica {name} has no checksums: {}", report.message)
            }
        });
        status.without_checksums.push(name);
    }
    if lines.is_empty() {
        condition::remove(&mut pass.status().conditions, CONDITION_CHECKSUMS_MISSING);
    } else {
        pass.set_condition(CONDITION_CHECKSUMS_MISSING, true, reason, &lines.join("; "));
    }
}
