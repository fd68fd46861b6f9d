//! Connects a volume as a block device, and keeps the device working when the engine moves.
//!
//! *Invariants.* A device is used only if its NQN and UUID match the volume. With multipath, the old connection is
//! deleted only after the new one is live, because the kernel removes a device with its last path. When a volume is
//! unpublished from the node or denies it, its connections are deleted, so that I/O fails instead of blocking forever. They are
//! also deleted when the volume's contents were replaced, because the device's caches no longer match them. Engines
//! admit the node to replaced contents only after it has declared that this was done (ADR 55).

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use addax_api::nqn::volume_nqn;
use addax_api::volume::Endpoint;

use crate::cluster::Access;
use crate::host::{Change, Connection, Device, HostKeys, TransportId};
use crate::record::Record;
use crate::steps::Steps;
use crate::{Error, ErrorKind, Result};

/// Maximum time to wait for a device to appear or to have its new size.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(250);

/// Returns the connections to delete, and whether a new one must be created afterwards.
pub(crate) fn decide<'a>(present: &'a [Connection], to: &TransportId, multipath: bool) -> (Vec<&'a Connection>, bool) {
    let (right, wrong): (Vec<_>, Vec<_>) = present.iter().partition(|one| one.to == *to);
    let can_go = !multipath || right.iter().any(|one| one.serves);
    (if can_go { wrong } else { Vec::new() }, right.is_empty())
}

/// The next step for a connection whose keys were rotated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// Create a second connection to the same address, with the new keys.
    Duplicate,
    /// Wait until that connection serves I/O.
    Wait,
    /// Delete the connection, because the second one has taken over.
    Delete,
    /// Write the new keys to the connection.
    Rekey,
}

/// Decides how `one` of the `present` connections gets the current `keys`, or returns `None` if it has them.
///
/// A connection that serves I/O is replaced if possible. Linux takes its two keys in separate writes, and authenticates
/// after each. The first attempt can therefore fail, and the kernel's error recovery can then block the device forever. A
/// second connection that is rejected does no harm.
pub(crate) fn renewal(one: &Connection, present: &[Connection], keys: &HostKeys, multipath: bool) -> Option<Renewal> {
    let second = present.iter().find(|other| other.to == one.to && other.keys == *keys);
    (one.keys != *keys).then_some(match second {
        Some(second) if second.serves => Renewal::Delete,
        _ if !one.serves || !multipath => Renewal::Rekey,
        Some(_) => Renewal::Wait,
        None => Renewal::Duplicate,
    })
}

fn invalid(volume: &str, field: &str, value: &str, allowed: &str) -> Status {
    Error::failed_precondition(format!(
        "status.endpoint.{field} of volume {volume} is {value:?}, which is not {allowed}; find out who wrote that status"
    ))
}

/// Validates the endpoint, because any manager can write it and its fields become options of the kernel.
pub(crate) fn address(volume: &str, endpoint: &Endpoint) -> Result<TransportId> {
    if endpoint.nqn != volume_nqn(volume) {
        return Err(invalid(volume, "nqn", &endpoint.nqn, "the volume's NQN"));
    }
    if endpoint.traddr.parse::<std::net::IpAddr>().is_err() {
        return Err(invalid(volume, "traddr", &endpoint.traddr, "an IP address"));
    }
    let Endpoint { transport, traddr, trsvcid, nqn, .. } = endpoint.clone();
    Ok(TransportId { transport, traddr, trsvcid, nqn })
}

impl Steps {
    pub(crate) fn connections(&self, volume: &str) -> Result<Vec<Connection>> {
        let nqn = volume_nqn(volume);
        Ok(self.host.connections()?.into_iter().filter(|one| one.to.nqn == nqn).collect())
    }

    /// Returns the state of a volume, and fails unless it is published to this node.
    pub fn access(&self, volume: &str) -> Result<Access> {
        let access = self
            .cluster
            .access(volume)?
            .ok_or_else(|| Error::not_found(format!("there is no Volume {volume:?} in Addax")))?;
        let not_ours = || Error::failed_precondition(format!("volume {volume} is not published to this node"));
        Some(access).filter(|access| access.is_published).ok_or_else(not_ours)
    }

    /// Returns the volume's record if its device was connected to contents that were since replaced.
    fn stale_record(&self, volume: &str, access: &Access) -> Result<Option<Record>> {
        let is_stale =
            |record: &Record| record.contents.as_ref().is_some_and(|device| access.contents.replaces(device));
        Ok(self.load(volume)?.filter(is_stale))
    }

    fn disconnect(&self, connections: &[Connection]) -> Result<()> {
        connections.iter().try_for_each(|one| self.change(Change::Disconnect { connection: &one.name }))
    }

    /// Returns the volume's device once it has the volume's size, and connects it if necessary.
    pub(crate) fn attach(&self, volume: &str) -> Result<(Access, Device)> {
        let began = Instant::now();
        loop {
            let access = self.access(volume)?;
            if let Some(record) = self.stale_record(volume, &access)? {
                self.disconnect(&self.connections(volume)?)?;
                self.save(volume, &Record { contents: None, ..record })?;
            }
            if access.has_stale_device {
                // Only a recorded version shows that an existing connection belongs to the current contents.
                if self.load(volume)?.is_none_or(|record| record.contents.is_none()) {
                    self.disconnect(&self.connections(volume)?)?;
                }
                // The engine admits this node shortly afterwards. Until then, the connection is refused and retried.
                self.cluster.declare_device(volume, &access.contents)?;
            }
            let reached = match &access.endpoint {
                _ if access.is_denied || access.is_withdrawn => self
                    .readmit(volume, access.is_denied)
                    .and_then(|()| Err(Error::unavailable("its engine has not readmitted this node yet"))),
                None => Err(Error::unavailable("no engine is serving it")),
                Some(endpoint) if endpoint.path.is_empty() => self.reach(volume, endpoint, access.size),
                Some(endpoint) => self.reach_local(volume, endpoint, access.sector_size),
            };
            match reached {
                Ok(device) => return Ok((access, device)),
                Err(why) if why.kind() != ErrorKind::Unavailable => return Err(why),
                Err(why) if began.elapsed() > DEVICE_TIMEOUT => {
                    let hint = format!("see `addax volume show {volume}` and the kernel log for details");
                    return Err(Error::unavailable(format!(
                        "volume {volume} has no device: {}; {hint}",
                        why.message()
                    )));
                }
                Err(_) => std::thread::sleep((began.elapsed() / 4).clamp(PAUSE / 10, PAUSE * 4)),
            }
        }
    }

    /// Takes one step towards ending this node's denial. A cache that may hold lost writes must be gone first (rule 1).
    fn readmit(&self, volume: &str, is_denied: bool) -> Result<()> {
        if is_denied {
            self.disconnect(&self.connections(volume)?)?;
            if let Some(record) = self.load(volume)? {
                for path in record.targets.keys() {
                    if self.host.mounted(path)?.is_some() {
                        return Err(Error::failed_precondition(format!(
                            "volume {volume} denies this node, because its replicas have lost unflushed writes; stop the \
                             pod that still uses {}",
                            path.display()
                        )));
                    }
                }
                self.unstage(volume, &record.path)?;
            }
            if self.host.namespace(&volume_nqn(volume))?.is_some() || self.host.nbd(volume)?.is_some() {
                return Err(Error::unavailable("this node is denied, and its old device still exists"));
            }
        }
        self.cluster.readmit(volume, is_denied)
    }

    fn reach(&self, volume: &str, endpoint: &Endpoint, size: u64) -> Result<Device> {
        let to = address(volume, endpoint)?;
        self.converge_connections(volume, &to, true)?;
        let connection = self.connections(volume)?.into_iter().find(|one| one.to == to && one.serves);
        let found = connection.zip(self.host.namespace(&to.nqn)?);
        let (connection, (device, uuid)) =
            found.ok_or_else(|| Error::unavailable("the kernel has not found its namespace"))?;
        if uuid == endpoint.uuid && device.size >= size {
            return Ok(device);
        }
        self.change(Change::Rescan { connection: &connection.name })?;
        let path = device.path.display();
        let has = device.size;
        let wanted = &endpoint.uuid;
        Err(Error::unavailable(format!("{path} has the UUID {uuid} and {has} bytes, not {wanted} and {size}")))
    }

    fn reach_local(&self, volume: &str, Endpoint { path, uuid, .. }: &Endpoint, sector_size: u32) -> Result<Device> {
        let found = match path.strip_prefix("nbd+unix:///?socket=") {
            Some(socket) => {
                if self.host.nbd(volume)?.is_none() {
                    if !self.host.is_nbd_socket(volume, socket) {
                        // The socket is also absent while the data plane restarts, so the caller retries.
                        let allowed = "the volume's socket in the agent's run directory (see --dir)";
                        return Err(Error::unavailable(format!("{socket:?} is not {allowed}")));
                    }
                    self.change(Change::AttachNbd { volume, socket, sector_size })?;
                }
                self.host.nbd(volume)?
            }
            None => {
                let foreign = || invalid(volume, "path", path, "the volume's ublk device");
                let id = path.strip_prefix("/dev/ublkb").and_then(|id| id.parse::<u32>().ok());
                let id = id.filter(|id| *path == format!("/dev/ublkb{id}")).ok_or_else(foreign)?;
                let uuid = uuid.parse().map_err(|_| invalid(volume, "uuid", uuid, "a UUID"))?;
                let device = self.host.device(Path::new(path))?;
                if device.is_some() && !self.host.is_ublk_of(id, uuid)? {
                    return Err(foreign());
                }
                device
            }
        };
        found.ok_or_else(|| Error::unavailable(format!("{path} is not a block device on this node")))
    }

    /// Takes one step towards having a single connection, to `to`.
    fn converge_connections(&self, volume: &str, to: &TransportId, may_connect: bool) -> Result<()> {
        let present = self.connections(volume)?;
        let (ending, lacks) = decide(&present, to, self.can.multipath);
        ending.iter().try_for_each(|one| self.change(Change::Disconnect { connection: &one.name }))?;
        if lacks && may_connect {
            let keys = if self.can.keys { self.cluster.keys()? } else { HostKeys::default() };
            self.change(Change::Connect { to, keys: &keys })?;
        }
        Ok(())
    }

    /// Disconnects the device of a volume. Fails if the device is still in use.
    pub(crate) fn detach(&self, volume: &str) -> Result<()> {
        let connections = self.connections(volume)?;
        let nbd = self.host.nbd(volume)?;
        let namespace = self.host.namespace(&volume_nqn(volume))?.map(|(device, _)| device);
        for device in namespace.iter().chain(&nbd) {
            if self.host.is_held(&device.path)? {
                let path = device.path.display();
                return Err(Error::failed_precondition(format!(
                    "{path} of volume {volume} is still mounted somewhere"
                )));
            }
        }
        self.disconnect(&connections)?;
        nbd.iter().try_for_each(|device| self.change(Change::DetachNbd { device: &device.path }))
    }

    /// Returns the volumes that have a connection that is not live. This queries only the kernel.
    pub fn disconnected_volumes(&self) -> Result<BTreeSet<String>> {
        let prefix = volume_nqn("");
        let all = self.host.connections()?;
        let disconnected_volumes =
            all.iter().filter(|one| !one.serves).filter_map(|one| one.to.nqn.strip_prefix(&prefix));
        Ok(disconnected_volumes.map(str::to_owned).collect())
    }

    /// Reconnects a volume's device to the current address of its engine. This does not take the volume's lock, because
    /// the lock holder may be blocked in a read or an unmount until the device is reconnected.
    pub fn reconnect(&self, volume: &str) -> Result<()> {
        // List the connections first. Otherwise one that a concurrent NodeStageVolume creates could be deleted based on
        // outdated volume state.
        let present = self.connections(volume)?;
        let Some(access) = self.cluster.access(volume)?.filter(|access| access.is_published) else {
            return self.disconnect(&present);
        };
        if access.is_denied || self.stale_record(volume, &access)?.is_some() {
            return self.disconnect(&present);
        }
        // The deletion waits for the pods, which cannot stop while their I/O waits for the volume.
        if access.is_deleted && !present.iter().any(|one| one.serves) {
            return self.disconnect(&present);
        }
        match access.endpoint {
            Some(endpoint) if endpoint.path.is_empty() && !present.is_empty() => {
                self.converge_connections(volume, &address(volume, &endpoint)?, self.can.multipath)
            }
            _ => Ok(()),
        }
    }

    /// Takes one step towards connections that all have these keys, and returns whether they already had them.
    pub fn rekey(&self, keys: &HostKeys) -> Result<bool> {
        let all = self.host.connections()?;
        let mut result = Ok(true);
        for one in all.iter().filter(|one| one.keys.own.is_some()) {
            let Some(step) = renewal(one, &all, keys, self.can.multipath) else { continue };
            // The failure of one volume must not keep the keys from the others.
            let outcome = match step {
                Renewal::Duplicate => self.change(Change::Connect { to: &one.to, keys }),
                Renewal::Wait => Ok(()),
                Renewal::Delete => self.change(Change::Disconnect { connection: &one.name }),
                Renewal::Rekey => self.change(Change::Rekey { connection: &one.name, keys }),
            };
            result = result.and(outcome).map(|()| false);
        }
        result
    }
}
