//! `make bench SUITE=attach_times`: on an idle three-node local cluster, measures the time to the first host write
//! after a volume is created, and after its node is lost and it moves to another. The results are saved in
//! `target/bench/attach.md`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::cluster::{HOST, LocalCluster};
use e2e::load::Load;
use e2e::objects::Objects;
use serde_json::json;

/// Attaches the volume to a node and writes to it from a host.
fn use_on(objects: &Objects, volume: &str, node: &str) -> Result<()> {
    let attachment = format!("volumeattachments/{volume}");
    objects.until(&attachment, json!({}));
    objects.edit(
        &attachment,
        json!({"tickets": {"t": {"type": "api", "nodeID": node, "parameters": {"allowedHosts": [HOST]}}}}),
    );
    let endpoint =
        objects.status(&format!("volumes/{volume}"), json!({"state": "attached", "currentNodeID": node}))["endpoint"]
            .take();
    let addax_api::volume::Endpoint { traddr, trsvcid, nqn, .. } = serde_json::from_value(endpoint)?;
    let load = ["--host-nqn", HOST, "--rw", "write", "--qd", "1", "--time", "50ms"];
    let done = Load::start(format!("{traddr}:{trsvcid}").parse()?, &nqn, &load)?.finish()?;
    ensure!(done.errors == 0, "the host met errors: {:#}", done.report);
    Ok(())
}

fn row(what: &str, mut times: Vec<Duration>) -> String {
    times.sort();
    format!("| {what} | {:.2?} | {:.2?} | {} |\n", times[times.len() / 2], times[times.len() - 1], times.len())
}

fn main() -> Result<()> {
    let cluster = LocalCluster::up(3)?;
    let objects = Objects::of(&cluster.dir().join("kubeconfig"))?;
    let mut declared = Vec::new();
    let mut lost = Vec::new();
    for volume in (0..9).map(|run| format!("v{run}")) {
        std::thread::sleep(Duration::from_secs(1));
        let began = Instant::now();
        objects.create(&format!("volumes/{volume}"), json!({"spec": {"size": 256 * addax_api::MIB}}));
        use_on(&objects, &volume, "node-1")?;
        declared.push(began.elapsed());
    }
    let moves = [("node-1", "node-2"), ("node-2", "node-3"), ("node-3", "node-1")];
    for (from, to) in moves.into_iter().cycle().take(5) {
        if !lost.is_empty() {
            cluster.up_again()?;
            cluster.wait_healthy("v0", 3)?;
        }
        // The write renews the read lease, which is the worst case for the failover.
        use_on(&objects, "v0", from)?;
        eprintln!("{from} is lost");
        let began = Instant::now();
        cluster.kill_node(from)?;
        use_on(&objects, "v0", to)?;
        lost.push(began.elapsed());
    }
    let text = "| Until a host has written | Median | Longest | Runs |\n|---|---|---|---|\n".to_owned()
        + &row("from a volume's declaration (goal 1 s)", declared)
        + &row("from the loss of its node, on another one (goal 15 s)", lost);
    println!("{text}");
    let directory =
        PathBuf::from(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into())).join("bench");
    std::fs::create_dir_all(&directory)?;
    Ok(std::fs::write(directory.join("attach.md"), text)?)
}
