//! The demo, as a user runs it.

use std::process::Command;

use e2e::cluster;
use e2e::programs::program;
use e2e::spdk;

const LINES: [&str; 5] =
    ["degraded", "reopened with a new epoch", "healthy", "identical, byte for byte", "the demo has passed"];
const BEST_EFFORT: &str = "consistency: bestEffort";

/// Runs the demo with additional arguments and returns its output. Its ports are fixed, so only one runs at a time.
fn demo(args: &[&str]) -> String {
    let _turn = cluster::turn().unwrap();
    let output = Command::new(program("addax").unwrap()).arg("demo").args(args).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    for line in LINES {
        assert!(text.contains(line), "{line:?} is missing in\n{text}");
    }
    println!("{text}");
    text
}

#[test]
fn the_demo_passes_and_says_so() {
    let text = demo(&[]);
    assert!(!text.contains(BEST_EFFORT), "{text}");
}

/// The same volume lifecycle with upstream SPDK under one replica, whose disk file gets no flushes (rule 28).
#[test]
#[ignore = "needs SPDK_DIR"]
fn the_demo_passes_with_an_upstream_node_for_a_replica() {
    let tree = spdk::tree();
    let choice = format!("node-3={}", tree.join("build/bin/spdk_tgt").display());
    let text = demo(&["--size", "256MiB", "--write", "256MiB", "--data-plane", &choice]);
    assert!(
        text.contains("node-3 runs upstream SPDK as its data plane") && text.contains("does not pass flushes"),
        "{text}"
    );
}

/// With upstream SPDK on all nodes, the volume's status reports which features are unavailable.
#[test]
#[ignore = "needs SPDK_DIR"]
fn the_demo_passes_with_upstream_data_planes_on_all_nodes() {
    let tree = spdk::tree();
    let choice = tree.join("build/bin/spdk_tgt").display().to_string();
    let text = demo(&["--size", "128MiB", "--write", "128MiB", "--data-plane", &choice]);
    for node in ["node-1", "node-2", "node-3"] {
        assert!(text.contains(&format!("{node} runs upstream SPDK as its data plane")), "{text}");
    }
    assert!(text.contains(BEST_EFFORT), "{text}");
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn the_demo_passes_on_addax_spdk_and_on_a_mixed_cluster() {
    for (planes, count) in [("spdk", 3), ("spdk,builtin,spdk", 2)] {
        let text = demo(&["--size", "256MiB", "--write", "256MiB", "--data-plane", planes]);
        assert!(text.matches("runs addax-spdk").count() == count && !text.contains(BEST_EFFORT), "{text}");
    }
}
