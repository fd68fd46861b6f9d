//! Joins, restarts and removals in a cluster of plain hosts, as `docs/tasks/add-a-host.md` describes them.

use std::net::SocketAddr;
use std::time::Duration;

use e2e::cluster::HOST;
use e2e::netns::HOST_PLACE;
use e2e::objects::wait;
use e2e::plain_hosts::{Hosts, IPV4, IPV6};
use e2e::verify::Target;

fn nodes_join_survive_restarts_and_leave(prefix: &str, storage: &str) {
    let mut hosts = Hosts::new().unwrap();
    // The storage addresses are those of the other family, so that any confusion of the two fails.
    let options = |node| format!("--address {prefix}{node} --storage-address {storage}{node} --disk-size 1GiB");
    hosts.run(1, &format!("up {}", options(1))).unwrap();
    let join = |token: &str, node| format!("join {token} {}", options(node));
    let expired = hosts.run(1, "join-token node-3 --lifetime 1").unwrap();
    let token = hosts.run(1, "join-token node-2").unwrap();
    hosts.run(2, &join(&token, 2)).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    for invalid in [&token, &expired] {
        hosts.fails(3, &join(invalid, 3), "has expired or was already used");
    }
    hosts.fails(3, &join(&token[..40], 3), "incomplete");
    hosts.fails(3, &join(&token, 2), "this machine does not have that address");
    hosts.fails(1, &join(&token, 1), "already has a cluster");
    hosts.fails(1, "join-token node-2", "already exists");
    hosts.fails(2, "join-token node-3", "run the command on a control node");
    hosts.run(3, &join(&hosts.run(1, "join-token node-3").unwrap(), 3)).unwrap();

    hosts.run(1, "volume create data --size 16MiB --replicas 3 --timeout 120").unwrap();
    hosts.run(1, &format!("volume attach data --node node-2 --host-nqn {HOST} --timeout 120")).unwrap();
    hosts.wait_healthy(3);
    assert!(hosts.run(2, "volume ls").unwrap().contains("data"));
    let target = Target {
        address: SocketAddr::new(format!("{storage}2").parse().unwrap(), 4420).to_string(),
        nqn: "nqn.2026-11.io.addax:volume:data".to_owned(),
        volume: "data".to_owned(),
        namespace: Some(hosts.net.file(HOST_PLACE)),
        cluster_dir: Some(hosts.dir(1)),
    };
    let log = hosts.dir(0).with_file_name("writes");
    let load = target.keep_busy(&log).unwrap();

    // A node that has lost its certificate joins again, with its disk and its addresses.
    hosts.kill(3);
    std::fs::remove_file(hosts.dir(3).join("pki/node-3.crt")).unwrap();
    assert!(hosts.boot(3).unwrap_err().to_string().contains("lost its certificates"));
    hosts.wait_down(1, 3);
    hosts.run(3, &format!("join {}", hosts.run(1, "join-token node-3").unwrap())).unwrap();
    hosts.wait_healthy(3);

    // A clean reboot of all nodes loses no write, so the host continues.
    let epoch = hosts.epoch();
    [1, 3, 2].into_iter().for_each(|node| drop(hosts.run(node, "down").unwrap()));
    [1, 2, 3].into_iter().for_each(|node| hosts.boot(node).unwrap());
    wait(|| hosts.epoch(), |current| *current > epoch);
    hosts.wait_healthy(3);

    // The supervisor of the control node restarts all its processes.
    let socket = hosts.dir(0).with_file_name("notify");
    let notifications = std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
    notifications.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    hosts.supervisor = Some(hosts.command(1, "up --supervise").unwrap().env("NOTIFY_SOCKET", &socket).spawn().unwrap());
    notifications.recv(&mut [0; 16]).unwrap();
    hosts.kill(1);
    hosts.wait_healthy(3);
    load.end().unwrap();
    target.check(&log, &[]).unwrap();

    // The volume is served again after all nodes have crashed. It keeps its epoch if its node starts before the API
    // server does (rule 33).
    [2, 3, 1].into_iter().for_each(|node| hosts.kill(node));
    [2, 3].into_iter().for_each(|node| drop(hosts.run(node, "up").unwrap()));
    target.check(&log, &[]).unwrap();
    hosts.wait_healthy(3);

    hosts.fails(2, "leave", "volume data is attached");
    hosts.fails(3, "leave --timeout 1", "replicas left: 1");
    hosts.run(1, "volume set data --replicas 2").unwrap();
    hosts.run(3, "leave --timeout 120").unwrap();
    assert!(!hosts.run(1, "node ls").unwrap().contains("node-3"));
    hosts.fails(3, "up", "has left");
    assert_eq!(hosts.run(3, "down --delete --yes").unwrap(), "");
    hosts.wait_healthy(2);
    target.check(&log, &[]).unwrap();

    // The supervisor exits without an error, so systemd does not restart it.
    hosts.run(1, "down").unwrap();
    assert!(hosts.supervisor.take().unwrap().wait().unwrap().success());
    hosts.fails(2, "volume ls", "cannot reach the API server");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_restart_replaces_the_control_plane_and_keeps_the_data_plane() {
    let mut hosts = Hosts::new().unwrap();
    hosts.run(1, &format!("up --address {IPV4}1 --disk-size 1GiB")).unwrap();
    hosts.run(1, "volume create data --size 16MiB --replicas 1 --timeout 120").unwrap();
    hosts.run(1, &format!("volume attach data --node node-1 --host-nqn {HOST} --timeout 120")).unwrap();
    let dir = hosts.dir(1);
    let read = |path: &str| std::fs::read_to_string(dir.join(path)).unwrap();
    let data_plane = read("nodes/node-1/agent/data-plane.pid");
    let recorded = || {
        ["apiserver", "node-1-agent", "node-1-manager"]
            .map(|name| read(&format!("run/{name}.pid")).split(' ').next().unwrap().parse::<u64>().unwrap())
    };
    let restart = |hosts: &Hosts| {
        let before = recorded();
        let printed: Vec<serde_json::Value> = serde_json::from_str(&hosts.run(1, "restart -o json").unwrap()).unwrap();
        let pids: Vec<u64> = printed.iter().map(|process| process["pid"].as_u64().unwrap()).collect();
        wait(recorded, |now| now[..] == pids[..]);
        assert!(before.iter().all(|pid| !pids.contains(pid)), "{before:?} {pids:?}");
        // The snapshot needs the new manager, and a new agent that has found the data plane.
        hosts.run(1, "snapshot create data --timeout 120").unwrap();
        assert_eq!(read("nodes/node-1/agent/data-plane.pid"), data_plane);
        pids
    };
    restart(&hosts);

    // The new processes are children of a supervisor, so they belong to its service.
    let socket = dir.with_file_name("notify");
    let notifications = std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
    notifications.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let supervisor = hosts.command(1, "up --supervise").unwrap().env("NOTIFY_SOCKET", &socket).spawn().unwrap();
    let parent = format!("PPid:\t{}\n", supervisor.id());
    hosts.supervisor = Some(supervisor);
    notifications.recv(&mut [0; 16]).unwrap();
    for pid in restart(&hosts) {
        assert!(std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap().contains(&parent), "{pid}");
    }

    hosts.run(1, "down").unwrap();
    hosts.fails(1, "restart", "is not up");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn with_control_over_ipv4_and_data_over_ipv6() {
    nodes_join_survive_restarts_and_leave(IPV4, IPV6);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn with_control_over_ipv6_and_data_over_ipv4() {
    nodes_join_survive_restarts_and_leave(IPV6, IPV4);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_running_node_is_removed_by_force_and_leaves_nothing_to_its_successor() {
    let hosts = Hosts::new().unwrap();
    let options = |node| format!("--address {IPV4}{node} --disk-size 1GiB");
    let join = |node| hosts.run(node, &format!("join {} {}", hosts.run(1, "join-token other").unwrap(), options(node)));
    hosts.run(1, &format!("up {}", options(1))).unwrap();
    join(2).unwrap();
    let patch = r#"{"metadata": {"finalizers": ["example.com/x"]}, "spec": {"zone": "forged"}}"#;
    let mut kubectl = e2e::netns::command_in(Some(&hosts.net.file("node-2")), "kubectl".as_ref());
    kubectl.arg("--kubeconfig").arg(hosts.dir(2).join("kubeconfig"));
    assert!(
        kubectl.args(["patch", "nodes.addax.io", "other", "--type=merge", "-p", patch]).status().unwrap().success()
    );

    hosts.fails(1, "node rm other --yes", "pass --force");
    hosts.run(1, "node rm other --yes --force").unwrap();
    hosts.fails(2, "volume ls", "was revoked");
    assert!(!hosts.run(1, "node ls").unwrap().contains("other"));
    join(3).unwrap();
    assert!(!hosts.run(1, "node ls").unwrap().contains("forged"));
}
