//! SPDK's Python client exercises all lvol RPCs, with both valid and invalid calls. If upstream `spdk_tgt` is
//! available, the same script runs against it and must get the same responses.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use e2e::engine::{Engine, rpc_at};
use e2e::{python, spdk};
use serde_json::{Value, json};

const SCRIPT: &str = include_str!("lvol_rpc.py");

fn disks(directory: &Path) {
    for (name, mib) in [("disk", 256u64), ("target", 64)] {
        File::create(directory.join(name)).unwrap().set_len(mib << 20).unwrap();
    }
}

/// Runs a part of the script and returns the responses that it printed.
fn run(part: &str, socket: &Path, directory: &Path) -> Value {
    let printed = python::run(SCRIPT, &[part, socket.to_str().unwrap(), directory.to_str().unwrap()]).unwrap();
    serde_json::from_str(&printed).unwrap_or_else(|e| panic!("{e}: {printed}"))
}

/// The engine's responses on new disks, and after it has reopened them.
fn engine_responses() -> [Value; 2] {
    let mut engine = Engine::start(&["-m", "0x3"]).unwrap();
    disks(engine.directory());
    let calls = run("calls", &engine.socket(), engine.directory());
    assert!(engine.terminate().unwrap(), "{}", engine.log());
    engine.restart().unwrap();
    let reopened = run("reopened", &engine.socket(), engine.directory());
    // A kill is a crash: the next start recovers.
    engine.restart().unwrap();
    assert_eq!(run("reopened", &engine.socket(), engine.directory()), reopened);
    [calls, reopened]
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_lvol_family_responds_the_same_after_a_restart_and_a_crash() {
    engine_responses();
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn the_lvol_family_answers_as_spdk_does() {
    let tree = spdk::tree();
    let ours = engine_responses();
    let directory = tempfile::tempdir().unwrap();
    disks(directory.path());
    let mut target = Target::start(&tree, directory.path());
    let calls = run("calls", &target.socket, directory.path());
    target.stop();
    target = Target::start(&tree, directory.path());
    let theirs = [calls, run("reopened", &target.socket, directory.path())];
    for (ours, theirs) in ours.iter().zip(&theirs) {
        compare(ours, theirs);
    }
    target.stop();
}

fn compare(ours: &Value, theirs: &Value) {
    let ours = ours.as_array().unwrap();
    let theirs = theirs.as_array().unwrap();
    for (index, (ours, theirs)) in ours.iter().zip(theirs).enumerate() {
        assert_eq!(ours, theirs, "answer {index}: ours on the left, SPDK's on the right");
    }
    assert_eq!(ours.len(), theirs.len());
}

/// A bare `spdk_tgt`.
struct Target {
    process: Child,
    socket: std::path::PathBuf,
}

impl Target {
    fn start(tree: &Path, directory: &Path) -> Self {
        let socket = directory.join("spdk.sock");
        let config = directory.join("spdk.json");
        // iSCSI is unused, but its default pools exceed the configured memory.
        let iscsi = json!({"subsystem": "iscsi", "config": [{"method": "iscsi_set_options", "params": {
            "max_sessions": 2, "max_connections_per_session": 2, "pdu_pool_size": 64,
            "immediate_data_pool_size": 32, "data_out_pool_size": 32 }}]});
        fs::write(&config, json!({ "subsystems": [iscsi] }).to_string()).unwrap();
        let log = File::create(directory.join("spdk.log")).unwrap();
        let mut process = Command::new(tree.join("build/bin/spdk_tgt"))
            .args(["--no-huge", "--disable-cpumask-locks", "-m", "0x1", "-s", "512", "-r"])
            .arg(&socket)
            .arg("-c")
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while rpc_at(&socket, "framework_wait_init", Value::Null).is_err() {
            let log = || fs::read_to_string(directory.join("spdk.log")).unwrap();
            assert!(process.try_wait().unwrap().is_none() && Instant::now() < deadline, "{}", log());
            std::thread::sleep(Duration::from_millis(50));
        }
        Self { process, socket }
    }

    /// Stops it gracefully, so that its lvstores are clean.
    fn stop(&mut self) {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.process.id()).unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        // Fails only for a process that has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
