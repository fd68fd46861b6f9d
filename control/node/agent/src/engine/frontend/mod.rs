//! Host access to an open volume: an NVMe-oF subsystem or a node-local frontend (NBD or ublk), and QoS limits.
//!
//! *Invariants.* Limits apply before any host is admitted. A node-local frontend exists only while
//! [`addax_api::nqn::LOCAL_HOST`] is admitted, so anything that denies hosts also denies the local client. Examples are
//! a revert and the loss of acknowledged writes (acknowledgement, rule 1).
//!
//! *Failures.* All steps are idempotent.

pub(super) mod connections;
mod local;
mod nvmf;
pub(super) mod standby;

use std::net::SocketAddr;

use addax_api::access::Frontend;
use engine_rpc::Capability;

use super::EngineContext;
use super::build::mirror_name;
use crate::engine::build::Identity;
use crate::error::AgentError;
use crate::state::DesiredEngine;
use crate::supervise::Plane;

/// Checks that the data plane can serve the volume's hosts as requested.
pub(super) fn check_supported(plane: &Plane, desired: &DesiredEngine) -> Result<(), AgentError> {
    // The request can come from a manager or a state file of version 0.2. Serving it would admit fenced hosts.
    if desired.reservations && !desired.frontend.is_local() && !desired.admitted_hosts().is_empty() {
        return Err(AgentError::Forbidden(addax_api::access::reservations_removed(&desired.volume)));
    }
    if desired.frontend == Frontend::Rdma {
        plane.require(Capability::Rdma)?;
    }
    Ok(())
}

/// Creates the frontend of an open mirror. Returns the path of a node-local frontend, or an empty string.
pub(super) async fn export(
    plane: &Plane,
    desired: &DesiredEngine,
    identity: &Identity,
    context: &EngineContext,
) -> Result<String, AgentError> {
    if desired.frontend.is_local() {
        return admit(plane, desired).await;
    }
    check_supported(plane, desired)?;
    limit(plane, desired).await?;
    nvmf::export(plane, desired, identity, context).await.map(|()| String::new())
}

/// Applies the allow-list and access policy to an existing frontend. Returns the same as [`export`].
pub(super) async fn admit(plane: &Plane, desired: &DesiredEngine) -> Result<String, AgentError> {
    // A volume that was opened for maintenance can get its first host here.
    check_supported(plane, desired)?;
    limit(plane, desired).await?;
    match desired.frontend.is_local() {
        true => local::admit(plane, desired).await,
        false => nvmf::admit(plane, desired).await.map(|()| String::new()),
    }
}

/// Makes hosts queue their commands before a mirror is closed, because the volume may reappear on another node.
pub(super) async fn leave(plane: &Plane, desired: &DesiredEngine, address: SocketAddr) {
    if !desired.frontend.is_local() {
        nvmf::leave(plane, desired, address).await;
    }
}

pub(super) use local::{removed_vhost, withdraw};
pub(super) use nvmf::{disconnect_hosts, set_outdated_hosts};

/// Describes the parts of the access policy that this data plane cannot enforce.
pub(super) fn problems(plane: &Plane, desired: &DesiredEngine) -> Vec<String> {
    let refused =
        |(host, keys)| Some(format!("{}; host {host} is denied", plane.host_target().check_can_enforce(&keys).err()?));
    desired.admitted_hosts().into_iter().filter_map(refused).collect()
}

async fn limit(plane: &Plane, desired: &DesiredEngine) -> Result<(), AgentError> {
    Ok(plane.client.addax_set_qos(&mirror_name(&desired.volume), &desired.access_policy.limits).await?)
}
