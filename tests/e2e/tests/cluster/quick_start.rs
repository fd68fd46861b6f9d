//! The documented trial without root is secure by default, and the keys that it generates follow their host and volume.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use e2e::cluster::LocalCluster;
use e2e::objects::wait;
use e2e::programs::program;
use nvme_test_host::{Host, Names};
use serde_json::json;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const NQN: &str = "nqn.2026-11.io.addax:volume:data";
const ME: &str = "nqn.2026-11.io.addax:host:me";
const OTHER: &str = "nqn.2026-11.io.addax:host:other";

/// Runs a script with umask 0, as the owner of the cluster.
fn shell(cluster: &LocalCluster, script: &str) -> Output {
    let programs = program("addax").unwrap();
    let path = format!("{}:{}", programs.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("sh");
    command.args(["-ec", &format!("umask 0; {script}")]).env("PATH", path).env("ADDAX_DIR", cluster.dir());
    command.output().unwrap()
}

/// Runs a script that must succeed and print no key, and returns its standard output and standard error.
fn run(cluster: &LocalCluster, script: &str) -> String {
    let Output { status, stdout, stderr } = shell(cluster, script);
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    assert!(status.success() && !text.contains("DHHC-1"), "{script}: {status}\n{text}");
    text
}

/// `path` and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.flat_map(|entry| tree(&entry.path())).chain([path.to_owned()]).collect()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_quick_start_is_private_and_requires_keys() {
    let cluster = LocalCluster::plan(3, &[]).unwrap();
    // The page uses the default port, and the cluster takes the next free one.
    let port = r#"$(sed -n 's/.*"dataPort": \([0-9]*\).*/\1/p' "$ADDAX_DIR/cluster.json")"#;
    let page = tempfile::NamedTempFile::new().unwrap();
    let text = fs::read_to_string(format!("{ROOT}/docs/tasks/connect-an-nvme-host.md")).unwrap();
    fs::write(&page, text.replace(":4420 ", &format!(":{port} "))).unwrap();
    let printed = run(
        &cluster,
        &format!("{ROOT}/tests/support/scripts/follow.sh {} 'Try a volume without root'", page.path().display()),
    );
    assert!(printed.contains(&format!("host {ME} authenticates")) && !printed.contains("warning"), "{printed}");

    let port = cluster.volume("data").unwrap()["status"]["endpoint"]["trsvcid"].take();
    let address = format!("127.0.0.1:{port}");
    let connects_without_keys = || Host::connect(address.parse().unwrap(), Names::new(NQN, ME), 0).is_ok();
    assert!(!connects_without_keys());
    let perf = |host: &str| format!("addax-perf run --target {address} --nqn {NQN} --host-nqn {host} --size 4k -q");
    let denied = shell(&cluster, &format!("{} --dir /nonexistent", perf(ME)));
    assert!(String::from_utf8_lossy(&denied.stderr).contains("--dhchap-secret-file"), "{denied:?}");

    // This frontend adds a socket.
    let create = "addax volume create nbd --size 16MiB --replicas 1 --frontend nbd";
    run(&cluster, &format!("{create}; addax volume attach nbd --node node-1"));
    let mode = |path: &PathBuf| fs::metadata(path).map_or(0, |found| found.mode() & 0o777);
    let exposed = tree(&cluster.dir()).into_iter().filter(|path| mode(path) & 0o077 != 0);
    let exposed: Vec<String> = exposed.map(|path| format!("{:o} {}", mode(&path), path.display())).collect();
    assert!(exposed.is_empty(), "other users have access to {exposed:#?}");

    let printed = run(&cluster, "addax down --delete --yes");
    assert!(!cluster.dir().exists(), "{printed}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn each_host_keeps_its_own_keys_until_the_volume_is_removed() {
    let cluster = LocalCluster::up(2).unwrap();
    let run = |script: &str| run(&cluster, script);
    let dir = cluster.dir().join("keys/data");
    let keys = || -> BTreeMap<PathBuf, String> {
        tree(&dir).into_iter().filter_map(|file| Some((file.clone(), fs::read_to_string(file).ok()?))).collect()
    };
    let perf = |printed: &str, host: &str| {
        let command = printed.lines().find(|line| line.contains("addax-perf run") && line.contains(host));
        format!("{} --size 4k --no-pin -q", command.unwrap())
    };
    let works = |script: &str| shell(&cluster, script).status.success();
    let create = "addax volume create data --size 16MiB --replicas 2";
    let attach = format!("addax volume attach data --node node-1 --host-nqn {ME}");
    let attach_both = format!("{attach} --host-nqn {OTHER}");
    run(create);
    let printed = run(&attach_both);
    let first = keys();
    assert_eq!(first.len(), 4);
    run(&perf(&printed, OTHER));
    let impersonation = perf(&printed, OTHER).replace(&format!("--host-nqn {OTHER}"), &format!("--host-nqn {ME}"));
    assert!(!works(&impersonation));

    assert!(!run(&format!("{attach_both} -o json")).contains("warning"));
    let moved = run("addax volume move data --node node-2");
    run(&format!("{}; {}", perf(&moved, ME), perf(&moved, OTHER)));
    run(&format!("addax volume detach data; {attach_both}"));
    assert_eq!(keys(), first);

    let warned = run(&format!("{attach} --no-auth"));
    assert!(warned.contains(&format!("{OTHER} is no longer allowed")), "{warned}");
    assert!(run("addax volume show data").contains("without authentication") && keys().is_empty());
    wait(|| works(&perf(&warned, ME)), |works| *works);
    run(&attach_both);
    assert_eq!(keys(), first);
    wait(|| works(&perf(&warned, ME).replace(" -q", " -q --no-auth")), |works| !works);

    let secret = cluster.json(&["volume", "move", "data", "--node", "node-1"]).unwrap()[0]["hosts"][0]["secret"].take();
    run(&format!("addax host-secret rotate {secret}"));
    assert_eq!(keys().iter().filter(|(file, key)| first[*file] != **key).count(), 2);
    wait(|| works(&perf(&printed, ME)), |works| *works);

    run("addax volume detach data; addax volume rm data --yes");
    assert!(!cluster.dir().join("keys").exists());
    wait(|| cluster.json(&["host-secret", "ls"]).unwrap(), |secrets| *secrets == json!([]));
}
