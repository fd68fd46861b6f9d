//! Volume expansion through the CLI on a cluster of real processes, under a verifying load. Hosts see either the old or
//! the new size, and all replicas end up with the same size, even if processes crash meanwhile (rule 20).

use std::process::Stdio;
use std::time::{Duration, Instant};

use addax_api::{NAMESPACE, Volume};
use e2e::cluster::{LocalCluster, Random, Target, arguments};
use e2e::disks::{allocated, connect, fill, mebibyte};
use e2e::objects::{Objects, wait};
use kube::api::{Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const VOLUME: &str = "data";
/// The background load, which is stopped by a signal.
const LOAD: [&str; 12] =
    ["--phase", "write", "--rw", "randrw", "--bs", "16k", "--qd", "8", "--range", "16M", "--time", "1h"];

fn mib(found: &Value) -> u64 {
    found["status"]["config"]["size"].as_u64().unwrap() >> 20
}

fn expand(cluster: &LocalCluster, size: u64) -> Value {
    let found = cluster.json(&["volume", "expand", VOLUME, &format!("{size}MiB")]).unwrap();
    assert_eq!(mib(&found[0]), size, "{found:#}");
    found
}

fn is_held(found: &Value, reason: &str) -> bool {
    let conditions = found["status"]["conditions"].as_array().unwrap();
    conditions.iter().any(|condition| condition["type"] == "Expanded" && condition["reason"] == reason)
}

/// Sets the desired size directly, bypassing the CLI's validation.
fn set_spec_size(cluster: &LocalCluster, size: u64) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let config = Kubeconfig::read_from(cluster.dir().join("kubeconfig")).unwrap();
        let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await.unwrap();
        let volumes: Api<Volume> = Api::namespaced(Client::try_from(config).unwrap(), NAMESPACE);
        let patch = Patch::Merge(json!({"spec": {"size": size << 20}}));
        volumes.patch(VOLUME, &PatchParams::default(), &patch).await.unwrap();
    });
}

/// Writes and reads the last MiB of a volume of that size, which fails if the host sees a smaller one. Retries while
/// the volume is unavailable, and while the engine has recorded the size but not published it yet (rule 20).
fn use_the_end(cluster: &LocalCluster, target: &Target, size: u64) {
    let log = cluster.dir().join(format!("end-{size}.log"));
    let offset = format!("{}M", size - 1);
    let args = ["--offset", &offset, "--range", "1M", "--size", "4M", "--unwritten", "zero", "--bs", "16k"];
    // The background load is still connected, and SPDK's target admits one controller per host ID (rule 17).
    let args = [&args[..], &["--host-id", "6f1d7c52-3b0e-4c57-9a44-0d5e8b7a2c19"]].concat();
    let until = Instant::now() + Duration::from_secs(90);
    loop {
        let done = target.verify(&log, &args).unwrap().finish().unwrap();
        match done.code {
            Some(0) => return,
            Some(2 | 3) if Instant::now() < until => std::thread::sleep(Duration::from_millis(100)),
            _ => panic!("{size} MiB: {done:#?}"),
        }
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_20_a_volume_grows_under_load_all_or_nothing_whoever_dies_meanwhile() {
    let mut random = Random::seeded();
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create(VOLUME, 32).unwrap();
    // It has never been attached.
    expand(&cluster, 48);
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    let log = cluster.dir().join("writes.log");
    let mut load = target.verify(&log, &LOAD).unwrap();

    // Invalid requests are rejected and change nothing.
    for (volume, size, said) in [
        ("none", "64MiB", "does not exist"),
        (VOLUME, "47MiB", "cannot shrink"),
        (VOLUME, "60TiB", "has no space for"),
        (VOLUME, "1", "a multiple of 1 MiB"),
    ] {
        let refused = cluster.cli(&["volume", "expand", volume, size]).unwrap_err().to_string();
        assert!(refused.contains(said), "{refused}");
    }
    cluster.cli(&["volume", "expand", VOLUME, "48MiB"]).unwrap();
    assert_eq!(cluster.volume(VOLUME).unwrap()["spec"]["size"], 48 << 20);
    set_spec_size(&cluster, 60 << 20); // 60 TiB
    let held = cluster.wait(VOLUME, "refused for lack of room", |found| is_held(found, "InsufficientSpace")).unwrap();
    assert_eq!(mib(&held), 48);
    use_the_end(&cluster, &target, 48);
    assert!(load.is_running());

    // The request is withdrawn and the volume is expanded. Connected hosts continue.
    expand(&cluster, 64);
    use_the_end(&cluster, &target, 64);

    // Whichever process crashes and whenever, all replicas end up with the same size.
    let mut size = 64;
    for (node, role) in [("node-1", "engine"), ("node-1", "agent"), ("node-2", "agent"), ("node-3", "engine")] {
        cluster.wait_healthy(VOLUME, 3).unwrap();
        size += 16;
        let args = ["volume", "expand", VOLUME, &format!("{size}MiB")];
        let mut command = cluster.command(&args).unwrap();
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(random.below(500)));
        let victims = match role {
            "engine" => vec![cluster.engine(node).unwrap()],
            _ => cluster.processes_of_role(node, role),
        };
        LocalCluster::signal(&victims, Signal::SIGKILL).unwrap();
        // `addax up` does not replace a process that has not begun to exit.
        wait(|| victims.iter().all(|pid| arguments(*pid).is_empty()), |is_gone| *is_gone);
        cluster.up_again().unwrap();
        let done = child.wait_with_output().unwrap();
        assert!(done.status.success(), "{role} of {node}: {done:?}");
        cluster.wait(VOLUME, "larger", |found| mib(found) == size && found["spec"]["size"] == size << 20).unwrap();
        use_the_end(&cluster, &target, size);
    }
    cluster.wait_healthy(VOLUME, 3).unwrap();
    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    target.check(&log, &[]).unwrap();
    cluster.cli(&["volume", "detach", VOLUME, "--yes"]).unwrap();
    assert!(cluster.equal_images(3).unwrap(), "the copies of the volume differ");
    let images = cluster.images(VOLUME, &[]).unwrap();
    assert!(images.iter().all(|(_, bytes)| bytes.len() as u64 >> 20 == size), "a copy has another size");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_20_a_snapshot_of_an_expanded_replica_keeps_the_size_of_its_volume() {
    let cluster = LocalCluster::up(2).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    cli("node set node-2 --allow-scheduling false");
    cli("volume create data --size 4MiB --replicas 1");
    cli("node set node-2 --allow-scheduling true");
    let mut host = connect(&cluster, VOLUME);
    assert_eq!(fill(&mut host, 0..4, 1), None);

    // A pending or canceled expansion leaves the replica larger than its volume.
    let first = cluster.volume(VOLUME).unwrap()["status"]["config"]["inSync"][0].as_str().unwrap().to_owned();
    let replica = format!("replicas/{first}");
    objects.edit(&replica, json!({"size": 6 << 20}));
    objects.status(&replica, json!({"size": 6 << 20}));
    cli("snapshot create data --name old");
    assert_eq!(fill(&mut host, 3..4, 2), None);
    cli("snapshot create data --name new");
    drop(host);

    let old = mebibyte(1).repeat(4);
    let new = [mebibyte(1).repeat(3), mebibyte(2)].concat();
    let assert_exports = |source: &str, expected: &[u8]| {
        let file = cluster.dir().join("export");
        cli(&format!("volume export {source} --force --to {}", file.display()));
        assert!(std::fs::read(file).unwrap() == expected, "{source}");
    };
    cli("volume create full --from-snapshot old --full --replicas 1 --timeout 60");
    assert_exports("full", &old);
    cli("volume rm full --erase --yes");

    // The replacement has the size of the volume. It receives both snapshots, and stores their shared blocks once.
    cli("disk evict node-1 disk-1 --timeout 120");
    wait(
        || allocated(&cluster, "node-2", |lvol| lvol.starts_with("data-") && !lvol.ends_with("-meta")),
        |bytes| bytes.iter().sum::<u64>() == 5 << 20,
    );
    assert_exports("data --snapshot old", &old);
    cli("volume detach data --yes");
    cli("snapshot revert data new --yes");
    cli("snapshot delete old --yes");
    expand(&cluster, 6);
    assert_exports("data --snapshot new", &new);
    assert_exports("data", &[new, mebibyte(0).repeat(2)].concat());
}
