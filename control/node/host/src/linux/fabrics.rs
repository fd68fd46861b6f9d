//! The kernel's NVMe-oF host, used without nvme-cli. A write to `/dev/nvme-fabrics` creates a controller, and sysfs
//! manages it. Where the kernel lacks a feature, [`choose`] selects a relay or the userspace initiator.
//!
//! *Invariants.* Only controllers with this plugin's host NQN are listed, so other controllers are never modified.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use addax_api::access::{Initiator, Transport};
use engine_rpc::initiator::{Identity, Route};
use nvme_auth::psk::Psk;
use uuid::Uuid;
use zeroize::Zeroizing;

use super::kernel::{self, NoAuthentication};
use super::{attribute, entries, relay, userspace};
use crate::host::{Connection, FileChange, HostKeys, Key, TransportId};

const DEVICE: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
/// Connection options. The kernel reconnects and blocks I/O indefinitely, and the plugin deletes connections that are
/// obsolete. Each queue runs its own authentication before keep-alives start, so the queue count is low and the
/// keep-alive timeout is one minute.
const CONNECT_OPTIONS: &str = "ctrl_loss_tmo=-1,reconnect_delay=1,keep_alive_tmo=60";
const QUEUES: u32 = 8;
/// A relay has two threads for each queue.
const RELAYED_QUEUES: u32 = 4;
/// Maximum time to wait for the start of a reset or a deletion.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Deadline of the check that precedes a connection. The kernel itself would wait for minutes for a lost node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const OWN_KEY: &str = "dhchap_secret";
const CONTROLLER_KEY: &str = "dhchap_ctrl_secret";

#[derive(Debug)]
pub struct Fabrics {
    host: String,
    /// The file that stores the host ID. Locked while the ID is chosen.
    id_file: Mutex<PathBuf>,
}

/// Whether the kernel has a connection option.
pub(super) fn has_option(name: &str) -> bool {
    // Reading the device before writing to it returns the supported options.
    let mut known = [0; 4096];
    let length = File::open(DEVICE).and_then(|mut file| file.read(&mut known)).unwrap_or(0);
    String::from_utf8_lossy(&known[..length]).split([',', '=']).any(|word| word.trim() == name)
}

/// Checks that the loaded driver can connect, with authentication if `keys` is set.
fn check(keys: bool) -> io::Result<()> {
    fs::metadata(DEVICE).map_err(super::about(Path::new(DEVICE)))?;
    if keys && !kernel::local().authentication().unwrap_or_else(|| has_option(OWN_KEY)) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, NoAuthentication));
    }
    Ok(())
}

/// Loads kernel modules, and returns the fastest initiator for a connection with or without `keys` and `tls`.
///
/// # Errors
/// None can connect. The kind is [`io::ErrorKind::Unsupported`], and the error is [`NoAuthentication`] if the kernel
/// could connect without keys.
pub fn choose(transport: Transport, keys: bool, tls: bool) -> io::Result<Initiator> {
    let unsupported = |why: String| io::Error::new(io::ErrorKind::Unsupported, why);
    let lacks_keys = |error: &io::Error| error.get_ref().is_some_and(|cause| cause.is::<NoAuthentication>());
    let kernel = kernel::local();
    let can_relay = || kernel.network_allows_relay() && kernel.suits_relay() && userspace::is_installed();
    let lack = match load_driver(transport).and_then(|()| check(keys)) {
        Ok(()) if !tls || has_option("tls") => return Ok(Initiator::Kernel),
        Ok(()) => unsupported("the kernel was built without CONFIG_NVME_TCP_TLS".to_owned()),
        Err(error) if transport == Transport::Tcp && lacks_keys(&error) && !tls && can_relay() => {
            return Ok(Initiator::Relay);
        }
        Err(error) if transport == Transport::Tcp => error,
        Err(error) => return Err(error),
    };
    match userspace::check() {
        Ok(()) => Ok(Initiator::Userspace),
        Err(_) if lacks_keys(&lack) && userspace::is_installed() => Err(lack),
        Err(error) => Err(unsupported(format!("{lack}, or provide the userspace initiator with {error}"))),
    }
}

fn named(keys: &HostKeys) -> impl Iterator<Item = (&'static str, &Key)> {
    [(CONTROLLER_KEY, &keys.controller), (OWN_KEY, &keys.own)]
        .into_iter()
        .filter_map(|(name, key)| Some((name, key.as_ref()?)))
}

/// Writes a sysfs attribute of a controller. Succeeds if the controller no longer exists.
pub fn write_attribute(controller: &str, file: &str, text: &str) -> io::Result<()> {
    let path = Path::new(CONTROLLERS).join(controller).join(file);
    match fs::write(&path, text) {
        Err(error) if path.exists() => Err(super::about(&path)(error)),
        _ => Ok(()),
    }
}

/// Loads the kernel's driver for a transport.
///
/// # Errors
/// The kernel has no such driver. The kind is [`io::ErrorKind::Unsupported`].
pub fn load_driver(transport: Transport) -> io::Result<()> {
    let module = format!("nvme_{}", transport.as_str());
    let is_present = Path::new("/sys/module").join(&module).exists()
        || Command::new("modprobe").arg(&module).output().is_ok_and(|output| output.status.success());
    let why = format!(
        "the kernel module {module} cannot be loaded; install the modules of this kernel, and run `modprobe {module}`"
    );
    is_present.then_some(()).ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, why))
}

/// Writes 1 to an attribute on another thread, and waits briefly while the controller's state `is_unchanged`.
fn trigger(controller: &str, file: &'static str, is_unchanged: fn(&str) -> bool) -> io::Result<()> {
    let name = controller.to_owned();
    std::thread::Builder::new().spawn(move || write_attribute(&name, file, "1"))?;
    let state = Path::new(CONTROLLERS).join(controller).join("state");
    let began = Instant::now();
    while attribute(&state).is_some_and(|state| is_unchanged(&state)) && began.elapsed() < TRIGGER_TIMEOUT {
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Returns the address to which a controller connects.
fn target_of(controller: &str) -> Option<(String, u16)> {
    let address = attribute(Path::new(CONTROLLERS).join(controller).join("address"))?;
    let part = |key: &str| address.split(',').find_map(|part| part.strip_prefix(key));
    Some((part("traddr=")?.to_owned(), part("trsvcid=")?.parse().ok()?))
}

/// Returns the address of the relay to which a controller connects, if it uses one.
fn relay_of(controller: &str) -> Option<SocketAddr> {
    let (ip, port) = target_of(controller)?;
    Some(SocketAddr::new(ip.parse().ok()?, port)).filter(|address| Route::is_relay(*address))
}

pub fn rekey(controller: &str, keys: &HostKeys) -> io::Result<()> {
    if let Some(relay) = relay_of(controller) {
        return relay::set_route(relay, &Route { keys: userspace::to_keys(keys), ..Route::load(relay)? });
    }
    named(keys).try_for_each(|(name, key)| write_attribute(controller, name, key.text()))
}

/// Returns the host NQN with which this machine has connected a volume.
pub fn connected_host(volume: &str) -> Option<String> {
    let subsystem = addax_api::nqn::volume_nqn(volume);
    let mut controllers = entries(CONTROLLERS, "nvme").ok()?.into_iter().map(|name| Path::new(CONTROLLERS).join(name));
    match controllers.find(|controller| attribute(controller.join("subsysnqn")).as_ref() == Some(&subsystem)) {
        Some(found) => attribute(found.join("hostnqn")),
        None => Some(userspace::find(&subsystem).ok()??.identity.host),
    }
}

impl Fabrics {
    pub fn new(host: String, state: &Path) -> Self {
        Self { host, id_file: Mutex::new(state.join("hostid")) }
    }

    /// The host ID. It is random, so that no other host can guess it, and stored, because the target recognizes a reconnecting host by it.
    fn host_id(&self) -> io::Result<Uuid> {
        let file = self.id_file.lock().unwrap_or_else(PoisonError::into_inner);
        let read = |path: &Path| attribute(path)?.parse::<Uuid>().ok();
        // The kernel rejects a second ID for one host NQN, so the ID of an existing controller takes precedence.
        let in_use =
            self.connections()?.iter().find_map(|found| read(&Path::new(CONTROLLERS).join(&found.name).join("hostid")));
        let stored = read(&file);
        let id = in_use.or(stored).unwrap_or_else(Uuid::new_v4);
        // A failed system disk must not prevent a failover.
        if stored != Some(id)
            && let Err(error) = FileChange::Write(&file, &id.to_string()).apply()
            && in_use.is_none()
        {
            return Err(error);
        }
        Ok(id)
    }

    /// Returns the initiator of a subsystem's next connection. All paths of a device have the same one.
    pub fn initiator(&self, nqn: &str, transport: Transport, keys: bool, tls: bool) -> io::Result<Initiator> {
        if let Some(existing) = self.connections()?.iter().find(|one| one.to.nqn == nqn) {
            return Ok(existing.initiator);
        }
        userspace::find(nqn)?.map_or_else(|| choose(transport, keys, tls), |_| Ok(Initiator::Userspace))
    }

    /// Returns the kernel's controllers, followed by the paths of the userspace initiator. If a controller waits for a relay
    /// whose process has ended, this also starts that process again.
    pub fn all_connections(&self) -> io::Result<Vec<Connection>> {
        let controllers = self.connections()?;
        if controllers.iter().any(|one| one.initiator == Initiator::Relay && !one.serves) {
            relay::revive();
        }
        Ok([controllers, userspace::connections(&self.host)?].concat())
    }

    /// Adds the TLS key for a subsystem to the kernel's keyring. Its identity has version 0, which does not depend on the
    /// key, so it replaces the key from before a rotation.
    pub fn install_psk(&self, subsystem: &str, psk: &Key) -> io::Result<()> {
        let unsupported = |why: &str| io::Error::new(io::ErrorKind::Unsupported, format!("TLS is required, but {why}"));
        // The userspace initiator receives the key with each path.
        if self.initiator(subsystem, Transport::Tcp, true, true)? == Initiator::Userspace {
            return Ok(());
        }
        if !has_option("tls") {
            return Err(unsupported("the kernel does not support it; use Linux 6.7 or later with CONFIG_NVME_TCP_TLS"));
        }
        let psk = Psk::parse(psk.text().as_bytes()).map_err(io::Error::other)?;
        let key = psk.offer(&self.host, subsystem).ok_or_else(|| unsupported("the NQN of this host is too long"))?;
        // nvme-cli would take the key as an argument, which every user can read.
        let mut keyctl = Command::new("keyctl");
        keyctl.args(["padd", "psk", &key.identity, "%:.nvme"]);
        let child = keyctl.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut child = child
            .map_err(|error| unsupported(&format!("keyctl cannot be run: {error}; install the package keyutils")))?;
        let written = child.stdin.take().map(|mut input| input.write_all(&key.bytes)).transpose();
        let output = child.wait_with_output()?;
        if !output.status.success() {
            let why = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!("cannot add the TLS key to the keyring .nvme: {}", why.trim())));
        }
        written.map(drop)
    }

    /// Creates a controller. With a pre-shared key, the kernel looks that key up in its keyring at every connection.
    pub fn connect(&self, to: &TransportId, keys: &HostKeys) -> io::Result<()> {
        let initiator = self.initiator(&to.nqn, to.transport, keys.own.is_some(), keys.psk.is_some())?;
        let identity = Identity { nqn: to.nqn.clone(), host: self.host.clone(), host_id: self.host_id()? };
        let address = SocketAddr::new(to.traddr.parse().map_err(io::Error::other)?, to.trsvcid);
        if initiator == Initiator::Userspace {
            return userspace::connect(identity, address, keys);
        }
        check(keys.own.is_some() && initiator == Initiator::Kernel)?;
        if to.transport == Transport::Tcp {
            TcpStream::connect_timeout(&address, PROBE_TIMEOUT).map_err(|error| {
                io::Error::new(io::ErrorKind::ConnectionRefused, format!("cannot reach {address}: {error}"))
            })?;
        }
        if initiator == Initiator::Kernel {
            return self.create_controller(to, keys, QUEUES);
        }
        if keys.psk.is_some() || to.transport != Transport::Tcp {
            let why = "the volume's relay supports neither TLS nor RDMA; disconnect the volume, and connect it again";
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        let route = Route { identity, address, keys: userspace::to_keys(keys) };
        // The controller of a relay follows a move or new keys by reconnecting to the same address.
        if let Some(relay) =
            self.connections()?.iter().find(|one| one.to.nqn == to.nqn).and_then(|one| relay_of(&one.name))
        {
            return relay::set_route(relay, &route);
        }
        let relay = relay::create(&route)?;
        let local = TransportId { traddr: relay.ip().to_string(), trsvcid: relay.port(), ..to.clone() };
        self.create_controller(&local, &HostKeys::default(), RELAYED_QUEUES).map_err(|error| {
            let log = userspace::log();
            io::Error::new(error.kind(), format!("{error}; that address is the relay to {address}, whose log is {log}"))
        })
    }

    fn create_controller(&self, to: &TransportId, keys: &HostKeys, queues: u32) -> io::Result<()> {
        let TransportId { transport, traddr, trsvcid, nqn } = to;
        let tls = keys.psk.is_some();
        let transport = transport.as_str();
        let host = &self.host;
        let id = self.host_id()?;
        let mut options = Zeroizing::new(String::with_capacity(4096));
        options.push_str(&format!(
            "transport={transport},traddr={traddr},trsvcid={trsvcid},nqn={nqn},hostnqn={host},hostid={id},{CONNECT_OPTIONS}"
        ));
        options.push_str(&format!(",nr_io_queues={queues}"));
        options.extend(tls.then_some(",tls"));
        let is_renewal = self.connections()?.iter().any(|one| one.to == *to && !one.has_keys(keys));
        options.extend(is_renewal.then_some(",duplicate_connect"));
        named(keys).for_each(|(name, key)| options.extend([",", name, "=", key.text()]));
        match File::options().write(true).open(DEVICE).and_then(|mut file| file.write_all(options.as_bytes())) {
            Err(error) if tls && error.raw_os_error() == Some(nix::libc::ESRCH) => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "TLS is required, but tlshd is not running; install the package ktls-utils, and start the service tlshd",
            )),
            Err(error) if error.raw_os_error() != Some(nix::libc::EALREADY) => Err(io::Error::new(
                io::ErrorKind::ConnectionRefused,
                format!("cannot connect to {traddr}:{trsvcid} over {transport}: {error}"),
            )),
            _ => self.hide_keys(),
        }
    }

    /// Starts to delete a controller whose I/O another one has taken over.
    pub fn retire(&self, controller: &str) -> io::Result<()> {
        let serving: Vec<_> = self.connections()?.into_iter().filter(|one| one.serves).collect();
        let own = serving.iter().find(|one| one.name == controller);
        if own.is_some_and(|own| serving.iter().any(|other| other.to != own.to && other.to.nqn == own.to.nqn)) {
            // A deletion waits until outstanding commands time out. A reset moves them to the other path at once, but
            // then blocks on its own commands. It fails when the deletion interrupts it.
            trigger(controller, "reset_controller", |state| state == "live")?;
        }
        trigger(controller, "delete_controller", |state| !state.starts_with("delet"))
    }

    /// Makes the keys of this host's controllers private. Linux shows them in sysfs to all users and containers.
    pub fn hide_keys(&self) -> io::Result<()> {
        for connection in self.connections()? {
            // A relay requires the host ID, which all controllers of this host share.
            for file in [OWN_KEY, CONTROLLER_KEY, "hostid"] {
                let path = Path::new(CONTROLLERS).join(&connection.name).join(file);
                match fs::set_permissions(&path, fs::Permissions::from_mode(0o600)) {
                    Err(error) if path.exists() => return Err(super::about(&path)(error)),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn connections(&self) -> io::Result<Vec<Connection>> {
        let of = |name: String| {
            let directory = Path::new(CONTROLLERS).join(&name);
            let read = |file: &str| attribute(directory.join(file));
            read("hostnqn").filter(|host| *host == self.host)?;
            let relay = relay_of(&name);
            let route = relay.and_then(|relay| Route::load(relay).ok());
            let engine = route.as_ref().map(|route| (route.address.ip().to_string(), route.address.port()));
            let (traddr, trsvcid) = engine.or_else(|| target_of(&name))?;
            let state = read("state").filter(|state| !state.starts_with("delet"))?;
            let key = |file: &str| {
                read(file).map(Zeroizing::new).filter(|text| text.as_str() != "none").map(|text| Key::new(&text))
            };
            Some(Connection {
                to: TransportId {
                    transport: if read("transport")? == "rdma" { Transport::Rdma } else { Transport::Tcp },
                    traddr,
                    trsvcid,
                    nqn: read("subsysnqn")?,
                },
                serves: state == "live" && !entries(&directory, "nvme").ok()?.is_empty(),
                keys: match route {
                    Some(route) => userspace::from_keys(route.keys),
                    None => HostKeys { own: key(OWN_KEY), controller: key(CONTROLLER_KEY), psk: None },
                },
                initiator: if relay.is_some() { Initiator::Relay } else { Initiator::Kernel },
                is_encrypted: read("tls_key").is_some_and(|key| !key.is_empty()),
                name,
            })
        };
        Ok(entries(CONTROLLERS, "nvme")?.into_iter().filter_map(of).collect())
    }
}
