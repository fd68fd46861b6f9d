//! Converts the agents' protobuf messages to the types that plans use.

use std::collections::BTreeMap;

use addax_api::InstanceState;
use addax_api::access::{AccessPolicy, Qos};
use addax_api::engine::FailureCause;
use addax_api::facts::VolumeFacts;
use addax_api::integrity::{ChecksumState, Corruption, ReplicaIntegrity, SnapshotTotals, SnapshotVerification};
use addax_api::orphan::ReplicaLabel;
use addax_api::paths::{HostListener, PathReport};
use addax_api::reach::{Link, StorageNetwork};
use addax_api::replica::SnapshotProgress;
use addax_api::volume::{Checkpoint, Rollback};
use addax_plan::model::message::{address, corruption, signed};
use addax_plan::model::observed::{
    AgentAccess, AgentEngine, AgentMember, AgentReplica, MemberMode, Program, Software, SystemDisk, VerdictWait,
};
use addax_plan::model::reach::{AgentReach, Peer, Probes};
use addax_plan::paths::{AgentPath, DesiredPath};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::datastore::AgentChange;

/// The agent API version that this manager uses. The package is `addax.engine.v1`.
const API_VERSION: u32 = 1;

/// Converts an event to a change. Returns `None` for `synced` and for events that a newer agent may add.
pub(crate) fn change(event: pb::event::Object, now: Timestamp) -> Option<AgentChange> {
    use pb::event::Object;
    Some(match event {
        Object::Replica(replica) => replica_change(replica, now),
        Object::Engine(engine) => engine_change(engine, now),
        Object::Disk(disk) => disk_change(disk),
        Object::DiskRemoved(name) => AgentChange::Disk(name, None),
        Object::ReplicaRemoved(name) => AgentChange::Replica(name, None),
        Object::EngineRemoved(volume) => AgentChange::Engine(volume, None),
        Object::Path(path) => path_change(path),
        Object::PathRemoved(volume) => AgentChange::Path(volume, None),
        Object::Info(info) => AgentChange::Info {
            host_listener: info.host_listener.and_then(host_listener),
            data_plane: info.data_plane,
            data_plane_incarnation: info.data_plane_incarnation,
            api_version: API_VERSION,
            rebuild_limit: info.rebuild_limit,
            system_disk: match info.system_disk_error {
                error if !error.is_empty() => SystemDisk::Unwritable(error),
                _ if info.system_disk_full => SystemDisk::Full,
                _ => SystemDisk::Healthy,
            },
            software: Software {
                version: info.version,
                capabilities: info.capabilities,
                start_error: Some(info.data_plane_error).filter(|error| !error.is_empty()),
                program: info.image_state.map(program),
                images: info.images.into_iter().map(|image| (image.name, (image.sha256, image.version))).collect(),
            },
        },
        Object::Reach(told) => AgentChange::Reach(reach(told)),
        Object::Synced(_) => return None,
    })
}

fn reach(told: pb::Reach) -> AgentReach {
    let pb::Probes { peers, round } = told.probes.unwrap_or_default();
    let peers = peers.into_iter().map(|peer| (peer.node, Peer { address: peer.address, watched: peer.watched }));
    let links = told.links.into_iter().filter_map(|told| {
        let link = match told.state() {
            pb::LinkState::Reached => Link::Reached,
            pb::LinkState::Refused => Link::Refused,
            pb::LinkState::Unreachable => Link::Unreachable,
            pb::LinkState::Unspecified => return None,
        };
        Some((told.node, link))
    });
    let results = StorageNetwork {
        address: told.address,
        peers: links.collect(),
        requested_round: 0,
        completed_round: told.completed_round,
    };
    AgentReach { probes: Probes { peers: peers.collect(), round }, results }
}

/// Converts a request for probes.
pub(super) fn set_probes(Probes { peers, round }: Probes) -> pb::Probes {
    let peers = peers.into_iter().map(|(node, Peer { address, watched })| pb::ProbedPeer { node, address, watched });
    pb::Probes { peers: peers.collect(), round }
}

fn snapshot_space(snapshot: &pb::ReplicaSnapshot) -> (String, addax_plan::model::observed::SnapshotSpace) {
    let [frees, releases] = [snapshot.frees_bytes, snapshot.releases_bytes].map(signed);
    (
        snapshot.snapshot.clone(),
        addax_plan::model::observed::SnapshotSpace { drop_rank: snapshot.drop_rank, frees, releases },
    )
}

/// Converts the reported state of a replica.
pub(crate) fn replica_change(replica: pb::Replica, now: Timestamp) -> AgentChange {
    let seen = AgentReplica {
        state: state(replica.state()),
        address: replica.address.and_then(address),
        message: replica.message,
        volume: replica.volume,
        disk: replica.disk,
        size_bytes: signed(replica.size_bytes),
        allocated_bytes: signed(replica.allocated_bytes),
        retained_bytes: signed(replica.retained_bytes),
        fresh: replica.fresh,
        source: replica.source_snapshot,
        integrity: replica.integrity.map(replica_integrity),
        corrupt_source: replica.corrupt_source,
        inconsistent: replica.inconsistent,
        unreadable: replica.unreadable.iter().map(corruption).collect(),
        unrepaired: replica.snapshots.iter().flat_map(unrepaired).collect(),
        snapshot_space: replica.snapshots.iter().flat_map(|list| &list.snapshots).map(snapshot_space).collect(),
        copied: replica.snapshots.iter().flat_map(copied).collect(),
        snapshots: replica.snapshots.map(snapshots),
        copying: replica.copying.map(copying),
        flatten: replica.flatten.map(|progress| addax_api::replica::FlattenProgress {
            complete: progress.complete,
            remaining_bytes: signed(progress.remaining_bytes),
            message: progress.message,
        }),
        label: replica.description.map(|description| ReplicaLabel {
            epoch: replica.activated_epoch,
            head: replica.head,
            head_parent: replica.head_parent,
            description,
            ..ReplicaLabel::default()
        }),
        checked: replica.checked.map(rollback),
        facts: VolumeFacts::parse(&replica.facts).map(|facts| Box::new(facts.summary())),
        data_plane_incarnation: replica.data_plane_incarnation,
        changed_at: now,
    };
    AgentChange::Replica(replica.name, Some(Box::new(seen)))
}

fn host_listener(pb::HostListener { traddr, trsvcid, discovery_port }: pb::HostListener) -> Option<HostListener> {
    let port = |port: u32| u16::try_from(port).ok().filter(|port| *port > 0);
    Some(HostListener { traddr, trsvcid: port(trsvcid)?, discovery_port: port(discovery_port)? })
}

/// Converts the reported state of a standby path.
pub(crate) fn path_change(pb::Path { volume, spec, ready, message }: pb::Path) -> AgentChange {
    let access_policy = spec.as_ref().and_then(|spec| spec.access_policy.clone()).unwrap_or_default();
    let AgentAccess { access_policy, versions, .. } = access(access_policy, String::new(), String::new());
    let desired = spec.map(|spec| DesiredPath {
        uuid: spec.uuid,
        size_bytes: signed(spec.size_bytes),
        sector_size: spec.sector_size,
        reactors: spec.reactors,
        controller_id_range: spec.controller_id_range,
        allowed_hosts: spec.allowed_hosts,
        access_policy,
        addresses: spec.addresses.iter().filter_map(|path| Some((path.address.parse().ok()?, path.ready))).collect(),
    });
    let report = PathReport { ready, message, withdrawal: None };
    AgentChange::Path(volume, Some(AgentPath { desired, versions, report }))
}

fn rollback(told: pb::Rollback) -> Rollback {
    let checkpoint = |told: Option<pb::Checkpoint>| {
        told.map(|pb::Checkpoint { epoch, sequence }| Checkpoint { epoch, sequence }).unwrap_or_default()
    };
    Rollback { found: checkpoint(told.found), confirmed: checkpoint(told.confirmed) }
}

fn snapshots(told: pb::ListReplicaSnapshotsResponse) -> BTreeMap<String, i64> {
    told.snapshots.into_iter().map(|snapshot| (snapshot.snapshot, signed(snapshot.allocated_bytes))).collect()
}

fn copied(told: &pb::ListReplicaSnapshotsResponse) -> impl Iterator<Item = String> {
    told.snapshots.iter().filter(|snapshot| snapshot.copied).map(|snapshot| snapshot.snapshot.clone())
}

fn unrepaired(told: &pb::ListReplicaSnapshotsResponse) -> impl Iterator<Item = (String, Vec<Corruption>)> {
    let affected = told.snapshots.iter().filter(|snapshot| !snapshot.unrepaired.is_empty());
    affected.map(|snapshot| (snapshot.snapshot.clone(), snapshot.unrepaired.iter().map(corruption).collect()))
}

fn copying(copy: pb::SnapshotCopy) -> SnapshotProgress {
    let percent = copy.done_bytes.saturating_mul(100) / copy.total_bytes.max(1);
    let percent = u32::try_from(percent.min(100)).unwrap_or(100);
    SnapshotProgress { snapshot: copy.snapshot, percent, message: copy.message }
}

/// Converts the reported state of an engine.
pub(crate) fn engine_change(engine: pb::Engine, now: Timestamp) -> AgentChange {
    let seen = AgentEngine {
        state: state(engine.state()),
        address: engine.address.and_then(address),
        message: engine.message,
        epoch: engine.epoch,
        engine_incarnation: engine.engine_incarnation,
        stale_record: engine.stale_record,
        facts: VolumeFacts::parse(&engine.facts).map(|facts| Box::new(facts.summary())),
        unsupported: engine.unsupported,
        rollbacks: engine.rollbacks.into_iter().map(|(replica, found)| (replica, rollback(found))).collect(),
        settings: engine.settings,
        verdict_wait: engine.verdict_wait.map(|wait| verdict_wait(wait, now)),
        replicas: engine.replicas.into_iter().map(|replica| member(replica, now)).collect(),
        agents: engine.agents.into_iter().collect(),
        allowed_hosts: engine.allowed_hosts,
        access: AgentAccess {
            connected: engine.connected_hosts,
            denied: engine.denied_hosts,
            ..access(engine.access_policy.unwrap_or_default(), engine.access_error, engine.path)
        },
        integrity: engine.integrity,
        program: engine.image_state.map(program),
        trim: engine.trim,
        changed_at: now,
    };
    AgentChange::Engine(engine.volume, Some(Box::new(seen)))
}

fn verdict_wait(wait: pb::VerdictWait, now: Timestamp) -> VerdictWait {
    let verdict = Some(wait.verdict()).filter(|verdict| *verdict != pb::Verdict::Unspecified);
    let since = now.checked_sub(std::time::Duration::from_millis(wait.waited_ms)).unwrap_or(now);
    VerdictWait { round: wait.round, lost: wait.lost.into_iter().collect(), since, verdict }
}

fn access(
    pb::AccessPolicy { secrets, limits, handovers }: pb::AccessPolicy,
    problem: String,
    path: String,
) -> AgentAccess {
    let pb::Limits {
        iops,
        read_iops,
        write_iops,
        mib_per_second,
        read_mib_per_second,
        write_mib_per_second,
        burst_seconds,
    } = limits.unwrap_or_default();
    let qos =
        Qos { iops, read_iops, write_iops, mib_per_second, read_mib_per_second, write_mib_per_second, burst_seconds };
    let (host_secrets, versions) =
        secrets.into_iter().map(|one| ((one.host.clone(), one.name), (one.host, one.version))).unzip();
    let access_policy = AccessPolicy { host_secrets, qos, handovers: handovers.into_iter().collect() };
    AgentAccess { access_policy, versions, problem, path, ..AgentAccess::default() }
}

fn program(pb::ImageState { desired: wanted, running, error, last_known_good: proven }: pb::ImageState) -> Program {
    Program { wanted, running, error, proven }
}

fn replica_integrity(report: pb::ReplicaIntegrity) -> Box<ReplicaIntegrity> {
    let checksums = match report.checksums() {
        pb::ChecksumState::Unavailable => ChecksumState::Unavailable,
        pb::ChecksumState::Disabled => ChecksumState::Disabled,
        pb::ChecksumState::Computing => ChecksumState::Computing,
        pb::ChecksumState::Active => ChecksumState::Active,
    };
    let verification = report.verification.map(|run| SnapshotVerification {
        totals: SnapshotTotals {
            read: signed(run.read_bytes),
            repaired: signed(run.repaired_bytes),
            lost: signed(run.lost_bytes),
        },
        id: run.id,
        finished: run.finished,
        message: run.message,
    });
    Box::new(ReplicaIntegrity { checksums, message: report.message, verification })
}

/// Wraps the reported state of a disk.
pub(crate) fn disk_change(disk: pb::Disk) -> AgentChange {
    AgentChange::Disk(disk.name.clone(), Some(Box::new(disk)))
}

fn state(state: pb::State) -> InstanceState {
    match state {
        pb::State::Unspecified => InstanceState::Unknown,
        pb::State::Starting => InstanceState::Starting,
        pb::State::Running => InstanceState::Running,
        pb::State::Stopping => InstanceState::Stopping,
        pb::State::Stopped => InstanceState::Stopped,
        pb::State::Error => InstanceState::Error,
    }
}

fn member(member: pb::ReplicaMode, now: Timestamp) -> (String, AgentMember) {
    let mode = match member.mode() {
        pb::Mode::InSync => MemberMode::InSync,
        pb::Mode::Rebuilding => MemberMode::Rebuilding,
        pb::Mode::Lost => MemberMode::Lost,
        pb::Mode::Out | pb::Mode::Unspecified => MemberMode::Out,
    };
    let cause = match member.cause() {
        pb::FailureCause::Unspecified => None,
        pb::FailureCause::OutOfSpace => Some(FailureCause::OutOfSpace),
        pb::FailureCause::ConnectionLost => Some(FailureCause::ConnectionLost),
        pb::FailureCause::Unresponsive => Some(FailureCause::Unresponsive),
        pb::FailureCause::IoError => Some(FailureCause::IoError),
        pb::FailureCause::DataLost => Some(FailureCause::DataLost),
        pb::FailureCause::Slow => Some(FailureCause::Slow),
        pb::FailureCause::NoSource => Some(FailureCause::NoSource),
        pb::FailureCause::OperationMissed => Some(FailureCause::OperationMissed),
    };
    let seen = AgentMember {
        mode,
        cause,
        copied_bytes: member.copied_bytes,
        total_bytes: member.total_bytes,
        message: member.message,
        changed_at: now,
    };
    (member.replica, seen)
}
