//! Reports a full or unwritable system disk in the Node's conditions (ADR 86).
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

/// Whether the node has lost one of its processes, and its system disk may keep that process from starting again.
pub(crate) fn prevents_restart(node: &Node) -> bool {
    let Some(status) = &node.status else { return false };
    // A node withdraws its address while its data plane is down, so probes report that loss only later.
    let lacks_data_plane = status.storage_network.as_ref().is_some_and(|report| report.address.is_empty());
    is_unwritable(&status.conditions) && (lacks_data_plane || !condition::is_true(&status.conditions, CONDITION_READY))
}

#[cfg(test)]
mod tests {
    use addax_api::node::CONDITION_SCHEDULABLE;

    use super::*;
    use crate::testing::builders::{agent, at, node, observed};

    #[test]
    fn rule_39_a_node_with_an_unwritable_disk_is_faulty_while_its_data_plane_is_down() {
        for (reason, address, expected) in
            [(REASON_UNWRITABLE, "", true), (REASON_UNWRITABLE, "10.0.0.1:4420", false), ("Full", "", false)]
        {
            let mut node = Node::new("n1", Default::default());
            let status = node.status.get_or_insert_default();
            condition::set(&mut status.conditions, CONDITION_READY, true, "Ready", "", at(0));
            condition::set(&mut status.conditions, CONDITION_SYSTEM_DISK_FAULT, true, reason, "", at(0));
            status.storage_network.get_or_insert_default().address = address.to_owned();
            assert_eq!(prevents_restart(&node), expected);
        }
    }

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
