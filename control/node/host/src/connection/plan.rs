//! The decisions of the connection sequence, as a state machine without I/O (ADR 91).
//!
//! The state is what a host observes, so the sequence continues from any point after a crash. In [`Admission`], the host
//! removes a device that it must not use, and asks engines to admit it. In [`Paths`], it converges on one connection to the
//! engine. Only the first phase needs the API server.
//!
//! *Invariants.* Each phase asserts them in `check_invariants`.
//!
//! # Example: a volume is reverted while a host has a device
//!
//! 1. The recorded version of the device is outdated, so the step is [`AdmissionStep::RemoveDevice`].
//! 2. The connections are gone, but the kernel still has the device. The step is [`AdmissionStep::Stop`].
//! 3. Once the device is gone, the host records the new version, declares it, and asks to be readmitted if it was
//!    denied.
//! 4. [`AdmissionStep::Proceed`] starts the second phase, in which [`PathStep::Connect`] creates a device with empty
//!    caches.

use addax_api::access::Initiator;
use addax_api::contents::ContentsVersion;

use super::Request;
use crate::cluster::Access;
use crate::host::{Connection, HostKeys, TransportId};

/// Why a host must not use its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the volume was deleted, or is no longer published to this host")]
    Gone,
    #[error("this host is denied, and the engine has not readmitted it yet")]
    Denied,
    #[error("the volume was reverted, restored, forced open, recreated or given to another host")]
    Outdated,
}

/// The observed state of the first phase.
#[derive(Clone, Debug)]
pub struct Admission {
    pub access: Access,
    /// Version of the device's contents, according to the host's own record.
    pub recorded: Option<ContentsVersion>,
    pub connections: Vec<Connection>,
    /// Whether the kernel has a device. It outlives its connections while they are being deleted.
    pub has_device: bool,
    pub is_single_path: bool,
    pub initiator: Initiator,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmissionStep {
    /// Delete all connections, so that I/O fails.
    RemoveDevice(Obstacle),
    /// Store the version of the device's contents on the host.
    Record(ContentsVersion),
    Send(Request),
    /// Do not connect for now.
    Stop(Obstacle),
    /// Continue with [`Paths`], for a device of this version.
    Proceed(ContentsVersion),
}

impl Admission {
    /// Whether the caches of an existing device may differ from the volume (ADR 55).
    fn is_outdated(&self) -> bool {
        let known = self.recorded.as_ref().or(self.access.declared.as_ref());
        let handover = known.and_then(|device| device.handover);
        known.is_some_and(|device| self.access.contents.replaces(device))
            || self.access.outdated_by > handover.unwrap_or(0)
            || (self.access.has_outdated_undeclared && handover.is_none() && !self.serves())
    }

    /// Whether an existing device must be removed even if it serves I/O.
    pub fn is_unusable(&self) -> bool {
        !self.access.is_published || self.access.is_denied || self.is_outdated()
    }

    fn serves(&self) -> bool {
        self.connections.iter().any(|one| one.serves)
    }

    pub fn next_step(&self) -> AdmissionStep {
        let step = self.decide();
        self.check_invariants(&step);
        step
    }

    fn decide(&self) -> AdmissionStep {
        let access = &self.access;
        // A deletion waits for the workloads, which cannot stop while their I/O waits for the volume (a way out,
        // rule 37).
        let is_gone = !access.is_published || (access.is_deleted && !self.serves());
        let obstacles =
            [(is_gone, Obstacle::Gone), (self.is_outdated(), Obstacle::Outdated), (access.is_denied, Obstacle::Denied)];
        match obstacles.into_iter().find(|(applies, _)| *applies) {
            Some((_, obstacle)) if !self.connections.is_empty() => return AdmissionStep::RemoveDevice(obstacle),
            Some((_, obstacle)) if self.has_device || is_gone => return AdmissionStep::Stop(obstacle),
            _ => {}
        }
        let Some(device) = self.recorded.clone().filter(|_| !self.is_outdated()) else {
            let handover = access.contents.handover.max(Some(access.outdated_by));
            return AdmissionStep::Record(ContentsVersion { handover, ..access.contents.clone() });
        };
        // The CSI driver of version 0.1 has recorded no handover.
        let handover = device.handover.or(Some(0));
        let single_path = self.is_single_path;
        let declaration = ContentsVersion { handover, single_path, initiator: self.initiator, ..device.clone() };
        let is_fabrics = access.endpoint.as_ref().is_some_and(|endpoint| endpoint.path.is_empty());
        if access.declared.as_ref().map_or(is_fabrics, |declared| *declared != declaration) {
            AdmissionStep::Send(Request::Declare(declaration))
        } else if access.is_denied || access.is_withdrawn {
            AdmissionStep::Send(Request::Readmit { is_denied: access.is_denied })
        } else {
            AdmissionStep::Proceed(device)
        }
    }

    fn check_invariants(&self, step: &AdmissionStep) {
        let is_unusable = self.is_unusable();
        let is_removed = !self.has_device && self.connections.is_empty();
        match step {
            AdmissionStep::RemoveDevice(_) => assert!(is_unusable || !self.serves(), "a working device is removed"),
            AdmissionStep::Record(_) | AdmissionStep::Send(_) => {
                assert!(!is_unusable || is_removed, "the kernel would reconnect the old device");
            }
            AdmissionStep::Proceed(_) => assert!(!is_unusable, "an outdated or denied device is used"),
            AdmissionStep::Stop(_) => assert!(self.connections.is_empty(), "I/O would wait forever"),
        }
    }
}

/// The connection that a volume should have.
#[derive(Clone, Copy, Debug)]
pub struct Goal<'a> {
    /// Address of the engine. With `None`, the connections keep their addresses.
    pub to: Option<&'a TransportId>,
    /// With `None`, the connections keep their keys, and none is created.
    pub keys: Option<&'a HostKeys>,
    /// Whether a device may be created, which needs the volume's lock.
    pub may_create: bool,
}

/// The observed state of the second phase.
#[derive(Clone, Copy, Debug)]
pub struct Paths<'a> {
    pub goal: Goal<'a>,
    pub connections: &'a [Connection],
    pub multipath: bool,
    pub is_psk_installed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathStep {
    /// Delete a connection in the background, because another one has taken over.
    Retire(String),
    /// Delete a connection and its device.
    Disconnect(String),
    InstallPsk,
    Connect(TransportId),
    /// Create a second connection to this address, with the new keys.
    Duplicate(TransportId),
    /// Write the new keys to a connection.
    Rekey(String),
}

impl Paths<'_> {
    /// Returns `None` if the goal is reached, or if only the kernel can make progress.
    pub fn next_step(&self) -> Option<PathStep> {
        self.decide().inspect(|step| self.check_invariants(step))
    }

    fn decide(&self) -> Option<PathStep> {
        let Goal { to, keys, may_create } = self.goal;
        let (current, obsolete): (Vec<&Connection>, Vec<&Connection>) =
            self.connections.iter().partition(|one| to.is_none_or(|to| one.to == *to));
        match obsolete.first() {
            Some(one) if !self.multipath => return Some(PathStep::Disconnect(one.name.clone())),
            Some(one) if current.iter().any(|one| one.serves) => return Some(PathStep::Retire(one.name.clone())),
            _ => {}
        }
        let keys = keys?;
        let step = match to {
            Some(to) if current.is_empty() => {
                (may_create || !obsolete.is_empty()).then(|| PathStep::Connect(to.clone()))
            }
            _ => current.iter().filter(|one| !one.has_keys(keys)).find_map(|one| self.renewal(one, keys)),
        };
        // The kernel looks the key up at every reconnection, and does not show whether it has the current one.
        let needs_psk = step.is_some() || to.is_none() || current.iter().any(|one| !one.serves);
        if keys.psk.is_some() && needs_psk && !self.is_psk_installed { Some(PathStep::InstallPsk) } else { step }
    }

    /// Decides how a connection gets rotated keys. The kernel deletes a controller whose keys are rejected, so this cannot wait
    /// for the next reconnection.
    ///
    /// A connection that serves I/O is replaced if possible. Linux takes its two keys in separate writes, and authenticates
    /// after each. The first attempt can therefore fail, and the kernel's error recovery can then block the device forever. A
    /// second connection that is rejected does no harm.
    fn renewal(&self, one: &Connection, keys: &HostKeys) -> Option<PathStep> {
        match self.connections.iter().find(|other| other.to == one.to && other.has_keys(keys)) {
            Some(second) if second.serves => Some(PathStep::Retire(one.name.clone())),
            _ if !one.serves || !self.multipath => Some(PathStep::Rekey(one.name.clone())),
            Some(_) => None,
            None => Some(PathStep::Duplicate(one.to.clone())),
        }
    }

    fn check_invariants(&self, step: &PathStep) {
        let mut serving = self.connections.iter().filter(|one| one.serves);
        match step {
            PathStep::Retire(name) => assert!(serving.any(|one| one.name != *name), "the last path is deleted"),
            PathStep::Disconnect(_) => assert!(!self.multipath, "a move removes a device that could follow it"),
            PathStep::Rekey(name) => {
                assert!(!self.multipath || serving.all(|one| one.name != *name), "new keys could block the device");
            }
            PathStep::Connect(_) | PathStep::Duplicate(_) => {
                let is_allowed = if self.connections.is_empty() { self.goal.may_create } else { self.multipath };
                assert!(is_allowed, "an unwanted device is created");
                assert!(
                    self.goal.keys.is_some_and(|keys| keys.psk.is_none() || self.is_psk_installed),
                    "a key is missing"
                );
            }
            PathStep::InstallPsk => {}
        }
    }
}
