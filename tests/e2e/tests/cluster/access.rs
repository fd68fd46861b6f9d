//! Access policies of volumes in a local cluster: keys from Secrets, limits, frontends and encrypted replica traffic.

use std::path::Path;
use std::process::Command;

use e2e::cluster::{HOST, LocalCluster};
use e2e::engine::Engine;
use e2e::nvme_tcp::HOST_NQN;
use e2e::objects::{Objects, wait};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const NQN: &str = "nqn.2026-11.io.addax:volume:v";

fn kill_engine(cluster: &LocalCluster, node: &str) {
    let epoch = cluster.epoch("v").unwrap();
    LocalCluster::signal(&[cluster.engine(node).unwrap()], Signal::SIGKILL).unwrap();
    cluster.wait("v", "open again", |found| found["status"]["config"]["epoch"].as_u64() > Some(epoch)).unwrap();
}

/// An engine as the host, with the files that `addax host-secret export` writes.
struct Host {
    engine: Engine,
    endpoint: Value,
}

impl Host {
    /// Adds the current keys of the Secret `s` to its keyring as `<generation>.<entry>`, and returns them.
    fn fetch(&self, cluster: &LocalCluster, generation: &str) -> Vec<String> {
        let directory = self.engine.directory().join(generation);
        std::fs::create_dir(&directory).unwrap();
        let files = cluster.json(&["host-secret", "export", "s", "--to", directory.to_str().unwrap()]).unwrap();
        let add = |path: &Value| {
            let file = Path::new(path.as_str().unwrap());
            let name = format!("{generation}.{}", file.extension().unwrap().display());
            self.engine.rpc("keyring_file_add_key", json!({"name": name, "path": path})).unwrap();
            std::fs::read_to_string(file).unwrap()
        };
        files.as_array().unwrap().iter().map(add).collect()
    }

    /// Whether a controller with this name can connect with the DH-HMAC-CHAP and TLS keys of these generations.
    fn connects(&self, name: &str, dhchap: Option<&str>, tls: Option<&str>) -> bool {
        let mut params = json!({"name": name, "trtype": "tcp", "adrfam": "ipv4", "traddr": self.endpoint["traddr"],
            "trsvcid": self.endpoint["trsvcid"].to_string(), "subnqn": NQN, "hostnqn": HOST});
        let keys =
            [("dhchap_key", dhchap, "dhchapKey"), ("dhchap_ctrlr_key", dhchap, "dhchapCtrlrKey"), ("psk", tls, "psk")];
        for (parameter, generation, entry) in keys {
            generation.inspect(|generation| params[parameter] = json!(format!("{generation}.{entry}")));
        }
        self.engine.rpc("bdev_nvme_attach_controller", params).is_ok()
    }

    fn leave(&self, name: &str) {
        self.engine.rpc("bdev_nvme_detach_controller", json!({"name": name})).unwrap();
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_host_needs_the_keys_of_its_secret_through_rotation_and_crashes() {
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create("v", 16).unwrap();
    let attach = ["volume", "attach", "v", "--node", "node-1", "--host-nqn", HOST];
    let with_secret = [&attach[..], &["--host-secret", "s"]].concat();
    assert!(cluster.cli(&with_secret).unwrap_err().to_string().contains("addax host-secret create s"));
    cluster.cli(&["host-secret", "create", "s", "--tls"]).unwrap();
    let host = Host {
        endpoint: cluster.json(&with_secret).unwrap()[0].take(),
        engine: Engine::start(&["-m", "0x1"]).unwrap(),
    };
    host.engine.rpc("bdev_nvme_set_options", json!({"dhchap_dhgroups": ["ffdhe2048"]})).unwrap();
    let old = Some("old");
    let new = Some("new");
    let mut keys = host.fetch(&cluster, "old");
    assert!(!host.connects("a", None, None) && !host.connects("a", old, None) && !host.connects("a", None, old));
    assert!(host.connects("stays", old, old));
    assert!(cluster.cli(&["host-secret", "rm", "s"]).unwrap_err().to_string().contains("used by the volumes v"));

    let controllers = || cluster.rpc("node-1", "nvmf_subsystem_get_controllers", json!({"nqn": NQN})).unwrap();
    let stays = wait(controllers, |all| all.as_array().unwrap().len() == 1)[0].take();
    cluster.cli(&["host-secret", "rotate", "s"]).unwrap();
    keys.extend(host.fetch(&cluster, "new"));
    wait(|| host.connects("b", new, new), |is_in| *is_in);
    assert!(!host.connects("c", old, new) && !host.connects("c", new, old));
    assert_eq!(controllers()[0]["cntlid"], stays["cntlid"], "the host was dropped");
    ["stays", "b"].into_iter().for_each(|name| host.leave(name));

    // The agent has its own copy of the keys.
    let processes = cluster.node_processes("node-1");
    let is_manager = |pid: &&nix::unistd::Pid| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap().contains("\0manager\0")
    };
    let manager = [*processes.iter().find(is_manager).unwrap()];
    LocalCluster::signal(&manager, Signal::SIGSTOP).unwrap();
    kill_engine(&cluster, "node-1");
    wait(|| host.connects("d", new, new), |is_in| *is_in);
    assert!(!host.connects("e", None, None));
    LocalCluster::signal(&manager, Signal::SIGCONT).unwrap();
    host.leave("d");

    let bundle = host.engine.directory().join("bundle.tar.gz");
    cluster.cli(&["support-bundle", "--file", bundle.to_str().unwrap()]).unwrap();
    let bundle = Command::new("gzip").arg("-dc").arg(bundle).output().unwrap().stdout;
    let config = cluster.rpc("node-1", "framework_get_config", json!({"name": "nvmf"})).unwrap();
    let told = format!("{}{config}{}", String::from_utf8_lossy(&bundle), cluster.cli(&with_secret).unwrap());
    assert!(told.contains(NQN) && keys.len() == 6 && !told.contains("DHHC-1") && !told.contains("NVMeTLSkey-1"));
    let lent = || {
        std::fs::read_dir(cluster.dir().join("run"))
            .unwrap()
            .flatten()
            .filter(|file| file.file_name().to_string_lossy().contains("key"))
            .count()
    };
    wait(lent, |count| *count == 0);

    // The host keeps its Secret when the flag is omitted, even after a detach, and addax-perf uses the saved keys with TLS.
    cluster.cli(&["volume", "detach", "v", "--yes"]).unwrap();
    assert_eq!(cluster.json(&attach).unwrap()[0]["hosts"][0]["secret"], "s");
    let target = cluster.attach("v", "node-1", 60).unwrap();
    let done = target
        .verify(&cluster.dir().join("writes.log"), &["--size", "64k", "--range", "64k"])
        .unwrap()
        .finish()
        .unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");

    cluster.cli(&[&attach[..], &["--no-auth"]].concat()).unwrap();
    wait(|| host.connects("f", None, None), |is_in| *is_in);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn replicas_let_nobody_in_by_a_name_alone_and_their_traffic_can_be_encrypted() {
    let cluster = LocalCluster::up(3).unwrap();
    cluster.cli(&["setting", "set", "replica-traffic-encryption", "true"]).unwrap();
    cluster.create("v", 16).unwrap();
    let target = cluster.attach("v", "node-1", 60).unwrap();
    let load = target.keep_busy(&cluster.dir().join("writes.log")).unwrap();
    let thief = Engine::start(&["-m", "0x1"]).unwrap();
    for (node, is_encrypted) in [("node-1", false), ("node-2", true)] {
        let all = cluster.rpc(node, "nvmf_get_subsystems", Value::Null).unwrap();
        let replica = all.as_array().unwrap().iter().find(|found| found["model_number"] == "Addax Replica").unwrap();
        let config = cluster.rpc(node, "framework_get_config", json!({"name": "nvmf"})).unwrap();
        let lets_in =
            |call: &&Value| call["method"] == "nvmf_subsystem_add_host" && call["params"]["nqn"] == replica["nqn"];
        let engine = &config.as_array().unwrap().iter().find(lets_in).unwrap()["params"];
        let at = &replica["listen_addresses"][0];
        assert_eq!(
            (engine["dhchap_ctrlr_key"].is_string(), engine["psk"].is_string()),
            (true, is_encrypted),
            "{replica}"
        );
        let params = json!({"name": "t", "trtype": "tcp", "adrfam": "ipv4", "traddr": at["traddr"], "trsvcid": at["trsvcid"],
            "subnqn": replica["nqn"], "hostnqn": engine["host"]});
        assert!(thief.rpc("bdev_nvme_attach_controller", params).is_err());
    }
    // The same keys apply to a replica that returns, and to the next engine.
    LocalCluster::signal(&[cluster.engine("node-2").unwrap()], Signal::SIGKILL).unwrap();
    kill_engine(&cluster, "node-1");
    cluster.wait_healthy("v", 3).unwrap();
    load.end().unwrap();
    // Snapshots are copied over the same transport.
    cluster.cli(&["volume", "clone", "v", "w", "--full", "--timeout", "180"]).unwrap();
    // The earlier wait may have seen the status from before the killed replica was ejected.
    cluster.wait_healthy("v", 3).unwrap();
    cluster.cli(&["volume", "detach", "v"]).unwrap();
    let copies = cluster.images("v", &[]).unwrap();
    assert!(copies.len() == 3 && copies.iter().all(|copy| copy.1 == copies[0].1));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn limits_follow_the_volume_and_frontends_of_the_node_follow_its_attachment() {
    let cluster = LocalCluster::up(2).unwrap();
    let create = ["volume", "create", "v", "--size", "16MiB", "--replicas", "2"];
    cluster
        .cli(&[&create[..], &["--frontend", "nbd", "--iops", "7000", "--write-mib-per-second", "50"]].concat())
        .unwrap();
    let attach = ["volume", "attach", "v", "--node", "node-1"];
    assert!(cluster.attach("v", "node-1", 60).unwrap_err().to_string().contains("has a node-local frontend"));
    let path = || cluster.json(&attach).unwrap()[0]["path"].as_str().unwrap().to_owned();
    let uri = path();
    let io = |command: &str| {
        Command::new("qemu-io").args(["-f", "raw", "-c", command, &uri]).output().unwrap().status.success()
    };
    assert!(io("write -P 7 0 1M"));
    let limits_are = |iops: u32, writes: u32| {
        let limits = || {
            cluster
                .rpc("node-1", "bdev_get_bdevs", json!({"name": "v.v"}))
                .map(|mut all| all[0]["assigned_rate_limits"].take())
                .ok()
        };
        wait(limits, |found| {
            found.as_ref().is_some_and(|found| found["rw_ios_per_sec"] == iops && found["w_mbytes_per_sec"] == writes)
        });
    };
    limits_are(7000, 50);
    cluster.cli(&["volume", "set", "v", "--iops", "0"]).unwrap();
    limits_are(0, 50);
    kill_engine(&cluster, "node-1");
    wait(|| io("read -P 7 0 1M"), |is_read| *is_read);
    limits_are(0, 50);
    cluster.cli(&["volume", "detach", "v"]).unwrap();
    assert!(!io("read 0 4k"));

    cluster.cli(&["volume", "set", "v", "--frontend", "ublk"]).unwrap();
    if Path::new("/dev/ublk-control").exists() {
        assert!(Path::new(&path()).exists());
    } else {
        cluster.cli(&[&attach[..], &["--timeout", "0"]].concat()).unwrap_err();
        cluster
            .wait("v", "refused for its reason", |found| found["status"]["conditions"].to_string().contains("ublk_drv"))
            .unwrap();
    }
    cluster.cli(&["volume", "detach", "v"]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_frontend_options_that_version_0_3_removed_are_rejected_with_a_remedy() {
    let cluster = LocalCluster::up(1).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let error = |line: &str| cli(line).unwrap_err().to_string();
    cli("volume create v --size 16MiB --replicas 1").unwrap();
    assert!(error("volume set v --frontend vhost").contains("possible values"));
    assert!(error("volume set v --socket-owner qemu").contains("version 0.3 has removed socket owners"));

    // An adoption or a system restore can create a Volume with the spec that version 0.2 stored.
    for (spec, remedy) in [
        (json!({"frontend": "vhost"}), "--frontend nvmf"),
        (json!({"frontend": "nbd", "socketOwner": "qemu"}), "--socket-owner ''"),
    ] {
        objects.patch("volumes/v", json!({"spec": spec}));
        let message = error("volume attach v --node node-1");
        assert!(message.contains("version 0.3 has removed") && message.contains(remedy), "{message}");
    }
    cli("volume set v --socket-owner=").unwrap();
    cli("volume attach v --node node-1").unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_move_away_from_a_local_client_needs_a_confirmation() {
    let cluster = LocalCluster::up(2).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>());
    cli("volume create v --size 16MiB --replicas 1 --frontend nbd").unwrap();
    let endpoints = cluster.json(&["volume", "attach", "v", "--node", "node-1"]).unwrap();
    let socket = endpoints[0]["path"].as_str().unwrap().trim_start_matches("nbd+unix:///?socket=");
    let mut client = std::os::unix::net::UnixStream::connect(socket).unwrap();
    // These are the client's flags and the option that selects the default export.
    std::io::Write::write_all(&mut client, b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0").unwrap();
    cluster.wait("v", "connected", |found| found["status"]["connectedHosts"][0].is_string()).unwrap();

    let error = cli("volume move v --node node-2").unwrap_err().to_string();
    assert!(error.contains("is in use, so nothing was changed"), "{error}");
    assert_eq!(cluster.volume("v").unwrap()["spec"]["nodeID"], "node-1");
    cli("volume move v --node node-2 --yes").unwrap();
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn addax_spdk_authenticates_hosts_and_rejects_what_its_target_cannot_enforce() {
    let cluster = LocalCluster::up_with(1, &["--data-plane", "spdk"]).unwrap();
    let cli = |line: &str| cluster.json(&line.split(' ').collect::<Vec<_>>());
    let run = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let attach = format!("volume attach v --node node-1 --host-nqn {HOST} --host-secret");
    run("volume create v --size 16MiB --replicas 1");
    run("host-secret create s");
    let host = Host { endpoint: cli(&format!("{attach} s")).unwrap()[0].take(), engine: Engine::start(&[]).unwrap() };
    host.fetch(&cluster, "old");
    assert!(host.connects("a", Some("old"), None));
    host.leave("a");
    run("host-secret rotate s");
    host.fetch(&cluster, "new");
    wait(|| host.connects("b", Some("new"), None), |is_in| *is_in);
    host.leave("b");
    assert!(!host.connects("c", None, None) && !host.connects("c", Some("old"), None));
    run("volume detach v --yes");
    let files = || std::fs::read_dir(cluster.dir().join("run")).unwrap().flatten().map(|file| file.file_name());
    wait(|| files().filter(|name| name.to_string_lossy().contains("key")).count(), |count| *count == 0);

    run("host-secret create tls --tls");
    let error = cli(&format!("{attach} tls --timeout 20")).unwrap_err().to_string();
    assert!(error.contains("cannot enforce TLS"), "{error}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_connected_host_is_shown_and_loses_its_access_only_after_confirmation() {
    let cluster = LocalCluster::up(1).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let wait_connected = |host: &str| {
        cluster.wait("v", "connected", |found| found["status"]["connectedHosts"] == json!([host])).unwrap();
    };
    cli("volume create v --size 16MiB --replicas 1");
    let host = e2e::disks::connect(&cluster, "v");
    wait_connected(HOST_NQN);
    let connected = format!("host {HOST_NQN} is connected");
    assert!(cli("volume show v").contains(&connected));
    let is_refused = |args: &[&str]| {
        let error = crate::disks::refused(&cluster, args);
        assert!(error.contains(&connected) && error.contains("--yes"), "{error}");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| is_refused(&["volume", "detach", "v"]));
        is_refused(&["volume", "attach", "v", "--node", "node-1"]);
    });
    drop(host);
    cli("volume detach v");

    cli("volume set v --frontend nbd");
    let endpoints = cluster.json(&["volume", "attach", "v", "--node", "node-1"]).unwrap();
    let socket = endpoints[0]["path"].as_str().unwrap().trim_start_matches("nbd+unix:///?socket=");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _client = runtime.block_on(addax_nbd::Client::connect(Path::new(socket), "")).unwrap();
    wait_connected("nqn.2026-11.io.addax:host:local");
    cli("volume detach v --yes");
    assert!(cluster.volume("v").unwrap()["status"]["connectedHosts"].is_null());

    cli("volume attach v --node node-1");
    let _client = runtime.block_on(addax_nbd::Client::connect(Path::new(socket), "")).unwrap();
    wait_connected("nqn.2026-11.io.addax:host:local");
    for command in ["pre-upgrade", "down"] {
        let output = cluster.command(&[command]).unwrap().output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("the NBD client of volume v"), "{output:?}");
    }
}
