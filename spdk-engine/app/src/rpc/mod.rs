//! SPDK-compatible JSON-RPC 2.0: method table, errors and parameters.
//!
//! Every module adds its methods to [`Methods`], with the phases in which each may be called. Handlers are `async` and
//! run on the control core. [`server`] implements the socket and the framing.
//!
//! *Invariants.* Parameters are decoded strictly (unknown, duplicate, missing or mistyped fields fail the call), except
//! for methods that SPDK decodes leniently. A rejected call changes nothing.
//!
//! Source: the schema and observed socket behavior of SPDK v26.09.

pub mod bdev;
pub mod config;
pub mod devices;
pub mod framework;
pub mod params;
pub mod qos;
pub mod server;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use engine_bdev::BdevError;
use engine_bdev::registry::Entry;
use engine_rpc::{code, method};
use futures::future::LocalBoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::app::{App, Phase};
use crate::examine::Examiner;

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RpcError {
    pub code: i64,
    pub message: String,
}

impl RpcError {
    #[must_use]
    pub fn new(code: i64, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    #[must_use]
    pub fn invalid_params(message: impl Into<String>) -> Self {
        Self::new(code::INVALID_PARAMS, message)
    }

    #[must_use]
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(code::INTERNAL, message)
    }

    /// A negated errno with its description, as SPDK returns for failed device calls.
    #[must_use]
    pub fn errno(errno: i32) -> Self {
        let text = nix::errno::Errno::from_raw(errno).desc();
        Self::new(-i64::from(errno), text)
    }
}

impl From<BdevError> for RpcError {
    fn from(error: BdevError) -> Self {
        tracing::warn!(%error, "device call failed");
        Self::errno(error.errno())
    }
}

/// The result of a handler.
pub type RpcResult<T = Value> = Result<T, RpcError>;

/// A method handler. It takes the application and the parameters (`None` if absent or null).
pub type Handler = Rc<dyn Fn(App, Option<Value>) -> LocalBoxFuture<'static, RpcResult>>;

/// When a method may be called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Startup,
    Runtime,
    Always,
}

impl When {
    /// Whether a call is allowed in `phase`.
    #[must_use]
    pub fn allows(self, phase: Phase) -> bool {
        match self {
            Self::Always => true,
            Self::Startup => phase == Phase::Startup,
            Self::Runtime => phase == Phase::Runtime,
        }
    }
}

/// One entry of the method table.
#[derive(Clone)]
pub struct Method {
    pub when: When,
    pub handler: Handler,
}

/// Returns a subsystem's saved configuration: `(method, params)` entries in replay order.
pub type SaveFn = Rc<dyn Fn(&App) -> Vec<(String, Value)>>;

/// All methods, and the saved configuration by subsystem.
#[derive(Default)]
pub struct Methods {
    pub table: BTreeMap<&'static str, Method>,
    /// Names in order of registration.
    pub order: Vec<&'static str>,
    /// `(subsystem, save)`; several modules may add to one subsystem, in order.
    pub save: Vec<(&'static str, SaveFn)>,
    /// Modules that look for their metadata on new devices, in order.
    pub examiners: Vec<(&'static str, Examiner)>,
}

impl std::fmt::Debug for Methods {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.table.keys()).finish()
    }
}

impl Methods {
    /// Adds a method.
    pub fn add<F>(&mut self, name: &'static str, when: When, handler: impl Fn(App, Option<Value>) -> F + 'static)
    where
        F: Future<Output = RpcResult> + 'static,
    {
        let handler: Handler = Rc::new(move |app, params| Box::pin(handler(app, params)));
        self.table.insert(name, Method { when, handler });
        self.order.push(name);
    }

    /// Adds a method of the runtime phase with the types of its declaration. `invalid` returns the error for parameters
    /// that cannot be decoded, which differs between SPDK's modules.
    pub fn serve<P: DeserializeOwned + 'static, R: Serialize + 'static>(
        &mut self,
        method: method::Method<P, R>,
        invalid: fn() -> RpcError,
        handler: impl AsyncFn(&App, P) -> RpcResult<R> + Copy + 'static,
    ) {
        self.add(method.name, When::Runtime, move |app, params| async move {
            let result = handler(&app, params::decode(params, invalid)?).await?;
            Ok(method.encode_result(&result))
        });
    }

    /// Adds configuration entries to the `save_config` output for `subsystem`.
    pub fn add_config(&mut self, subsystem: &'static str, save: impl Fn(&App) -> Vec<(String, Value)> + 'static) {
        self.save.push((subsystem, Rc::new(save)));
    }

    /// Adds a module's examine callback for new devices (see [`crate::examine`]).
    pub fn add_examiner<F>(&mut self, module: &'static str, examine: impl Fn(App, Arc<Entry>) -> F + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.examiners.push((module, Rc::new(move |app, entry| Box::pin(examine(app, entry)))));
    }
}
