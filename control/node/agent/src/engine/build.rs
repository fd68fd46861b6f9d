//! The data-plane objects of an engine: NVMe controllers for the replicas, and the mirror. Host access is in
//! `frontend`.
//!
//! This module names, creates and deletes these objects.
//!
//! *Invariants.* A controller's name includes the epoch, so a new engine never uses an older engine's connection. A
//! controller reconnects automatically, because the replica's data plane drains the old session first (single session,
//! rule 13; engine identity, rule 14).
//!
//! *Failures.* All steps are idempotent. [`sweep`] removes anything left by an earlier engine.

use std::time::Duration;

use addax_api::nqn::{engine_host_nqn, volume_nqn};
use uuid::Uuid;

use crate::error::AgentError;
use crate::keys::Keys;
use crate::replica::{Peers, Promotion};
use crate::rpc::{AttachParams, Client, RpcError};
use crate::state::DesiredMember;
use crate::supervise::Plane;

/// Deadline of attaching to a replica.
pub(super) const ATTACH_DEADLINE: Duration = Duration::from_secs(5);

/// Identity of an engine: its volume, epoch and instance, and the keys with which it authenticates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) volume: String,
    pub(super) epoch: u64,
    pub(super) instance: String,
    pub(super) lineage: String,
    pub(super) keys: Keys,
}

impl Identity {
    pub(super) fn host_nqn(&self) -> String {
        engine_host_nqn(&self.volume, self.epoch, &self.instance)
    }

    /// Returns the request that admits this engine to a replica, regardless of the replica's boot ID.
    pub(super) fn promotion(&self) -> Promotion {
        Promotion {
            volume: self.volume.clone(),
            epoch: self.epoch,
            instance: self.instance.clone(),
            lineage: self.lineage.clone(),
            expected: None,
            head: None,
            keys: self.keys.clone(),
        }
    }
}

/// Name of a volume's mirror.
pub(super) fn mirror_name(volume: &str) -> String {
    format!("v.{volume}")
}

/// Name of the placeholder of a volume's standby path.
pub(super) fn placeholder_name(volume: &str) -> String {
    format!("p.{volume}")
}

/// The volume of a mirror.
pub fn volume_of(mirror: &str) -> Option<&str> {
    mirror.strip_prefix("v.")
}

/// Name of the controller to a replica in an epoch. Names of volumes and replicas have no '.'.
pub(super) fn controller_name(identity: &Identity, replica: &str) -> String {
    format!("m.{}.{replica}.{}", identity.volume, identity.epoch)
}

/// Name of the device behind a controller.
pub(super) fn leg_bdev(identity: &Identity, replica: &str) -> String {
    format!("{}n1", controller_name(identity, replica))
}

/// Name of the metadata-area device behind a controller.
pub(super) fn meta_bdev(identity: &Identity, replica: &str) -> String {
    format!("{}n2", controller_name(identity, replica))
}

/// The volume, the replica and the epoch of a controller.
fn parse_controller(name: &str) -> Option<(&str, &str, u64)> {
    let (volume, rest) = name.strip_prefix("m.")?.split_once('.')?;
    let (replica, epoch) = rest.split_once('.')?;
    Some((volume, replica, epoch.parse().ok()?))
}

/// The volume, the replica and the epoch of the device behind a controller.
pub(super) fn parse_leg(bdev: &str) -> Option<(&str, &str, u64)> {
    parse_controller(bdev.strip_suffix("n1")?)
}

/// Connects to a replica that has admitted this engine. Any earlier connection of this epoch is closed first.
/// Fails unless the replica exports both its data and its metadata area.
pub(super) async fn attach(
    plane: &Plane,
    identity: &Identity,
    member: &DesiredMember,
    peers: &Peers,
    has_checksums: bool,
) -> Result<(), AgentError> {
    let client = &plane.client;
    let name = controller_name(identity, &member.replica);
    client.bdev_nvme_detach_controller(&name).await?;
    let is_ipv6 = member.traddr.contains(':');
    let params = AttachParams {
        name,
        trtype: "tcp".to_owned(),
        adrfam: if is_ipv6 { "ipv6" } else { "ipv4" }.to_owned(),
        traddr: member.traddr.clone(),
        trsvcid: member.trsvcid.to_string(),
        subnqn: member.nqn.clone(),
        hostnqn: identity.host_nqn(),
        ctrlr_loss_timeout_sec: -1,
        reconnect_delay_sec: 1,
        fast_io_fail_timeout_sec: 0,
        // The mirror replays the I/O that it still needs. A second replay by the controller would be a ghost write: a
        // stale write that may overwrite newer data.
        addax_no_replay: true,
        // A replica computes its checksums from what it receives, so they do not cover the network.
        ddgst: has_checksums && !peers.is_local(&member.replica),
    };
    let keys = identity.keys.for_replica(&member.replica).towards(peers.is_local(&member.replica));
    let devices = plane.attach(&params, &keys, ATTACH_DEADLINE).await?;
    let expected = [leg_bdev(identity, &member.replica), meta_bdev(identity, &member.replica)];
    if expected.iter().all(|name| devices.contains(name)) {
        return Ok(());
    }
    client.bdev_nvme_detach_controller(&params.name).await?;
    let reason = format!("controller {} has devices {devices:?}, not {expected:?}", params.name);
    Err(RpcError::Answer { method: "bdev_nvme_attach_controller".to_owned(), reason }.into())
}

/// Ends the connection to a replica.
pub(super) async fn detach(client: &Client, identity: &Identity, replica: &str) -> Result<(), RpcError> {
    client.bdev_nvme_detach_controller(&controller_name(identity, replica)).await
}

/// Closes the connections to a volume's replicas for which `wanted` is false.
pub(super) async fn detach_others(
    client: &Client,
    volume: &str,
    wanted: impl Fn(&str, u64) -> bool,
) -> Result<(), RpcError> {
    for name in client.nvme_controller_names().await?.iter() {
        if let Some((of, replica, epoch)) = parse_controller(name)
            && of == volume
            && !wanted(replica, epoch)
        {
            tracing::info!(controller = %name, "detaching");
            client.bdev_nvme_detach_controller(name).await?;
        }
    }
    Ok(())
}

/// Removes all objects of a volume's engine, whatever state they are in.
pub(super) async fn sweep(plane: &Plane, volume: &str) -> Result<(), RpcError> {
    let client = &plane.client;
    // Delete the device first, because host I/O stuck in it would keep the hosts' sessions from ending.
    client.addax_mirror_delete(&mirror_name(volume)).await?;
    // A standby path belongs to no engine yet, and its hosts stay connected.
    if client.find_bdev(&placeholder_name(volume)).await?.is_none() {
        delete_subsystem(plane, volume).await?;
    }
    detach_others(client, volume, |_, _| false).await
}

/// Deletes a volume's subsystem, and closes the connections of its hosts.
pub(super) async fn delete_subsystem(plane: &Plane, volume: &str) -> Result<(), RpcError> {
    plane.host_target().client.nvmf_delete_subsystem(&volume_nqn(volume)).await?;
    if let Some(spdk) = &plane.spdk {
        plane.client.addax_spdk_unexport_bdev(&mirror_name(volume)).await?;
        spdk.sweep_keys().await;
    }
    Ok(())
}

/// UUID of a volume's mirror device. It differs from the namespace UUID, so that both can coexist on a loopback
/// connection.
pub(super) fn mirror_uuid(volume_uuid: &Uuid) -> Uuid {
    Uuid::new_v5(volume_uuid, b"mirror")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controller_names_encode_volume_replica_and_epoch() {
        let identity = Identity {
            volume: "v".to_owned(),
            epoch: 12,
            instance: "e".to_owned(),
            lineage: "l".to_owned(),
            keys: Keys::default(),
        };
        let name = controller_name(&identity, "v-r-1");
        assert_eq!(parse_controller(&name), Some(("v", "v-r-1", 12)));
        for other in ["m.v-r-1", "m.v.r", "m.v.r.x", "other"] {
            assert_eq!(parse_controller(other), None, "{other}");
        }
        assert_eq!(volume_of(&mirror_name("v")), Some("v"));
        assert_eq!(leg_bdev(&identity, "a"), "m.v.a.12n1");
        assert_eq!(parse_leg("m.v.a.12n1"), Some(("v", "a", 12)));
        assert_eq!(parse_leg("pad.v.3"), None);
    }
}
