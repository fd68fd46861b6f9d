//! The CSI driver: [`controller`] turns an orchestrator's calls into objects of the API, [`node`] turns attached volumes into
//! devices and mounts.
//!
//! *Invariants.* Every call can be repeated, also after the plugin was killed anywhere in it: each looks at what is there and does
//! what is missing. A call that changes something runs to its end though its caller hangs up, and no other one on the same volume
//! runs in that process meanwhile. Between processes the API's versions decide. Keys are never logged or given as arguments.
//!
//! *When things fail.* An error has the code that the specification names, and says what was waited for or what to do.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod capability;
pub mod controller;
mod freeze;
mod identity;
mod locks;
mod mkfs;
mod names;
pub mod node;
mod objects;
pub mod parameters;
mod registration;
mod server;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use registration::Abilities;
pub use server::parse_endpoint;

use addax_proto::csi_v1 as pb;

type Result<T> = std::result::Result<T, tonic::Status>;
/// What a method of a service gives.
type Answer<T> = Result<tonic::Response<T>>;
/// Parameters, contexts and secrets.
type Map = std::collections::BTreeMap<String, String>;

/// Refuses a request without a field that it needs.
fn required<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    match value {
        "" => Err(tonic::Status::invalid_argument(format!("{field} is required"))),
        value => Ok(value),
    }
}
