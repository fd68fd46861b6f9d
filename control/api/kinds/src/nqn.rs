//! NVMe qualified names (NQNs) of subsystems and hosts.
//!
//! A replica admits only one host: the engine that last activated it. That host NQN contains the epoch and the engine's
//! incarnation ID, so the allow list alone rejects an older engine.

/// Prefix of all Addax NQNs.
pub const NQN_PREFIX: &str = "nqn.2026-11.io.addax";

/// Host NQN that represents the user of a node-local frontend, so that the rules for hosts also apply to it.
pub const LOCAL_HOST: &str = "nqn.2026-11.io.addax:host:local";

/// Returns the subsystem NQN of a volume, to which hosts connect.
pub fn volume_nqn(volume: &str) -> String {
    format!("{NQN_PREFIX}:volume:{volume}")
}

/// Returns the subsystem NQN of a replica, to which engines connect.
pub fn replica_nqn(replica: &str) -> String {
    format!("{NQN_PREFIX}:replica:{replica}")
}

/// Returns the host NQN with which one incarnation of an engine connects to its replicas.
pub fn engine_host_nqn(volume: &str, epoch: u64, instance: &str) -> String {
    format!("{NQN_PREFIX}:engine:{volume}:{epoch}:{instance}")
}

/// Returns the subsystem NQN through which a replica receives a snapshot from another data plane.
pub fn copy_nqn(replica: &str) -> String {
    format!("{NQN_PREFIX}:copy:{replica}")
}

/// Returns the host NQN with which a data plane connects to send one snapshot.
pub fn copy_host_nqn(attempt: &str) -> String {
    format!("{NQN_PREFIX}:copier:{attempt}")
}

/// Returns the host NQN with which a node connects to a remote namespace that is one of its disks.
pub fn disk_host_nqn(node: &str, disk: &str) -> String {
    format!("{NQN_PREFIX}:disk:{node}:{disk}")
}

/// Returns the host NQN with which a node's CSI plugin connects to volumes.
pub fn csi_host_nqn(node: &str) -> String {
    format!("{NQN_PREFIX}:csi:{node}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_as_the_engine_expects_them() {
        let nqn = engine_host_nqn("v", 7, "e-1");
        assert_eq!(nqn, "nqn.2026-11.io.addax:engine:v:7:e-1");
        assert_eq!(replica_nqn("v-r-1"), "nqn.2026-11.io.addax:replica:v-r-1");
    }

    #[test]
    fn the_longest_names_fit_in_an_nqn() {
        let volume = "v".repeat(crate::name::MAX_VOLUME_NAME);
        let instance = "01234567-89ab-cdef-0123-456789abcdef";
        assert!(engine_host_nqn(&volume, u64::MAX, instance).len() <= 223);
    }
}
