//! A node is killed repeatedly under a StatefulSet that verifies its synced records.

#[test]
#[ignore = "needs native nodes"]
fn no_record_is_lost_with_fast_pod_failover() {
    crate::run_on_cluster(3, "tests/interop/kubelet/failover.sh fast-pod-failover=true");
}

#[test]
#[ignore = "needs native nodes"]
fn no_record_is_lost_with_the_pod_deletion_policy() {
    crate::run_on_cluster(3, "tests/interop/kubelet/failover.sh node-down-pod-deletion-policy=statefulset");
}
