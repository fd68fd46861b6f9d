//! A cluster and its disks are deleted, and a new cluster gets its data back from the same values file and manifests.

#[test]
#[ignore = "needs native nodes"]
fn a_cluster_comes_back_from_its_files() {
    let directory = tempfile::tempdir().unwrap();
    for part in ["before", "after"] {
        crate::run_on_cluster(2, &format!("tests/interop/kubelet/rebuild.sh {part} {}", directory.path().display()));
    }
}
