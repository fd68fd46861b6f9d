//! Application state shared by all modules on the control core.
//!
//! [`App`] is a cheap handle that is valid only on the control core. It holds the core, the bdev registry, the network
//! interface, the event ring and the startup phase. Modules store their own state with [`App::module`], and register
//! RPC methods and saved configuration through [`crate::rpc::Methods`].

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use engine_bdev::registry::Registry;
use engine_reactor::Core;
use engine_reactor::net::Net;
use uuid::Uuid;

use crate::events::EventRing;
use crate::rebuild_limit::RebuildLimit;

/// Startup phase, corresponding to SPDK's two RPC states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Before `framework_start_init`. Only methods that set options are allowed.
    Startup,
    Runtime,
}

/// Command-line options that modules need.
#[derive(Debug, Clone)]
pub struct Options {
    pub rpc_socket: std::path::PathBuf,
    pub cpus: Vec<u32>,
    pub interrupt_mode: bool,
    /// Combined bandwidth limit of all rebuilds.
    pub rebuild_limit: Arc<RebuildLimit>,
    /// Whether mirrors check their invariants after every input, and panic at a violation. Only simulators set it.
    pub check_invariants: bool,
}

struct AppInner {
    core: Core,
    registry: Rc<Registry>,
    net: Rc<dyn Net>,
    events: Rc<EventRing>,
    instance: Uuid,
    phase: Cell<Phase>,
    options: Options,
}

/// Handle to the application state. See the module documentation.
#[derive(Clone)]
pub struct App(Rc<AppInner>);

impl std::fmt::Debug for App {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("App").field("instance", &self.0.instance).finish()
    }
}

impl App {
    /// Creates the application on the control core `core`.
    #[must_use]
    pub fn new(core: Core, net: Rc<dyn Net>, options: Options) -> Self {
        let events = core.local(|| EventRing::new(core.clone()));
        Self(Rc::new(AppInner {
            core,
            registry: Registry::new(),
            net,
            events,
            instance: Uuid::new_v4(),
            phase: Cell::new(Phase::Startup),
            options,
        }))
    }

    #[must_use]
    pub fn core(&self) -> &Core {
        &self.0.core
    }

    #[must_use]
    pub fn registry(&self) -> &Rc<Registry> {
        &self.0.registry
    }

    #[must_use]
    pub fn net(&self) -> &Rc<dyn Net> {
        &self.0.net
    }

    /// Events for `addax_wait_events`.
    #[must_use]
    pub fn events(&self) -> &Rc<EventRing> {
        &self.0.events
    }

    /// Incarnation ID, generated each time the process starts.
    #[must_use]
    pub fn instance(&self) -> Uuid {
        self.0.instance
    }

    #[must_use]
    pub fn options(&self) -> &Options {
        &self.0.options
    }

    #[must_use]
    pub fn phase(&self) -> Phase {
        self.0.phase.get()
    }

    pub fn set_phase(&self, phase: Phase) {
        self.0.phase.set(phase);
    }

    /// Returns a module's state on the control core, creating it on first use.
    pub fn module<T: 'static>(&self, make: impl FnOnce() -> T) -> Rc<T> {
        self.0.core.local(make)
    }
}
