//! An upstream SPDK target process, used as a reference: a test that passes here but fails on `addax-engine` has found
//! a difference in the engine.
//!
//! `$SPDK_DIR` names a built SPDK tree. The target is configured entirely by one file, so it can be killed and
//! restarted with the same setup. Its data is in a file and survives the restart. Dropping a target kills it.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::engine::rpc_at;

/// Timeout for the target to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Memory in MiB. It is enough for the pools in [`configuration`]; the default pools need a gigabyte.
const MEMORY_MIB: u32 = 512;

const DISK_UUID: &str = "0f1c6e0e-63b2-4c0c-8f8b-3a7a2d7c9e55";

/// The built SPDK tree that `SPDK_DIR` names.
///
/// # Panics
/// When `SPDK_DIR` is not set.
pub fn tree() -> PathBuf {
    std::env::var_os("SPDK_DIR").expect("this test needs SPDK_DIR to name a built SPDK tree").into()
}

/// A port of 127.0.0.1 that is free now.
///
/// # Errors
/// When the machine has none.
pub fn free_port() -> Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    Ok(listener.local_addr()?.port())
}

/// A target without any device, driven by its RPC socket; killed when dropped.
#[derive(Debug)]
pub struct BareTarget {
    directory: TempDir,
    process: Child,
}

impl BareTarget {
    /// Starts a target and waits until it responds.
    ///
    /// # Errors
    /// The tree is not built, or the target does not respond in time. The error includes the target's log.
    pub fn start(tree: &Path) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let config = json!({"subsystems": [small_iscsi()]});
        fs::write(directory.path().join("config.json"), config.to_string())?;
        let process = spawn(tree, directory.path())?;
        let mut target = Self { directory, process };
        let deadline = Instant::now() + START_TIMEOUT;
        while rpc_at(&target.socket(), "framework_wait_init", Value::Null).is_err() {
            if target.process.try_wait()?.is_some() || Instant::now() > deadline {
                bail!("the SPDK target does not answer:\n{}", target.log());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(target)
    }

    /// Its RPC socket.
    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("rpc.sock")
    }

    /// Its output.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Stops the target gracefully with SIGTERM.
    ///
    /// # Errors
    /// It does not exit.
    pub fn terminate(mut self) -> Result<()> {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.process.id())?);
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM)?;
        let deadline = Instant::now() + START_TIMEOUT;
        while self.process.try_wait()?.is_none() {
            if Instant::now() > deadline {
                bail!("the SPDK target does not end by SIGTERM:\n{}", self.log());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

impl Drop for BareTarget {
    fn drop(&mut self) {
        // Fails only for a process that has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a target whose configuration, log and socket are in one directory.
fn spawn(tree: &Path, directory: &Path) -> Result<Child> {
    let log = File::create(directory.join("log"))?;
    let program = tree.join("build/bin/spdk_tgt");
    Command::new(&program)
        .args(["--no-huge", "--disable-cpumask-locks", "-m", "0x1", "-s", &MEMORY_MIB.to_string()])
        .arg("-r")
        .arg(directory.join("rpc.sock"))
        .arg("-c")
        .arg(directory.join("config.json"))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("cannot start {}", program.display()))
}

/// Shrinks the iSCSI pools. iSCSI is unused, but its default pools exceed the configured memory.
fn small_iscsi() -> Value {
    json!({"subsystem": "iscsi", "config": [{"method": "iscsi_set_options", "params": {
        "max_sessions": 2, "max_connections_per_session": 2, "pdu_pool_size": 64,
        "immediate_data_pool_size": 32, "data_out_pool_size": 32,
    }}]})
}

/// A target with one subsystem of one namespace, listening on a port of 127.0.0.1.
#[derive(Debug)]
pub struct SpdkTarget {
    tree: PathBuf,
    directory: TempDir,
    port: u16,
    process: Option<Child>,
}

impl SpdkTarget {
    /// Starts a target that serves `size_mib` MiB of zeros as `nqn`.
    ///
    /// # Errors
    /// When the tree is not built, or the target does not listen in time; with the target's log.
    pub fn start(tree: &Path, nqn: &str, size_mib: u64) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let disk = directory.path().join("disk");
        File::create(&disk)?.set_len(size_mib << 20)?;
        let port = free_port()?;
        fs::write(directory.path().join("config.json"), configuration(nqn, &disk, port).to_string())?;
        let mut target = Self { tree: tree.to_owned(), directory, port, process: None };
        target.restart()?;
        Ok(target)
    }

    /// The port of 127.0.0.1 it listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Kills the target with SIGKILL to simulate a crash.
    ///
    /// # Errors
    /// Waiting for the process fails.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    /// Kills the target if it is running, restarts it and waits until it listens.
    ///
    /// # Errors
    /// As [`SpdkTarget::start`].
    pub fn restart(&mut self) -> Result<()> {
        self.kill()?;
        let process = spawn(&self.tree, self.directory.path())?;
        self.process = Some(process);
        self.wait_until_listening()
    }

    fn wait_until_listening(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_err() {
            let ended = match &mut self.process {
                Some(process) => process.try_wait()?,
                None => None,
            };
            if ended.is_some() || Instant::now() >= deadline {
                let log = fs::read_to_string(self.directory.path().join("log"))?;
                bail!("the SPDK target does not listen ({ended:?}):\n{log}");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for SpdkTarget {
    fn drop(&mut self) {
        // Fails only for a process that has ended already.
        let _ = self.kill();
    }
}

fn configuration(nqn: &str, disk: &Path, port: u16) -> Value {
    let call = |method: &str, params: Value| json!({"method": method, "params": params});
    let namespace = json!({"nqn": nqn, "namespace": {"bdev_name": "disk", "nsid": 1}});
    let listener = json!({"nqn": nqn, "listen_address": {
        "trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": port.to_string(),
    }});
    json!({"subsystems": [
        small_iscsi(),
        {"subsystem": "bdev", "config": [call("bdev_aio_create", json!({
            "name": "disk", "filename": disk, "block_size": 4096,
            // Without this, SPDK advertises deallocation but fails it.
            "fallocate": true,
            // The namespace's NGUID and UUID come from here. By default they are random at each start, and a
            // reconnecting host drops a namespace whose identity has changed.
            "uuid": DISK_UUID,
        }))]},
        {"subsystem": "nvmf", "config": [
            call("nvmf_create_transport", json!({"trtype": "TCP"})),
            call("nvmf_create_subsystem", json!({
                "nqn": nqn, "allow_any_host": true, "serial_number": "ADDAX-TEST",
            })),
            call("nvmf_subsystem_add_ns", namespace),
            call("nvmf_subsystem_add_listener", listener),
        ]},
    ]})
}
