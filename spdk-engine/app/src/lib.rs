//! The control state of a data plane process, which the target, the lvstore and the mirror extend.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`App`], [`start`] | State that all modules share; startup and shutdown of the reactors |
//! | [`rpc`], [`events`] | The JSON-RPC socket, its method table and the generic methods; events for the agent |
//! | [`examine`], [`placeholder`] | The search for metadata on new bdevs; bdevs of standby paths |
//! | [`keyring`] | Named key files |
//! | [`rebuild_limit`] | The rate limit that all rebuilds of the process share |
//!
//! Control state lives on core 0, the control core. I/O queues live on data cores.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod app;
pub mod events;
pub mod examine;
pub mod keyring;
pub mod liveness;
pub mod placeholder;
pub mod rebuild_limit;
pub mod rpc;
pub mod start;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used)]
pub mod testing;

pub use app::{App, Options, Phase};
