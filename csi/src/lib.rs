//! The CSI driver. [`controller`] translates the orchestrator's calls into API objects, and [`node`] turns attached
//! volumes into devices and mounts.
//!
//! *Invariants.* Every call is idempotent, even if the plugin was killed partway through it: each call inspects the
//! current state and performs only the missing steps. A mutating call runs to completion even if its caller
//! disconnects, and no other call for the same volume runs concurrently in that process. Resource versions resolve
//! conflicts between processes. Keys are never logged or passed as command-line arguments.
//!
//! *Failures.* Errors use the codes of the CSI specification. Their messages state what the call was waiting for or
//! what to do next.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod capability;
pub mod controller;
mod error;
mod freeze;
mod identity;
mod locks;
mod names;
pub mod node;
mod objects;
pub mod parameters;
mod registration;
mod server;
mod trash;

pub use server::{InvalidEndpoint, parse_endpoint};

use addax_host::Abilities;
use addax_proto::csi_v1 as pb;

type Result<T> = std::result::Result<T, tonic::Status>;
/// Return type of a gRPC method.
type RpcResult<T> = Result<tonic::Response<T>>;
/// Parameters, contexts and secrets.
type Map = std::collections::BTreeMap<String, String>;

/// Rejects a request in which a required field is empty.
fn required<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    match value {
        "" => Err(tonic::Status::invalid_argument(format!("{field} is required"))),
        value => Ok(value),
    }
}
