//! A volume's NVMe-oF subsystem. In `addax-spdk`, it belongs to SPDK's target.
//!
//! *Paths.* To a host, an engine is one path to the volume. All engines of a volume use the same NQN, serial number and
//! namespace, on any node. Successive engines use disjoint controller ID ranges, because a host that still has a path
//! to the old engine would reject duplicate IDs. A path is marked inaccessible before it is closed, so that hosts queue
//! commands that would otherwise fail with an error or a removed namespace. An engine takes over the subsystem of a
//! standby path, with its controller IDs (see `standby`).
//!
//! *Invariants.* A host is on the allow-list only together with its keys, and only after the target knows whether its
//! device is outdated.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use addax_api::access::Transport;
use addax_api::nqn::volume_nqn;
use engine_rpc::method;
use engine_rpc::nvme::{OutdatedDevice, SetOutdatedHosts};
use tokio::time::Instant;

use super::standby;
use crate::engine::EngineContext;
use crate::engine::build::{Identity, mirror_name, placeholder_name};
use crate::error::AgentError;
use crate::keys::Keys;
use crate::replica::{DRAIN_DEADLINE, serial, wait_drained};
use crate::rpc::{AnaState, Listener, NewSubsystem, RpcError, Subsystem};
use crate::state::DesiredEngine;
use crate::supervise::Plane;

/// Maximum number of controllers in one subsystem.
const CONTROLLERS_MAX: u16 = 512;
/// How long the removal of a host waits for commands that cannot complete. SPDK treats zero as its default timeout.
const DISCONNECT_WAIT: Duration = Duration::from_millis(10);
/// Number of consecutive engines whose controller ID ranges are disjoint.
const CONTROLLER_ID_RANGES: u64 = addax_api::paths::CONTROLLER_ID_RANGES as u64;

/// Returns the controller ID range of the engine with this epoch.
fn controller_numbers(epoch: u64) -> RangeInclusive<u16> {
    // The remainder is less than `CONTROLLER_ID_RANGES`, so it fits.
    let turn = u16::try_from(epoch % CONTROLLER_ID_RANGES).unwrap_or(0);
    let first = 1 + turn * 2 * CONTROLLERS_MAX;
    first..=first + CONTROLLERS_MAX - 1
}

/// Returns the controller ID range of a standby path. These ranges lie between those of the engines.
pub(super) fn standby_controller_ids(index: u32) -> RangeInclusive<u16> {
    let before = *controller_numbers(index.into()).end();
    before + 1..=before + CONTROLLERS_MAX
}

/// Returns the volume's subsystem, which is created with these controller IDs if it does not exist.
pub(super) async fn create_subsystem(
    target: &Plane,
    volume: &str,
    uuid: &uuid::Uuid,
    controller_ids: RangeInclusive<u16>,
) -> Result<Subsystem, AgentError> {
    let nqn = volume_nqn(volume);
    if let Some(found) = target.client.find_subsystem(&nqn).await? {
        return Ok(found);
    }
    let serial = serial(uuid);
    let path = Some(controller_ids);
    let new = NewSubsystem { nqn: &nqn, serial: &serial, model: "Addax Volume", max_namespaces: 1, path };
    target.client.nvmf_create_subsystem(&new).await?;
    let found = target.client.find_subsystem(&nqn).await?;
    found.ok_or_else(|| AgentError::Internal(format!("subsystem {nqn} was not found after it was created")))
}

/// Exports the mirror to the allowed hosts as an optimized path.
pub(super) async fn export(
    plane: &Plane,
    desired: &DesiredEngine,
    identity: &Identity,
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
    let listener = Listener::new(transport.as_str(), address);
    if plane.client.find_bdev(&placeholder_name(&desired.volume)).await?.is_some() {
        standby::take_over(plane, desired, &listener, context).await?;
    }
    if plane.spdk.is_some() {
        client.ensure_host_transport(transport).await.map_err(cannot_listen)?;
        plane.client.addax_spdk_export_bdev(&mirror_name(&desired.volume), None).await?;
    }
    let found =
        create_subsystem(plane.host_target(), &desired.volume, &desired.uuid, controller_numbers(identity.epoch))
            .await?;
    if found.namespaces.is_empty() {
        client.nvmf_subsystem_add_ns(&nqn, 1, &mirror_name(&desired.volume), desired.uuid).await?;
    }
    set_outdated_hosts(plane, desired).await?;
    set_hosts(plane.host_target(), &found, desired.admitted_hosts()).await?;
    if found.listens(&listener) {
        // A standby path is inaccessible, and so is one whose close has failed.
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
    let listener = Listener::new(desired.frontend.transport().unwrap_or_default().as_str(), address);
    if let Err(error) = client.nvmf_subsystem_listener_set_ana_state(&nqn, &listener, AnaState::Inaccessible).await {
        tracing::warn!(volume, %error, "cannot mark the path as inaccessible");
    }
}

/// Removes all hosts from the allow-list and closes their connections, without waiting for their commands.
pub(in crate::engine) async fn disconnect_hosts(plane: &Plane, volume: &str) -> Result<(), AgentError> {
    let client = &plane.host_target().client;
    let nqn = volume_nqn(volume);
    let Some(found) = client.find_subsystem(&nqn).await? else { return Ok(()) };
    for host in found.hosts() {
        // The call reports a timeout if commands are outstanding, although it has removed the host.
        if let Err(error) = client.nvmf_subsystem_remove_host(&nqn, &host, DISCONNECT_WAIT).await
            && client.find_subsystem(&nqn).await?.is_some_and(|found| found.hosts().contains(&host))
        {
            return Err(error.into());
        }
    }
    Ok(())
}

/// Reconciles the volume's allow-list. Sessions of removed hosts are closed and drained.
pub(super) async fn admit(plane: &Plane, desired: &DesiredEngine) -> Result<(), AgentError> {
    let found = plane.host_target().client.find_subsystem(&volume_nqn(&desired.volume)).await?;
    let found =
        found.ok_or_else(|| AgentError::Unavailable(format!("volume '{}' is not exported now", desired.volume)))?;
    set_outdated_hosts(plane, desired).await?;
    set_hosts(plane.host_target(), &found, desired.admitted_hosts()).await
}

/// Tells the target which hosts may not reconnect an old device, and returns what it has seen of each (ADR 92).
pub(in crate::engine) async fn set_outdated_hosts(
    plane: &Plane,
    desired: &DesiredEngine,
) -> Result<BTreeMap<String, OutdatedDevice>, AgentError> {
    let hosts = desired.facts.undeclared_devices.outdated.clone();
    let params = SetOutdatedHosts { nqn: volume_nqn(&desired.volume), hosts };
    if plane.spdk.is_none() {
        return Ok(plane.client.request(method::addax_nvmf_set_outdated_hosts, &params).await?);
    }
    // SPDK's target would not notice a new device, which a later engine must not refuse.
    Ok(params.hosts.into_iter().map(|host| (host, OutdatedDevice::Replaced)).collect())
}

pub(super) async fn set_hosts(
    plane: &Plane,
    subsystem: &Subsystem,
    mut wanted: BTreeMap<&str, Keys>,
) -> Result<(), AgentError> {
    let nqn = &subsystem.nqn;
    let has = subsystem.hosts();
    wanted.retain(|_, keys| plane.check_can_enforce(keys).is_ok());
    for host in has.iter().filter(|host| !wanted.contains_key(host.as_str())) {
        plane.client.nvmf_subsystem_remove_host(nqn, host, DRAIN_DEADLINE).await?;
    }
    let (kept, new): (BTreeMap<_, _>, BTreeMap<_, _>) = wanted.into_iter().partition(|(host, _)| has.contains(*host));
    for (host, keys) in &kept {
        // The current keys cannot be queried, so always set them.
        plane.set_keys(nqn, host, keys).await?;
    }
    if !new.is_empty() {
        // An earlier removal may have timed out. Its host's commands must not overwrite what a new host writes (host
        // reconnection, rule 17).
        wait_drained(&plane.client, nqn, Instant::now() + DRAIN_DEADLINE, |host| kept.contains_key(host)).await?;
    }
    for (host, keys) in new {
        plane.add_host(nqn, host, &keys).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_engines_and_standby_paths_use_disjoint_controller_ids() {
        let standby = (0..addax_api::paths::CONTROLLER_ID_RANGES).map(standby_controller_ids);
        let all: Vec<_> = (7..7 + CONTROLLER_ID_RANGES).map(controller_numbers).chain(standby).collect();
        for (index, one) in all.iter().enumerate() {
            assert!(*one.start() >= 1 && *one.end() <= 0xFFEF, "{one:?}");
            assert!(all[..index].iter().all(|other| other.end() < one.start() || one.end() < other.start()), "{one:?}");
        }
        assert_eq!(controller_numbers(0), controller_numbers(CONTROLLER_ID_RANGES));
        assert_eq!(controller_numbers(u64::MAX).count(), usize::from(CONTROLLERS_MAX));
    }
}
