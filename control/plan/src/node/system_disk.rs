//! Reports a full or unwritable system disk in the Node's conditions (rule 39, ADR 86).
//!
//! *Invariants.* The condition keeps its last value while the agent is down, because the disk may prevent a restart.

use addax_api::node::{CONDITION_READY, CONDITION_SYSTEM_DISK_FAULT, REASON_UNWRITABLE};
use addax_api::{Condition, Node, condition};
use jiff::Timestamp;

use crate::model::observed::{AgentView, SystemDisk};

pub(super) fn report(agent: Option<&AgentView>, conditions: &mut Vec<Condition>, now: Timestamp) {
    let Some(agent) = agent else { return };
    let (reason, message) = match &agent.system_disk {
        SystemDisk::Healthy => {
            condition::remove(conditions, CONDITION_SYSTEM_DISK_FAULT);
            return;
        }
        SystemDisk::Full => ("Full", "the file system of the agent's state directory is full".to_owned()),
        SystemDisk::Unwritable(error) => (REASON_UNWRITABLE, format!("the agent cannot write its state: {error}")),
    };
    condition::set(conditions, CONDITION_SYSTEM_DISK_FAULT, true, reason, &message, now);
}

pub(super) fn is_unwritable(conditions: &[Condition]) -> bool {
    condition::get(conditions, CONDITION_SYSTEM_DISK_FAULT).is_some_and(|fault| fault.reason == REASON_UNWRITABLE)
}

/// Whether the node has lost its agent or its manager, and its system disk may keep that process from starting again.
pub(crate) fn prevents_restart(node: &Node) -> bool {
    let conditions = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
    is_unwritable(conditions) && !condition::is_true(conditions, CONDITION_READY)
}

#[cfg(test)]
mod tests {
    use addax_api::node::CONDITION_SCHEDULABLE;

    use super::*;
    use crate::testing::builders::{agent, at, node, observed};

    #[test]
    fn rule_39_a_node_that_cannot_write_its_state_reports_it_and_gets_no_replicas() {
        let mut seen = observed().with(node("n1")).with(agent("n1"));
        for (system_disk, connected, expected) in [
            (SystemDisk::Full, true, [true, true, false]),
            (SystemDisk::Unwritable("read-only".to_owned()), true, [true, false, false]),
            (SystemDisk::Healthy, false, [true, false, true]),
            (SystemDisk::Healthy, true, [false, true, false]),
        ] {
            let view = seen.agents.get_mut("n1").unwrap();
            view.system_disk = system_disk;
            view.connected = connected;
            let actions = crate::node::plan(&seen, "n1", at(0));
            seen = seen.apply(&actions);
            let node = seen.nodes.get("n1").unwrap();
            let holds = |type_| condition::is_true(&node.status.as_ref().unwrap().conditions, type_);
            assert_eq!(
                [holds(CONDITION_SYSTEM_DISK_FAULT), holds(CONDITION_SCHEDULABLE), prevents_restart(node)],
                expected
            );
        }
    }
}
