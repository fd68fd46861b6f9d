//! The tests of Kubernetes for external storage drivers.

#[test]
#[ignore = "needs native nodes"]
fn every_applicable_case_passes() {
    crate::run_on_cluster(2, "tests/interop/kubelet/storage-e2e.sh");
}
