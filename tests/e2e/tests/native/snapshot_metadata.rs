//! Changed block tracking through the sidecar of external-snapshot-metadata, which is not available as a Go module.
//!
//! `$CSI_PROGRAMS` must name a directory with the binaries `csi-snapshot-metadata` and `snapshot-metadata-lister`, and with
//! `cbt.storage.k8s.io_snapshotmetadataservices.yaml`.

#[test]
#[ignore = "needs CSI_PROGRAMS"]
fn a_backup_application_lists_changed_blocks() {
    assert!(
        std::env::var_os("CSI_PROGRAMS").is_some(),
        "this test needs CSI_PROGRAMS to name a directory with external-snapshot-metadata"
    );
    crate::run_on_cluster(1, "tests/interop/kubelet/flow.sh install metadata");
}
