//! The data-plane objects of a standby path: the volume's subsystem, with a placeholder as its namespace and an
//! inaccessible listener (ADR 64).
//!
//! *Invariants.*
//! - While a volume's placeholder exists, its subsystem has never been accessible. An engine deletes the placeholder
//!   before it makes the path accessible, and deletes the subsystem when it ends. A connection that could carry a host's
//!   write therefore never outlives its engine, and a delayed write cannot reach a later one (host reconnection,
//!   rule 17).
//! - Hosts keep their controllers when an engine takes the path over, unless the engine does not admit them with the keys
//!   that the standby path has required.
//!
//! *Failures.* All steps are idempotent. A path that cannot be updated or taken over is deleted, and its hosts reconnect.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use addax_api::access::Transport;
use addax_api::nqn::volume_nqn;
use engine_rpc::bdev::SetPlaceholder;
use engine_rpc::method;
use engine_rpc::spdk::AddReferral;
use uuid::Uuid;

use super::nvmf::{create_subsystem, set_hosts, standby_controller_ids};
use crate::engine::EngineContext;
use crate::engine::build::{mirror_name, placeholder_name};
use crate::error::AgentError;
use crate::keys::Keys;
use crate::replica::DRAIN_DEADLINE;
use crate::rpc::{Listener, Subsystem};
use crate::state::{BLOCK_SIZE, DesiredEngine};
use crate::supervise::Plane;

const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// Desired state of a standby path.
pub(in crate::engine) struct StandbyPath<'a> {
    pub volume: &'a str,
    pub uuid: Uuid,
    pub size_bytes: u64,
    /// The logical sector size in bytes, or 0 for the default.
    pub sector_size: u32,
    /// Number of reactors that the volume may use. 0 means 1.
    pub reactors: u32,
    pub controller_id_range: u32,
    pub address: SocketAddr,
    pub hosts: BTreeMap<String, Keys>,
}

/// Opens the node's discovery service at `discovery`, on a node whose hosts connect to `address`.
///
/// SPDK's target cannot restrict the entries of other nodes to a volume's hosts, so Addax's own target lists the paths in
/// both data planes. SPDK's target refers hosts to it.
pub(in crate::engine) async fn serve_discovery(
    plane: &Plane,
    discovery: SocketAddr,
    address: SocketAddr,
) -> Result<(), AgentError> {
    let own = Listener::tcp(discovery);
    plane.client.ensure_tcp_transport().await?;
    listen_for_discovery(plane, &own).await?;
    if let Some(spdk) = &plane.spdk {
        spdk.client.ensure_host_transport(Transport::Tcp).await?;
        spdk.client.request(method::nvmf_discovery_add_referral, &AddReferral { address: own.clone() }).await?;
        listen_for_discovery(spdk, &Listener::tcp(address)).await?;
    }
    Ok(())
}

async fn listen_for_discovery(target: &Plane, listener: &Listener) -> Result<(), AgentError> {
    if target.client.find_subsystem(DISCOVERY_NQN).await?.is_none_or(|found| !found.listens(listener)) {
        target.client.nvmf_subsystem_add_listener(DISCOVERY_NQN, listener).await?;
    }
    Ok(())
}

/// Creates or updates a standby path. No engine may hold the volume's subsystem.
pub(in crate::engine) async fn offer(plane: &Plane, path: &StandbyPath<'_>) -> Result<(), AgentError> {
    let StandbyPath { volume, uuid, size_bytes, .. } = *path;
    let target = plane.host_target();
    let nqn = volume_nqn(volume);
    let mirror = mirror_name(volume);
    let name = placeholder_name(volume);
    if plane.client.find_bdev(&mirror).await?.is_some() {
        return Err(AgentError::Unavailable(format!("the data plane still has a mirror of volume '{volume}'")));
    }
    let placeholder = SetPlaceholder {
        name: name.clone(),
        volume: volume.to_owned(),
        uuid: Uuid::new_v5(&uuid, b"placeholder"),
        sector_size: if path.sector_size == 0 { BLOCK_SIZE } else { path.sector_size },
        size_bytes,
        reactors: plane.reactors_option(path.reactors),
    };
    let is_reusable = plane.client.find_bdev(&name).await?.is_some_and(|found| {
        found.uuid == placeholder.uuid.to_string()
            && found.block_size == placeholder.sector_size
            && found.size() <= size_bytes
    });
    if !is_reusable {
        delete(plane, volume).await?;
    }
    plane.client.request(method::addax_placeholder_set, &placeholder).await?;
    if plane.spdk.is_some()
        && let Err(error) = plane.client.addax_spdk_export_bdev(&mirror, Some(&name)).await
    {
        // An interrupted takeover has left the export with a mirror that no longer exists.
        delete(plane, volume).await?;
        return Err(error.into());
    }
    let found = create_subsystem(target, volume, &uuid, standby_controller_ids(path.controller_id_range)).await?;
    if found.namespaces.is_empty() {
        let bdev = if plane.spdk.is_some() { &mirror } else { &name };
        target.client.nvmf_subsystem_add_ns(&nqn, 1, bdev, uuid).await?;
    }
    // A host that must now authenticate may not keep a controller that it has connected without a key.
    for host in found.hosts_without_key() {
        if path.hosts.get(&host).is_some_and(|keys| keys.dhchap.is_some()) {
            target.client.nvmf_subsystem_remove_host(&nqn, &host, DRAIN_DEADLINE).await?;
        }
    }
    let found = target.client.find_subsystem(&nqn).await?.unwrap_or(found);
    set_hosts(target, &found, path.hosts.iter().map(|(host, keys)| (host.as_str(), keys.clone())).collect()).await?;
    let listener = Listener::tcp(path.address);
    if !found.listens(&listener) {
        target.client.add_inaccessible_listener(&nqn, &listener).await?;
    }
    Ok(())
}

/// Deletes a volume's standby path, if it has one.
pub(in crate::engine) async fn withdraw(plane: &Plane, volume: &str) -> Result<(), AgentError> {
    match plane.client.find_bdev(&placeholder_name(volume)).await? {
        Some(_) => delete(plane, volume).await,
        None => Ok(()),
    }
}

/// Fails if the volume has a standby path, which only the engine that has claimed it may change.
pub(in crate::engine) async fn require_absent(plane: &Plane, volume: &str) -> Result<(), AgentError> {
    match plane.client.find_bdev(&placeholder_name(volume)).await? {
        Some(_) => {
            Err(AgentError::Unavailable(format!("the engine of volume '{volume}' has not taken its path over yet")))
        }
        None => Ok(()),
    }
}

async fn delete(plane: &Plane, volume: &str) -> Result<(), AgentError> {
    crate::engine::build::delete_subsystem(plane, volume).await?;
    Ok(plane.client.addax_placeholder_delete(&placeholder_name(volume)).await?)
}

/// Replaces the placeholder of the volume's standby path with its mirror. The path stays inaccessible.
pub(super) async fn take_over(
    plane: &Plane,
    desired: &DesiredEngine,
    listener: &Listener,
    context: &EngineContext,
) -> Result<(), AgentError> {
    let volume = &desired.volume;
    let Some(placeholder) = plane.client.find_bdev(&placeholder_name(volume)).await? else { return Ok(()) };
    let mirror = plane.client.find_bdev(&mirror_name(volume)).await?;
    let fits = mirror.is_some_and(|mirror| {
        mirror.block_size == placeholder.block_size && mirror.num_blocks >= placeholder.num_blocks
    });
    let is_same = |found: &Subsystem| {
        let uuid = desired.uuid.to_string();
        found.listens(listener) && found.namespaces.iter().any(|namespace| namespace.uuid == uuid)
    };
    let found = plane.host_target().client.find_subsystem(&volume_nqn(volume)).await?;
    let Some(found) = found.filter(|found| fits && is_same(found)) else { return delete(plane, volume).await };
    let before = context.paths.admitted_hosts(volume);
    let admitted = desired.admitted_hosts();
    for host in found.hosts() {
        if before.get(&host).is_none_or(|keys| admitted.get(host.as_str()) != Some(keys)) {
            plane.host_target().client.nvmf_subsystem_remove_host(&found.nqn, &host, DRAIN_DEADLINE).await?;
        }
    }
    let replaced = match plane.spdk {
        Some(_) => plane.client.addax_spdk_export_bdev(&mirror_name(volume), None).await,
        None => plane.client.replace_placeholder(&found.nqn, &mirror_name(volume)).await,
    };
    if let Err(error) = replaced {
        tracing::warn!(volume, %error, "cannot take the standby path over, so its hosts must reconnect");
        return delete(plane, volume).await;
    }
    Ok(plane.client.addax_placeholder_delete(&placeholder.name).await?)
}
