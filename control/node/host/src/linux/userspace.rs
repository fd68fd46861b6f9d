//! The client of the userspace initiator, which replaces the kernel's NVMe host where that cannot connect (ADR 103).
//!
//! Its paths appear as connections with multipath, and its volumes as loop devices.
//!
//! *Invariant.* A pod that mounts the initiator's directory never starts the initiator, which would end with that pod.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use addax_api::access::{Initiator, Transport};
use addax_api::nqn::volume_nqn;
use engine_rpc::initiator::{self, DIRECTORY, FILE_PREFIX, Identity, Keys, Request, Response, Volume, call};
use nix::sys::stat::{major, minor};

use super::{attribute, entries, mounts, named};
use crate::host::{Connection, Device, HostKeys, Key, TransportId};

/// The device files that the initiator needs, and their kernel modules.
pub(super) const NEEDS: [(&str, &str); 2] = [("/dev/fuse", "fuse"), ("/dev/loop-control", "loop")];
const LOOP_MAJOR: u64 = 7;
const PROGRAM: &str = "addax-engine";
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The options of the initiator's transient service. It stops after the file systems with `_netdev` are unmounted.
const SERVICE: [&str; 11] = [
    "--quiet",
    "--collect",
    "--unit=addax-initiator",
    "--property=Type=exec",
    "--property=Restart=on-abnormal",
    "--property=StartLimitIntervalSec=0",
    "--property=After=network-online.target",
    "--property=Before=remote-fs-pre.target",
    "--property=Wants=remote-fs-pre.target",
    // Tools that restart services after a library update would fail the I/O of its devices.
    "--property=RefuseManualStop=yes",
    // A shutdown disconnects no volume, and only this signal makes the initiator remove its devices.
    "--property=KillSignal=SIGUSR1",
];

fn program() -> PathBuf {
    let sibling = std::env::current_exe().map(|own| own.with_file_name(PROGRAM));
    sibling.ok().filter(|path| path.exists()).unwrap_or_else(|| PROGRAM.into())
}

/// Runs `addax-engine initiator` with an option that makes it exit, and returns its output.
fn run(option: &str) -> io::Result<String> {
    let output = Command::new(program()).args(["initiator", option]).output();
    let output = output.map_err(|error| io::Error::other(format!("the program {PROGRAM} next to addax: {error}")))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("the permissions and the version that it needs: {}", why.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Whether the program that runs the relays is installed.
pub(super) fn is_installed() -> bool {
    static FOUND: AtomicBool = AtomicBool::new(false);
    FOUND.fetch_or(FOUND.load(Ordering::Relaxed) || run("--help").is_ok(), Ordering::Relaxed);
    FOUND.load(Ordering::Relaxed)
}

/// Checks that the initiator can create devices, and loads the modules for that. An error names what is missing.
pub(super) fn check() -> io::Result<()> {
    static WORKS: AtomicBool = AtomicBool::new(false);
    if WORKS.load(Ordering::Relaxed) {
        return Ok(());
    }
    for (file, module) in NEEDS {
        let opened = File::open(file).or_else(|_| {
            let _ = Command::new("modprobe").arg(module).output();
            File::open(file)
        });
        if let Err(error) = opened {
            return Err(io::Error::new(error.kind(), format!("{file} of the kernel module {module}: {error}")));
        }
    }
    run("--probe").map(|_| WORKS.store(true, Ordering::Relaxed))
}

/// Whether a device survives the death of its server on this kernel. Only root can find that out.
pub fn survives_restart() -> Option<bool> {
    run("--probe").ok()?.parse().ok()
}

/// Whether the initiator runs in a pod of its own.
fn has_own_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
        && mounts::top(Path::new(DIRECTORY)).is_ok_and(|mount| mount.is_some())
}

fn has_systemd() -> bool {
    let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    Path::new("/run/systemd/system").exists() && network("1") == network("self")
}

/// Says where the initiator's log is.
pub(super) fn log() -> String {
    match initiator::socket().map(|socket| socket.with_extension("log")) {
        _ if has_own_pod() => "this node's pod of the DaemonSet addax-initiator".to_owned(),
        Ok(file) if file.exists() => file.display().to_string(),
        _ => "`journalctl -u addax-initiator`".to_owned(),
    }
}

/// Starts the initiator outside the caller's service, so that it outlives the caller.
fn start() -> io::Result<()> {
    let arguments = ["initiator", "--temporary"];
    if has_systemd() {
        let started = Command::new("systemd-run").args(SERVICE).arg(program()).args(arguments).output();
        let is_active = Command::new("systemctl").args(["is-active", "addax-initiator"]).output();
        // systemd reports a service that it is about to restart as activating.
        if started.is_ok_and(|output| output.status.success())
            || is_active.is_ok_and(|output| output.stdout.starts_with(b"activ"))
        {
            return Ok(());
        }
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
    let path = initiator::socket()?.with_extension("log");
    let log = File::options().create(true).append(true).open(&path)?;
    let mut command = Command::new(program());
    let child = command.args(arguments).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
    let mut child = child.map_err(|error| {
        let why = format!("cannot start the userspace initiator: {error}; install {PROGRAM} next to addax");
        io::Error::new(io::ErrorKind::Unsupported, why)
    })?;
    std::thread::Builder::new().spawn(move || child.wait())?;
    Ok(())
}

pub(super) fn to_keys(keys: &HostKeys) -> Keys {
    let text = |key: &Option<Key>| key.as_ref().map(|key| key.text().to_owned().into());
    Keys { host: text(&keys.own), controller: text(&keys.controller), psk: text(&keys.psk) }
}

pub(super) fn from_keys(keys: Keys) -> HostKeys {
    let [own, controller, psk] = [keys.host, keys.controller, keys.psk].map(|key| key.map(|key| Key::new(&key)));
    HostKeys { own, controller, psk }
}

/// Sends a request, and starts the initiator if necessary.
pub(super) fn start_and_call(request: &Request) -> io::Result<()> {
    if call(request)?.is_some() {
        return Ok(());
    }
    if !has_own_pod() {
        start()?;
        let began = Instant::now();
        while began.elapsed() < START_TIMEOUT {
            if call(request)?.is_some() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    let why = format!("the process `addax-engine initiator` does not run; see {}", log());
    Err(io::Error::new(io::ErrorKind::ConnectionRefused, why))
}

/// Adds a path.
pub(super) fn connect(identity: Identity, address: SocketAddr, keys: &HostKeys) -> io::Result<()> {
    start_and_call(&Request::Connect { identity, address, keys: to_keys(keys) })
}

/// Whether a connection belongs to the initiator. The kernel's controllers have names such as `nvme0`.
pub(super) fn owns(connection: &str) -> bool {
    !connection.starts_with("nvme")
}

pub(super) fn rekey(path: &str, keys: &HostKeys) -> io::Result<()> {
    call(&Request::Rekey { path: path.to_owned(), keys: to_keys(keys) }).map(drop)
}

pub(super) fn rescan(path: &str) -> io::Result<()> {
    call(&Request::Rescan { path: path.to_owned() }).map(drop)
}

pub(super) fn disconnect(path: &str) -> io::Result<()> {
    call(&Request::Disconnect { path: path.to_owned() }).map(drop)
}

/// Returns the SMART log of the engine behind a device. It is empty if the engine has none.
pub(super) fn health_log(device: &str) -> io::Result<Vec<u8>> {
    match call(&Request::HealthLog { device: device.to_owned() })? {
        Some(Response::HealthLog(log)) => Ok(log),
        _ => Err(io::Error::other("the userspace initiator has ended")),
    }
}

/// Returns the volumes, or `None` if the caller is not root.
fn volumes() -> io::Result<Option<Vec<Volume>>> {
    match call(&Request::List) {
        Ok(Some(Response::Volumes(volumes))) => Ok(Some(volumes)),
        Ok(_) => Ok(Some(Vec::new())),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the volume with this subsystem NQN.
pub(super) fn find(nqn: &str) -> io::Result<Option<Volume>> {
    Ok(volumes()?.into_iter().flatten().find(|volume| volume.identity.nqn == nqn))
}

/// Returns the paths of the host with this NQN.
pub(super) fn connections(host: &str) -> io::Result<Vec<Connection>> {
    let mut all = Vec::new();
    for volume in volumes()?.into_iter().flatten().filter(|volume| volume.identity.host == host) {
        for initiator::Path { name, address, keys } in volume.paths {
            let serves = volume.device.is_some() && volume.serving.as_ref() == Some(&name);
            let traddr = address.ip().to_string();
            let nqn = volume.identity.nqn.clone();
            all.push(Connection {
                name,
                to: TransportId { transport: Transport::Tcp, traddr, trsvcid: address.port(), nqn },
                serves,
                is_encrypted: serves && keys.psk.is_some(),
                keys: from_keys(keys),
                initiator: Initiator::Userspace,
            });
        }
    }
    Ok(all)
}

/// Returns the UUID and the name of the volume for which an initiator has created a disk, given its directory in sysfs.
fn backing(directory: &Path) -> Option<(String, String)> {
    let file = attribute(directory.join("loop/backing_file"))?;
    let mut parts = file.strip_prefix('/')?.strip_prefix(FILE_PREFIX)?.split([':', ' ']);
    Some((parts.next()?.to_owned(), parts.nth(1)?.to_owned()))
}

/// Whether an initiator has created the disk with this directory in sysfs.
pub(super) fn has_created(directory: &Path) -> bool {
    backing(directory).is_some()
}

/// Returns the device of a subsystem's namespace, and its UUID.
pub(super) fn namespace(nqn: &str) -> io::Result<Option<(Device, String)>> {
    let Some(volumes) = volumes()? else {
        // Other users only list mounts, for which the name of the backing file is enough.
        let of = |name: &String| {
            let (uuid, _) = backing(&Path::new("/sys/block").join(name)).filter(|(_, own)| volume_nqn(own) == nqn)?;
            named(name).map(|device| (device, uuid))
        };
        return Ok(entries("/sys/block", "loop")?.iter().find_map(of));
    };
    let device = volumes.into_iter().find(|volume| volume.identity.nqn == nqn).and_then(|volume| volume.device);
    Ok(device.and_then(|device| Some((named(&device.name)?, device.uuid.to_string()))))
}

/// Whether this is a device of the initiator that was removed. Unlike an NVMe device, it stays until its last user is gone.
pub(super) fn is_removed(number: u64) -> bool {
    let directory = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
    let is_listed = |volumes: Vec<Volume>| {
        let name = fs::read_link(&directory).unwrap_or_default();
        volumes.iter().flat_map(|volume| &volume.device).any(|device| name.ends_with(&device.name))
    };
    // Opening the file of a removed loop device creates an empty one.
    if major(number) == LOOP_MAJOR && !directory.join("loop").exists() {
        return true;
    }
    has_created(&directory) && volumes().ok().flatten().is_some_and(|volumes| !is_listed(volumes))
}
