//! Translates an agent call from a plan to gRPC, applies a deadline, and converts the response for the cache.

use std::time::Duration;

use addax_api::access::{AccessPolicy, Qos};
use addax_api::recovery::RecoveryAction;
use addax_api::replica::ReplicaSource;
use addax_api::{InstanceState, ReplicaAddress};
use addax_credentials::control_plane::Channel;
use addax_plan::model::action::{AgentCall, DeleteBy, Recovery, SnapshotCopying, endpoint};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;
use pb::data_planes_client::DataPlanesClient;
use pb::disks_client::DisksClient;
use pb::engines_client::EnginesClient;
use pb::replicas_client::ReplicasClient;
use tonic::{Request, Status};

use super::view;
use crate::datastore::{AgentChange, Datastore};

/// Deadline of a call that does a bounded amount of work.
const SHORT_DEADLINE: Duration = Duration::from_secs(15);
/// Deadline of a call that may wait for in-flight writes, or delete data.
const LONG_DEADLINE: Duration = Duration::from_secs(60);

/// Makes the call, and returns the object state in the agent's response.
pub(super) async fn call(
    store: &Datastore,
    node: &str,
    channel: Channel,
    call: &AgentCall,
) -> Result<Option<AgentChange>, Status> {
    let deadline = deadline(call);
    let answer = tokio::time::timeout(deadline, send(store, node, channel, call, deadline)).await;
    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no response within {} s", deadline.as_secs()))))
}

fn deadline(call: &AgentCall) -> Duration {
    match call {
        AgentCall::StopEngine { .. }
        | AgentCall::RemoveReplica { .. }
        | AgentCall::SetAllowedHosts { .. }
        | AgentCall::StopReplica { .. }
        | AgentCall::DeleteReplica { .. }
        | AgentCall::RemoveDisk { .. }
        | AgentCall::ReleaseDisk { .. }
        | AgentCall::PutImage { .. }
        | AgentCall::RecoverVolume(_)
        | AgentCall::CreateSnapshot { .. }
        | AgentCall::RevertVolume(_)
        | AgentCall::ExpandVolume { .. }
        | AgentCall::VerifyVolume { .. }
        | AgentCall::DeleteReplicaSnapshot { .. } => LONG_DEADLINE,
        AgentCall::PutDisk { .. }
        | AgentCall::StartReplica { .. }
        | AgentCall::SetReplicaDescription { .. }
        | AgentCall::FlattenReplica { .. }
        | AgentCall::VerifyReplica { .. }
        | AgentCall::StartEngine { .. }
        | AgentCall::SetRebuildLimit { .. }
        | AgentCall::SetProbes(_)
        | AgentCall::ConfigureEngine { .. }
        | AgentCall::SetVerdict(_)
        | AgentCall::SetPath { .. }
        | AgentCall::RemovePath { .. }
        | AgentCall::RemoveImage(_)
        | AgentCall::UseImage(_)
        | AgentCall::TrimVolume { .. }
        | AgentCall::CopySnapshot(_)
        | AgentCall::AddReplica { .. } => SHORT_DEADLINE,
    }
}

async fn send(
    store: &Datastore,
    node: &str,
    channel: Channel,
    call: &AgentCall,
    deadline: Duration,
) -> Result<Option<AgentChange>, Status> {
    // Pass the deadline to the agent so that it can abandon the call after the timeout.
    fn request<T>(message: T, deadline: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(deadline);
        request
    }
    macro_rules! ask {
        ($client:ident . $method:ident, $message:expr) => {
            $client::new(channel.clone()).$method(request($message, deadline)).await?.into_inner()
        };
    }
    Ok(match call.clone() {
        AgentCall::PutDisk { disk, desired } => {
            Some(view::disk_change(ask!(DisksClient.put_disk, view::put_disk(disk, desired))))
        }
        AgentCall::RemoveDisk { disk } | AgentCall::ReleaseDisk { disk } => {
            let message =
                pb::RemoveDiskRequest { name: disk.clone(), release: matches!(call, AgentCall::ReleaseDisk { .. }) };
            let _: pb::RemoveDiskResponse = ask!(DisksClient.remove_disk, message);
            Some(AgentChange::Disk(disk, None))
        }
        AgentCall::StartReplica { name, volume, disk, size_bytes, create, source, adopt_lvol, standby } => {
            let size_bytes = bytes(size_bytes);
            let source = source.map(|ReplicaSource { replica, snapshot }| pb::ReplicaSource { replica, snapshot });
            let message =
                pb::StartReplicaRequest { name, volume, disk, size_bytes, create, source, adopt_lvol, standby };
            Some(view::replica_change(ask!(ReplicasClient.start_replica, message), Timestamp::now()))
        }
        AgentCall::SetReplicaDescription { name, description } => {
            let message = pb::SetReplicaDescriptionRequest { name, description };
            Some(view::replica_change(ask!(ReplicasClient.set_replica_description, message), Timestamp::now()))
        }
        AgentCall::FlattenReplica { name, cancel } => {
            let message = pb::FlattenReplicaRequest { name, cancel };
            Some(view::replica_change(ask!(ReplicasClient.flatten_replica, message), Timestamp::now()))
        }
        AgentCall::VerifyReplica { name, id, bytes_per_second } => {
            let message = pb::VerifyReplicaRequest { name, id, bytes_per_second: bytes_per_second.unsigned_abs() };
            Some(view::replica_change(ask!(ReplicasClient.verify_replica, message), Timestamp::now()))
        }
        AgentCall::StopReplica { name } => {
            let _: pb::StopReplicaResponse =
                ask!(ReplicasClient.stop_replica, pb::StopReplicaRequest { name: name.clone() });
            stopped_replica(store, node, &name)
        }
        AgentCall::DeleteReplica { name, disk, record } => {
            let record = record.map(|by| delete_by(*by));
            let message = pb::DeleteReplicaRequest { name: name.clone(), disk, record };
            let _: pb::DeleteReplicaResponse = ask!(ReplicasClient.delete_replica, message);
            Some(AgentChange::Replica(name, None))
        }
        AgentCall::StartEngine { request: start, access_policy } => {
            let message = pb::StartEngineRequest { access_policy: Some(with_keys(store, access_policy)), ..*start };
            engine(ask!(EnginesClient.start_engine, message))
        }
        AgentCall::StopEngine { volume } => engine(ask!(EnginesClient.stop_engine, pb::StopEngineRequest { volume })),
        AgentCall::AddReplica { volume, replica, address } => {
            let message = pb::AddReplicaRequest { volume, replica: Some(endpoint(replica, address)) };
            engine(ask!(EnginesClient.add_replica, message))
        }
        AgentCall::RemoveReplica { volume, replica } => {
            engine(ask!(EnginesClient.remove_replica, pb::RemoveReplicaRequest { volume, replica }))
        }
        AgentCall::SetAllowedHosts { volume, allowed_hosts, access_policy } => {
            let access_policy = Some(with_keys(store, access_policy));
            let hosts = Some(pb::AllowedHosts { nqns: allowed_hosts, access_policy });
            engine(ask!(EnginesClient.configure_engine, pb::ConfigureEngineRequest { volume, settings: None, hosts }))
        }
        AgentCall::ConfigureEngine { volume, settings } => {
            let message = pb::ConfigureEngineRequest { volume, settings: Some(settings), hosts: None };
            engine(ask!(EnginesClient.configure_engine, message))
        }
        AgentCall::SetVerdict(message) => engine(ask!(EnginesClient.set_verdict, message)),
        AgentCall::TrimVolume { volume, id } => {
            engine(ask!(EnginesClient.trim_volume, pb::TrimVolumeRequest { volume, id }))
        }
        AgentCall::SetPath { volume, desired } => {
            let message = pb::SetPathRequest { volume, spec: Some(path_spec(store, *desired)) };
            Some(view::path_change(ask!(EnginesClient.set_path, message)))
        }
        AgentCall::RemovePath { volume } => {
            let _: pb::RemovePathResponse =
                ask!(EnginesClient.remove_path, pb::RemovePathRequest { volume: volume.clone() });
            Some(AgentChange::Path(volume, None))
        }
        AgentCall::PutImage { name, program, sha256 } => {
            let _: pb::ImageResponse =
                ask!(DataPlanesClient.put_image, pb::PutImageRequest { name, binary: program, sha256 });
            None
        }
        AgentCall::RemoveImage(name) => {
            let _: pb::ImageResponse = ask!(DataPlanesClient.remove_image, pb::ImageRequest { name });
            None
        }
        AgentCall::UseImage(name) => {
            let _: pb::ImageResponse = ask!(DataPlanesClient.use_image, pb::ImageRequest { name });
            None
        }
        AgentCall::SetProbes(probes) => {
            let _: pb::SetProbesResponse = ask!(DataPlanesClient.set_probes, view::set_probes(probes));
            None
        }
        AgentCall::SetRebuildLimit { bytes_per_second } => {
            // The agent reports the new limit on its event stream.
            let message = pb::SetRebuildLimitRequest { bytes_per_second };
            let _: pb::SetRebuildLimitResponse = ask!(EnginesClient.set_rebuild_limit, message);
            None
        }
        AgentCall::RecoverVolume(recovery) => {
            // The result appears in the volume's status.
            let _: pb::RecoverVolumeResponse = ask!(EnginesClient.recover_volume, recover(recovery));
            None
        }
        AgentCall::CreateSnapshot { volume, uuid, .. } => {
            // The snapshot appears in the membership record.
            let message = pb::CreateSnapshotRequest { volume, snapshot: uuid };
            let _: pb::Snapshot = ask!(EnginesClient.create_snapshot, message);
            None
        }
        AgentCall::ExpandVolume { volume, size_bytes } => {
            // The new size appears in the membership record.
            let message = pb::ExpandVolumeRequest { volume, size_bytes: bytes(size_bytes) };
            let _: pb::ExpandedVolume = ask!(EnginesClient.expand_volume, message);
            None
        }
        AgentCall::VerifyVolume { volume, id, position, bytes_per_second } => {
            let position = bytes(position);
            let bytes_per_second = bytes(bytes_per_second);
            engine(ask!(
                EnginesClient.verify_volume,
                pb::VerifyVolumeRequest { volume, id, position, bytes_per_second }
            ))
        }
        AgentCall::RevertVolume(message) => {
            // The new head appears in the membership record.
            let _: pb::RevertedVolume = ask!(EnginesClient.revert_snapshot, message);
            None
        }
        AgentCall::CopySnapshot(copy) => {
            // The replica reports the progress on the event stream.
            let SnapshotCopying { replica: name, snapshot, base, size_bytes, holders, encrypted } = copy;
            let holder = |(replica, agent)| pb::SnapshotHolder { replica, agent };
            let holders = holders.into_iter().map(holder).collect();
            let size_bytes = bytes(size_bytes);
            let message = pb::CopySnapshotRequest { name, snapshot, base, size_bytes, holders, encrypted };
            let _: pb::CopySnapshotResponse = ask!(ReplicasClient.copy_snapshot, message);
            None
        }
        AgentCall::DeleteReplicaSnapshot { replica, uuid } => {
            // The replica reports its remaining snapshots on the event stream.
            let message = pb::DeleteReplicaSnapshotRequest { name: replica, snapshot: uuid };
            let _: pb::DeleteReplicaSnapshotResponse = ask!(ReplicasClient.delete_replica_snapshot, message);
            None
        }
    })
}

fn engine(engine: pb::Engine) -> Option<AgentChange> {
    Some(view::engine_change(engine, Timestamp::now()))
}

fn with_keys(store: &Datastore, AccessPolicy { host_secrets, qos, handovers }: AccessPolicy) -> pb::AccessPolicy {
    let Qos { iops, read_iops, write_iops, mib_per_second, read_mib_per_second, write_mib_per_second, burst_seconds } =
        qos;
    pb::AccessPolicy {
        secrets: host_secrets.into_iter().map(|(host, name)| store.host_secret(host, name)).collect(),
        limits: Some(pb::Limits {
            iops,
            read_iops,
            write_iops,
            mib_per_second,
            read_mib_per_second,
            write_mib_per_second,
            burst_seconds,
        }),
        handovers: handovers.into_iter().collect(),
    }
}

fn path_spec(store: &Datastore, desired: addax_plan::paths::DesiredPath) -> pb::PathSpec {
    let addresses = desired.addresses.into_iter();
    pb::PathSpec {
        uuid: desired.uuid,
        size_bytes: bytes(desired.size_bytes),
        sector_size: desired.sector_size,
        controller_id_range: desired.controller_id_range,
        allowed_hosts: desired.allowed_hosts,
        access_policy: Some(with_keys(store, desired.access_policy)),
        addresses: addresses.map(|(address, ready)| pb::PathAddress { address: address.to_string(), ready }).collect(),
    }
}

/// The response to a stop is empty, so derive the stopped state from the cached replica.
fn stopped_replica(store: &Datastore, node: &str, name: &str) -> Option<AgentChange> {
    let mut replica = store.read(|observed| observed.agents.get(node)?.replicas.get(name).cloned())?;
    replica.state = InstanceState::Stopped;
    replica.address = None;
    replica.message = String::new();
    replica.changed_at = Timestamp::now();
    Some(AgentChange::Replica(name.to_owned(), Some(Box::new(replica))))
}

fn recover(recovery: Recovery) -> pb::RecoverVolumeRequest {
    let action = match recovery.action {
        RecoveryAction::ForceOpen => pb::RecoverAction::ForceOpen,
        RecoveryAction::Recover => pb::RecoverAction::Recover,
        // The plan handles a purge itself and never sends it to the agent.
        RecoveryAction::Purge => pb::RecoverAction::Unspecified,
    };
    let known = |(replica, place): (String, Option<ReplicaAddress>)| match place {
        Some(address) => endpoint(replica, address),
        None => pb::ReplicaEndpoint { replica, ..pb::ReplicaEndpoint::default() },
    };
    pb::RecoverVolumeRequest {
        volume: recovery.volume,
        id: recovery.id,
        action: action.into(),
        replica: recovery.replica,
        replicas: recovery.replicas.into_iter().map(known).collect(),
        lost: recovery.lost,
        allow_inconsistent: recovery.allow_inconsistent,
        rolled_back: recovery.rolled_back,
        requested_by: recovery.requested_by,
        generation: recovery.generation,
        not_after_unix_ms: recovery.not_after.map_or(0, |time| time.as_millisecond()),
    }
}

fn delete_by(by: DeleteBy) -> pb::MembershipRecord {
    let DeleteBy { record, over } = by;
    pb::MembershipRecord {
        lineage: record.lineage,
        epoch: record.epoch,
        config_number: record.config_number,
        in_sync: record.in_sync,
        rebuilding: record.rebuilding,
        former_lineages: over,
    }
}

/// The schema rejects negative sizes.
fn bytes(bytes: i64) -> u64 {
    u64::try_from(bytes).unwrap_or(0)
}
