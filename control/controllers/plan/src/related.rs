//! Maps a change to the objects that must be reconciled.
//!
//! The manager calls this module after every watch event and every agent event, so nothing has to be polled.

use std::collections::BTreeSet;

use addax_api::name::engine_name;
use addax_api::node::CONDITION_READY;
use addax_api::reason::DiskReason;
use addax_api::setting::{DEFAULT_ENGINE_IMAGE, SETTINGS};
use addax_api::{Node, Replica, Volume, VolumeAttachment, condition};

use crate::model::action::{Key, Kind};
use crate::model::kubernetes::NodeView;
use crate::model::observed::{Observed, Tabled, is_unplaced};
use crate::model::reach::Report;
use crate::{rebuilds, recurring};

/// The objects that this manager creates if they are missing. Reconcile them once at startup.
pub fn bootstrap(observed: &Observed) -> Vec<Key> {
    let me = observed.this_node.name.as_str();
    let own = [Key::new(Kind::Node, me), Key::new(Kind::InstanceManager, me)];
    own.into_iter().chain(SETTINGS.iter().map(|info| Key::new(Kind::Setting, info.name))).collect()
}

/// All existing objects and those to be created. Reconcile them at startup, when a lease expires or becomes valid
/// again, and when a setting changes.
pub fn everything(observed: &Observed) -> BTreeSet<Key> {
    let mut keys: BTreeSet<Key> = bootstrap(observed).into_iter().collect();
    keys.extend(Kind::ALL.into_iter().flat_map(|kind| all_of(observed, kind)));
    keys
}

/// Every object of a kind.
pub fn all_of(observed: &Observed, kind: Kind) -> Vec<Key> {
    crate::with_kind!(kind, K => K::table(observed).names().map(|name| Key::new(kind, name)).collect())
}

/// The objects of a kind that this manager owns.
fn owned<K: Tabled + 'static>(observed: &Observed) -> impl Iterator<Item = Key> {
    let own = K::table(observed).entries().filter(|(_, object)| object.owner() == observed.this_node.name);
    own.map(|(name, _)| Key::new(K::KIND, name))
}

/// The objects affected by a change to a Kubernetes Node, its pods or its PodDisruptionBudget.
pub fn of_kubernetes_node(observed: &Observed, node: &str) -> Vec<Key> {
    let volumes = observed.volumes.on_node(node).map(|volume| Key::new(Kind::Volume, &volume.reference().name));
    // The pods determine whether an engine's volume can move.
    let engines = observed.engines.on_node(node).map(|engine| Key::new(Kind::Engine, &engine.reference().name));
    volumes.chain(engines).chain([Key::new(Kind::Node, node)]).collect()
}

/// The objects affected by a change to a node's report about the storage network, in addition to those of its Node.
pub fn of_report(observed: &Observed, node: &str, before: Option<&Report>) -> BTreeSet<Key> {
    let after = observed.reach.reports.get(node);
    let link = |report: Option<&Report>, peer: &str| Some(report?.peers.get(peer)?.link);
    let peers = before.into_iter().chain(after).flat_map(|report| report.peers.keys().map(String::as_str));
    let mut changed: BTreeSet<&str> = peers.filter(|peer| link(before, peer) != link(after, peer)).collect();
    let mut keys = BTreeSet::new();
    let is_moved = before.map(|report| &report.address) != after.map(|report| &report.address);
    if is_moved {
        keys.insert(Key::new(Kind::Node, &observed.this_node.name));
        changed.insert(node);
    }
    for peer in changed {
        keys.extend([Key::new(Kind::Node, peer), Key::new(Kind::InstanceManager, peer)]);
        // A loss can give the peer's objects another owner. The objects that this manager owns follow every Node.
        if peer == node
            || [before, after].into_iter().any(|report| link(report, peer).is_some_and(|link| link.is_lost()))
        {
            keys.extend(of_agent(observed, peer));
            for volume in observed.volumes.on_node(peer).map(|volume| volume.reference().name) {
                keys.extend(of_volume(observed, &volume).into_iter().chain([Key::new(Kind::Volume, &volume)]));
            }
        }
    }
    if before != after {
        let engines = observed.agents.values().flat_map(|agent| &agent.engines);
        let waiting = engines.filter(|(_, engine)| engine.verdict_wait.is_some());
        keys.extend(waiting.map(|(volume, _)| Key::new(Kind::Engine, &engine_name(volume))));
    }
    keys
}

/// This node's engines that have a host that uses the Secret, and its InstanceManager for the standby paths.
pub fn of_secret(observed: &Observed, secret: &str) -> Vec<Key> {
    let engines = observed.engines.on_node(&observed.this_node.name);
    let concerned = engines.filter(|engine| engine.spec.access_policy.host_secrets.values().any(|name| name == secret));
    let own_agent = Key::new(Kind::InstanceManager, &observed.this_node.name);
    concerned.map(|engine| Key::new(Kind::Engine, &engine.reference().name)).chain([own_agent]).collect()
}

/// The objects affected by a change to this object. Call it with the observed state both before and after the change,
/// because a deleted object no longer shows what it belonged to.
pub fn of_object(observed: &Observed, key: &Key) -> BTreeSet<Key> {
    let name = key.name.as_str();
    let mut keys = BTreeSet::from([key.clone()]);
    keys.extend(crate::image::related(observed, key));
    keys.extend(crate::paths::related(observed, key));
    let own_agent = || Key::new(Kind::InstanceManager, &observed.this_node.name);
    let own_node = || Key::new(Kind::Node, &observed.this_node.name);
    match key.kind {
        Kind::Volume => {
            keys.extend(of_volume(observed, name).into_iter().chain(snapshots_of(observed, name)));
            keys.extend(recurring::waiting_for(observed, name));
            let bound = observed.kubernetes.volumes.as_ref().and_then(|volumes| volumes.get(name));
            if bound.is_some_and(|bound| !bound.claim.is_empty()) && observed.volumes.get(name).is_none() {
                keys.extend(all_of(observed, Kind::Node));
            }
            let needs_room = |volume: &&Volume| crate::space::cannot_expand(volume) || is_unplaced(volume);
            keys.extend(observed.volumes.get(name).filter(needs_room).map(|_| own_node()));
            keys.extend(orphans_of(observed, name).chain(releasing(observed, name)));
            keys.extend(observed.volumes.get(name).filter(|volume| volume.is_adopting()).map(|_| own_agent()));
            let image =
                observed.volumes.get(name).map(|volume| &volume.spec.engine_image).filter(|image| !image.is_empty());
            keys.extend(image.map(|image| Key::new(Kind::EngineImage, image)));
        }
        Kind::VolumeAttachment => {
            // The tickets determine whether a denied host has detached.
            keys.insert(Key::new(Kind::Engine, &engine_name(name)));
            keys.insert(Key::new(Kind::Volume, name));
            // A snapshot that waits for the engine reports why the volume is not attached.
            let waiting = observed.snapshots.of_volume(name).filter(|snapshot| crate::snapshot::needs_engine(snapshot));
            keys.extend(waiting.map(|snapshot| Key::new(Kind::Snapshot, &snapshot.reference().name)));
        }
        Kind::Engine => {
            if let Some(engine) = observed.engines.get(name) {
                keys.insert(Key::new(Kind::Volume, &engine.spec.volume_name));
                keys.insert(Key::new(Kind::VolumeAttachment, &engine.spec.volume_name));
                keys.insert(Key::new(Kind::InstanceManager, &engine.spec.node_id));
                keys.extend(rebuilds::next_in_line(observed, engine));
                // The nodes of the replicas watch the engine's node.
                let me = observed.this_node.name.as_str();
                let mut replicas = observed.replicas.of_volume(&engine.spec.volume_name);
                let is_involved = engine.spec.node_id == me || replicas.any(|replica| replica.spec.node_id == me);
                keys.extend(is_involved.then(|| Key::new(Kind::Node, me)));
                let rolled_back = engine.status.iter().flat_map(|status| status.rollbacks.keys());
                keys.extend(rolled_back.map(|replica| Key::new(Kind::Replica, replica)));
                let image = engine.status.as_ref().map(|status| &status.image).filter(|_| engine.spec.isolated);
                keys.extend(image.map(|image| Key::new(Kind::EngineImage, image)));
            }
        }
        Kind::Replica => {
            if let Some(replica) = observed.replicas.get(name) {
                keys.insert(Key::new(Kind::Volume, &replica.spec.volume_name));
                keys.insert(Key::new(Kind::Engine, &engine_name(&replica.spec.volume_name)));
                keys.extend(replica.node().map(|node| Key::new(Kind::Node, node)));
                keys.extend([Key::new(Kind::InstanceManager, &replica.spec.node_id), Key::new(Kind::Orphan, name)]);
                keys.extend(snapshots_of(observed, &replica.spec.volume_name));
                keys.extend(orphans_of(observed, &replica.spec.volume_name));
                keys.extend(copying_from(observed, replica));
                keys.extend(crate::source::flatten::descendants(observed, replica));
                keys.extend(
                    replica.spec.sources.iter().flat_map(|source| blocked_by_clones_of(observed, &source.replica)),
                );
            }
        }
        // A node's readiness, tags and disks affect scheduling, and its agent's address is written to Engine specs.
        Kind::Node => {
            keys.extend(owned::<Volume>(observed).chain(owned::<VolumeAttachment>(observed)));
            keys.extend(owned::<addax_api::Orphan>(observed).chain([Key::new(Kind::InstanceManager, name)]));
            // Replicas that wait for the node to delete their data stop waiting when the node is removed.
            let leaving = observed.replicas.on_node(name).filter(|replica| replica.is_deleting());
            keys.extend(leaving.map(|replica| Key::new(Kind::Replica, &replica.reference().name)));
            keys.extend(waiting_for_disks(observed));
            let own = observed.nodes.get(&observed.this_node.name);
            keys.extend(own.filter(|own| crate::space::relief::is_wanted(observed, own)).map(|_| own_node()));
            // The taint of fast pod failover depends on what the other nodes report.
            let is_tainted = |view: &NodeView| matches!(&view.node, Some(Some(node)) if node.tainted_unreachable);
            let tainted = observed.kubernetes.nodes.iter().filter(|(_, view)| is_tainted(view));
            keys.extend(tainted.map(|(node, _)| Key::new(Kind::Node, node)));
            // The deletion of a local replica may be waiting for a healthy copy of its snapshots on another replica,
            // whose health depends on the changed node's disks.
            let blocked = observed.replicas.on_node(&observed.this_node.name).filter(|replica| replica.is_deleting());
            keys.extend(blocked.map(|replica| Key::new(Kind::Replica, &replica.reference().name)));
        }
        Kind::InstanceManager => keys.extend(
            all_of(observed, Kind::EngineImage).into_iter().chain([Key::new(Kind::Setting, DEFAULT_ENGINE_IMAGE)]),
        ),
        Kind::EngineImage => keys.extend(owned::<Volume>(observed).chain([own_agent()])),
        Kind::Orphan => {
            let volume = observed.orphans.get(name).map(|orphan| Key::new(Kind::Volume, &orphan.spec.volume_name));
            keys.extend(volume.into_iter().chain([own_agent()]));
            keys.extend(observed.replicas.get(name).map(|_| Key::new(Kind::Replica, name)));
            keys.extend(reclaiming(observed));
        }
        Kind::BackingImage => {}
        Kind::SupportBundle => keys.extend([own_agent()]),
        Kind::Setting => keys.extend(everything(observed)),
        // A change to a snapshot affects its children, the next pending snapshot, the replicas that must delete it, and
        // a volume that waits for its deletion.
        Kind::Snapshot => {
            if let Some(snapshot) = observed.snapshots.get(name) {
                let volume = snapshot.spec.volume.as_str();
                let replicas = observed.replicas.of_volume(volume);
                keys.extend(replicas.map(|replica| Key::new(Kind::Replica, &replica.reference().name)));
                keys.extend(snapshots_of(observed, volume).chain(orphans_of(observed, volume)));
                keys.insert(Key::new(Kind::Volume, volume));
                keys.extend(crate::snapshot::waits_for_space(snapshot).then(own_node));
            }
            keys.extend(waiting_for_snapshot(observed, name));
            keys.extend(full_clones_of(observed, name));
            keys.extend(reclaiming(observed));
        }
        Kind::RecurringJob => {
            // A backup job can take volumes from those of the group `default`.
            keys.extend(all_of(observed, Kind::RecurringJob));
            let volumes = recurring::volumes_of(observed, name);
            keys.extend(volumes.map(|volume| Key::new(Kind::Volume, &volume.reference().name)));
        }
    }
    keys
}

/// The jobs that count this object among their volumes. Reconcile those that differ before and after a change. Most changes of a
/// volume affect none, and each job visits all volumes.
pub fn covering_jobs(observed: &Observed, key: &Key) -> BTreeSet<Key> {
    let volume = observed.volumes.get(&key.name).filter(|_| key.kind == Kind::Volume);
    let jobs =
        volume.into_iter().flat_map(|volume| recurring::coverage::jobs_of(observed.recurring_jobs.iter(), volume));
    jobs.map(|job| Key::new(Kind::RecurringJob, &job.reference().name)).collect()
}

/// The objects that may be waiting for the deletion of a clone of this replica: the replica and its volume's snapshots.
fn blocked_by_clones_of(observed: &Observed, replica: &str) -> impl Iterator<Item = Key> {
    let found = observed.replicas.get(replica);
    let snapshots = found.into_iter().flat_map(|found| snapshots_of(observed, &found.spec.volume_name));
    snapshots.chain([Key::new(Kind::Replica, replica)])
}

/// The replicas that may copy a snapshot from this replica once it is running.
fn copying_from<'a>(observed: &'a Observed, replica: &Replica) -> impl Iterator<Item = Key> + use<'a> {
    let whole = observed.replicas.notable().filter(|other| !other.spec.full_clone_of.is_empty());
    let all = observed.replicas.of_volume(&replica.spec.volume_name).chain(whole);
    all.map(|other| Key::new(Kind::Replica, &other.reference().name))
}

/// The replicas that are initialized by copying the snapshot.
fn full_clones_of<'a>(observed: &'a Observed, snapshot: &str) -> impl Iterator<Item = Key> + use<'a> {
    let uuid =
        observed.snapshots.get(snapshot).and_then(|found| found.status.as_ref()).map(|status| status.uuid.clone());
    let begins =
        move |copy: &&Replica| !copy.spec.full_clone_of.is_empty() && Some(&copy.spec.full_clone_of) == uuid.as_ref();
    observed.replicas.notable().filter(begins).map(|copy| Key::new(Kind::Replica, &copy.reference().name))
}

/// The uninitialized volumes whose source is the snapshot.
fn waiting_for_snapshot<'a>(observed: &'a Observed, snapshot: &str) -> impl Iterator<Item = Key> + use<'a> {
    let snapshot = snapshot.to_owned();
    let waits = move |volume: &&Volume| {
        let begun = volume.status.as_ref().is_some_and(|status| status.config.is_some());
        !begun && volume.spec.source.as_ref().is_some_and(|source| source.snapshot == snapshot)
    };
    observed.volumes.iter().filter(waits).map(|volume| Key::new(Kind::Volume, &volume.reference().name))
}

/// The nodes with a disk that waits for another node to give up its lvstore.
fn waiting_for_disks(observed: &Observed) -> impl Iterator<Item = Key> {
    let waits = |node: &&Node| {
        let mut disks = node.status.iter().flat_map(|status| status.disk_status.values());
        disks.any(|disk| {
            condition::get(&disk.conditions, CONDITION_READY).is_some_and(|c| c.reason == DiskReason::DuplicateDisk)
        })
    };
    observed.nodes.iter().filter(waits).map(|node| Key::new(Kind::Node, &node.reference().name))
}

/// The nodes on which the release of a disk may wait for the volume.
fn releasing<'a>(observed: &'a Observed, volume: &str) -> impl Iterator<Item = Key> + use<'a> {
    let is_released = |replica: &&Replica| {
        let node = observed.nodes.get(&replica.spec.node_id);
        node.and_then(|node| node.spec.disks.get(&replica.spec.disk_id)).is_some_and(|disk| disk.released)
    };
    observed.replicas.of_volume(volume).filter(is_released).map(|replica| Key::new(Kind::Node, &replica.spec.node_id))
}

/// This manager's Node, if it has trash whose space it may have to reclaim.
fn reclaiming(observed: &Observed) -> Option<Key> {
    let me = observed.this_node.name.as_str();
    observed.orphans.on_node(me).any(|orphan| orphan.trash().is_some()).then(|| Key::new(Kind::Node, me))
}

fn orphans_of(observed: &Observed, volume: &str) -> impl Iterator<Item = Key> {
    observed.orphans.of_volume(volume).map(|orphan| Key::new(Kind::Orphan, &orphan.reference().name))
}

fn snapshots_of<'a>(observed: &'a Observed, volume: &str) -> impl Iterator<Item = Key> + use<'a> {
    observed.snapshots.of_volume(volume).map(|snapshot| Key::new(Kind::Snapshot, &snapshot.reference().name))
}

fn of_volume(observed: &Observed, volume: &str) -> BTreeSet<Key> {
    let replicas =
        observed.replicas.of_volume(volume).map(|replica| Key::new(Kind::Replica, &replica.reference().name));
    let own = [Key::new(Kind::VolumeAttachment, volume), Key::new(Kind::Engine, &engine_name(volume))];
    own.into_iter().chain(replicas).collect()
}

/// The objects affected when an agent's stream opens or closes, its data plane restarts, or a disk changes. See also
/// [`of_agent_instance`].
pub fn of_agent(observed: &Observed, node: &str) -> BTreeSet<Key> {
    let replicas = observed.replicas.on_node(node).map(|replica| Key::new(Kind::Replica, &replica.reference().name));
    let engines = observed.engines.on_node(node).map(|engine| Key::new(Kind::Engine, &engine.reference().name));
    let snapshots = observed.engines.on_node(node).flat_map(|engine| snapshots_of(observed, &engine.spec.volume_name));
    let own = [Key::new(Kind::Node, node), Key::new(Kind::InstanceManager, node)];
    own.into_iter()
        .chain(replicas)
        .chain(engines)
        .chain(snapshots)
        .chain(owned::<addax_api::Orphan>(observed))
        .collect()
}

/// The objects affected by a change to one replica or engine on an agent.
pub fn of_agent_instance(node: &str, replica: Option<&str>, volume: Option<&str>) -> BTreeSet<Key> {
    let replica = replica.into_iter().flat_map(|name| [Key::new(Kind::Replica, name), Key::new(Kind::Orphan, name)]);
    let engine = volume.map(|name| Key::new(Kind::Engine, &engine_name(name)));
    // Corruption that an engine finds is reported in the Volume status.
    let volume = volume.map(|name| Key::new(Kind::Volume, name));
    let own = Key::new(Kind::InstanceManager, node);
    replica.chain(engine).chain(volume).chain([own]).collect()
}
