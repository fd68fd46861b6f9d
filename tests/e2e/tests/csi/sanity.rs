//! The unmodified `csi-sanity`, built from its Go module (`sanity/` in this crate) on first use.

use std::path::{Path, PathBuf};

use serde_json::Value;

/// The volume limit per node. It is set so that the test of that limit is not skipped.
pub const MAX_VOLUMES: u32 = 2;

pub fn program() -> PathBuf {
    e2e::go::build("sanity", "tool").unwrap()
}

/// A script that runs `csi-sanity` on the sockets `node` and `controller` in a directory and prints its report. Its log
/// goes to stderr.
pub fn script(program: &Path, directory: &Path, access: &str, encrypted: bool) -> String {
    let program = program.display();
    let directory = directory.display();
    format!(
        "cd {directory}
        echo '{{encrypted: \"{encrypted}\"}}' >class; echo '{{iops: \"5000\"}}' >attributes
        echo '{{NodeStageVolumeSecret: {{passphrase: sanity}}}}' >secrets
        {program} --csi.endpoint unix://$PWD/node --csi.controllerendpoint unix://$PWD/controller \
            --csi.mountdir $PWD/targets --csi.stagingdir $PWD/staging --csi.testvolumeaccesstype {access} \
            --csi.testvolumesize 33554432 --csi.testvolumeexpandsize 67108864 --csi.testnodevolumeattachlimit \
            --csi.testvolumeparameters class --csi.testvolumemutableparameters attributes --csi.secrets secrets \
            --ginkgo.no-color --ginkgo.json-report report >&2 && cat report"
    )
}

/// Asserts that nothing failed, and that only the one feature that the driver does not advertise was skipped.
pub fn check_report(report: &str) {
    let report: Value = serde_json::from_str(report).unwrap();
    let specs = report[0]["SpecReports"].as_array().unwrap().iter().filter(|spec| spec["LeafNodeType"] == "It");
    let (passed, others): (Vec<_>, Vec<_>) = specs.partition(|spec| spec["State"] == "passed");
    // Pending specs are disabled upstream.
    let others = others.iter().filter(|spec| spec["State"] != "pending");
    let why: Vec<_> = others.map(|spec| spec["Failure"]["Message"].as_str().unwrap()).collect();
    println!("csi-sanity: {} passed; skipped: {why:?}", passed.len());
    assert_eq!(why, ["SNAPSHOT_ACCESSIBILITY_CONSTRAINTS not supported"]);
}
