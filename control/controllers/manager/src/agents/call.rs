//! Sends an agent call from a plan with a deadline, and converts the response for the cache.

use std::time::Duration;

use addax_api::InstanceState;
use addax_api::access::{AccessPolicy, Qos};
use addax_credentials::control_plane::Channel;
use addax_plan::model::action::AgentCall;
use addax_plan::model::message::unsigned;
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
        AgentCall::StopEngine(_)
        | AgentCall::RemoveReplica(_)
        | AgentCall::SetAllowedHosts { .. }
        | AgentCall::StopReplica(_)
        | AgentCall::DeleteReplica(_)
        | AgentCall::RemoveDisk(_)
        | AgentCall::PutImage(_)
        | AgentCall::RecoverVolume(_)
        | AgentCall::CreateSnapshot { .. }
        | AgentCall::RevertVolume(_)
        | AgentCall::ExpandVolume(_)
        | AgentCall::VerifyVolume(_)
        | AgentCall::DeleteReplicaSnapshot(_) => LONG_DEADLINE,
        AgentCall::PutDisk(_)
        | AgentCall::StartReplica(_)
        | AgentCall::SetReplicaDescription(_)
        | AgentCall::SetSnapshotRank(_)
        | AgentCall::FlattenReplica(_)
        | AgentCall::VerifyReplica(_)
        | AgentCall::StartEngine { .. }
        | AgentCall::SetRebuildLimit(_)
        | AgentCall::SetProbes(_)
        | AgentCall::ConfigureEngine { .. }
        | AgentCall::SetVerdict(_)
        | AgentCall::SetPath { .. }
        | AgentCall::RemovePath(_)
        | AgentCall::RemoveImage(_)
        | AgentCall::UseImage(_)
        | AgentCall::TrimVolume(_)
        | AgentCall::CopySnapshot(_)
        | AgentCall::AddReplica(_) => SHORT_DEADLINE,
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
    // The result of such a call appears on the agent's event stream, or in the status of the volume.
    macro_rules! tell {
        ($client:ident . $method:ident, $message:expr) => {{
            ask!($client.$method, $message);
            None
        }};
    }
    Ok(match call.clone() {
        AgentCall::PutDisk(message) => Some(view::disk_change(ask!(DisksClient.put_disk, message))),
        AgentCall::RemoveDisk(message) => {
            ask!(DisksClient.remove_disk, message.clone());
            Some(AgentChange::Disk(message.name, None))
        }
        AgentCall::StartReplica(message) => replica(ask!(ReplicasClient.start_replica, message)),
        AgentCall::SetReplicaDescription(message) => replica(ask!(ReplicasClient.set_replica_description, message)),
        AgentCall::FlattenReplica(message) => replica(ask!(ReplicasClient.flatten_replica, message)),
        AgentCall::VerifyReplica(message) => replica(ask!(ReplicasClient.verify_replica, message)),
        AgentCall::StopReplica(message) => {
            ask!(ReplicasClient.stop_replica, message.clone());
            stopped_replica(store, node, &message.name)
        }
        AgentCall::DeleteReplica(message) => {
            ask!(ReplicasClient.delete_replica, message.clone());
            Some(AgentChange::Replica(message.name, None))
        }
        AgentCall::StartEngine { request: start, access_policy } => {
            let message = pb::StartEngineRequest { access_policy: Some(with_keys(store, access_policy)), ..*start };
            engine(ask!(EnginesClient.start_engine, message))
        }
        AgentCall::StopEngine(message) => engine(ask!(EnginesClient.stop_engine, message)),
        AgentCall::AddReplica(message) => engine(ask!(EnginesClient.add_replica, message)),
        AgentCall::RemoveReplica(message) => engine(ask!(EnginesClient.remove_replica, message)),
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
        AgentCall::TrimVolume(message) => engine(ask!(EnginesClient.trim_volume, message)),
        AgentCall::VerifyVolume(message) => engine(ask!(EnginesClient.verify_volume, message)),
        AgentCall::SetPath { volume, desired } => {
            let message = pb::SetPathRequest { volume, spec: Some(path_spec(store, *desired)) };
            Some(view::path_change(ask!(EnginesClient.set_path, message)))
        }
        AgentCall::RemovePath(message) => {
            ask!(EnginesClient.remove_path, message.clone());
            Some(AgentChange::Path(message.volume, None))
        }
        AgentCall::PutImage(message) => tell!(DataPlanesClient.put_image, message),
        AgentCall::RemoveImage(name) => tell!(DataPlanesClient.remove_image, pb::ImageRequest { name }),
        AgentCall::UseImage(name) => tell!(DataPlanesClient.use_image, pb::ImageRequest { name }),
        AgentCall::SetProbes(probes) => tell!(DataPlanesClient.set_probes, view::set_probes(probes)),
        AgentCall::SetRebuildLimit(message) => tell!(EnginesClient.set_rebuild_limit, message),
        AgentCall::RecoverVolume(message) => tell!(EnginesClient.recover_volume, message),
        AgentCall::CreateSnapshot { volume, uuid, drop_rank, .. } => {
            tell!(EnginesClient.create_snapshot, pb::CreateSnapshotRequest { volume, snapshot: uuid, drop_rank })
        }
        AgentCall::ExpandVolume(message) => tell!(EnginesClient.expand_volume, message),
        AgentCall::RevertVolume(message) => tell!(EnginesClient.revert_snapshot, message),
        AgentCall::CopySnapshot(message) => tell!(ReplicasClient.copy_snapshot, message),
        AgentCall::SetSnapshotRank(message) => tell!(ReplicasClient.set_snapshot_rank, message),
        AgentCall::DeleteReplicaSnapshot(message) => tell!(ReplicasClient.delete_replica_snapshot, message),
    })
}

fn replica(replica: pb::Replica) -> Option<AgentChange> {
    Some(view::replica_change(replica, Timestamp::now()))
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
        size_bytes: unsigned(desired.size_bytes),
        sector_size: desired.sector_size,
        reactors: desired.reactors,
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
