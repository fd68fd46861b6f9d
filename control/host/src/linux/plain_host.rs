//! The connections of a host without Kubernetes, for `addax connect`. They follow the same rules as those of the node
//! plugin. All functions block, and need root.
//!
//! *Invariant.* With a pre-shared key, no connection is made without TLS.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use addax_api::access::Transport;
use addax_api::nqn::volume_nqn;
use addax_api::volume::Endpoint;
use nvme_auth::psk::Psk;

use super::fabrics::{self, Fabrics};
use super::{find_namespace, kernel};
use crate::host::{Connection, HostKeys, Key, TransportId};
use crate::paths::{self, Renewal};

/// Deadline of the check that precedes a connection. The kernel itself would wait for minutes for a lost node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for the kernel to find the namespace of a new connection.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
const SCAN_POLL_INTERVAL: Duration = Duration::from_millis(20);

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

fn has_multipath() -> bool {
    kernel::local().multipath() == Some(true)
}

/// The NVMe-oF controllers of one host NQN.
#[derive(Debug)]
pub struct PlainHost(Arc<Fabrics>);

impl PlainHost {
    /// The host with this NQN. Its host ID is stored in the directory `state`.
    pub fn new(nqn: String, state: &Path) -> Self {
        Self(Arc::new(Fabrics::new(nqn, state)))
    }

    pub(super) fn connections(&self, volume: &str) -> io::Result<Vec<Connection>> {
        let nqn = volume_nqn(volume);
        Ok(self.0.connections()?.into_iter().filter(|one| one.to.nqn == nqn).collect())
    }

    /// Starts to delete the connections that `to` replaces, and returns whether the connection to `to` is missing.
    fn delete_obsolete(&self, volume: &str, to: &TransportId) -> io::Result<bool> {
        let present = self.connections(volume)?;
        let (obsolete, is_missing) = paths::decide(&present, to, has_multipath());
        obsolete.into_iter().try_for_each(|one| self.start_deletion(one))?;
        Ok(is_missing)
    }

    /// Deleting the controller of a lost node can take a minute, which must not delay the next failover.
    fn start_deletion(&self, connection: &Connection) -> io::Result<()> {
        let fabrics = self.0.clone();
        let name = connection.name.clone();
        std::thread::Builder::new().spawn(move || fabrics.disconnect(&name)).map(drop)
    }

    /// Adds the TLS key for a subsystem to the kernel's keyring. Its identity has version 0, which does not depend on the
    /// key, so it replaces the key from before a rotation.
    fn install_psk(&self, subsystem: &str, psk: &Key) -> io::Result<()> {
        let unsupported = |why: &str| io::Error::new(io::ErrorKind::Unsupported, format!("TLS is required, but {why}"));
        if !fabrics::has_option("tls") {
            return Err(unsupported("the kernel does not support it; use Linux 6.7 or later with CONFIG_NVME_TCP_TLS"));
        }
        let psk = Psk::parse(psk.text().as_bytes()).map_err(io::Error::other)?;
        let key = psk.offer(self.0.host(), subsystem).ok_or_else(|| unsupported("the NQN of this host is too long"))?;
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

    /// Takes one step towards a single connection to `endpoint`, which uses TLS if there is a `psk`. Returns the block device
    /// once that connection serves I/O. A connection with other keys is replaced.
    ///
    /// # Errors
    /// The endpoint or a key is invalid, the kernel lacks a feature, or the connection fails. The kind is
    /// [`io::ErrorKind::Unsupported`] if the driver, authentication or a prerequisite of TLS is missing.
    pub fn converge(
        &self,
        volume: &str,
        endpoint: &Endpoint,
        keys: &HostKeys,
        psk: Option<&Key>,
    ) -> io::Result<Option<PathBuf>> {
        let to = paths::address(volume, endpoint).map_err(|status| io::Error::other(status.message()))?;
        if [&keys.own, &keys.controller].into_iter().flatten().any(|key| key.text().contains([',', '\n'])) {
            return Err(io::Error::other("a key is not of the form DHHC-1:…; replace the host's Secret"));
        }
        let is_missing = self.delete_obsolete(volume, &to)?;
        let install_psk = || psk.map_or(Ok(()), |psk| self.install_psk(&to.nqn, psk));
        if is_missing {
            load_driver(to.transport)?;
            fabrics::check(keys.own.is_some())?;
            install_psk()?;
            if to.transport == Transport::Tcp {
                let address = SocketAddr::new(to.traddr.parse().map_err(io::Error::other)?, to.trsvcid);
                TcpStream::connect_timeout(&address, PROBE_TIMEOUT)
                    .map_err(|error| io::Error::new(error.kind(), format!("cannot reach {address}: {error}")))?;
            }
            self.0.connect(&to, keys, psk.is_some())?;
            // I/O stays on the path to a lost node until that path is deleted, so this must not wait for the next step.
            let deadline = Instant::now() + SCAN_TIMEOUT;
            let is_scanning = |one: &Connection| one.to == to && !one.serves;
            while self.connections(volume)?.iter().any(is_scanning) && Instant::now() < deadline {
                std::thread::sleep(SCAN_POLL_INTERVAL);
            }
            self.delete_obsolete(volume, &to)?;
        }
        let present: Vec<_> = self.connections(volume)?.into_iter().filter(|one| one.to == to).collect();
        let Some(current) = present.iter().max_by_key(|one| one.serves) else { return Ok(None) };
        // A process that was killed while it connected may have left the keys readable.
        self.0.hide_keys()?;
        if present.iter().any(|one| !one.serves || one.keys != *keys) {
            install_psk()?;
        }
        // The kernel deletes a controller whose keys are rejected, so a rotation cannot wait for the next reconnection.
        for one in &present {
            let renewed = match paths::renewal(one, &present, keys, has_multipath()) {
                None | Some(Renewal::Wait) => Ok(()),
                Some(Renewal::Duplicate) => self.0.connect(&to, keys, psk.is_some()),
                Some(Renewal::Delete) => self.start_deletion(one),
                Some(Renewal::Rekey) => fabrics::rekey(&one.name, keys),
            };
            match renewed {
                Err(error) if one.serves => tracing::warn!(volume, %error, "cannot use the new keys yet; retrying"),
                result => result?,
            }
        }
        if current.serves && psk.is_some() && !fabrics::is_encrypted(&current.name) {
            let why = "TLS is required, but the existing connection does not use it; disconnect the volume, and connect it again";
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        let device = find_namespace(&to.nqn)?.filter(|(_, uuid)| current.serves && *uuid == endpoint.uuid);
        Ok(device.map(|(device, _)| device.path))
    }

    /// Whether the kernel has a block device for the volume.
    ///
    /// # Errors
    /// sysfs cannot be read.
    pub fn has_device(&self, volume: &str) -> io::Result<bool> {
        Ok(find_namespace(&volume_nqn(volume))?.is_some())
    }

    /// Deletes the connections of a volume.
    ///
    /// # Errors
    /// The device is mounted or otherwise held, or a controller cannot be deleted.
    pub fn disconnect(&self, volume: &str) -> io::Result<()> {
        if let Some((device, _)) = find_namespace(&volume_nqn(volume))? {
            let opened = std::fs::File::options().read(true).custom_flags(nix::libc::O_EXCL).open(&device.path);
            if opened.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
                return Err(io::Error::other(format!("{} is in use; unmount it first", device.path.display())));
            }
        }
        self.remove_device(volume)
    }

    /// Deletes the connections of a volume even if its device is in use. All I/O to that device then fails.
    ///
    /// # Errors
    /// A controller cannot be deleted.
    pub fn remove_device(&self, volume: &str) -> io::Result<()> {
        self.connections(volume)?
            .iter()
            .try_for_each(|one| fabrics::write_attribute(&one.name, "delete_controller", "1"))
    }
}
