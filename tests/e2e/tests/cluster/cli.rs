//! The command line as users and scripts use it: cluster startup and shutdown, tables, JSON, YAML and completions.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use e2e::cluster::LocalCluster;
use e2e::objects::wait;
use e2e::programs::program;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// The same objects, from YAML.
fn yaml(cluster: &LocalCluster, args: &[&str]) -> Value {
    let text = cluster.cli(&[args, &["-o", "yaml"]].concat()).unwrap();
    serde_saphyr::from_str(&text).unwrap_or_else(|e| panic!("{args:?}: {e}\n{text}"))
}

/// A table cell, by row name and column header.
fn cell(table: &str, row: &str, column: &str) -> String {
    let mut lines = table.lines();
    let at = lines.next().unwrap().find(column).unwrap_or_else(|| panic!("no {column} in\n{table}"));
    let line =
        lines.find(|l| l.split_whitespace().next() == Some(row)).unwrap_or_else(|| panic!("no {row} in\n{table}"));
    line.get(at..).unwrap_or_default().split("  ").next().unwrap_or_default().trim().to_owned()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn verbs_print_tables_json_and_yaml() {
    let cluster = LocalCluster::up(2).unwrap();
    cluster.cli(&["volume", "create", "one", "--size", "64MiB", "--replicas", "2", "--min-in-sync", "2"]).unwrap();
    cluster.cli(&["volume", "create", "two", "--size", "1GiB", "--replicas", "1"]).unwrap();

    let nodes = cluster.cli(&["node", "ls"]).unwrap();
    for node in ["node-1", "node-2"] {
        assert_eq!(cell(&nodes, node, "READY"), "True");
        assert_eq!(cell(&nodes, node, "SCHEDULABLE"), "True");
    }
    // The node's controller lists a replica after the volume's controller has placed it.
    let node = wait(|| cluster.cli(&["node", "show", "node-2"]).unwrap(), |node| node.contains("one-r-"));
    assert_eq!(cell(&node, "node-2", "AGENT").split(':').next(), Some("127.0.0.2"));
    let disks = node.split_once("\n\n").unwrap().1;
    assert_eq!(cell(disks, "disk-1", "SCHEDULABLE"), "true");
    assert!(cell(disks, "disk-1", "REPLICAS").contains("one-r-"), "{node}");

    let volumes = cluster.cli(&["volume", "ls"]).unwrap();
    assert_eq!(cell(&volumes, "one", "SIZE"), "64 MiB");
    assert_eq!(cell(&volumes, "two", "SIZE"), "1 GiB");
    assert_eq!((cell(&volumes, "one", "STATE"), cell(&volumes, "one", "IN SYNC")), ("detached".into(), "2/2".into()));
    let shown = cluster.cli(&["volume", "show", "one"]).unwrap();
    for words in [
        "record: epoch 0",
        "closed cleanly",
        "nqn.2026-11.io.addax:replica:one-r-",
        "Scheduled: True",
        "sector size: 4096 bytes",
    ] {
        assert!(shown.contains(words), "{words:?} is missing in\n{shown}");
    }

    let home = tempfile::tempdir().unwrap();
    let as_kubectl_user = |arguments: &[&str]| {
        let mut command = Command::new(program("addax").unwrap());
        command
            .args(arguments)
            .env_clear()
            .env("HOME", home.path())
            .env("KUBECONFIG", cluster.dir().join("kubeconfig"));
        command
    };
    let listed = as_kubectl_user(&["volume", "list"]).output().unwrap();
    assert_eq!(cell(&String::from_utf8_lossy(&listed.stdout), "two", "SIZE"), "1 GiB", "{listed:?}");
    assert!(!as_kubectl_user(&["volume", "ls", "--dir", "missing"]).output().unwrap().status.success());
    for arguments in [&["volume", "show", "one"][..], &["node", "ls", "-o", "json"], &["completions", "bash"]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = as_kubectl_user(arguments).stdout(writer).output().unwrap();
        assert_eq!((output.status.code(), &*String::from_utf8_lossy(&output.stderr)), (Some(141), ""), "{arguments:?}");
    }

    for args in [&["volume", "ls"][..], &["volume", "show", "one"], &["node", "show", "node-1"]] {
        let json = cluster.json(args).unwrap();
        let yaml = yaml(&cluster, args);
        let names = |list: &Value| -> Vec<String> {
            list.as_array().unwrap().iter().map(|o| o["metadata"]["name"].as_str().unwrap().to_owned()).collect()
        };
        assert_eq!(names(&json), names(&yaml), "{args:?}");
        assert_eq!(json[0]["spec"], yaml[0]["spec"], "{args:?}");
    }
    let attached = yaml(&cluster, &["volume", "attach", "two", "--node", "node-1"]);
    assert_eq!(attached[0]["nqn"], "nqn.2026-11.io.addax:volume:two");
    // Attaching again is not an error.
    let told = cluster.cli(&["volume", "attach", "two", "--node", "node-1", "--host-nqn", "nqn.2026-11.io.example:me"]);
    let told = told.unwrap();
    assert!(
        told.contains("nvme connect -t tcp -a 127.0.0.1 -s ") && told.contains(" -q nqn.2026-11.io.example:me"),
        "{told}"
    );
    cluster.cli(&["volume", "detach", "two"]).unwrap();
    cluster.cli(&["volume", "detach", "two"]).unwrap();
    cluster.cli(&["volume", "resize", "two", "1GiB"]).unwrap();
    // Without a terminal, the confirmation prompt fails.
    let refused = cluster.cli(&["volume", "rm", "two"]).unwrap_err().to_string();
    assert!(refused.contains("to the trash?") && refused.contains("two: not removed"), "{refused}");
    cluster.cli(&["volume", "rm", "two", "--yes"]).unwrap();
    assert_eq!(cluster.json(&["volume", "ls"]).unwrap().as_array().unwrap().len(), 1);
    assert_eq!(cell(&cluster.cli(&["trash", "ls"]).unwrap(), "two", "SIZE"), "1 GiB");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_cluster_comes_again_as_it_was() {
    let cluster = LocalCluster::up(1).unwrap();
    cluster.cli(&["volume", "create", "kept", "--size", "64MiB", "--replicas", "1"]).unwrap();
    let running = |cluster: &LocalCluster| cluster.processes().into_iter().collect::<BTreeSet<_>>();
    let before = running(&cluster);
    assert_eq!(before.len(), 4, "API server, manager, agent, data plane");

    // Running processes are left alone, and the node count need not be repeated.
    cluster.cli(&["-q", "up"]).unwrap();
    assert_eq!(running(&cluster), before);

    // Missing processes are started.
    let is_manager = |pid: &nix::unistd::Pid| e2e::cluster::program_name(*pid).contains(" manager ");
    let manager = before.iter().copied().find(is_manager).unwrap();
    LocalCluster::signal(&[manager], Signal::SIGKILL).unwrap();
    wait(|| running(&cluster), |all| !all.contains(&manager));
    cluster.cli(&["-q", "up"]).unwrap();
    let after = running(&cluster);
    assert_eq!((after.len(), after.difference(&before).count()), (4, 1), "{before:?} {after:?}");

    cluster.cli(&["down"]).unwrap();
    assert_eq!(running(&cluster), BTreeSet::new());
    let gone = cluster.command(&["volume", "ls"]).unwrap().output().unwrap();
    let message = String::from_utf8_lossy(&gone.stderr).into_owned();
    assert!(!gone.status.success() && message.contains("is not up; start it with `addax up --dir "), "{message}");
    cluster.cli(&["down"]).unwrap();

    cluster.cli(&["-q", "up"]).unwrap();
    let kept = cluster.volume("kept").unwrap();
    assert_eq!(kept["status"]["state"], "detached");
    cluster.cli(&["volume", "attach", "kept", "--node", "node-1"]).unwrap();
    let refused = format!("{:#}", cluster.cli(&["down", "--delete"]).unwrap_err());
    assert!(
        refused.contains("kept ") && refused.contains("node-1/") && refused.contains("neither stopped"),
        "{refused}"
    );
    assert_eq!(cluster.volume("kept").unwrap()["status"]["state"], "attached");
    cluster.cli(&["down", "--delete", "--yes"]).unwrap();
    assert_eq!(running(&cluster), BTreeSet::new());
    assert!(!cluster.dir().exists());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn completions_are_scripts_of_their_shells() {
    for shell in ["bash", "zsh", "fish"] {
        let output = Command::new(program("addax").unwrap()).args(["completions", shell]).output().unwrap();
        assert!(output.status.success(), "{shell}");
        let script = String::from_utf8(output.stdout).unwrap();
        assert!(script.contains("ADDAX_COMPLETE="), "{shell}: {script}");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &script).unwrap();
        // Skip shells that are not installed.
        if let Ok(judged) = Command::new(shell).arg("-n").arg(file.path()).stdin(Stdio::null()).output() {
            assert!(judged.status.success(), "{shell}: {}", String::from_utf8_lossy(&judged.stderr));
        }
    }
    let none = Command::new(program("addax").unwrap()).args(["completions", "dos"]).output().unwrap();
    assert!(String::from_utf8_lossy(&none.stderr).contains("possible values: bash"));
}

/// Returns what bash offers for the last word of a command line. The completion must print no error.
fn complete(cluster: &LocalCluster, line: &str) -> Vec<String> {
    let script = r#"
        PATH=${0%/*}:$PATH
        source <(addax completions bash)
        COMP_WORDS=(addax "$@") COMP_CWORD=$#
        [[ $(complete -p addax) =~ -F\ ([^ ]+) ]] && "${BASH_REMATCH[1]}" addax "${!#}"
        printf '%s\n' "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    bash.args(["-c", script]).arg(program("addax").unwrap()).arg("--dir").arg(cluster.dir()).args(line.split(' '));
    let output = bash.output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap().split_whitespace().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn completion_offers_commands_and_is_silent_without_a_cluster() {
    let unstarted = LocalCluster::plan(1, &[]).unwrap();
    for (line, word) in [
        ("snap", "snapshot"),
        ("compl", "completions"),
        ("volume att", "attach"),
        ("volume attach data --host-n", "--host-nqn"),
        ("volume create data --min-in", "--min-in-sync"),
        ("setting get default-replica-c", "default-replica-count"),
    ] {
        assert_eq!(complete(&unstarted, line), [word]);
    }
    assert!(complete(&unstarted, "volume show d").is_empty());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn names_of_snapshots_and_backups_are_scoped_to_their_volume_and_are_completed() {
    let cluster = LocalCluster::up(1).unwrap();
    let store = tempfile::tempdir().unwrap();
    let run = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).map_err(|error| error.to_string());
    let cli = |line: &str| run(line).unwrap();
    let json = |line: &str| cluster.json(&line.split(' ').collect::<Vec<_>>()).unwrap();
    cli(&format!("backup-target create default vfs://{}", store.path().display()));
    for (volume, size) in [("one", "8MiB"), ("two", "16MiB")] {
        cli(&format!("volume create {volume} --size {size} --replicas 1"));
        assert_eq!(cell(&cli(&format!("snapshot create {volume} --name before")), "before", "VOLUME"), volume);
        let backup = cli(&format!("backup create {volume} --name daily --snapshot before"));
        assert_eq!(cell(&backup, "daily", "STATE"), "completed");
        for line in [format!("snapshot create {volume} --name before"), format!("backup create {volume} --name daily")]
        {
            assert!(run(&line).unwrap_err().contains("already exists"), "{line}");
        }
    }
    assert_eq!(json("snapshot list one")[0]["metadata"]["name"], "before");
    assert_eq!(json("backup show one/daily")[0]["metadata"]["name"], "daily");
    let stored = json(&format!("backup ls --target vfs://{} --volume two", store.path().display()));
    assert_eq!(stored[0]["name"], "daily");
    cli("snapshot create two --name later");
    assert_eq!(cell(&cli("snapshot list two"), "later", "PARENT"), "before");
    assert!(cli("snapshot tree two").contains("└─ before  "));

    for (line, candidates) in [
        ("snapshot delete before --yes", "one/before, two/before"),
        ("volume create copy --from-snapshot before", "one/before, two/before"),
        ("backup rm daily --yes", "one/daily, two/daily"),
        ("volume restore two --from-backup daily --yes", "one/daily, two/daily"),
        ("snapshot revert two one/before --yes", "belongs to volume one"),
        // Without a terminal, the confirmation prompt fails.
        ("snapshot delete two/before", "two/before: not deleted"),
    ] {
        let error = run(line).unwrap_err();
        assert!(error.contains(candidates), "{line}: {error}");
    }
    for (line, words) in [
        ("volume show t", &["two"][..]),
        ("volume attach one --node n", &["node-1"]),
        ("snapshot revert two b", &["before"]),
        ("volume export one --snapshot b", &["before"]),
        ("snapshot delete t", &["two/before"]),
        ("snapshot delete two/", &["two/before", "two/later"]),
        ("backup rm o", &["one/daily"]),
        ("backup create one --target d", &["default"]),
    ] {
        assert_eq!(complete(&cluster, line), words, "{line}");
    }
    let nodes = json("node ls");
    let disk = nodes[0]["spec"]["disks"].as_object().unwrap().keys().next().unwrap();
    assert!(complete(&cluster, "disk show node-1 ").contains(disk));

    assert_eq!(cell(&cli("snapshot revert two before --yes"), "two", "SNAPSHOT"), "before");
    cli("volume create copy --from-backup two/daily --replicas 1");
    assert_eq!(cluster.volume("copy").unwrap()["spec"]["size"], 16 << 20);
    cli("backup rm one/daily --yes");
    assert_eq!(cell(&cli("backup show daily"), "daily", "VOLUME"), "two");
    cli("snapshot delete one/before --yes");
    // The plain object name is free again, but the volume still has a snapshot of that name.
    assert!(run("snapshot create two --name before").unwrap_err().contains("already exists"));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_claim_names_its_volume_and_its_backups_also_after_the_volume_is_gone() {
    let cluster = LocalCluster::up(1).unwrap();
    let api = crate::image_copies::connect(&cluster);
    let store = tempfile::tempdir().unwrap();
    let url = format!("vfs://{}", store.path().display());
    let run = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).map_err(|error| error.to_string());
    let cli = |line: &str| run(line).unwrap();
    cli(&format!("backup-target create default {url}"));
    let mut watch = cluster.command(&["volume", "ls", "--watch"]).unwrap().stdout(Stdio::piped()).spawn().unwrap();
    let mut watched = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(watched.next().unwrap().starts_with("NAME"));
    // The names of the volumes have only one letter.
    for (volume, claim) in [("a", "shop/data"), ("b", "other/data")] {
        cli(&format!("volume create {volume} --size 8MiB --replicas 1"));
        let last = json!({"name": claim, "spec": {"volumeMode": "Block"}});
        let status = json!({"kubernetes": {"persistentVolumeClaim": claim}, "lastClaim": last});
        api.send("PATCH", &format!("volumes/{volume}/status"), json!({"status": status})).unwrap();
        assert_eq!(cell(&cli(&format!("snapshot create {claim} --name before")), "before", "CLAIM"), claim);
        assert_eq!(cell(&cli(&format!("backup create {claim} --name first")), "first", "CLAIM"), claim);
    }
    assert!(watched.any(|line| line.contains("other/data")));
    drop(watched);
    watch.wait().unwrap();

    cli("volume attach shop/data --node node-1");
    cli("volume attach other/data --node node-1");
    let offline = format!("backup ls --target {url}");
    for list in ["volume ls", "snapshot list", "backup ls", &offline, "events", "top -n 1 --interval 1"] {
        let listed = wait(|| cli(&format!("{list} --namespace shop")), |listed| listed.contains("shop/data"));
        assert!(!listed.contains("other/data"), "{list}: {listed}");
    }
    assert!(run("volume show shop/none").unwrap_err().contains("no volume is bound"));
    cli("snapshot delete other/data/before --yes");
    cli("backup create shop/data --name second");
    cli("volume detach shop/data");
    cli("volume rm shop/data --erase --yes");

    // The objects of a target are imported again, as in a rebuilt cluster.
    cli("backup-target rm default");
    cli(&format!("backup-target create rebuilt {url}"));
    cli("volume create copy --from-backup shop/data/latest --replicas 1 --no-wait");
    assert_eq!(cluster.volume("copy").unwrap()["spec"]["fromBackup"]["backup"], "second");
    assert!(cli("backup show shop/data/second").contains(r#"{"volumeMode":"Block"}"#));
    assert_eq!(cell(&cli("backup verify --claim shop/data"), "a", "BAD"), "0");
    let image = store.path().join("image");
    cli(&format!("backup export --target {url} --volume shop/data --backup first --to {}", image.display()));
    assert!(run("backup restore shop/data/latest").unwrap_err().contains("only Kubernetes"));
}
