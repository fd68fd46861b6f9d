//! Disk administration through subcommands and through the Node object: disks are added, rejected, filled with volumes,
//! evicted, replaced and removed.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use e2e::cluster::LocalCluster;
use e2e::disk_image;
use e2e::disks::{MIB, connect, fill, fingerprint, mebibyte, show, until, until_status};
use e2e::engine::Engine;
use e2e::kubectl::Kubectl;
use e2e::objects::wait;
use engine_rpc::lvstore::LvstoreFormat;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::{Value, json};

pub fn condition<'a>(disk: &'a Value, type_: &str) -> &'a Value {
    let conditions = disk["status"]["conditions"].as_array().unwrap();
    conditions.iter().find(|condition| condition["type"] == type_).unwrap()
}

/// The error output of a subcommand that must be rejected.
pub fn refused(cluster: &LocalCluster, args: &[&str]) -> String {
    let output = cluster.command(args).unwrap().output().unwrap();
    assert!(!output.status.success(), "{args:?} was not refused");
    String::from_utf8(output.stderr).unwrap()
}

/// A sparse file with something written into it.
fn file(path: &Path, mib: u64, writes: &[(u64, &[u8])]) -> String {
    let file = File::create(path).unwrap();
    file.set_len(mib << 20).unwrap();
    writes.iter().for_each(|(at, bytes)| file.write_all_at(bytes, *at).unwrap());
    path.to_str().unwrap().to_owned()
}

fn replicas(disk: &Value) -> usize {
    disk["status"]["scheduledReplicas"].as_object().map_or(0, serde_json::Map::len)
}

/// Waits until a ready disk of `node-1` lists `count` replicas. The Node's status follows the Replica objects.
fn wait_replicas(cluster: &LocalCluster, disk: &str, count: usize) {
    wait(|| until(cluster, "node-1", disk, "Ready"), |found| replicas(found) == count);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_disk_from_its_creation_to_its_removal() {
    let cluster = LocalCluster::up(2).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let spare = path("spare").to_str().unwrap().to_owned();

    // The disk is created, formatted and listed.
    cluster.cli(&["disk", "create", "node-1", "spare", "--file", &spare, "--size", "1GiB", "--tag", "slow"]).unwrap();
    let made = show(&cluster, "node-1", "spare");
    let uuid = made["status"]["diskUUID"].as_str().unwrap().to_owned();
    assert_eq!(disk_image::store(Path::new(&spare)).unwrap().1, uuid);
    let table = cluster.cli(&["disk", "list"]).unwrap();
    assert_eq!(table.lines().count(), 4, "{table}");
    assert!(table.contains(&spare), "{table}");
    let twice = refused(&cluster, &["disk", "create", "node-1", "again", "--file", &spare, "--size", "1GiB"]);
    assert!(twice.contains("a device can back only one disk"), "{twice}");
    for (tags, expected) in [("fast,big", json!(["fast", "big"])), ("", json!([]))] {
        let changed = cluster.json(&["disk", "set", "node-1", "spare", "--tags", tags]).unwrap();
        assert_eq!(changed[0]["spec"].get("tags").unwrap_or(&json!([])), &expected);
    }

    never_formatted(&cluster, &path("full"));

    // A volume on it moves to the node's other disk without losing writes.
    let says = |verb: &str| {
        let printed = cluster.json(&["disk", verb, "node-1", "disk-1"]).unwrap();
        condition(&printed[0], "Schedulable")["reason"].clone()
    };
    assert_eq!(says("disable"), "Disabled");
    cluster.cli(&["volume", "create", "moved", "--size", "64MiB", "--replicas", "2"]).unwrap();
    wait_replicas(&cluster, "spare", 1);
    let target = cluster.attach("moved", "node-2", 60).unwrap();
    let logs = tempfile::tempdir().unwrap();
    let log = logs.path().join("writes.wlog");
    let mut load =
        target.verify(&log, &["--phase", "write", "--rw", "randwrite", "--bs", "16k", "--time", "10m"]).unwrap();
    let held = refused(&cluster, &["disk", "remove", "node-1", "spare"]);
    assert!(held.contains("disk node-1/spare still has 1 replica;"), "{held}");
    let evict = ["disk", "evict", "node-1", "spare", "--timeout", "3"];
    wait(|| refused(&cluster, &evict), |why| why.contains("no eligible disk for a replica"));
    assert_eq!(says("enable"), "Schedulable");
    cluster.cli(&["disk", "evict", "node-1", "spare"]).unwrap();
    assert_eq!(replicas(&show(&cluster, "node-1", "disk-1")), 1);
    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!((done.code, &done.report["write"]["errors"]), (Some(0), &Value::from(0)), "{done:#?}");
    target.check(&log, &[]).unwrap();
    cluster.wait_healthy("moved", 2).unwrap();
    cluster.cli(&["volume", "detach", "moved", "--yes"]).unwrap();
    assert!(cluster.equal_images(2).unwrap(), "the copies differ");
    assert!(disk_image::lvols(Path::new(&spare)).unwrap().is_empty(), "data is left on the disk");

    // The volume moves back while it is detached.
    cluster.cli(&["disk", "enable", "node-1", "spare"]).unwrap();
    cluster.cli(&["disk", "evict", "node-1", "disk-1"]).unwrap();
    assert_eq!(replicas(&show(&cluster, "node-1", "spare")), 1);
    cluster.wait("moved", "detached again", |found| found["status"]["state"] == "detached").unwrap();
    cluster.cli(&["volume", "rm", "moved", "--erase", "--yes"]).unwrap();
    wait_replicas(&cluster, "spare", 0);

    // Removing the disk leaves its content intact.
    cluster.cli(&["disk", "remove", "node-1", "spare"]).unwrap();
    assert!(refused(&cluster, &["disk", "show", "node-1", "spare"]).contains("has no disk"));
    let again = refused(&cluster, &["disk", "create", "node-1", "spare", "--file", &spare]);
    assert!(again.contains("NotEmpty") && again.contains(&uuid), "{again}");
    cluster.cli(&["disk", "import", "node-1", "spare", "--file", &spare]).unwrap();
    assert_eq!(show(&cluster, "node-1", "spare")["status"]["diskUUID"], uuid.as_str());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_failed_create_leaves_nothing_behind() {
    let cluster = LocalCluster::up(1).unwrap();
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let names = || cluster.json(&["disk", "ls"]).unwrap().as_array().unwrap().len();
    let fails = |line: String, words: &str| {
        let why = refused(&cluster, &Vec::from_iter(line.split(' ')));
        assert!(why.contains(words), "{line}: {why}");
        wait(names, |count| *count == 1);
    };
    let create = "disk create node-1 ssd";
    let new = path("new");
    let full = file(path("full").as_ref(), 64, &[(0, b"precious")]);
    fails(format!("{create} --block /dev/no-such-drive"), "DeviceMissing");
    fails(format!("{create} --block {full}"), "WrongKind");
    fails(format!("{create} --file {full} --force --confirm 0"), "nothing was destroyed");
    fails(format!("disk import node-1 ssd --file {new}"), "DeviceMissing");

    // The file is too small to be formatted.
    fails(format!("{create} --file {new} --size 64KiB --timeout 2"), "was not added");
    assert!(!Path::new(&new).exists());

    // The command is interrupted at its prompt.
    let mut asking = cluster.command(&["disk", "create", "node-1", "ssd", "--file", &full, "--force"]).unwrap();
    let mut asking = asking.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(asking.stderr.take().unwrap());
    errors.read_until(b'.', &mut Vec::new()).unwrap();
    let _input = asking.stdin.take();
    LocalCluster::signal(&[Pid::from_raw(asking.id().try_into().unwrap())], Signal::SIGINT).unwrap();
    assert_eq!(asking.wait().unwrap().code(), Some(1));
    wait(names, |count| *count == 1);
    assert!(fs::read(&full).unwrap().starts_with(b"precious"));

    // The agent does not respond in time, and must not create the disk when it continues.
    let agent = cluster.processes_of_role("node-1", "agent");
    LocalCluster::signal(&agent, Signal::SIGSTOP).unwrap();
    let late = format!("{create} --file {} --size 64MiB --timeout 1", path("late"));
    assert!(refused(&cluster, &Vec::from_iter(late.split(' '))).contains("was not added"));
    LocalCluster::signal(&agent, Signal::SIGCONT).unwrap();
    wait(names, |count| *count == 1);
    cluster.cli(&["disk", "create", "node-1", "ssd", "--file", &new, "--size", "64MiB"]).unwrap();
    assert!(!Path::new(&path("late")).exists());

    // A disk that existed before the command stays as it was.
    cluster.cli(&["disk", "release", "node-1", "ssd"]).unwrap();
    let before = show(&cluster, "node-1", "ssd")["spec"].take();
    refused(&cluster, &["disk", "create", "node-1", "ssd", "--file", &new, "--tag", "other", "--timeout", "1"]);
    assert_eq!(show(&cluster, "node-1", "ssd")["spec"], before);
}

/// A file with any content is rejected. Erasing it requires the fingerprint of exactly that content.
fn never_formatted(cluster: &LocalCluster, path: &Path) {
    let full = file(path, 128, &[((128 << 20) - 8, b"precious")]);
    let create = ["disk", "create", "node-2", "full", "--file", &full];
    let why = refused(cluster, &create);
    assert!(why.contains("the device holds data of an unknown kind") && why.contains("(NotEmpty)"), "{why}");
    let first = fingerprint(&why);
    let force = [&create[..], &["--force"]].concat();
    let wrong = refused(cluster, &[&force[..], &["--confirm", "0123456789ab"]].concat());
    assert!(wrong.contains("nothing was destroyed"), "{wrong}");
    let mut typed = cluster.command(&force).unwrap();
    typed.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut typed = typed.spawn().unwrap();
    typed.stdin.take().unwrap().write_all(b"yes\n").unwrap();
    assert!(!typed.wait_with_output().unwrap().status.success());
    let mut tail = [0; 8];
    File::open(path).unwrap().read_exact_at(&mut tail, (128 << 20) - 8).unwrap();
    assert_eq!(&tail, b"precious");
    // After the content changes, the earlier fingerprint is no longer accepted.
    let table = file(path, 128, &[(510, b"\x55\xaa")]);
    let changed = refused(cluster, &[&force[..], &["--confirm", &first]].concat());
    assert!(changed.contains("nothing was destroyed"), "{changed}");
    let seen = fingerprint(&refused(cluster, &create));
    assert_ne!(seen, first);
    cluster.cli(&[&force[..], &["--confirm", &seen]].concat()).unwrap();
    assert!(disk_image::store(Path::new(&table)).is_ok());
    cluster.cli(&["disk", "remove", "node-2", "full"]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_26_mishaps_with_a_disk_file_are_noticed() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    cluster.cli(&["volume", "create", "kept", "--size", "64MiB", "--replicas", "1"]).unwrap();
    assert_eq!(fill(&mut connect(&cluster, "kept"), 0..3, 7), None);
    cluster.cli(&["volume", "detach", "kept", "--yes"]).unwrap();
    let disk = cluster.disk_file("node-1");
    let kept = cluster.dir().join("kept");
    let kill = |pids: &[_]| LocalCluster::signal(pids, Signal::SIGKILL).unwrap();
    let set_len = |bytes| File::options().write(true).open(&disk).unwrap().set_len(bytes).unwrap();

    // Enlarged beyond the limit of its metadata, and to a partial block. 3 MiB of data and one cluster of metadata are used.
    set_len(33 << 30 | 1);
    let grown = until_status(&cluster, "node-1", "disk-1", |status| {
        status["storageMaximum"].as_u64().is_some_and(|size| size > 11 << 30)
            && status["storageUsed"] == (3 << 20) + (128 << 10)
    });
    assert_eq!(condition(&grown, "ExpansionBlocked")["status"], "True");

    // The path is lost. The agent, and then the data plane, restart while only the other one has the file open.
    fs::rename(&disk, &kept).unwrap();
    until(&cluster, "node-1", "disk-1", "DeviceUnlinked");
    kill(&cluster.processes_of_role("node-1", "agent"));
    file(&disk, 256, &[]);
    while !cluster.processes_of_role("node-1", "agent").is_empty() {
        std::thread::sleep(Duration::from_millis(10));
    }
    cluster.start_node("node-1").unwrap();
    until(&cluster, "node-1", "disk-1", "DeviceReplaced");
    kill(&[cluster.engine("node-1").unwrap()]);
    assert!(connect(&cluster, "kept").read(2 * MIB, MIB).unwrap() == mebibyte(7));
    cluster.cli(&["volume", "detach", "kept", "--yes"]).unwrap();
    assert!(fs::read(&disk).unwrap().iter().all(|byte| *byte == 0), "the other file was written to");
    fs::rename(&kept, &disk).unwrap();
    until(&cluster, "node-1", "disk-1", "Ready");

    // Truncated. The lost part does not come back with the size.
    set_len(128 << 20);
    until(&cluster, "node-1", "disk-1", "DeviceOverwritten");
    set_len(33 << 30);
    kill(&[cluster.engine("node-1").unwrap()]);
    assert!(
        !cluster
            .command(&["volume", "attach", "kept", "--node", "node-1", "--timeout", "3"])
            .unwrap()
            .output()
            .unwrap()
            .status
            .success()
    );
    until(&cluster, "node-1", "disk-1", "DeviceOverwritten");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_42_an_attached_volume_recovers_when_its_only_disk_returns() {
    let cluster = LocalCluster::up(1).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let run = |program: &str, arguments: &[&str]| {
        let output = std::process::Command::new(program).args(arguments).output().unwrap();
        output.status.success().then_some(output.stdout)
    };
    cli("volume create data --size 8MiB --replicas 1 --frontend nbd");
    cli("volume attach data --node node-1");
    let listed = cli("volume ls");
    let uri = listed.split_whitespace().find(|word| word.starts_with("nbd+unix:")).unwrap();
    let disk = cluster.disk_file("node-1").display().to_string();
    let saved = format!("{disk}.saved");
    let source = cluster.dir().join("source").display().to_string();
    fs::write(&source, mebibyte(7)).unwrap();
    run("nbdcopy", &["--flush", &source, uri]).unwrap();

    // Nothing changes the volume after this copy, so the image is not a rollback.
    run("cp", &["--sparse=always", &disk, &saved]).unwrap();
    File::create(&disk).unwrap();
    assert!(run("nbdcopy", &[uri, "-"]).is_none());
    cluster.wait("data", "faulted", |found| found["status"]["robustness"] == "faulted").unwrap();

    run("cp", &["--sparse=always", &saved, &disk]).unwrap();
    cluster.wait_healthy("data", 1).unwrap();
    let is_intact = || run("nbdcopy", &[uri, "-"]).is_some_and(|data| data.starts_with(&mebibyte(7)));
    wait(is_intact, |is_intact| *is_intact);
}

/// Writes a disk with one thick lvol that has no label. Returns the UUIDs of the lvstore and of the lvol.
fn write_unmanaged_disk(path: &Path, block_size: u32) -> (Value, Value) {
    const DISK_BYTES: u64 = 1 << 30;
    File::create(path).unwrap().set_len(DISK_BYTES).unwrap();
    let mut engine = Engine::start(&["-s", "256"]).unwrap();
    let call = |method: &str, params: Value| engine.rpc(method, params).unwrap();
    call("bdev_uring_create", json!({"name": "disk", "filename": path, "block_size": block_size}));
    let format = LvstoreFormat::for_new_disk(DISK_BYTES);
    let store = call("bdev_lvol_create_lvstore", json!(format.create_params("disk", "store")));
    let lvol = call("bdev_lvol_create", json!({"lvs_name": "store", "lvol_name": "other", "size_in_mib": 16}));
    assert!(engine.terminate().unwrap());
    (store, lvol)
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn unmanaged_lvols_of_an_imported_disk_are_counted_and_left_alone() {
    let cluster = LocalCluster::up(1).unwrap();
    for (disk, block_size) in [("pages", 4096), ("sectors", 512)] {
        let path = cluster.dir().join(disk);
        let (store, lvol) = write_unmanaged_disk(&path, block_size);
        let before = disk_image::lvols(&path).unwrap();
        cluster.cli(&["disk", "import", "node-1", disk, "--file", path.to_str().unwrap()]).unwrap();
        let found = show(&cluster, "node-1", disk);
        let status = &found["status"];
        assert_eq!((&status["diskUUID"], &status["lvstore"]), (&store, &json!("store")));
        assert_eq!(status["unmanagedCount"], 1, "{found:#}");
        assert_eq!(status["unmanaged"]["other"]["uuid"], lvol, "{found:#}");
        assert!(status["storageUnmanaged"].as_i64().unwrap() > 0, "{found:#}");
        assert_eq!(condition(&found, "Schedulable")["reason"], "Schedulable", "{found:#}");
        cluster.cli(&["disk", "remove", "node-1", disk]).unwrap();
        let after = disk_image::lvols(&path).unwrap();
        assert!(before == after, "{disk}: the unmanaged lvol was changed");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_remote_namespace_with_a_damaged_lvstore_is_corrupted() {
    const NQN: &str = "nqn.2026-11.io.example:damaged";
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("damaged.img");
    let mut contents = b"SPDKBLOB".to_vec();
    contents.resize(16 << 20, 0);
    std::fs::write(&path, contents).unwrap();
    let far = Engine::start(&["-s", "256"]).unwrap();
    far.rpc("bdev_aio_create", json!({"name": "F", "filename": path, "block_size": 4096})).unwrap();
    far.rpc("bdev_wait_for_examine", json!(null)).unwrap();
    let address = far.export("F", NQN, e2e::spdk::free_port().unwrap()).unwrap();
    let cluster = LocalCluster::up(1).unwrap();
    let place = format!("{address}/{NQN}");
    let message = refused(&cluster, &["disk", "import", "node-1", "far", "--nvme", &place]);
    assert!(message.contains("Corrupted") && message.contains("blob repair"), "{message}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_remote_namespace_is_a_disk() {
    const NQN: &str = "nqn.2026-11.io.example:far";
    let far = Engine::start(&["-s", "256"]).unwrap();
    far.rpc("bdev_malloc_create", json!({"name": "M0", "num_blocks": 65536, "block_size": 4096})).unwrap();
    let address = far.export("M0", NQN, e2e::spdk::free_port().unwrap()).unwrap();
    let cluster = LocalCluster::up(1).unwrap();
    let place = format!("{address}/{NQN}");
    let create = ["disk", "create", "node-1", "far", "--nvme", &place];
    // The node cannot verify that the remote namespace is empty.
    let why = refused(&cluster, &create);
    assert!(why.contains("ContentUnknown"), "{why}");
    let seen = fingerprint(&why);
    cluster.cli(&[&create[..], &["--force", "--confirm", &seen]].concat()).unwrap();
    let made = until(&cluster, "node-1", "far", "Ready");
    assert!(made["status"]["device"].as_str().unwrap().replace('-', "").starts_with(&seen), "{made:#}");
    assert!(made["status"]["device"].as_str().unwrap().len() == 36, "{made:#}");
    cluster.cli(&["disk", "disable", "node-1", "disk-1"]).unwrap();
    cluster.cli(&["volume", "create", "there", "--size", "64MiB", "--replicas", "1"]).unwrap();
    wait_replicas(&cluster, "far", 1);
    let target = cluster.attach("there", "node-1", 60).unwrap();
    let logs = tempfile::tempdir().unwrap();
    let log = logs.path().join("writes.wlog");
    let write = ["--phase", "write", "--rw", "randwrite", "--bs", "16k", "--size", "32M"];
    assert_eq!(target.verify(&log, &write).unwrap().finish().unwrap().code, Some(0));
    // The node's data plane reconnects to it. The remote cache may have lost writes, so previously attached hosts are
    // rejected (rule 1).
    let before = cluster.epoch("there").unwrap();
    LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
    cluster.wait("there", "open again", |found| found["status"]["config"]["epoch"].as_u64() > Some(before)).unwrap();
    let said = cluster.dir().join("log").join("node-1-agent.log");
    let end = Instant::now() + Duration::from_secs(60);
    while !std::fs::read_to_string(&said).unwrap().contains("denied until they have detached") {
        assert!(Instant::now() < end, "its hosts were not refused");
        std::thread::sleep(Duration::from_millis(50));
    }
    // After a detach, hosts no longer cache data that the replicas lack.
    cluster.cli(&["volume", "detach", "there", "--yes"]).unwrap();
    let target = cluster.attach("there", "node-1", 60).unwrap();
    let check = ["--phase", "check", "--written-only", "--bs", "16k"];
    assert_eq!(target.verify(&log, &check).unwrap().finish().unwrap().code, Some(0));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_node_object_does_what_the_verbs_do() {
    let cluster = LocalCluster::up(1).unwrap();
    let kubectl = Kubectl::new(&cluster.dir().join("kubeconfig")).unwrap();
    let path = cluster.dir().join("more");
    let patch = |spec: String| format!(r#"{{"spec":{{"disks":{{"more":{spec}}}}}}}"#);
    let args = |text: &str| -> Vec<String> {
        ["patch", "node.addax.io", "node-1", "--type=merge", "-p", text].map(str::to_owned).to_vec()
    };
    let run = |text: String| {
        let args = args(&text);
        kubectl.run(&args.iter().map(String::as_str).collect::<Vec<_>>(), "").unwrap()
    };
    let deny = |text: String| {
        let args = args(&text);
        kubectl.refused(&args.iter().map(String::as_str).collect::<Vec<_>>(), "").unwrap()
    };
    run(patch(format!(r#"{{"path":"{}","size":536870912,"create":true}}"#, path.display())));
    until(&cluster, "node-1", "more", "Ready");
    cluster.cli(&["disk", "disable", "node-1", "disk-1"]).unwrap();
    cluster.cli(&["volume", "create", "here", "--size", "64MiB", "--replicas", "1"]).unwrap();
    wait_replicas(&cluster, "more", 1);
    for (spec, said) in [
        ("null", "evict it first"),
        (r#"{"evictionRequested":true}"#, "evictionRequested needs allowScheduling: false"),
    ] {
        let refused = deny(patch(spec.to_owned()));
        assert!(refused.contains(said), "{spec}: {refused}");
    }
    cluster.cli(&["disk", "enable", "node-1", "disk-1"]).unwrap();
    run(patch(r#"{"allowScheduling":false,"evictionRequested":true}"#.to_owned()));
    let end = Instant::now() + Duration::from_secs(60);
    while replicas(&show(&cluster, "node-1", "more")) > 0 {
        assert!(Instant::now() < end, "never empty");
        std::thread::sleep(Duration::from_millis(100));
    }
    run(patch("null".to_owned()));
}

/// The first full replica of three leaves without an error. The next one may not, so writes fail until there is space.
#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_27_full_disks_eject_a_minority_and_then_fail_writes() {
    let cluster = LocalCluster::up_with(3, &["--disk-size", "64MiB"]).unwrap();
    cluster.cli(&["setting", "set", "storage-over-provisioning-percentage", "1000"]).unwrap();
    cluster.cli(&["setting", "set", "storage-minimal-available-percentage", "0"]).unwrap();
    // The full replica would otherwise join and leave again while the test counts replicas.
    cluster.cli(&["setting", "set", "concurrent-replica-rebuild-per-node-limit", "0"]).unwrap();
    cluster.create("big", 56).unwrap();
    cluster.cli(&["volume", "create", "neighbour", "--size", "32MiB", "--replicas", "1"]).unwrap();
    assert_eq!(fill(&mut connect(&cluster, "neighbour"), 0..32, 1), None);
    cluster.cli(&["volume", "detach", "neighbour", "--yes"]).unwrap();
    let mut host = connect(&cluster, "big");
    let in_sync = || cluster.volume("big").unwrap()["status"]["config"]["inSync"].as_array().unwrap().len();
    assert_eq!(fill(&mut host, 0..20, 1), None);
    cluster.cli(&["snapshot", "create", "big", "--name", "s"]).unwrap();
    assert_eq!((fill(&mut host, 4..36, 2), in_sync()), (None, 2));
    let mirrors = cluster.rpc("node-1", "addax_mirror_get", json!({})).unwrap();
    assert_eq!(mirrors[0]["departures"][0]["cause"], "out_of_space", "{mirrors:#}");

    let end = fill(&mut host, 36..56, 2).unwrap();
    // The snapshot holds these blocks, so the resync after the failed write must not rewrite them either.
    assert_eq!((fill(&mut host, 0..1, 3), in_sync()), (Some(0), 2));
    assert!(host.read(0, MIB).unwrap() == mebibyte(1) && host.read((end - 1) * MIB, MIB).unwrap() == mebibyte(2));
    assert_eq!(fill(&mut host, 4..5, 3), None, "allocated clusters can still be written");

    cluster.cli(&["snapshot", "delete", "s", "--yes"]).unwrap();
    host.deallocate(8 * MIB, 8 * MIB).unwrap();
    assert_eq!((fill(&mut host, end..end + 8, 4), in_sync()), (None, 2));
}
