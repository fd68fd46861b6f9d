//! Identities, certificates and host keys of the components on a node.
//!
//! In Kubernetes no component on a node may read Secrets. It presents its bound service account token to the cluster controller
//! instead, which returns a certificate with the component's [`Identity`] and the host keys that its node needs.
//!
//! *Invariants.* A private key never leaves the process that generated it, except to a file that only its owner can read.
//! Certificates are stored on the node, so that components restart while the cluster controller is unavailable.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod client;
pub mod control_plane;
pub mod host_keys;
mod identity;
pub mod tls;
pub mod validity;

pub use control_plane::ControlPlaneId;
pub use identity::{AGENT_DNS_NAME, CONTROLLER_DNS_NAME, Identity, public_key};

/// An error that is only logged or shown.
pub type Error = Box<dyn std::error::Error + Send + Sync>;
