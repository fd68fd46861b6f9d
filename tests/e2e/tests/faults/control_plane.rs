//! The control plane of plain hosts grows, loses and replaces nodes, and changes its addresses, as
//! `docs/limits/plain-hosts.md` describes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use addax_api::{NAMESPACE, Volume};
use addax_credentials::AGENT_DNS_NAME;
use addax_credentials::tls::{TlsFiles, channel};
use addax_proto::engine_v1::ListDisksRequest;
use addax_proto::engine_v1::disks_client::DisksClient;
use e2e::cluster::HOST;
use e2e::netns::HOST_PLACE;
use e2e::objects::{Objects, wait};
use e2e::plain_hosts::{Hosts, IPV4};
use e2e::verify::Target;
use futures::StreamExt;
use kube::Api;
use kube::api::WatchParams;
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A certificate and its key in the hands of an attacker, who uses the services of machine 2.
struct Stolen {
    files: TlsFiles,
    objects: Objects,
}

impl Stolen {
    fn new(hosts: &Hosts, pki: &Path, party: &str) -> Self {
        // The identity of the control plane is no secret, so only the revocation may stop these calls.
        let cluster = fs::read(hosts.dir(2).join("cluster.json")).unwrap();
        let cluster: addax_standalone::layout::Cluster = serde_json::from_slice(&cluster).unwrap();
        cluster.control_planes.last().unwrap().make_current();
        let files = TlsFiles { server_name: Some(AGENT_DNS_NAME.to_owned()), ..TlsFiles::named(pki, party) };
        let Objects { mut config, runtime, .. } = Objects::of(&hosts.dir(2).join("kubeconfig")).unwrap();
        config.cluster_url = format!("https://{IPV4}2:7443").parse().unwrap();
        config.auth_info = kube::config::AuthInfo {
            client_certificate: Some(files.cert.display().to_string()),
            client_key: Some(files.key.display().to_string()),
            ..Default::default()
        };
        Self { files, objects: Objects::new(runtime, config).unwrap() }
    }

    /// The status code with which the API server responds to a read.
    fn read_volume(&self) -> u16 {
        self.objects.send("GET", "volumes/data", Value::Null).map_or_else(|(code, _)| code, |_| 200)
    }

    fn can_call_agent(&self) -> bool {
        self.objects.runtime.block_on(async {
            let mut disks = DisksClient::new(channel(&format!("{IPV4}2:7450"), Some(&self.files), TIMEOUT).unwrap());
            timeout(TIMEOUT, disks.list_disks(ListDisksRequest {})).await.unwrap().is_ok()
        })
    }

    /// Opens a watch, and returns a function that waits for its end.
    fn watch(&self) -> impl FnOnce() + '_ {
        let Objects { client, runtime, .. } = &self.objects;
        let volumes = Api::<Volume>::namespaced(client.clone(), NAMESPACE);
        let mut events = Box::pin(runtime.block_on(volumes.watch(&WatchParams::default(), "0")).unwrap());
        runtime.block_on(events.next()).unwrap().unwrap();
        move || {
            assert!(runtime.block_on(async { timeout(TIMEOUT, events.count()).await }).is_ok(), "the watch stays open")
        }
    }
}

/// Waits until machine 2 lists exactly these control nodes, each with the last number of its address, as working voters.
fn wait_control_nodes(hosts: &Hosts, expected: &[(u32, u32)]) {
    let row = |(node, number): &(u32, u32)| json!({"name": format!("node-{node}"), "server": format!("https://{IPV4}{number}:7443"), "etcd": "Voter", "isReady": true});
    let expected: Vec<Value> = expected.iter().map(row).collect();
    let listed =
        || serde_json::from_str(&hosts.run(2, "control-plane ls -o json").unwrap_or_default()).unwrap_or_default();
    wait(listed, |rows: &Vec<Value>| {
        rows.len() == expected.len()
            && rows.iter().zip(&expected).all(|(row, wanted)| e2e::objects::matches(row, wanted))
    });
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_running_cluster_grows_to_three_control_nodes_and_replaces_moves_and_removes_them() {
    let hosts = Hosts::with_machines(4).unwrap();
    let outside = tempfile::tempdir().unwrap();
    // This applies to the current thread and everything that it starts.
    setns(fs::File::open(hosts.net.file(HOST_PLACE)).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    let run = |node, line: &str| hosts.run(node, line).unwrap();
    run(1, &format!("up --address {IPV4}1 --disk-size 1GiB"));
    for node in [2, 3] {
        let token = run(1, &format!("join-token node-{node}"));
        run(node, &format!("join {token} --address {IPV4}{node} --disk-size 1GiB"));
    }
    let store = outside.path().join("backups");
    fs::create_dir(&store).unwrap();
    for line in [
        "setting set hold-back-max-seconds 0",
        "volume create data --size 16MiB --replicas 3 --timeout 120",
        &format!("volume attach data --node node-2 --host-nqn {HOST} --timeout 120"),
        &format!("backup-target create default vfs://{} --timeout 120", store.display()),
        "recurring-job create yearly --task backup --schedule @yearly --retain 1",
        "recurring-job assign data --job yearly",
    ] {
        run(1, line);
    }
    hosts.wait_healthy(3);
    fs::rename(hosts.dir(1).join("keys"), outside.path().join("keys")).unwrap();
    let target = Target {
        address: format!("{IPV4}2:4420"),
        nqn: "nqn.2026-11.io.addax:volume:data".to_owned(),
        volume: "data".to_owned(),
        namespace: None,
        cluster_dir: Some(outside.path().to_owned()),
    };
    let log = outside.path().join("writes");
    let load = target.keep_busy(&log).unwrap();

    // The running nodes become control nodes, and their data planes keep running.
    for node in [2, 3] {
        let data_plane = || fs::read(hosts.dir(node).join(format!("nodes/node-{node}/agent/data-plane.pid"))).unwrap();
        let before = data_plane();
        run(node, &format!("join {}", run(1, &format!("join-token node-{node} --control-plane"))));
        assert_eq!(data_plane(), before);
    }
    wait_control_nodes(&hosts, &[(1, 1), (2, 2), (3, 3)]);
    hosts.wait_healthy(3);

    // The first machine is lost, and its keys are stolen.
    for file in ["ca.crt", "admin.crt", "admin.key", "node-1.crt", "node-1.key"] {
        fs::copy(hosts.dir(1).join("pki").join(file), outside.path().join(file)).unwrap();
    }
    hosts.wipe(1).unwrap();
    [2, 3].into_iter().for_each(|node| hosts.check_commands(node, 1).unwrap());
    run(2, "backup create data --timeout 120");
    run(3, "recurring-job run-now yearly --timeout 120");
    let backups: Vec<Value> = serde_json::from_str(&run(3, "backup ls --volume data -o json")).unwrap();
    assert_eq!(backups.len(), 2, "{backups:?}");

    // Its removal revokes both of its certificates.
    let stolen = ["admin", "node-1"].map(|party| Stolen::new(&hosts, outside.path(), party));
    assert!(stolen.iter().all(|keys| keys.read_volume() == 200 && keys.can_call_agent()));
    let watches = stolen.each_ref().map(Stolen::watch);
    run(3, "node rm node-1 --yes");
    watches.into_iter().for_each(|wait_for_end| wait_for_end());
    for keys in &stolen {
        assert_eq!(keys.read_volume(), 401);
        wait(|| keys.can_call_agent(), |is_accepted| !is_accepted);
    }

    hosts.join_control_node(3, 4, IPV4).unwrap();
    wait_control_nodes(&hosts, &[(2, 2), (3, 3), (4, 4)]);
    hosts.wait_healthy(3);

    // A control node gets another address.
    run(4, "down");
    wait(|| hosts.status()["config"]["inSync"].as_array().map(Vec::len), |in_sync| *in_sync == Some(2));
    hosts.renumber(4, 4, 44).unwrap();
    hosts.fails(4, "up", "no longer has the address");
    run(4, &format!("up --address {IPV4}44"));
    wait_control_nodes(&hosts, &[(2, 2), (3, 3), (4, 44)]);
    hosts.wait_healthy(3);

    // A control node leaves. The other two then have a quorum only if etcd works at the new address.
    run(4, "volume set data --replicas 2");
    run(3, "leave --timeout 120");
    wait_control_nodes(&hosts, &[(2, 2), (4, 44)]);
    assert!(["kubeconfig", "pki/ca.key", "pki/admin.key"].iter().all(|file| !hosts.dir(3).join(file).exists()));
    assert!(!run(4, "node ls").contains("node-3"));
    run(4, "snapshot create data --timeout 120");
    hosts.wait_healthy(2);
    load.end().unwrap();
    target.check(&log, &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_only_control_node_gets_new_addresses_with_and_without_a_dns_name() {
    let hosts = Hosts::with_machines(2).unwrap();
    let run = |node, line: &str| hosts.run(node, line).unwrap();
    let set_address =
        |number: u32| hosts.set_host_names(&format!("{IPV4}{number} one.test\n{IPV4}2 two.test")).unwrap();
    // The node with the engine can record the snapshot only through the API server, and needs the other replica for it.
    let check = |number: u32| {
        wait(
            || hosts.run(2, "node show node-1 -o json").unwrap_or_default(),
            |text| text.contains(&format!("{IPV4}{number}:7450")),
        );
        run(1, &format!("volume attach data --node node-2 --host-nqn {HOST} --timeout 120"));
        hosts.wait_healthy(2);
        run(1, "snapshot create data --timeout 120");
        run(1, "volume detach data --yes");
    };
    set_address(1);
    run(1, "up --address one.test --disk-size 1GiB");
    run(2, &format!("join {} --address two.test --disk-size 1GiB", run(1, "join-token node-2")));
    run(1, "volume create data --size 16MiB --replicas 2 --timeout 120");

    // With a name, the other node follows without any command.
    run(1, "down");
    hosts.renumber(1, 1, 11).unwrap();
    set_address(11);
    run(1, "up");
    check(11);

    // Without a name, the other node must be told.
    run(1, "down");
    hosts.renumber(1, 11, 21).unwrap();
    hosts.fails(1, "up", "no longer has the address");
    run(1, &format!("up --address {IPV4}21"));
    run(2, &format!("up --server {IPV4}21"));
    check(21);
    wait(|| fs::read_to_string(hosts.dir(2).join("kubeconfig")).unwrap(), |text| !text.contains("one.test"));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn etcd_accepts_writes_again_after_its_history_has_reached_the_quota() {
    let hosts = Hosts::with_machines(1).unwrap();
    setns(fs::File::open(hosts.net.file(HOST_PLACE)).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    let wrapper = hosts.dir(0).with_file_name("small-etcd");
    let etcd = addax_standalone::control_plane::etcd::program().unwrap();
    fs::write(&wrapper, format!("#!/bin/sh\nexec {} \"$@\" --quota-backend-bytes 8000000\n", etcd.display())).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    hosts.run(1, &format!("up --address {IPV4}1 --disk-size 1GiB")).unwrap();
    let mut convert = hosts.command(1, "join-token node-2 --control-plane").unwrap();
    assert!(convert.env("ADDAX_ETCD", &wrapper).status().unwrap().success());

    let Objects { mut config, runtime, .. } = Objects::of(&hosts.dir(1).join("kubeconfig")).unwrap();
    config.default_retry = false;
    let objects = Objects::new(runtime, config).unwrap();
    objects.send("POST", "configmaps/large", json!({"data": {"text": "x".repeat(500_000)}})).unwrap();
    let write = |n: u32| objects.send("PATCH", "configmaps/large", json!({"data": {"n": n.to_string()}})).map(drop);
    let (_, message) = (0..200).find_map(|n| write(n).err()).unwrap();
    assert!(message.contains("space exceeded"), "{message}");
    for n in 200..203 {
        wait(|| write(n), Result::is_ok).unwrap();
    }
}

#[test]
#[ignore = "needs minutes of faults"]
fn an_abandoned_leave_or_join_leaves_no_member_in_etcd() {
    let hosts = Hosts::with_machines(5).unwrap();
    hosts.start_control_nodes(IPV4).unwrap();
    hosts.kill(3);
    hosts.fails(1, "leave", "not a majority");
    hosts.run(3, "up").unwrap();
    let three = [(1, 1), (2, 2), (3, 3)];
    wait_control_nodes(&hosts, &three);

    // The learner of this join never starts, and etcd accepts only one learner.
    let token = hosts.run(1, "join-token node-4 --control-plane").unwrap();
    let mut join = hosts.command(4, &format!("join {token} --address {IPV4}4 --disk-size 1GiB")).unwrap();
    assert!(!join.env("ADDAX_ETCD", "/bin/false").status().unwrap().success());
    hosts.kill(4);
    let listed = || hosts.run(2, "control-plane ls").unwrap();
    assert!(listed().contains("Added"));
    e2e::objects::wait_longer(Duration::from_secs(120), listed, |text| !text.contains("node-4"));
    wait_control_nodes(&hosts, &three);
    hosts.join_control_node(1, 5, IPV4).unwrap();
}
