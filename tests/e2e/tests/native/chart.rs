//! The documentation and the lifecycle of volumes.

#[test]
#[ignore = "needs native nodes"]
fn the_chart_serves_pods() {
    crate::run_on_cluster(1, "tests/interop/kubelet/flow.sh install dns care capacity benchmark trash unusable");
}

#[test]
#[ignore = "needs native nodes"]
fn the_commands_of_the_documentation_work() {
    crate::run_on_cluster(3, "tests/interop/kubelet/flow.sh install; tests/guides/run.sh kubernetes");
}
