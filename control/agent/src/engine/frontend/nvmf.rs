//! A volume's NVMe-oF subsystem. In `addax-spdk`, it belongs to SPDK's target.
//!
//! *Paths.* To a host, an engine is one path to the volume. All engines of a volume use the same NQN, serial number and
//! namespace, on any node. Successive engines use disjoint controller ID ranges, because a host that still has a path
//! to the old engine would reject duplicate IDs. A path is marked inaccessible before it is closed, so that hosts queue
//! commands that would otherwise fail with an error or a removed namespace.
//!
//! *Invariants.* A host is on the allow-list only together with its keys.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use addax_api::access::Transport;
use addax_api::nqn::volume_nqn;
use engine_rpc::Capability;

use crate::engine::EngineContext;
use crate::engine::build::mirror_name;
use crate::error::AgentError;
use crate::keys::Keys;
use crate::replica::{DRAIN_DEADLINE, serial};
use crate::rpc::{AnaState, Listener, NewSubsystem, RpcError, Subsystem};
use crate::state::DesiredEngine;
use crate::supervise::Plane;

/// Maximum number of controllers in one engine's subsystem.
const CONTROLLERS_MAX: u16 = 1024;
/// Number of consecutive engines whose controller ID ranges are disjoint.
const CONTROLLER_ID_RANGES: u64 = 63;

/// Returns the controller ID range of the engine with this epoch.
fn controller_numbers(epoch: u64) -> RangeInclusive<u16> {
    // The remainder is less than `CONTROLLER_ID_RANGES`, so it fits.
    let turn = u16::try_from(epoch % CONTROLLER_ID_RANGES).unwrap_or(0);
    let first = 1 + turn * CONTROLLERS_MAX;
    first..=first + CONTROLLERS_MAX - 1
}

/// Exports the mirror to the allowed hosts as an optimized path.
pub(super) async fn export(
    plane: &Plane,
    desired: &DesiredEngine,
    epoch: u64,
    context: &EngineContext,
) -> Result<(), AgentError> {
    let client = &plane.host_target().client;
    let nqn = volume_nqn(&desired.volume);
    let transport = desired.frontend.transport().unwrap_or_default();
    let address = context.data_address;
    let cannot_listen = |error: RpcError| match transport {
        Transport::Tcp => error.into(),
        Transport::Rdma => AgentError::Unavailable(format!(
            "cannot listen for NVMe/RDMA at {address}: {error}; check with `addax doctor` that an RDMA device has this address"
        )),
    };
    if plane.spdk.is_some() {
        client.ensure_host_transport(transport).await.map_err(cannot_listen)?;
        plane.client.addax_spdk_export_bdev(&mirror_name(&desired.volume)).await?;
    }
    if client.find_subsystem(&nqn).await?.is_none() {
        let serial = serial(&desired.uuid);
        let path = Some(controller_numbers(epoch));
        let new = NewSubsystem { nqn: &nqn, serial: &serial, model: "Addax Volume", max_namespaces: 1, path };
        client.nvmf_create_subsystem(&new).await?;
    }
    let found = client.find_subsystem(&nqn).await?;
    let found =
        found.ok_or_else(|| AgentError::Internal(format!("subsystem {nqn} was not found after it was created")))?;
    if found.namespaces.is_empty() {
        let kept = match desired.reservations && plane.can(Capability::Reservations) {
            true => Some(context.membership_store.reservations(&desired.volume).await),
            false => None,
        };
        let kept = kept
            .transpose()
            .map_err(|error| AgentError::Unavailable(format!("cannot read the volume's reservations: {error}")))?;
        client.add_namespace(&nqn, 1, &mirror_name(&desired.volume), desired.uuid, kept).await?;
    }
    set_hosts(plane.host_target(), &found, desired.admitted_hosts()).await?;
    let listener = Listener::new(transport, address);
    if found.listens(&listener) {
        // A failed close may have left the path inaccessible.
        client.nvmf_subsystem_listener_set_ana_state(&nqn, &listener, AnaState::Optimized).await?;
    } else {
        client.nvmf_subsystem_add_listener(&nqn, &listener).await.map_err(cannot_listen)?;
    }
    Ok(())
}

/// Marks this path inaccessible, so that hosts queue their commands. On failure, hosts find out through an I/O error
/// instead.
pub(super) async fn leave(plane: &Plane, desired: &DesiredEngine, address: SocketAddr) {
    let client = &plane.host_target().client;
    let volume = &desired.volume;
    let nqn = volume_nqn(volume);
    let listener = Listener::new(desired.frontend.transport().unwrap_or_default(), address);
    if let Err(error) = client.nvmf_subsystem_listener_set_ana_state(&nqn, &listener, AnaState::Inaccessible).await {
        tracing::warn!(volume, %error, "cannot mark the path as inaccessible");
    }
}

/// Reconciles the volume's allow-list. Sessions of removed hosts are closed and drained.
pub(super) async fn admit(plane: &Plane, desired: &DesiredEngine) -> Result<(), AgentError> {
    let plane = plane.host_target();
    let found = plane.client.find_subsystem(&volume_nqn(&desired.volume)).await?;
    let found =
        found.ok_or_else(|| AgentError::Unavailable(format!("volume '{}' is not exported now", desired.volume)))?;
    set_hosts(plane, &found, desired.admitted_hosts()).await
}

async fn set_hosts(plane: &Plane, subsystem: &Subsystem, mut wanted: BTreeMap<&str, Keys>) -> Result<(), AgentError> {
    let nqn = &subsystem.nqn;
    let has = subsystem.hosts();
    wanted.retain(|_, keys| plane.check_can_enforce(keys).is_ok());
    for host in has.iter().filter(|host| !wanted.contains_key(host.as_str())) {
        plane.client.nvmf_subsystem_remove_host(nqn, host, DRAIN_DEADLINE).await?;
    }
    for (host, keys) in wanted {
        match has.contains(host) {
            // The current keys cannot be queried, so always set them.
            true => plane.set_keys(nqn, host, &keys).await?,
            false => plane.add_host(nqn, host, &keys).await?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_engines_use_disjoint_controller_ids() {
        let all: Vec<_> = (7..7 + CONTROLLER_ID_RANGES).map(controller_numbers).collect();
        for (index, one) in all.iter().enumerate() {
            assert!(*one.start() >= 1 && *one.end() <= 0xFFEF, "{one:?}");
            assert!(all[..index].iter().all(|other| other.end() < one.start() || one.end() < other.start()), "{one:?}");
        }
        assert_eq!(controller_numbers(0), controller_numbers(CONTROLLER_ID_RANGES));
        assert_eq!(controller_numbers(u64::MAX).count(), usize::from(CONTROLLERS_MAX));
    }
}
