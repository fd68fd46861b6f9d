//! The table of attached controllers, and controller states.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use engine_reactor::Core;

use super::Ctrl;
use crate::bdev::nvme::options::Options;

/// All attached controllers, and the module's options.
#[derive(Default)]
pub struct Controllers {
    pub by_name: RefCell<BTreeMap<String, Rc<Ctrl>>>,
    pub options: RefCell<Options>,
    next_id: Cell<u64>,
}

impl Controllers {
    /// Returns the control core's table.
    pub fn of(core: &Core) -> Rc<Self> {
        core.local(Self::default)
    }

    /// Returns the controller with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<Rc<Ctrl>> {
        self.by_name.borrow().get(name).cloned()
    }

    /// Returns all controllers.
    #[must_use]
    pub fn all(&self) -> Vec<Rc<Ctrl>> {
        self.by_name.borrow().values().cloned().collect()
    }

    pub(super) fn by_id(core: &Core, id: u64) -> Option<Rc<Ctrl>> {
        Self::of(core).by_name.borrow().values().find(|c| c.shared.id == id).cloned()
    }

    /// Allocates a new controller ID.
    pub fn fresh_id(&self) -> u64 {
        self.next_id.set(self.next_id.get() + 1);
        self.next_id.get()
    }
}

/// Controller state, using SPDK's terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CtrlState {
    Enabled,
    Resetting,
    ReconnectDelayed,
    Failed,
    Deleting,
}

impl CtrlState {
    /// Returns the name used in RPC responses.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Enabled => "enabled",
            Self::Resetting => "resetting",
            Self::ReconnectDelayed => "reconnect_is_delayed",
            Self::Failed => "failed",
            Self::Deleting => "deleting",
        }
    }
}
