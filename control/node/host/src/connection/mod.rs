//! The sequence with which every caller connects a volume over NVMe-oF. It observes a [`Host`], and performs the steps that
//! `plan` chooses.
//!
//! *Invariants.* A device is returned only if its NQN and UUID match the volume. With a pre-shared key, no connection is made
//! and no device is returned without TLS.
//!
//! *Failures.* A call performs each step at most once. After an error of the kind `Unavailable`, the caller reads the
//! volume's state again and repeats the call.

pub(crate) mod plan;

use std::time::{Duration, Instant};

use addax_api::access::Initiator;
use addax_api::contents::ContentsVersion;
use addax_api::nqn::volume_nqn;
use addax_api::volume::Endpoint;

use self::plan::{Admission, AdmissionStep, Goal, Obstacle, PathStep, Paths};
use crate::cluster::Access;
use crate::host::{Change, Connection, Device, Host, HostKeys, TransportId};
use crate::{Error, Result};

/// Maximum time to wait for the kernel to find the namespace of a new connection.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
const SCAN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A change that a host makes to a volume's VolumeAttachment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Declares that the host has no device of an older version.
    Declare(ContentsVersion),
    /// Takes one step of the host's [`addax_api::readmission`].
    Readmit { is_denied: bool },
}

pub(crate) fn invalid(volume: &str, field: &str, value: &str, allowed: &str) -> Error {
    Error::failed_precondition(format!(
        "status.endpoint.{field} of volume {volume} is {value:?}, which is not {allowed}; find out who wrote that status"
    ))
}

impl From<Obstacle> for Error {
    fn from(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Gone => Self::failed_precondition(obstacle.to_string()),
            Obstacle::Denied => Self::unavailable(obstacle.to_string()),
            Obstacle::Outdated => Self::unavailable(format!("{obstacle}, and the old device still exists")),
        }
    }
}

/// The connections of one volume on one host.
pub(crate) struct Connector<'a> {
    pub host: &'a dyn Host,
    pub volume: &'a str,
    /// `None` if the kernel does not show whether it has multipath.
    pub multipath: Option<bool>,
    pub initiator: Initiator,
}

impl Connector<'_> {
    fn change(&self, change: Change<'_>) -> Result<()> {
        self.host.apply(change)?;
        crate::steps::done(&change);
        Ok(())
    }

    pub fn connections(&self) -> Result<Vec<Connection>> {
        let nqn = volume_nqn(self.volume);
        Ok(self.host.connections()?.into_iter().filter(|one| one.to.nqn == nqn).collect())
    }

    /// Returns the volume's device and its UUID.
    pub fn namespace(&self) -> Result<Option<(Device, String)>> {
        Ok(self.host.namespace(&volume_nqn(self.volume))?)
    }

    pub fn disconnect(&self, connections: &[Connection]) -> Result<()> {
        connections.iter().try_for_each(|one| self.change(Change::Disconnect { connection: &one.name }))
    }

    /// Removes the device even if it is in use.
    pub fn remove_device(&self, connections: &[Connection], obstacle: Obstacle) -> Result<()> {
        tracing::warn!(volume = self.volume, "{obstacle}; removing the old device, which must be unmounted");
        self.disconnect(connections)
    }

    /// Validates the endpoint, because any manager can write it and its fields become options of the kernel.
    pub fn address(&self, endpoint: &Endpoint) -> Result<TransportId> {
        let Endpoint { transport, traddr, trsvcid, nqn, .. } = endpoint.clone();
        if nqn != volume_nqn(self.volume) {
            return Err(invalid(self.volume, "nqn", &nqn, "the volume's NQN"));
        }
        if traddr.parse::<std::net::IpAddr>().is_err() {
            return Err(invalid(self.volume, "traddr", &traddr, "an IP address"));
        }
        Ok(TransportId { transport, traddr, trsvcid, nqn })
    }

    pub fn observe(&self, access: Access, recorded: Option<ContentsVersion>) -> Result<Admission> {
        let connections = self.connections()?;
        let has_device = self.namespace()?.is_some();
        let is_single_path = self.multipath == Some(false);
        Ok(Admission { access, recorded, connections, has_device, is_single_path, initiator: self.initiator })
    }

    /// Runs the first phase under the volume's lock. Returns the version of the device, or why the host must not connect.
    pub fn admit(
        &self,
        mut state: Admission,
        record: impl Fn(&ContentsVersion) -> Result<()>,
        send: impl Fn(&Request) -> Result<()>,
    ) -> Result<std::result::Result<ContentsVersion, Obstacle>> {
        loop {
            match state.next_step() {
                AdmissionStep::RemoveDevice(obstacle) => {
                    self.remove_device(&state.connections, obstacle)?;
                    state = self.observe(state.access, state.recorded)?;
                    if !state.connections.is_empty() {
                        return Ok(Err(obstacle));
                    }
                }
                AdmissionStep::Record(device) => {
                    record(&device)?;
                    state.recorded = Some(device);
                }
                AdmissionStep::Send(request) => {
                    if matches!(request, Request::Readmit { is_denied: true }) && !state.access.is_withdrawn {
                        tracing::warn!(
                            volume = self.volume,
                            "all replicas lost power, and unflushed writes may be lost"
                        );
                    }
                    send(&request)?;
                    let Request::Declare(device) = request else { return Ok(Err(Obstacle::Denied)) };
                    state.access.declared = Some(device);
                }
                AdmissionStep::Stop(obstacle) => return Ok(Err(obstacle)),
                AdmissionStep::Proceed(device) => return Ok(Ok(device)),
            }
        }
    }

    /// Runs the second phase.
    pub fn converge(&self, goal: Goal<'_>) -> Result<()> {
        let keys = &goal.keys.cloned().unwrap_or_default();
        // The kernel receives the keys in a comma-separated list of options.
        if [&keys.own, &keys.controller].into_iter().flatten().any(|key| key.text().contains([',', '\n'])) {
            return Err(Error::failed_precondition("a key is not of the form DHHC-1:…; replace the host's Secret"));
        }
        let mut performed = Vec::new();
        loop {
            let connections = &self.connections()?;
            let is_psk_installed = performed.contains(&PathStep::InstallPsk);
            let state = Paths { goal, connections, multipath: self.multipath == Some(true), is_psk_installed };
            let Some(step) = state.next_step().filter(|step| !performed.contains(step)) else { return Ok(()) };
            let is_renewal = matches!(step, PathStep::Duplicate(_) | PathStep::Rekey(_));
            match self.perform(&step, keys) {
                Err(error) if is_renewal && connections.iter().any(|one| one.serves) => {
                    tracing::warn!(volume = self.volume, %error, "cannot use the new keys yet; retrying");
                }
                result => result?,
            }
            performed.push(step);
        }
    }

    fn perform(&self, step: &PathStep, keys: &HostKeys) -> Result<()> {
        match step {
            PathStep::Retire(connection) => self.change(Change::Retire { connection }),
            PathStep::Disconnect(connection) => self.change(Change::Disconnect { connection }),
            PathStep::Rekey(connection) => self.change(Change::Rekey { connection, keys }),
            PathStep::InstallPsk => keys
                .psk
                .iter()
                .try_for_each(|psk| self.change(Change::InstallPsk { nqn: &volume_nqn(self.volume), psk })),
            PathStep::Connect(to) | PathStep::Duplicate(to) => {
                self.change(Change::Connect { to, keys })?;
                // I/O stays on the path to a lost node until that path is deleted, so this must not wait for the next call.
                let deadline = Instant::now() + SCAN_TIMEOUT;
                while self.connections()?.iter().any(|one| one.to == *to && !one.serves) && Instant::now() < deadline {
                    std::thread::sleep(SCAN_POLL_INTERVAL);
                }
                Ok(())
            }
        }
    }

    /// Runs the second phase under the volume's lock. Returns the device if it serves I/O and has at least `size` bytes.
    pub fn connect(&self, endpoint: &Endpoint, keys: &HostKeys, size: u64) -> Result<Device> {
        let to = self.address(endpoint)?;
        self.converge(Goal { to: Some(&to), keys: Some(keys), may_create: true })?;
        let mut serving = self.connections()?;
        serving.retain(|one| one.to == to && one.serves);
        if keys.psk.is_some() && serving.iter().any(|one| !one.is_encrypted) {
            return Err(Error::unsupported(
                "TLS is required, but the existing connection does not use it; disconnect the volume, and connect it again",
            ));
        }
        let Some((connection, (device, uuid))) = serving.first().zip(self.namespace()?) else {
            return Err(Error::unavailable("the kernel is waiting for the engine, or has not found its namespace"));
        };
        if uuid == endpoint.uuid && device.size >= size {
            return Ok(device);
        }
        self.change(Change::Rescan { connection: &connection.name })?;
        let path = device.path.display();
        let has = device.size;
        let wanted = &endpoint.uuid;
        Err(Error::unavailable(format!("{path} has the UUID {uuid} and {has} bytes, not {wanted} and at least {size}")))
    }
}
