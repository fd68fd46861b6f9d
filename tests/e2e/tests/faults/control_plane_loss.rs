//! The loss of the only control node, of a quorum, and of a node's installation, as
//! `docs/recovery/lost-control-nodes.md` describes them.

use std::path::PathBuf;
use std::process::Command;

use e2e::cluster::HOST;
use e2e::netns::{HOST_PLACE, HUB};
use e2e::objects::wait;
use e2e::plain_hosts::{Hosts, IPV4};
use e2e::verify::Target;
use serde_json::Value;

fn options(node: u32) -> String {
    format!("--address {IPV4}{node} --disk-size 1GiB")
}

/// Joins a machine with a token from the control node `admin`, as soon as no running node has its name.
fn join(hosts: &Hosts, admin: u32, node: u32, options: &str) {
    let token = wait(|| hosts.run(admin, &format!("join-token node-{node}")), Result::is_ok).unwrap();
    hosts.run(node, &format!("join {token} {options}")).unwrap();
}

fn with_one_control_node() -> Hosts {
    let hosts = Hosts::new().unwrap();
    hosts.run(1, &format!("up {}", options(1))).unwrap();
    [2, 3].into_iter().for_each(|node| join(&hosts, 1, node, &options(node)));
    hosts
}

/// The status of the volume in the cluster of the control node `admin`.
fn status(hosts: &Hosts, admin: u32) -> Value {
    let text = hosts.run(admin, "volume show data -o json").unwrap_or_default();
    serde_json::from_str::<Value>(&text).unwrap_or_default()[0]["status"].clone()
}

/// Waits until `node` serves the volume, and returns it with the host keys that the machine `admin` has.
fn served_by(hosts: &Hosts, admin: u32, node: u32) -> Target {
    let is_served = |status: &Value| status["state"] == "attached" && status["currentNodeID"] == format!("node-{node}");
    let status = wait(|| status(hosts, admin), is_served);
    Target {
        address: format!("{IPV4}{node}:{}", status["endpoint"]["trsvcid"]),
        nqn: "nqn.2026-11.io.addax:volume:data".to_owned(),
        volume: "data".to_owned(),
        namespace: Some(hosts.net.file(HOST_PLACE)),
        cluster_dir: Some(hosts.dir(admin)),
    }
}

fn attach(hosts: &Hosts, admin: u32, node: u32) -> Target {
    let line = format!("volume attach data --node node-{node} --host-nqn {HOST} --failover --timeout 120");
    hosts.run(admin, &line).unwrap();
    served_by(hosts, admin, node)
}

/// Creates the volume with three replicas, writes to it on node 1, and returns the write log.
fn write(hosts: &Hosts, admin: u32) -> PathBuf {
    hosts.run(admin, "volume create data --size 16MiB --replicas 3 --timeout 120").unwrap();
    let target = attach(hosts, admin, 1);
    hosts.wait_healthy(3);
    let log = hosts.dir(0).with_file_name("writes");
    target.keep_busy(&log).unwrap().end().unwrap();
    log
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_volumes_are_adopted_after_the_only_control_node_is_lost() {
    let hosts = with_one_control_node();
    let file = hosts.dir(0).with_file_name("ssd");
    hosts.run(1, &format!("disk create node-3 ssd --file {} --size 1GiB", file.display())).unwrap();
    hosts.run(1, "disk disable node-3 disk-1").unwrap();
    hosts.run(1, "volume create strict --size 16MiB --replicas 3 --min-in-sync 2 --timeout 120").unwrap();
    let log = write(&hosts, 1);
    hosts.wipe(1).unwrap();

    hosts.run(2, "control-plane recover --yes").unwrap();
    let adopt = "volume adopt --all --lost-node node-1";
    hosts.fails(2, &format!("{adopt} --yes-i-lose-writes node-1"), "have not joined: node-3");
    join(&hosts, 2, 3, "");
    // Both volumes need a confirmation, because the lost node may have continued with a lower minimum.
    hosts.fails(2, adopt, "volume data was not adopted");
    hosts.fails(2, "volume show strict", "strict");
    hosts.fails(2, "volume show data", "data");
    hosts.run(2, &format!("{adopt} --yes-i-lose-writes node-1")).unwrap();
    hosts.run(2, "volume show strict").unwrap();
    attach(&hosts, 2, 2).check(&log, &[]).unwrap();
    assert_eq!(status(&hosts, 2)["config"]["inSync"].as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_volumes_are_recovered_after_the_quorum_is_lost() {
    let hosts = Hosts::new().unwrap();
    hosts.start_control_nodes(IPV4).unwrap();
    hosts.run(3, "volume create unused --size 16MiB --replicas 3 --timeout 120").unwrap();
    let log = write(&hosts, 3);
    [2, 1].into_iter().for_each(|node| hosts.kill(node));

    hosts.run(3, "control-plane recover --yes").unwrap();
    // One lost node is removed before the recovery of the volumes, and the other one after it.
    let is_running = |error: &anyhow::Error| error.to_string().contains("its manager is running");
    wait(|| hosts.run(3, "node rm node-1 --yes"), |removed| !removed.as_ref().is_err_and(is_running)).unwrap();
    hosts.run(3, "volume recover --all --lost-node node-1,node-2 --yes-i-lose-writes node-1,node-2").unwrap();
    let target = served_by(&hosts, 3, 3);
    target.check(&log, &[]).unwrap();
    hosts.run(3, "node rm node-2 --yes-i-lose-data node-2").unwrap();

    // The old control nodes have a quorum among themselves, but neither serve it nor disturb the recovered cluster.
    let epoch = status(&hosts, 3)["config"]["epoch"].clone();
    let load = target.keep_busy(&log).unwrap();
    for node in [1, 2] {
        hosts.fails(node, "up", "this control node was revoked");
    }
    for node in [1, 2] {
        let log = hosts.dir(node).join("log/apiserver.log");
        let text = wait(|| std::fs::read_to_string(&log).unwrap(), |text| text.contains("does not start"));
        assert!(!text.split_once("does not start").unwrap().1.contains("API server listens"), "{text}");
        hosts.fails(node, "volume ls", "was revoked");
    }
    [1, 2].into_iter().for_each(|node| drop(hosts.run(node, "down").unwrap()));
    [1, 2].into_iter().for_each(|node| join(&hosts, 3, node, ""));
    hosts.wait_healthy(3);
    load.end().unwrap();
    target.check(&log, &[]).unwrap();
    assert_eq!(status(&hosts, 3)["config"]["epoch"], epoch);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_42_a_control_node_that_has_left_is_not_reported_as_ready() {
    let hosts = Hosts::new().unwrap();
    hosts.start_control_nodes(IPV4).unwrap();
    ["node-2", "node-3"].into_iter().for_each(|other| hosts.net.part("node-1", other).unwrap());
    hosts.run(1, "control-plane recover --yes").unwrap();
    hosts.net.heal().unwrap();

    let listed = || hosts.run(2, "control-plane ls").unwrap_or_else(|error| error.to_string());
    wait(listed, |text| text.contains("has left") && text.matches("ready").count() == 2);
    let status = || String::from_utf8(hosts.command(2, "status").unwrap().output().unwrap().stdout).unwrap();
    wait(status, |text| text.contains("Control node node-1 has left"));
    let metrics = || {
        let scrape = |node: u32| {
            let mut curl = e2e::netns::command_in(Some(&hosts.net.file(HOST_PLACE)), "curl".as_ref());
            let output = curl.args(["-s", "--noproxy", "*", &format!("http://{IPV4}{node}:9808/metrics")]).output();
            String::from_utf8(output.unwrap().stdout).unwrap()
        };
        [2, 3].map(scrape).concat()
    };
    wait(metrics, |text| text.contains(r#"addax_api_server_ready{node="node-1"} 0"#));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_reinstalled_node_rejoins_with_its_disks() {
    let hosts = with_one_control_node();
    let file = hosts.dir(0).with_file_name("ssd");
    hosts.run(1, &format!("disk create node-3 ssd --file {} --size 1GiB", file.display())).unwrap();
    hosts.run(1, "disk disable node-3 disk-1").unwrap();
    let log = write(&hosts, 1);
    let replicas = status(&hosts, 1)["config"]["inSync"].clone();
    hosts.kill(3);
    std::fs::remove_dir_all(hosts.dir(3)).unwrap();
    let target = served_by(&hosts, 1, 1);
    target.keep_busy(&log).unwrap().end().unwrap();

    join(&hosts, 1, 3, &options(3));
    hosts.wait_healthy(3);
    assert_eq!(status(&hosts, 1)["config"]["inSync"], replicas);
    target.check(&log, &[]).unwrap();

    // The default disk was in the directory. It is not replaced silently, because its file may only be unmounted.
    let default = hosts.dir(3).join("nodes/node-3/disks/disk-1");
    assert!(!default.exists());
    hosts.run(1, "disk remove node-3 disk-1").unwrap();
    hosts.run(1, &format!("disk create node-3 disk-1 --file {} --size 1GiB", default.display())).unwrap();
}

/// Takes an image of the only control node, lets the control plane grow, and puts the image in the place of that machine.
/// Returns the write log of the volume, which node 2 serves.
fn restore_first_node_after_growth(hosts: &Hosts) -> PathBuf {
    let log = write(hosts, 1);
    let copy =
        |from: PathBuf, to: PathBuf| assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    hosts.kill(1);
    copy(hosts.dir(1), hosts.dir(0));
    hosts.run(1, "up").unwrap();
    // The second token must survive the handover that the first join causes.
    let tokens = [2, 3].map(|node| (node, hosts.run(1, &format!("join-token node-{node} --control-plane")).unwrap()));
    for (node, token) in tokens {
        hosts.run(node, &format!("join {token}")).unwrap();
    }
    hosts.wait_healthy(3);
    hosts.run(1, "volume move data --node node-2 --timeout 120").unwrap();
    hosts.wait_healthy(3);
    copy(hosts.dir(1).join("keys"), hosts.dir(2));
    hosts.kill(1);
    std::fs::remove_dir_all(hosts.dir(1)).unwrap();
    std::fs::rename(hosts.dir(0), hosts.dir(1)).unwrap();
    hosts.wait_down(2, 1);
    log
}

/// Adds or deletes rules that keep the restored etcd member from hearing from the leader, with which it would catch up.
fn isolate_etcd(hosts: &Hosts, verb: &str) {
    for port in ["sport", "dport"] {
        hosts.ip("node-1", &format!("rule {verb} ipproto tcp {port} 7445 prohibit")).unwrap();
    }
}

fn old_image_disturbs_nothing_and_joins_again(has_etcd: bool) {
    let hosts = with_one_control_node();
    if has_etcd {
        hosts.run(1, "join-token node-2 --control-plane").unwrap();
    }
    let log = restore_first_node_after_growth(&hosts);
    let target = served_by(&hosts, 2, 2);
    let epoch = status(&hosts, 2)["config"]["epoch"].clone();
    let load = target.keep_busy(&log).unwrap();

    // The machine reaches the other agents, but not the API servers that would make it stop.
    let rule = |verb: &str| {
        for node in [2, 3] {
            hosts.ip("node-1", &format!("rule {verb} to {IPV4}{node} ipproto tcp dport 7443 prohibit")).unwrap();
        }
    };
    rule("add");
    isolate_etcd(&hosts, "add");
    hosts.run(1, "up").unwrap();
    let agent_log = || std::fs::read_to_string(hosts.dir(1).join("log/node-1-agent.log")).unwrap();
    wait(agent_log, |text| text.contains("belongs to another control plane"));
    assert!(hosts.run(2, "control-plane ls").unwrap().contains("belongs to another control plane"));
    rule("delete");
    let directory = hosts.dir(1).display().to_string();
    wait(|| addax_standalone::processes_using_directory(&directory), Vec::is_empty);

    // The machine stays stopped even if it reaches no other one.
    hosts.ip(HUB, "link set port0 down").unwrap();
    hosts.fails(1, "up", "addax node rm node-1");
    hosts.ip(HUB, "link set port0 up").unwrap();
    isolate_etcd(&hosts, "delete");
    hosts.run(2, "node rm node-1 --yes").unwrap();
    hosts.run(1, &format!("join {}", hosts.run(2, "join-token node-1 --control-plane").unwrap())).unwrap();
    hosts.wait_healthy(3);
    load.end().unwrap();
    target.check(&log, &[]).unwrap();
    assert_eq!(status(&hosts, 2)["config"]["epoch"], epoch);
}

#[test]
#[ignore = "needs minutes of faults"]
fn rule_39_a_control_node_from_an_old_image_disturbs_nothing_and_joins_again() {
    old_image_disturbs_nothing_and_joins_again(false);
}

#[test]
#[ignore = "needs minutes of faults"]
fn rule_39_an_image_with_a_single_etcd_member_fences_no_replica() {
    old_image_disturbs_nothing_and_joins_again(true);
}

#[test]
#[ignore = "needs minutes of faults"]
fn rule_39_an_image_with_a_single_etcd_member_does_not_start() {
    let hosts = with_one_control_node();
    hosts.run(1, "join-token node-2 --control-plane").unwrap();
    let log = restore_first_node_after_growth(&hosts);
    isolate_etcd(&hosts, "add");
    hosts.fails(1, "up", "was superseded");
    served_by(&hosts, 2, 2).check(&log, &[]).unwrap();
}

#[test]
#[ignore = "needs minutes of faults"]
fn the_objects_in_etcd_are_restored_from_a_backup() {
    let hosts = Hosts::with_machines(2).unwrap();
    let run = |line: &str| hosts.run(1, line).unwrap();
    run(&format!("up {}", options(1)));
    join(&hosts, 1, 2, &options(2));
    run("user add kept --role viewer");
    let file = hosts.dir(1).join("api/objects.log");
    let backup = std::fs::read(&file).unwrap();
    run("join-token node-3 --control-plane");
    run("user rm kept");

    std::fs::write(&file, &backup).unwrap();
    run("restart");
    let recover = format!("control-plane recover --from {}", file.display());
    let output = hosts.command(1, "up").unwrap().output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains(&recover), "{output:?}");
    assert!(std::fs::read(&file).unwrap() == backup);
    hosts.fails(1, &format!("{recover} --yes"), "is working");
    run("down");
    run(&format!("{recover} --yes"));
    assert!(run("user ls").contains("kept"));

    // The other node has followed both changes of the identity.
    let identity = |node| {
        let config = kube::config::Kubeconfig::read_from(hosts.dir(node).join("kubeconfig")).unwrap();
        addax_standalone::kubeconfig::control_plane(&config).unwrap()
    };
    wait(|| identity(2), |id| !id.is_first() && *id == identity(1));
    // The recovery waits only until its own node is ready.
    wait(|| hosts.run(1, "volume create data --size 16MiB --replicas 2 --timeout 120"), Result::is_ok).unwrap();
    attach(&hosts, 1, 2);
    hosts.wait_healthy(2);
}
