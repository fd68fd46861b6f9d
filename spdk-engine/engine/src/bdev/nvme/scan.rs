//! Scanning the namespaces of an attached controller and maintaining their bdevs.
//!
//! *Invariants.* A namespace has at most one bdev. A namespace whose
//! identifier or format has changed gets a new bdev; one that was only resized keeps its bdev. Scans of one controller
//! run one at a time, and a change reported during a scan triggers another scan.
//!
//! *Failures.* A namespace whose bdev cannot be registered is skipped with a warning. With `addax_no_replay`, a
//! namespace whose UUID is already in use is registered under a derived UUID instead. This happens when the same
//! process also exports that namespace.

use std::rc::Rc;
use std::sync::Arc;

use engine_reactor::CoreId;
use nvme_initiator::{Controller, HostError, NamespaceInfo};
use uuid::Uuid;

use super::ctrl::{Ctrl, CtrlState};
use super::device::NvmeBdev;

/// UUID namespace for derived identifiers.
const DERIVED: Uuid = Uuid::from_u128(0x6a1f_7f0c_8d0b_4a55_9b1e_3f5d_2c70_9e41);

impl Ctrl {
    /// Rescans after the controller has reported a change.
    pub(super) async fn scan_after_event(self: &Rc<Self>) {
        // Rescan even while a new session is connecting its queues, because its initial scan has finished by then.
        let controller = self.controller().filter(|_| self.state.get() != CtrlState::Deleting);
        let Some(controller) = controller else { return };
        if let Err(error) = self.scan(&controller).await {
            // A lost connection is reported elsewhere. Other failures leave the bdevs unchanged.
            tracing::warn!(controller = self.shared.name, %error, "cannot read the namespaces");
        }
    }

    /// Reads the namespaces and updates the bdevs to match.
    pub(super) async fn scan(self: &Rc<Self>, controller: &Rc<Controller>) -> Result<(), HostError> {
        while let Some(session) = self.begin_scan() {
            let outcome = controller.namespaces(self.core()).await;
            let Some(again) = self.end_scan(session) else { return Ok(()) };
            let found = outcome?;
            if self.state.get() == CtrlState::Deleting {
                return Ok(());
            }
            self.apply(controller, found);
            if !again {
                return Ok(());
            }
        }
        Ok(())
    }

    fn apply(self: &Rc<Self>, controller: &Rc<Controller>, found: Vec<NamespaceInfo>) {
        let present: Vec<(u32, Arc<NvmeBdev>)> =
            self.bdevs.borrow().iter().map(|(nsid, device)| (*nsid, Arc::clone(device))).collect();
        for (nsid, device) in present {
            match found.iter().find(|info| info.nsid == nsid) {
                Some(info) if device.is_same_medium(info) => {
                    if device.resize(info.blocks) {
                        tracing::info!(bdev = device.name(), blocks = info.blocks, "resized");
                        self.app().registry().resized(device.name());
                    }
                }
                other => self.replace(controller, nsid, &device, other.cloned()),
            }
        }
        for info in found {
            if !self.bdevs.borrow().contains_key(&info.nsid) {
                self.add(controller, info);
            }
        }
    }

    /// Unregisters a bdev and registers its replacement, if any. This runs in the background, because the bdev's users
    /// may have I/O that completes only once the session is in use.
    fn replace(
        self: &Rc<Self>,
        controller: &Rc<Controller>,
        nsid: u32,
        old: &Arc<NvmeBdev>,
        next: Option<NamespaceInfo>,
    ) {
        tracing::info!(bdev = old.name(), replaced = next.is_some(), "namespace was removed");
        let ctrl = Rc::clone(self);
        let controller = Rc::clone(controller);
        let old = Arc::clone(old);
        self.core().spawn(async move {
            let core = ctrl.core().clone();
            if let Err(error) = ctrl.app().registry().unregister(&core, old.name()).await {
                tracing::debug!(%error, "bdev is already unregistered");
            }
            let ours = ctrl.bdevs.borrow().get(&nsid).is_some_and(|now| Arc::ptr_eq(now, &old));
            if ours {
                ctrl.bdevs.borrow_mut().remove(&nsid);
                if let Some(info) = next.filter(|_| ctrl.state.get() != CtrlState::Deleting) {
                    ctrl.add(&controller, info);
                }
            }
        });
    }

    /// Returns the core that does all I/O if the controller has no more I/O queues than there are data cores. Mirror
    /// legs use the mirror's home instead.
    fn home(&self, controller: &Controller) -> Option<CoreId> {
        let cores = self.core().data_cores();
        let is_short = !self.shared.no_replay && controller.io_queues() as usize <= cores.len();
        is_short.then(|| cores[self.shared.id as usize % cores.len()])
    }

    fn add(&self, controller: &Controller, info: NamespaceInfo) {
        let count = self.bdevs.borrow().len();
        if count >= self.attach.max_bdevs as usize {
            tracing::warn!(controller = self.shared.name, nsid = info.nsid, "more namespaces than max_bdevs");
            return;
        }
        let nsid = info.nsid;
        let write_cache = controller.data().has_write_cache();
        let uuid = info.uuid.unwrap_or_else(Uuid::new_v4);
        let taken = self.app().registry().find(&uuid.to_string()).is_some();
        let uuid = if taken && self.shared.no_replay {
            Uuid::new_v5(&DERIVED, format!("{}:{uuid}", self.shared.name).as_bytes())
        } else {
            uuid
        };
        let device = Arc::new(NvmeBdev::new(Arc::clone(&self.shared), info, uuid, write_cache, self.home(controller)));
        match self.app().registry().register(Arc::clone(&device) as Arc<_>, Vec::new(), "nvme") {
            Ok(_) => {
                self.bdevs.borrow_mut().insert(nsid, device);
            }
            Err(error) => {
                tracing::warn!(controller = self.shared.name, nsid, %error, "cannot register the namespace's bdev; skipping it");
            }
        }
    }
}
