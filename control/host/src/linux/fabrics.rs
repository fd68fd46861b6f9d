//! The kernel's NVMe-oF host, used without nvme-cli. A write to `/dev/nvme-fabrics` creates a controller, and sysfs
//! manages it.
//!
//! *Invariants.* Only controllers with this plugin's host NQN are listed, so other controllers are never modified.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use addax_api::access::Transport;
use uuid::Uuid;
use zeroize::Zeroizing;

use super::kernel::{self, NoAuthentication};
use super::{attribute, entries};
use crate::host::{Connection, FileChange, HostKeys, Key, TransportId};

const DEVICE: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
/// Connection options. The kernel reconnects and blocks I/O indefinitely, and the plugin deletes connections that are
/// obsolete. Each queue runs its own authentication before keep-alives start, so the queue count is low and the
/// keep-alive timeout is one minute.
const CONNECT_OPTIONS: &str = "ctrl_loss_tmo=-1,reconnect_delay=1,keep_alive_tmo=60,nr_io_queues=8";
/// Maximum time to wait for the start of a controller reset.
const RESET_TIMEOUT: Duration = Duration::from_secs(2);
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
///
/// # Errors
/// The driver's device is missing, or the error has the kind [`io::ErrorKind::Unsupported`] and contains [`NoAuthentication`].
pub fn check(keys: bool) -> io::Result<()> {
    fs::metadata(DEVICE).map_err(super::about(Path::new(DEVICE)))?;
    if keys && !kernel::local().authentication().unwrap_or_else(|| has_option(OWN_KEY)) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, NoAuthentication));
    }
    Ok(())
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

/// Whether a live controller uses TLS.
pub(super) fn is_encrypted(controller: &str) -> bool {
    attribute(Path::new(CONTROLLERS).join(controller).join("tls_key")).is_some_and(|key| !key.is_empty())
}

pub fn rekey(controller: &str, keys: &HostKeys) -> io::Result<()> {
    named(keys).try_for_each(|(name, key)| write_attribute(controller, name, key.text()))
}

impl Fabrics {
    pub fn new(host: String, state: &Path) -> Self {
        Self { host, id_file: Mutex::new(state.join("hostid")) }
    }

    /// The host ID. It is random, so that no other host can guess it, and stored, because reservations refer to it.
    fn host_id(&self) -> io::Result<Uuid> {
        let file = self.id_file.lock().unwrap_or_else(PoisonError::into_inner);
        let read = |path: &Path| attribute(path)?.parse::<Uuid>().ok();
        // The kernel rejects a second ID for one host NQN, so the ID of an existing controller takes precedence.
        let in_use =
            self.connections()?.iter().find_map(|found| read(&Path::new(CONTROLLERS).join(&found.name).join("hostid")));
        let stored = read(&file);
        let id = in_use.or(stored).unwrap_or_else(Uuid::new_v4);
        if stored != Some(id) {
            FileChange::Write(&file, &id.to_string()).apply()?;
        }
        Ok(id)
    }

    /// The NQN of this host.
    pub(super) fn host(&self) -> &str {
        &self.host
    }

    /// Creates a controller. With `tls`, the kernel looks up the pre-shared key in its keyring at every connection.
    pub fn connect(&self, to: &TransportId, keys: &HostKeys, tls: bool) -> io::Result<()> {
        let TransportId { transport, traddr, trsvcid, nqn } = to;
        let transport = transport.as_str();
        let host = &self.host;
        let id = self.host_id()?;
        let mut options = Zeroizing::new(String::with_capacity(4096));
        options.push_str(&format!(
            "transport={transport},traddr={traddr},trsvcid={trsvcid},nqn={nqn},hostnqn={host},hostid={id},{CONNECT_OPTIONS}"
        ));
        options.extend(tls.then_some(",tls"));
        let is_renewal = self.connections()?.iter().any(|one| one.to == *to && one.keys != *keys);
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

    /// Deletes a controller, which takes about a minute if its node is lost.
    pub fn disconnect(&self, controller: &str) -> io::Result<()> {
        let serving: Vec<_> = self.connections()?.into_iter().filter(|one| one.serves).collect();
        let own = serving.iter().find(|one| one.name == controller);
        if own.is_some_and(|own| serving.iter().any(|other| other.to != own.to && other.to.nqn == own.to.nqn)) {
            // A deletion waits until outstanding commands time out. A reset moves them to the other path at once, but
            // then blocks on its own commands. It fails when the deletion interrupts it.
            let name = controller.to_owned();
            std::thread::Builder::new().spawn(move || write_attribute(&name, "reset_controller", "1"))?;
            let state = Path::new(CONTROLLERS).join(controller).join("state");
            let began = Instant::now();
            while attribute(&state).is_some_and(|state| state == "live") && began.elapsed() < RESET_TIMEOUT {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        write_attribute(controller, "delete_controller", "1")
    }

    /// Makes the keys of this host's controllers private. Linux shows them in sysfs to all users and containers.
    pub fn hide_keys(&self) -> io::Result<()> {
        for connection in self.connections()? {
            for file in [OWN_KEY, CONTROLLER_KEY] {
                let path = Path::new(CONTROLLERS).join(&connection.name).join(file);
                match fs::set_permissions(&path, fs::Permissions::from_mode(0o600)) {
                    Err(error) if path.exists() => return Err(super::about(&path)(error)),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    pub fn connections(&self) -> io::Result<Vec<Connection>> {
        let of = |name: String| {
            let directory = Path::new(CONTROLLERS).join(&name);
            let read = |file: &str| attribute(directory.join(file));
            read("hostnqn").filter(|host| *host == self.host)?;
            let address = read("address")?;
            let state = read("state").filter(|state| !state.starts_with("delet"))?;
            let part = |key: &str| address.split(',').find_map(|part| part.strip_prefix(key));
            let key = |file: &str| {
                read(file).map(Zeroizing::new).filter(|text| text.as_str() != "none").map(|text| Key::new(&text))
            };
            Some(Connection {
                to: TransportId {
                    transport: if read("transport")? == "rdma" { Transport::Rdma } else { Transport::Tcp },
                    traddr: part("traddr=")?.to_owned(),
                    trsvcid: part("trsvcid=")?.parse().ok()?,
                    nqn: read("subsysnqn")?,
                },
                serves: state == "live" && !entries(&directory, "nvme").ok()?.is_empty(),
                keys: HostKeys { own: key(OWN_KEY), controller: key(CONTROLLER_KEY) },
                name,
            })
        };
        Ok(entries(CONTROLLERS, "nvme")?.into_iter().filter_map(of).collect())
    }
}
