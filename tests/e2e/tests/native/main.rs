//! End-to-end tests of the chart on native nodes, which are namespaces with real kubelets on this machine's kernel.
//!
//! Each test runs a script of `tests/interop/kubelet` against its own cluster (`tests/interop/kubelet/cluster.sh`), and then uninstalls Addax.
//! It also fails if the API server has denied a request of Addax. `$ADDAX_KUBELET_RUN` replaces the script with another command.
#![allow(clippy::unwrap_used)]

mod chart;
mod failover;
mod rebuild;
mod snapshot_metadata;
mod storage_suite;

use std::process::Command;

use e2e::helm::ROOT;

#[track_caller]
fn run_on_cluster(nodes: usize, script: &str) {
    let script = std::env::var("ADDAX_KUBELET_RUN").unwrap_or_else(|_| script.to_owned());
    let status = Command::new(format!("{ROOT}/tests/interop/kubelet/cluster.sh"))
        .args(["test", &script])
        .env("NODES", nodes.to_string())
        .env("ADDAX_BIN_DIR", e2e::programs::program("addax").unwrap().with_file_name(""))
        .env("ADDAX_CACHE", e2e::guest::image::cache_dir().unwrap())
        .status()
        .unwrap();
    assert!(status.success(), "{script} failed; search its output for FAILED");
}
