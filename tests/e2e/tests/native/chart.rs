//! The guides and the lifecycle of volumes.

#[test]
#[ignore = "needs native nodes"]
fn the_chart_serves_pods() {
    crate::run_on_cluster(
        1,
        "tests/interop/kubelet/flow.sh install dns care migration capacity benchmark trash selectors unusable",
    );
}
