//! The cluster of [`crate::kubelet`] with two nodes. This module is a job of its own, which runs while no other job does.

#[test]
#[ignore = "needs minutes in QEMU"]
fn pods_keep_their_data_through_an_upgrade_a_drain_and_the_loss_of_a_node() {
    crate::kubelet::run_on_cluster(2, "tests/interop/kubelet/two-nodes.sh");
}
