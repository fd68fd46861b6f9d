//! A disk that is restored to an earlier image while its volumes are detached (rule 24).

use std::fs;

use e2e::cluster::LocalCluster;
use e2e::disks::run;
use e2e::objects::wait;
use serde_json::Value;

use crate::adoption::Logs;
use crate::disks::refused;

#[test]
fn rule_24_a_restored_disk_is_reported_and_rebuilt_or_faults_its_volume() {
    let cluster = LocalCluster::up(2).unwrap();
    let logs = Logs::new();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let write = || {
        for volume in ["single", "mirrored"] {
            logs.write(&cluster.attach(volume, "node-1", 60).unwrap(), volume);
            cli(&format!("volume detach {volume}"));
        }
    };
    let disk = cluster.disk_file("node-1");
    let image = logs.of("image");
    let while_down = |from: &std::path::Path, to: &std::path::Path| {
        cli("down");
        run("cp", &["--sparse=always", from.to_str().unwrap(), to.to_str().unwrap()]);
        cluster.up_again().unwrap();
    };
    let is_reported = |volume: &str| cli(&format!("volume events {volume}")).contains("ReplicaRolledBack");
    let is = |volume: &Value, robustness: &str| volume["status"]["robustness"] == robustness;
    cli("node set node-1 --tags restored");
    cli("volume create single --size 16MiB --replicas 1 --node-selector restored");
    cli("volume create mirrored --size 16MiB --replicas 2");
    write();
    while_down(&disk, &image);
    fs::copy(logs.of("single"), logs.of("old")).unwrap();
    write();
    assert!(!is_reported("single") && !is_reported("mirrored"), "a restart is no rollback");
    let epoch = cluster.epoch("mirrored").unwrap();
    while_down(&image, &disk);

    // The volume that has a good replica is rebuilt while detached. Afterwards the rebuilt one alone has all data.
    let is_rebuilt = |found: &Value| found["status"]["config"]["epoch"].as_u64() > Some(epoch) && is(found, "healthy");
    cluster.wait("mirrored", "rebuilt", |found| is_rebuilt(found) && is_reported("mirrored")).unwrap();
    cli("disk remove node-2 disk-1 --force --yes");
    cluster.attach("mirrored", "node-1", 60).unwrap().check(&logs.of("mirrored"), &[]).unwrap();

    let single = cluster.wait("single", "faulted", |found| is(found, "faulted") && is_reported("single")).unwrap();
    let attach = ["volume", "attach", "single", "--node", "node-1", "--timeout", "5"];
    let why = wait(|| refused(&cluster, &attach), |why| why.contains("rolled back"));
    assert!(is(&cluster.volume("single").unwrap(), "faulted"), "{why}");
    cli("volume detach single");
    let replica = single["status"]["config"]["inSync"][0].as_str().unwrap();
    cli(&format!("volume force-open single --replica {replica} --yes-i-lose-writes single"));
    cluster.attach("single", "node-1", 60).unwrap().check(&logs.of("old"), &[]).unwrap();
    cluster.wait_healthy("single", 1).unwrap();
}
