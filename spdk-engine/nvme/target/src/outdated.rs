//! Keeps Linux from reconnecting a device whose cache is outdated (ADR 92). Control core only.
//!
//! After it has enabled a controller, Linux reads the Version property, identifies the controller, sets the number of queues,
//! connects them, and only then configures asynchronous events. For a new controller, it also reads the effects log or the
//! health log before it sets the number of queues.
//!
//! *Invariants.* Linux has no I/O queue while its host is listed. The agent removes a host from the list once it has recorded
//! the host's new device, so no later engine refuses a device that has performed I/O. No other sequence of commands is refused,
//! and neither is a host that is not listed. A standby path lists no host.
//!
//! *Failures.* If the agent does not record a new device within `RECORD_NS`, the Connect fails, and the host can repeat it.

use std::collections::BTreeMap;

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::nvme::OutdatedDevice;
use futures::future::join_all;
use nvme_wire::Status;
use nvme_wire::admin::{AdminCommand, cns};
use nvme_wire::features::fid;
use nvme_wire::log::lid;

use super::controller::Controller;
use super::subsystem::Subsystem;

/// How long the first I/O queue of a new device waits for its host to leave the list.
const RECORD_NS: Nanos = 4_000 * NANOS_PER_MS;

/// What the commands before a controller's first I/O queue show about the host's side of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    /// The host has not read the version of the enabled controller.
    #[default]
    Unknown,
    /// The host has read that version. A request of a temperature monitor that has waited for the connection can still arrive.
    VersionRead,
    /// The host has then identified the controller, as Linux does.
    Initializing,
    /// Linux has created a controller.
    New,
    /// Linux has reconnected or reset a controller.
    Reconnection,
    /// The host is not Linux.
    Other,
}

impl Origin {
    fn after(self, command: &AdminCommand) -> Self {
        match (self, command) {
            (_, AdminCommand::SetFeatures(set)) if set.fid == fid::ASYNC_EVENT_CONFIG => Self::Other,
            (Self::VersionRead, AdminCommand::Identify(identify)) if identify.cns == cns::CONTROLLER => {
                Self::Initializing
            }
            (Self::Initializing, AdminCommand::SetFeatures(set)) if set.fid == fid::NUMBER_OF_QUEUES => {
                Self::Reconnection
            }
            (Self::Initializing, AdminCommand::GetLogPage(page)) if matches!(page.lid, lid::EFFECTS | lid::HEALTH) => {
                Self::New
            }
            _ => self,
        }
    }
}

/// Notes that the host has read the Version property.
pub fn observe_version_read(controller: &Controller) {
    if controller.is_enabled() && controller.origin.get() == Origin::Unknown && controller.queues().is_empty() {
        controller.origin.set(Origin::VersionRead);
    }
}

/// Notes an admin command.
pub fn observe(controller: &Controller, command: &AdminCommand) {
    let next = controller.origin.get().after(command);
    if next == controller.origin.get() || !controller.queues().is_empty() {
        return;
    }
    controller.origin.set(next);
    // This cannot wait for an I/O queue, because secure concatenation restarts the admin queue first.
    if next == Origin::New && update(&controller.subsystem, controller.host(), OutdatedDevice::Replaced) {
        controller.report_connection();
    }
}

/// Sets the state of a host if it is listed, and returns whether that has changed it.
pub fn update(subsystem: &Subsystem, host: &str, next: OutdatedDevice) -> bool {
    subsystem.outdated.borrow_mut().get_mut(host).is_some_and(|state| std::mem::replace(state, next) != next)
}

/// Whether the controller belongs to Linux on a listed host.
fn is_unrecorded(controller: &Controller) -> bool {
    matches!(controller.origin.get(), Origin::New | Origin::Reconnection)
        && controller.subsystem.outdated.borrow().contains_key(controller.host())
}

fn is_refused(controller: &Controller) -> bool {
    let state = controller.subsystem.outdated.borrow().get(controller.host()).copied();
    controller.origin.get() == Origin::Reconnection && state.is_some_and(|state| state != OutdatedDevice::Replaced)
}

/// Checks that the controller does not reconnect an outdated device.
pub fn check(controller: &Controller) -> Result<(), Status> {
    if !is_refused(controller) {
        return Ok(());
    }
    if update(&controller.subsystem, controller.host(), OutdatedDevice::Refused) {
        tracing::warn!(nqn = %controller.subsystem.nqn(), host = controller.host(),
            "refusing to reconnect a device with an outdated cache; disconnect the host and connect it again");
        controller.report_connection();
    }
    // With Do Not Retry, Linux would delete only this path, and a new controller could join the old multipath device.
    Err(Status::CONNECT_INVALID_HOST)
}

/// Waits until the agent has recorded the host's new device, if it has one, so that the next engine lets it reconnect.
pub async fn wait_until_recorded(core: &Core, subsystem: &Subsystem, host: &str) {
    let is_recorded = || subsystem.outdated.borrow().get(host) != Some(&OutdatedDevice::Replaced);
    if !is_recorded() && core.timeout(RECORD_NS, subsystem.changed.until(is_recorded)).await.is_none() {
        tracing::warn!(nqn = %subsystem.nqn(), host,
            "cannot serve a new device that the agent has not recorded; check this node's agent and connect the host again");
    }
}

/// Checks that the next engine would let the controller reconnect. Unlike [`check`], it must follow [`wait_until_recorded`].
pub fn check_recorded(controller: &Controller) -> Result<(), Status> {
    if is_unrecorded(controller) { Err(Status::CONNECT_CONTROLLER_BUSY) } else { Ok(()) }
}

/// Replaces the list, and returns the state of each host. It also applies to the controllers that a standby path has accepted.
pub async fn set_hosts(core: &Core, subsystem: &Subsystem, hosts: Vec<String>) -> BTreeMap<String, OutdatedDevice> {
    let mut controllers = subsystem.controllers();
    controllers.retain(|controller| !controller.is_ending());
    let before = subsystem.outdated.take();
    let mut states = BTreeMap::new();
    for host in hosts {
        let has_new = controllers.iter().any(|one| one.host() == host && one.origin.get() == Origin::New);
        let initial = if has_new { OutdatedDevice::Replaced } else { OutdatedDevice::Absent };
        let state = before.get(&host).copied().unwrap_or(initial);
        states.insert(host, state);
    }
    subsystem.outdated.replace(states.clone());
    subsystem.changed.wake();
    // A controller without an I/O queue may still turn out not to be Linux. A new device reconnects once it is recorded.
    controllers.retain(|controller| is_unrecorded(controller) && !controller.queues().is_empty());
    for controller in &controllers {
        controller.end(core, "the host's device is outdated or not recorded yet");
    }
    // Messages arrive in order, so the queues are closed before the caller can make the path accessible.
    let queues = controllers.iter().flat_map(|controller| controller.queues());
    let closed: Vec<_> = queues.map(|(_, queue)| core.call(queue.core, |_| ())).collect();
    join_all(closed).await;
    states
}
