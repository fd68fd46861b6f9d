//! Evaluates a replica's health from its node, its disk and its own status (truthful health, rule 26).
//!
//! The membership record only changes while an engine runs, so it does not reflect failures of a detached volume. Every
//! decision that counts replicas therefore combines the record with [`fault`].
//!
//! *Invariant.* A replica without a fault is running, on a live node, on a disk that has no lasting failure, and not
//! known to be rolled back.

use std::fmt;

use addax_api::node::CONDITION_READY;
use addax_api::replica::CONDITION_INSTANCE_READY;
use addax_api::{Condition, ConditionStatus, DesiredState, InstanceState, Replica, ResourceExt, Volume, condition};
use jiff::Timestamp;

use crate::injected::Bug;
use crate::model::observed::Observed;
use crate::model::predicates::state_of;

/// Why a replica is not healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause<'a> {
    /// The Node object was deleted.
    NodeRemoved,
    /// The node's lease has expired, or its agent does not respond. Its data plane may still be serving.
    NodeDown,
    /// The disk is not ready for a reason that needs an operator; this is its `Ready` condition.
    Disk(&'a Condition),
    /// The replica is in sync by the membership record, but its disk was restored to an earlier image (rollback
    /// detection, rule 24).
    RolledBack,
    /// The agent cannot start the replica, for example because its lvol is missing.
    Failed,
    /// The replica is not running yet.
    Starting,
}

/// An unhealthy replica. Displays as the replica, its placement and the root cause.
#[derive(Clone, Copy, Debug)]
pub struct Fault<'a> {
    /// The replica.
    pub replica: &'a Replica,
    /// The root cause.
    pub cause: Cause<'a>,
}

/// Returns what is wrong with the replica, or `None` if it is healthy.
pub fn fault<'a>(observed: &'a Observed, replica: &'a Replica, now: Timestamp) -> Option<Fault<'a>> {
    let node = replica.spec.node_id.as_str();
    let cause = match (state_of(replica), disk_failure(observed, replica)) {
        _ if observed.nodes.get(node).is_none() => Cause::NodeRemoved,
        (state, _) if state == InstanceState::Unknown || !observed.is_alive(node, now) => Cause::NodeDown,
        // A damaged metadata area has no checkpoint either.
        _ if is_rolled_back(observed, replica) && !is_damaged(replica) => Cause::RolledBack,
        (_, Some(failure)) => Cause::Disk(failure),
        (InstanceState::Running, None) => return None,
        (InstanceState::Error, None) => Cause::Failed,
        (_, None) => Cause::Starting,
    };
    Some(Fault { replica, cause })
}

/// See [`Replica::is_rolled_back`].
pub(crate) fn is_rolled_back(observed: &Observed, replica: &Replica) -> bool {
    observed.config_of(&replica.spec.volume_name).is_some_and(|config| replica.is_rolled_back(config))
}

/// Returns the `Ready` condition of the replica's disk if that disk is missing, unlinked, replaced or failed.
pub(crate) fn disk_failure<'a>(observed: &'a Observed, replica: &Replica) -> Option<&'a Condition> {
    observed.disk_of(replica)?.failure().filter(|_| !Bug::IgnoreFailedDisks.is_enabled())
}

/// Returns the error that the replica's agent last reported; empty if there is none.
pub(crate) fn agent_message(replica: &Replica) -> &str {
    instance_ready(replica).map_or("", |ready| &ready.message)
}

/// Whether the replica's agent has found one of its lvols damaged or missing, which no restart repairs.
pub(crate) fn is_damaged(replica: &Replica) -> bool {
    instance_ready(replica).is_some_and(|ready| ready.reason == addax_api::replica::REASON_DAMAGED)
}

/// Explains why the volume cannot be opened if all its in-sync replicas are damaged. `find` looks up a replica by name.
pub fn damage_obstacle<'a>(volume: &Volume, find: impl Fn(&str) -> Option<&'a Replica>) -> Option<String> {
    let in_sync = &volume.status.as_ref()?.config.as_ref()?.in_sync;
    let is_lost = !in_sync.is_empty() && in_sync.iter().all(|name| find(name).is_some_and(is_damaged));
    let name = volume.name_any();
    is_lost.then(|| {
        format!(
            "volume {name} cannot be opened, because all its in-sync replicas are damaged (see `addax volume show {name}`)"
        )
    })
}

fn instance_ready(replica: &Replica) -> Option<&Condition> {
    condition::get(&replica.status.as_ref()?.conditions, CONDITION_INSTANCE_READY)
}

/// Formats a replica's name and placement for messages.
pub(crate) fn named(replica: &Replica) -> String {
    format!("replica {} on {}/{}", replica.name_any(), replica.spec.node_id, replica.spec.disk_id)
}

/// What to do about an error that the agent of `node` reported.
pub(crate) fn fix_on_node(node: &str) -> String {
    format!("this is retried until the cause is fixed on node {node}; `addax node show {node}` shows its disks")
}

/// What to do about a node that does not respond.
pub(crate) fn revive_node(node: &str) -> String {
    format!("start node {node}, or run `addax node rm {node}` if it is permanently lost")
}

impl Fault<'_> {
    /// Whether the data can still be read, as from an unlinked file that the data plane holds open. It may be lost at the
    /// next restart.
    pub fn is_readable(&self) -> bool {
        matches!(self.cause, Cause::Disk(_)) && state_of(self.replica) == InstanceState::Running
    }

    /// Whether the replica's own agent reports that the data is unavailable, because the disk is closed or an lvol is damaged.
    pub(crate) fn has_lost_data(&self) -> bool {
        match self.cause {
            Cause::Disk(_) => !self.is_readable(),
            Cause::Failed => is_damaged(self.replica),
            Cause::NodeRemoved | Cause::NodeDown | Cause::RolledBack | Cause::Starting => false,
        }
    }

    fn is_stopped(&self) -> bool {
        self.replica.spec.desire_state == DesiredState::Stopped
    }

    /// Since when the replica has been unavailable, if that is recorded.
    pub(crate) fn since(&self, observed: &Observed) -> Option<Timestamp> {
        let node = observed.nodes.get(&self.replica.spec.node_id).and_then(|node| node.status.as_ref());
        let node = node.and_then(|status| condition::get(&status.conditions, CONDITION_READY));
        let failing = [node, instance_ready(self.replica)].into_iter().flatten();
        failing.filter(|ready| ready.status != ConditionStatus::True).map(|ready| ready.last_transition_time.0).min()
    }

    /// The fault, followed by the command that resolves it.
    pub fn with_remedy(&self) -> String {
        let node = &self.replica.spec.node_id;
        let disk = &self.replica.spec.disk_id;
        let remedy = match self.cause {
            Cause::NodeRemoved => format!("run `addax node rm {node}` to remove its replicas"),
            Cause::NodeDown => revive_node(node),
            Cause::Disk(_) => {
                format!("restore the disk, or run `addax disk remove {node} {disk} --force` if it is permanently lost")
            }
            Cause::RolledBack => "undo the restore, or bring back a good replica to rebuild it from".to_owned(),
            Cause::Starting if self.is_stopped() => "set that field to `running`".to_owned(),
            Cause::Failed | Cause::Starting => fix_on_node(node),
        };
        format!("{self}; {remedy}")
    }
}

impl fmt::Display for Fault<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", named(self.replica))?;
        match (self.cause, agent_message(self.replica)) {
            (Cause::NodeRemoved, _) => write!(f, "is on a node that was removed"),
            (Cause::NodeDown, _) => write!(f, "is on a node that does not respond"),
            (Cause::Disk(ready), _) => {
                write!(f, "is on a disk that is not ready ({}: {})", ready.reason, ready.message)
            }
            (Cause::RolledBack, _) => write!(f, "was rolled back to an earlier image"),
            (Cause::Starting, _) if self.is_stopped() => write!(f, "is stopped by its `spec.desireState`"),
            (Cause::Failed, message) => write!(f, "has failed ({message})"),
            (Cause::Starting, "") => write!(f, "is starting"),
            (Cause::Starting, message) => write!(f, "is starting ({message})"),
        }
    }
}
