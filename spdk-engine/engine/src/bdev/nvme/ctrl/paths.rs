//! Multiple paths to one subsystem: controllers with the same name that share their bdevs (`multipath`), and
//! alternative addresses of one controller, which are tried in turn when its session is lost (`failover`).
//!
//! *Invariants.* An address is accepted only if it serves the controller's namespaces. A controller has at least one
//! address. A path that is removed from a bdev first drains its I/O, for at most [`LEAVE_NS`].

use std::net::SocketAddr;
use std::rc::Rc;

use serde_json::{Value, json};

use super::{Controllers, Ctrl, State};
use crate::nvme::{Controller, ControllerParams, HostError, NamespaceInfo};
use crate::nvmf::address::socket_json;
use crate::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};

const LEAVE_NS: Nanos = 5 * NANOS_PER_S;

impl Ctrl {
    /// Returns the controller's addresses: the current one, then the others in failover order.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.borrow().iter().copied().collect()
    }

    /// Formats an address as an SPDK transport ID.
    #[must_use]
    pub fn trid(&self, address: SocketAddr) -> Value {
        let mut trid = socket_json(address);
        trid["subnqn"] = json!(self.params.subnqn);
        trid
    }

    /// Returns the other controllers with the same name.
    pub(in crate::bdev::nvme) fn siblings(&self) -> Vec<Rc<Self>> {
        let mut all = Controllers::of(self.core()).paths(&self.shared.name);
        all.retain(|other| other.shared.id != self.shared.id);
        all
    }

    /// Returns the connection parameters for the next session.
    pub(super) fn next_params(&self) -> ControllerParams {
        ControllerParams { address: self.addresses.borrow()[0], ..self.params.clone() }
    }

    pub(super) fn fail_over(&self) {
        self.addresses.borrow_mut().rotate_left(1);
    }

    /// Adds a failover address after verifying its namespaces.
    ///
    /// # Errors
    /// Fails if the address is unreachable or lacks a namespace of this controller.
    pub async fn add_address(&self, address: SocketAddr) -> Result<(), HostError> {
        let core = self.core();
        let net = Rc::clone(self.app.net());
        let there = Controller::connect(core, &*net, ControllerParams { address, ..self.params.clone() }).await?;
        let found = there.namespaces(core).await;
        there.shutdown(core).await;
        let found = found?;
        let is_there = |ours: NamespaceInfo| found.iter().any(|theirs| theirs.is_same_medium(&ours));
        if !self.bdevs.borrow().values().filter_map(|device| device.nvme_address(self.shared.id)).all(is_there) {
            let allowed = "an address that serves the same namespaces is needed";
            return Err(HostError::Invalid { field: "traddr", value: address.to_string(), allowed });
        }
        if !self.addresses().contains(&address) {
            self.addresses.borrow_mut().push_back(address);
        }
        Ok(())
    }

    /// Removes addresses. Removing the last one detaches the controller.
    pub async fn detach_from(self: &Rc<Self>, gone: &[SocketAddr]) {
        let addresses = self.addresses();
        if addresses.iter().all(|address| gone.contains(address)) {
            return self.detach().await;
        }
        self.addresses.borrow_mut().retain(|address| !gone.contains(address));
        // A session that is being established may still use the removed address, so wait for it before resetting again.
        if gone.contains(&addresses[0]) && self.state() == State::Resetting {
            self.reset().await;
        }
        if gone.contains(&addresses[0]) {
            self.reset().await;
        }
    }

    /// Removes this path from the bdevs that have other paths, and waits for their I/O on it to drain.
    pub(super) async fn leave_shared_devices(&self) {
        let count = self.bdevs.borrow().len();
        self.bdevs.borrow_mut().retain(|_, device| !device.leave(self.core(), self.shared.id));
        if count > 0 && self.bdevs.borrow().is_empty() {
            let unused = async {
                while !self.core_queues.borrow().is_empty() {
                    self.core().sleep(NANOS_PER_MS).await;
                }
            };
            self.core().timeout(LEAVE_NS, unused).await;
        }
    }
}
