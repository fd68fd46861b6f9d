//! The `nvmf_*` RPC methods.
//!
//! *Invariants.* Names, parameters, results and error texts match SPDK's. A rejected call changes nothing. Details that
//! SPDK's fixed error text omits are logged.

mod config;
mod hosts;
mod listeners;
mod namespaces;
mod state;
mod subsystems;
mod transport;

use std::rc::Rc;

use engine_app::App;
use engine_app::rpc::params::invalid_parameters;
use engine_app::rpc::{Methods, RpcError};

use super::subsystem::{Subsystem, SubsystemError};
use super::target::{Target, target};

/// The only target's name.
const TARGET_NAME: &str = "nvmf_tgt";

/// Adds the methods and the saved configuration.
pub fn register(methods: &mut Methods) {
    transport::register(methods);
    subsystems::register(methods);
    listeners::register(methods);
    namespaces::register(methods);
    hosts::register(methods);
    state::register(methods);
    config::register(methods);
}

/// The target that a call names.
fn named_target(app: &App, name: Option<&str>) -> Result<Rc<Target>, RpcError> {
    match name {
        None | Some(TARGET_NAME) => Ok(target(app)),
        Some(other) => Err(RpcError::invalid_params(format!("NVMf target '{other}' not found"))),
    }
}

/// The subsystem that a call names.
fn named_subsystem(target: &Target, nqn: &str) -> Result<Rc<Subsystem>, RpcError> {
    let missing = || RpcError::invalid_params(format!("Subsystem with NQN '{nqn}' not found"));
    target.subsystem(nqn).ok_or_else(missing)
}

/// The subsystem that an `addax_nvmf_*` call names. Unlike SPDK's methods, these report a missing one as `ENODEV`.
fn subsystem_or_enodev(target: &Target, nqn: &str) -> Result<Rc<Subsystem>, RpcError> {
    named_subsystem(target, nqn).map_err(|error| RpcError::new(engine_rpc::code::NO_DEVICE, error.message))
}

/// Logs the reason and returns the error that SPDK uses for most rejected calls.
fn refused(error: &SubsystemError) -> RpcError {
    tracing::warn!(%error, "RPC call rejected");
    invalid_parameters()
}
