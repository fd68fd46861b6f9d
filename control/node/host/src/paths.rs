//! The block devices of the CSI driver. NVMe-oF devices come from the [connection sequence](crate::connection), and ublk
//! devices from the local data plane. An NBD device that version 0.2 has connected is used until it is unstaged.
//!
//! *Invariant.* Only a caller that holds the volume's lock creates a device, or changes the record or the VolumeAttachment.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use addax_api::access::Initiator;
use addax_api::contents::ContentsVersion;
use addax_api::nqn::volume_nqn;
use addax_api::volume::Endpoint;

use crate::cluster::Access;
use crate::connection::plan::{Admission, AdmissionStep, Goal};
use crate::connection::{Connector, Request, invalid};
use crate::host::{Change, Connection, Device, HostKeys};
use crate::record::Record;
use crate::steps::Steps;
use crate::{Error, ErrorKind, Result};

/// Maximum time to wait for a device to appear or to have its new size.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(250);

impl Steps {
    fn connector<'a>(&'a self, volume: &'a str) -> Connector<'a> {
        Connector { host: &*self.host, volume, multipath: Some(self.can.multipath), initiator: Initiator::Kernel }
    }

    pub(crate) fn connections(&self, volume: &str) -> Result<Vec<Connection>> {
        self.connector(volume).connections()
    }

    fn keys(&self, volume: &str) -> Result<HostKeys> {
        if self.can.keys { self.cluster.keys(volume) } else { Ok(HostKeys::default()) }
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

    fn observe(&self, volume: &str, access: Access) -> Result<Admission> {
        let mut connector = self.connector(volume);
        if let Some(endpoint) = access.endpoint.as_ref().filter(|endpoint| endpoint.path.is_empty()) {
            connector.initiator = self.host.initiator(&volume_nqn(volume), endpoint.transport, self.can.keys, false);
        } else if let Some(declared) = &access.declared {
            connector.initiator = declared.initiator;
        }
        connector.observe(access, self.readable_record(volume).and_then(|record| record.contents))
    }

    /// Runs the first phase of the sequence, and returns the version of the device's contents.
    fn admit(&self, volume: &str, access: Access) -> Result<ContentsVersion> {
        let save = |device: &ContentsVersion| match self.load(volume)? {
            Some(record) => self.save(volume, &Record { contents: Some(device.clone()), ..record }),
            None => Ok(()),
        };
        let send = |request: &Request| match request {
            Request::Declare(device) => self.cluster.declare_device(volume, device),
            Request::Readmit { is_denied } => self.readmit(volume, *is_denied),
        };
        let state = self.observe(volume, access)?;
        if matches!(state.next_step(), AdmissionStep::RemoveDevice(_)) {
            self.thaw_lost(volume);
        }
        Ok(self.connector(volume).admit(state, save, send)??)
    }

    /// Declares the working device of a volume that version 0.1 has staged, so that engines track it.
    pub fn declare_staged(&self, volume: &str) -> Result<()> {
        if self.connections(volume)?.iter().any(|one| one.serves)
            && let Some(access) = self.cluster.access(volume)?.filter(|access| access.is_published)
            && let AdmissionStep::Send(Request::Declare(device)) = self.observe(volume, access)?.next_step()
        {
            self.cluster.declare_device(volume, &device)?;
        }
        Ok(())
    }

    /// Returns the volume's device once it has the volume's size, and connects it if necessary. The returned state has the
    /// version of the device's contents, which the caller must record.
    pub(crate) fn attach(&self, volume: &str) -> Result<(Access, Device)> {
        let began = Instant::now();
        loop {
            let access = self.access(volume)?;
            let declared = self.observe(volume, access.clone())?.initiator;
            let admitted = self.admit(volume, access.clone());
            match admitted.and_then(|contents| self.reach(volume, &access).map(|device| (contents, device))) {
                // Whether the volume needs TLS, and thus another initiator, was unknown before it was connected.
                Ok(_) if self.connections(volume)?.iter().any(|one| one.is_encrypted && one.initiator != declared) => {}
                Ok((contents, device)) => return Ok((Access { contents, ..access }, device)),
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

    /// Takes one step towards ending this node's denial. A cache that may hold lost writes must be gone first
    /// (acknowledgement, rule 1).
    fn readmit(&self, volume: &str, is_denied: bool) -> Result<()> {
        if is_denied {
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
            if self.host.nbd(volume)?.is_some() {
                return Err(Error::unavailable("this node is denied, and its old device still exists"));
            }
        }
        self.cluster.readmit(volume, is_denied)
    }

    fn reach(&self, volume: &str, access: &Access) -> Result<Device> {
        match &access.endpoint {
            None => Err(Error::unavailable("no engine is serving it")),
            Some(_) if access.is_nbd() => self.reach_nbd(volume),
            Some(endpoint) if !endpoint.path.is_empty() => self.reach_ublk(volume, endpoint),
            Some(_) if access.is_untracked => {
                Err(Error::unavailable("its replicas have not recorded this node's device"))
            }
            Some(endpoint) => self.connector(volume).connect(endpoint, &self.keys(volume)?, access.size),
        }
    }

    /// Returns the device that version 0.2 has connected.
    fn reach_nbd(&self, volume: &str) -> Result<Device> {
        self.host.nbd(volume)?.ok_or_else(|| {
            Error::failed_precondition(format!(
                "volume {volume} has lost its NBD device, which version 0.3 cannot reconnect; delete the pods that use \
                 the volume on this node, so that it is attached again with another frontend"
            ))
        })
    }

    fn reach_ublk(&self, volume: &str, Endpoint { path, uuid, .. }: &Endpoint) -> Result<Device> {
        let foreign = || invalid(volume, "path", path, "the volume's ublk device");
        let id = path.strip_prefix("/dev/ublkb").and_then(|id| id.parse::<u32>().ok());
        let id = id.filter(|id| *path == format!("/dev/ublkb{id}")).ok_or_else(foreign)?;
        let uuid = uuid.parse().map_err(|_| invalid(volume, "uuid", uuid, "a UUID"))?;
        let device = self.host.device(Path::new(path))?;
        if device.is_some() && !self.host.is_ublk_of(id, uuid)? {
            return Err(foreign());
        }
        device.ok_or_else(|| Error::unavailable(format!("{path} is not a block device on this node")))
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
        self.connector(volume).disconnect(&connections)?;
        nbd.iter().try_for_each(|device| self.change(Change::DetachNbd { device: &device.path }))
    }

    /// Returns the volumes that have a connection that is not live. This queries only the kernel.
    pub fn disconnected_volumes(&self) -> Result<BTreeSet<String>> {
        self.volumes_with(|one| !one.serves)
    }

    fn volumes_with(&self, is_selected: fn(&Connection) -> bool) -> Result<BTreeSet<String>> {
        let prefix = volume_nqn("");
        let selected = self.host.connections()?.into_iter().filter(is_selected);
        Ok(selected.filter_map(|one| one.to.nqn.strip_prefix(&prefix).map(str::to_owned)).collect())
    }

    /// Reconnects a volume's device to the current address of its engine. This does not take the volume's lock, because
    /// the lock holder may be blocked in a read or an unmount until the device is reconnected.
    pub fn reconnect(&self, volume: &str) -> Result<()> {
        // List the connections first. Otherwise one that a concurrent NodeStageVolume creates could be deleted based on
        // outdated volume state.
        let connector = self.connector(volume);
        let connections = connector.connections()?;
        let state = match self.cluster.access(volume)? {
            Some(access) => self.observe(volume, access)?,
            None => connector.observe(Access::deleted(), None)?,
        };
        let state = Admission { connections, ..state };
        match (state.next_step(), &state.access.endpoint) {
            (AdmissionStep::RemoveDevice(obstacle), _) => {
                self.thaw_lost(volume);
                connector.remove_device(&state.connections, obstacle)
            }
            (_, Some(endpoint)) if endpoint.path.is_empty() && !state.connections.is_empty() => {
                let to = connector.address(endpoint)?;
                let needs_keys = self.can.multipath && state.connections.iter().all(|one| one.to != to);
                let keys = needs_keys.then(|| self.keys(volume)).transpose()?;
                connector.converge(Goal { to: Some(&to), keys: keys.as_ref(), may_create: false })
            }
            _ => Ok(()),
        }
    }

    /// Gives the current keys to all authenticated connections, and returns whether they all have them now.
    pub fn rekey(&self) -> Result<bool> {
        let rekey = |volume: &String| -> Result<bool> {
            let keys = self.cluster.keys(volume)?;
            self.connector(volume).converge(Goal { to: None, keys: Some(&keys), may_create: false })?;
            Ok(self.connections(volume)?.iter().all(|one| one.has_keys(&keys)))
        };
        // The failure of one volume must not keep the keys from the others.
        let results: Vec<_> = self.volumes_with(|one| one.keys.own.is_some())?.iter().map(rekey).collect();
        results.into_iter().try_fold(true, |all, result| result.map(|is_done| all && is_done))
    }
}
