//! More ways to one subsystem: controllers of one name that share their devices (`multipath`), and other addresses of one controller
//! (`failover`), which are tried in turn when its session is lost.
//!
//! *Invariants.* Only an address that has shown the controller's namespaces is taken. A controller has at least one. A path that is
//! taken from a device finishes its I/O first, if it can within [`LEAVE_NS`].

use std::net::SocketAddr;
use std::rc::Rc;

use serde_json::{Value, json};

use super::{Controllers, Ctrl, State};
use crate::nvme::{Controller, ControllerParams, HostError, NamespaceInfo};
use crate::nvmf::address::socket_json;
use crate::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};

const LEAVE_NS: Nanos = 5 * NANOS_PER_S;

impl Ctrl {
    /// Where it is found: the address in use, then the others in their turn.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.borrow().iter().copied().collect()
    }

    /// SPDK's JSON of one of them.
    #[must_use]
    pub fn trid(&self, address: SocketAddr) -> Value {
        let mut trid = socket_json(address);
        trid["subnqn"] = json!(self.params.subnqn);
        trid
    }

    /// The other controllers of its name.
    pub(in crate::bdev::nvme) fn siblings(&self) -> Vec<Rc<Self>> {
        let mut all = Controllers::of(self.core()).paths(&self.shared.name);
        all.retain(|other| other.shared.id != self.shared.id);
        all
    }

    /// What the next session is made with.
    pub(super) fn next_params(&self) -> ControllerParams {
        ControllerParams { address: self.addresses.borrow()[0], ..self.params.clone() }
    }

    pub(super) fn fail_over(&self) {
        self.addresses.borrow_mut().rotate_left(1);
    }

    /// Adds an address to fail over to, after a look at what it serves.
    ///
    /// # Errors
    /// When it cannot be reached, or lacks a namespace of this controller.
    pub async fn add_address(&self, address: SocketAddr) -> Result<(), HostError> {
        let (core, net) = (self.core(), Rc::clone(self.app.net()));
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

    /// Takes addresses away; with the last of them the controller goes.
    pub async fn detach_from(self: &Rc<Self>, gone: &[SocketAddr]) {
        let addresses = self.addresses();
        if addresses.iter().all(|address| gone.contains(address)) {
            return self.detach().await;
        }
        self.addresses.borrow_mut().retain(|address| !gone.contains(address));
        // One that is being made may still be made there.
        if gone.contains(&addresses[0]) && self.state() == State::Resetting {
            self.reset().await;
        }
        if gone.contains(&addresses[0]) {
            self.reset().await;
        }
    }

    /// Leaves the devices that have other paths, and waits for the I/O that they had on this one.
    pub(super) async fn leave_shared_devices(&self) {
        let count = self.bdevs.borrow().len();
        self.bdevs.borrow_mut().retain(|_, device| !device.leave(self.core(), self.shared.id));
        if count > 0 && self.bdevs.borrow().is_empty() {
            let unused = async {
                while !self.seats.borrow().is_empty() {
                    self.core().sleep(NANOS_PER_MS).await;
                }
            };
            self.core().timeout(LEAVE_NS, unused).await;
        }
    }
}
