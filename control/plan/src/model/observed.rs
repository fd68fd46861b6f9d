//! What plans look at: a snapshot of the API's objects, of the nodes' leases, and of what agents have told.
//!
//! *Who keeps it.* The manager holds one [`Observed`], puts every watch event and every answer of its own writes in,
//! and lends it to plans. Nothing here does I/O, and nothing is derived from a clock: times are handed in.
//!
//! *Invariants.* The indexes of a [`Table`] agree with its objects (they are kept by [`Table::put`] and
//! [`Table::remove`] alone). A node's agent is here only while this manager holds a stream to it: it does so for every
//! InstanceManager object that it owns.
//!
//! *When things fail.* What is not known is absent, never guessed: without a connected agent a replica is `unknown`,
//! not `stopped`; without a lease a node is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use addax_api::ResourceExt;
use addax_api::access::AccessPolicy;
use addax_api::engine::FailureCause;
use addax_api::engine::Mode;
use addax_api::integrity::Corruption;
use addax_api::node::{DiskSpec, DiskStatus, DiskType, FileSystemSpace, RemoteNamespace, UnmanagedLvol};
use addax_api::orphan::ReplicaLabel;
use addax_api::replica::SnapshotProgress;
use addax_api::setting::Settings;
use addax_api::{
    Address, Engine, EngineImage, InstanceManager, InstanceState, Node, Orphan, RecurringJob, Replica, Setting,
    Snapshot, SupportBundle, Volume, VolumeAttachment, VolumeConfig, name,
};
use jiff::{SignedDuration, Timestamp};

use crate::model::action::{Action, AgentCall, CallTarget, Kind, ObjectRef};
use crate::model::kubernetes::Kubernetes;

/// Everything that plans look at.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The node whose manager this is, and what it knows of itself.
    pub this_node: ThisNode,
    /// Volumes.
    pub volumes: Table<Volume>,
    /// Attachments, by the volumes' names.
    pub attachments: Table<VolumeAttachment>,
    /// Engines.
    pub engines: Table<Engine>,
    /// Replicas.
    pub replicas: Table<Replica>,
    /// Nodes.
    pub nodes: Table<Node>,
    /// Instance managers, by the nodes' names.
    pub instance_managers: Table<InstanceManager>,
    /// Settings.
    pub settings: Table<Setting>,
    /// Snapshots.
    pub snapshots: Table<Snapshot>,
    /// Recurring jobs.
    pub recurring_jobs: Table<RecurringJob>,
    /// Orphans.
    pub orphans: Table<Orphan>,
    /// Engine images.
    pub engine_images: Table<EngineImage>,
    /// Support bundles.
    pub support_bundles: Table<SupportBundle>,
    /// What is needed of Kubernetes' own objects.
    pub kubernetes: Kubernetes,
    /// The nodes' leases, by the nodes' names.
    pub leases: BTreeMap<String, NodeLease>,
    /// What agents have told, by the nodes' names.
    pub agents: BTreeMap<String, AgentView>,
}

/// What a manager knows of its own node without asking.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThisNode {
    /// The node's name.
    pub name: String,
    /// `ip:port` of the node's agent.
    pub agent_address: String,
    /// `ip:port` of this manager's metrics; empty when it serves none.
    pub metrics_address: String,
    /// The disk that the Node object gets when it is made; none if the administrator adds disks.
    pub default_disk: Option<(String, DiskSpec)>,
}

/// A node's sign of life.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLease {
    /// When this manager saw the last renewal, by its own clock: clocks that differ cannot make a node look dead that renews.
    pub renewed_at: Timestamp,
    /// How long a renewal holds.
    pub duration: SignedDuration,
}

impl NodeLease {
    /// When the node counts as dead unless it renews.
    pub fn expires_at(&self) -> Timestamp {
        self.renewed_at.checked_add(self.duration).unwrap_or(Timestamp::MAX)
    }
}

/// What an agent has told by its event stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentView {
    /// Whether the stream is open and has told everything that was there at its opening (`synced`). The rest of the
    /// view is worth nothing without it.
    pub connected: bool,
    /// `ip:port` of the agent.
    pub address: String,
    /// Name and version of the data plane.
    pub data_plane: String,
    /// Identity of the running data-plane process; empty while it is down.
    pub data_plane_incarnation: String,
    /// Version of the agent's interface.
    pub api_version: u32,
    /// Bytes per second that its rebuilds keep to; 0 for any.
    pub rebuild_limit: u64,
    /// Its version and its programs.
    pub software: Software,
    /// Disks, by name.
    pub disks: BTreeMap<String, AgentDisk>,
    /// Replicas, by name.
    pub replicas: BTreeMap<String, AgentReplica>,
    /// Engines, by the volumes' names.
    pub engines: BTreeMap<String, AgentEngine>,
    /// Calls that failed, by what they were about.
    pub failures: BTreeMap<CallTarget, CallFailure>,
}

impl AgentView {
    /// The call, or the time for it when it has failed lately.
    pub(crate) fn ask(&self, node: &str, call: AgentCall, now: Timestamp) -> Action {
        match self.failures.get(&call.target()) {
            Some(failure) if now < failure.retry_at => Action::RequeueAt(failure.retry_at),
            _ => Action::Agent { node: node.to_owned(), call },
        }
    }
}

/// What an agent is, and which data planes it can run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Software {
    /// Version of the agent.
    pub version: String,
    /// Of the node's process; `None` when the agent cannot replace that.
    pub program: Option<Program>,
    /// Digest and version of each image that it has, by name.
    pub images: BTreeMap<String, (String, String)>,
}

/// Which image a process is; an empty name stands for the installed program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// The one that was asked for.
    pub wanted: String,
    /// The one that runs, or ran last.
    pub running: String,
    /// The last one that has stayed up.
    pub proven: String,
    /// Why the wanted one was given up.
    pub error: String,
}

/// A trim as an agent tells of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentTrim {
    /// Names that time.
    pub id: String,
    /// Whether the rest is known.
    pub finished: bool,
    /// How many file systems were found mounted.
    pub file_systems: u32,
    /// What they have given back.
    pub bytes: i64,
    /// Why one could not.
    pub error: String,
}

/// A call that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallFailure {
    /// What the agent said.
    pub message: String,
    /// When to ask again; the manager lets the delay grow with every failure.
    pub retry_at: Timestamp,
    /// The agent says that what was asked can never be done, as it was asked.
    pub over: bool,
    /// The agent rejected the call because a disk has too little space.
    pub no_space: bool,
}

/// What is asked of an agent about a disk. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskWish {
    /// What it is on.
    pub type_: DiskType,
    /// Path of the file or the block device.
    pub path: String,
    /// Where the remote namespace is.
    pub nvme: Option<RemoteNamespace>,
    /// Size of a file that is to be made.
    pub size: i64,
    /// Whether an empty device may be formatted.
    pub create: bool,
    /// Fingerprint of what may be destroyed.
    pub erase: String,
    /// The lvstore that must be there; empty when none was ever seen.
    pub uuid: String,
    /// Identity that the device must have.
    pub device: String,
    /// Bytes that are set aside for others.
    pub reserved: i64,
    /// Over-provisioning percentage by which the agent admits replicas and snapshots.
    pub over_provisioning: Option<u32>,
}

/// A disk as its agent sees it. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentDisk {
    /// What was last asked for.
    pub wish: DiskWish,
    /// UUID of its lvstore; empty when none was ever seen.
    pub uuid: String,
    /// UUID of the lvstore that is on the device while the disk is not used; empty if there is none.
    pub found_uuid: String,
    /// Name of its lvstore.
    pub lvstore: String,
    /// Identity of the device that is there.
    pub device: String,
    /// Fingerprint of what the device holds, when that keeps it from being formatted.
    pub fingerprint: String,
    /// Bytes of a cluster.
    pub cluster_bytes: i64,
    /// Bytes of a block of its lvols.
    pub block_bytes: u32,
    /// Whether a full disk would look like a broken one.
    pub no_overcommit: bool,
    /// Capacity.
    pub size_bytes: i64,
    /// Free.
    pub available_bytes: i64,
    /// Allocated to lvols.
    pub used_bytes: i64,
    /// The file system under a disk file.
    pub file_system: Option<FileSystemSpace>,
    /// Why the lvstore does not use all of its device; empty when it does.
    pub expansion_error: String,
    /// Space that the snapshots of its replicas occupy.
    pub snapshot_bytes: i64,
    /// What lvols that are no replicas may take.
    pub unmanaged_bytes: i64,
    /// How many such lvols there are.
    pub unmanaged_count: u32,
    /// Such lvols by name, the first ones.
    pub unmanaged: BTreeMap<String, UnmanagedLvol>,
    /// Why it cannot be used, in one word; empty when it can.
    pub reason: String,
    /// Why it cannot be used, in one sentence.
    pub message: String,
}

/// A replica as its agent sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentReplica {
    /// The volume that it is a copy of.
    pub volume: String,
    /// The disk that holds it.
    pub disk: String,
    /// What is known of it.
    pub state: InstanceState,
    /// Why it is as it is.
    pub message: String,
    /// Where an engine connects.
    pub address: Option<Address>,
    /// Bytes of the largest volume that it has room for.
    pub size_bytes: i64,
    /// Bytes that its head occupies on its disk, excluding snapshots.
    pub allocated_bytes: i64,
    /// Whether it was never promoted, so that it holds no data of any volume.
    pub fresh: bool,
    /// UUID of the snapshot that its data began as; empty when it began empty.
    pub source: String,
    /// What it has under names of snapshots, with the bytes that are their own; `None` while that is not known.
    pub snapshots: Option<BTreeMap<String, i64>>,
    /// Those of them that it missed and got whole from others.
    pub copied: BTreeSet<String>,
    /// The one that it is getting.
    pub copying: Option<SnapshotProgress>,
    /// The state that it stores on its disk, without `volume_uuid`; `None` if its agent is too old to report it.
    pub label: Option<ReplicaLabel>,
    /// Its checkpoint and the membership record's, as compared when its disk was last opened.
    pub checked: Option<addax_api::volume::Rollback>,
    /// The data-plane process that exports it.
    pub data_plane_incarnation: String,
    /// When this manager saw it change last.
    pub changed_at: Timestamp,
}

/// An engine as its agent sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentEngine {
    /// What is known of it.
    pub state: InstanceState,
    /// Why it is as it is.
    pub message: String,
    /// Where hosts connect.
    pub address: Option<Address>,
    /// Its epoch.
    pub epoch: u64,
    /// Identity of this start of it.
    pub engine_incarnation: String,
    /// Why its consistency is only best effort, if it is.
    pub best_effort: Option<addax_api::volume::ConsistencyReason>,
    /// It cannot open the volume, since a replica knows more than the record.
    pub stale_record: bool,
    /// The replicas that it has found rolled back.
    pub rollbacks: BTreeMap<String, addax_api::volume::Rollback>,
    /// The replica count that it was given last; `None` if its agent takes none.
    pub replica_count: Option<u32>,
    /// The replicas it uses or has put out of use.
    pub replicas: BTreeMap<String, AgentMember>,
    /// The hosts that may connect.
    pub allowed_hosts: Vec<String>,
    /// On what terms, and how.
    pub access: AgentAccess,
    /// What it knows of damage; `None` of an agent that does not tell.
    pub integrity: Option<AgentIntegrity>,
    /// Of the process of its own; `None` when it is in the node's.
    pub program: Option<Program>,
    /// The latest trim.
    pub trim: Option<AgentTrim>,
    /// When this manager saw its state change last (progress of a rebuild does not count).
    pub changed_at: Timestamp,
}

/// How an engine serves its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentAccess {
    /// The terms that it was given.
    pub access_policy: AccessPolicy,
    /// By host, the version of its Secret that came with them.
    pub versions: BTreeMap<String, String>,
    /// Why a host is not let in, or not on these terms.
    pub problem: String,
    /// Where a frontend for the node itself is.
    pub path: String,
}

/// What an engine knows of its volume's integrity. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentIntegrity {
    /// Checksums are kept.
    pub checksums: bool,
    /// Replicas without room for them.
    pub without_checksums: Vec<String>,
    /// The latest time that it was told to verify the volume; empty when it never was.
    pub pass: String,
    /// That came to the end of the volume.
    pub finished: bool,
    /// How far it is.
    pub position: i64,
    /// What it has written anew.
    pub repaired: i64,
    /// What no replica has.
    pub lost: i64,
    /// Where replicas differ and nobody knows who is right.
    pub undecided: i64,
    /// Something was found, by a read or by this, that could not be repaired.
    pub damaged: bool,
    /// Places, the newest last.
    pub corruptions: Vec<Corruption>,
}

/// A replica as an engine sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentMember {
    /// What the engine does with it.
    pub mode: MemberMode,
    /// Bytes copied so far in a rebuild.
    pub copied_bytes: u64,
    /// Bytes to copy in all.
    pub total_bytes: u64,
    /// Why it is as it is.
    pub message: String,
    /// Why it left the in-sync set, or why its rebuild ended.
    pub cause: Option<FailureCause>,
    /// When this manager saw its mode change last, or first saw it.
    pub changed_at: Timestamp,
}

/// What an engine does with a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberMode {
    /// In sync.
    InSync,
    /// Being rebuilt.
    Rebuilding,
    /// In sync by the record; its connection is gone.
    Lost,
    /// In neither set.
    Out,
}

impl Observed {
    /// Enough for whoever is no manager to ask the scheduler about room.
    pub fn in_advance(
        nodes: Vec<Node>,
        replicas: Vec<Replica>,
        snapshots: Vec<Snapshot>,
        settings: Vec<Setting>,
        now: Timestamp,
    ) -> Self {
        fn table<T: Tabled>(objects: Vec<T>) -> Table<T> {
            let mut table = Table::default();
            for object in objects {
                table.put(Arc::new(object));
            }
            table
        }
        let (nodes, replicas, snapshots, settings) = (table(nodes), table(replicas), table(snapshots), table(settings));
        // Whether a node lives its Ready condition tells well enough for an answer in advance.
        let lease = NodeLease { renewed_at: now, duration: SignedDuration::from_mins(1) };
        let leases = nodes.names().map(|name| (name.to_owned(), lease.clone())).collect();
        Self { nodes, replicas, snapshots, settings, leases, ..Self::default() }
    }

    /// Whether the node's lease holds.
    pub fn is_alive(&self, node: &str, now: Timestamp) -> bool {
        self.leases.get(node).is_some_and(|lease| now < lease.expires_at())
    }

    /// The nodes whose leases hold, by name.
    pub fn live_nodes(&self, now: Timestamp) -> impl Iterator<Item = &str> {
        self.leases.keys().map(String::as_str).filter(move |node| self.is_alive(node, now))
    }

    /// The node's agent, if this manager has a stream to it that is in step.
    pub fn agent(&self, node: &str) -> Option<&AgentView> {
        self.agents.get(node).filter(|agent| agent.connected)
    }

    /// `ip:port` of the node's agent, as the node's object has it.
    pub fn agent_address(&self, node: &str) -> Option<&str> {
        let status = self.nodes.get(node)?.status.as_ref()?;
        Some(status.agent_address.as_str()).filter(|address| !address.is_empty())
    }

    /// The settings in force.
    pub fn settings_in_force(&self) -> Settings {
        Settings::from_values(self.settings.entries().map(|(name, setting)| (name, setting.spec.value.as_str())))
    }

    /// The status of the disk that holds the replica.
    pub fn disk_of(&self, replica: &Replica) -> Option<&DiskStatus> {
        self.nodes.get(&replica.spec.node_id)?.status.as_ref()?.disk_status.get(&replica.spec.disk_id)
    }

    /// The membership record of the volume.
    pub fn config_of(&self, volume: &str) -> Option<&VolumeConfig> {
        self.volumes.get(volume)?.status.as_ref()?.config.as_ref()
    }

    /// The volume's engine.
    pub fn engine_of(&self, volume: &str) -> Option<&Engine> {
        self.engines.get(&name::engine_name(volume))
    }
}

/// An object that a [`Table`] can hold.
pub trait Tabled: ResourceExt + Sized {
    /// The kind.
    const KIND: Kind;

    /// The objects of the kind.
    fn table(observed: &Observed) -> &Table<Self>;

    /// The same, to be changed.
    fn table_mut(observed: &mut Observed) -> &mut Table<Self>;

    /// The disk of its node that is promised to it, and how many bytes.
    fn promised(&self) -> Option<(&str, i64)> {
        None
    }

    /// The volume that the object belongs to.
    fn volume(&self) -> Option<&str> {
        None
    }

    /// The node that the object stands on.
    fn node(&self) -> Option<&str> {
        None
    }

    /// Whether it is one of the few that plans of other volumes look for: an engine with a replica that it does not call in
    /// sync, a replica that begins as a snapshot.
    fn is_notable(&self) -> bool {
        false
    }

    /// The owner that the object's status names; empty for none.
    fn owner(&self) -> &str;

    /// The object as it stands, for a write that holds only for this version.
    fn reference(&self) -> ObjectRef {
        ObjectRef {
            kind: Self::KIND,
            name: self.name_any(),
            uid: self.uid().unwrap_or_default(),
            resource_version: self.resource_version().unwrap_or_default(),
        }
    }

    /// Whether somebody has asked for its deletion.
    fn is_deleting(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }
}

macro_rules! tabled {
    ($kind:ident in $table:ident $(, volume = $volume:expr)? $(, node = $node:expr)? $(, notable = $notable:expr)?
        $(, promised = $promised:expr)?) => {
        impl Tabled for $kind {
            const KIND: Kind = Kind::$kind;

            fn table(observed: &Observed) -> &Table<Self> {
                &observed.$table
            }

            fn table_mut(observed: &mut Observed) -> &mut Table<Self> {
                &mut observed.$table
            }

            $(fn promised(&self) -> Option<(&str, i64)> {
                let read: fn(&Self) -> (&str, i64) = $promised;
                Some(read(self))
            })?

            fn owner(&self) -> &str {
                self.status.as_ref().map_or("", |status| status.owner_id.as_str())
            }
            $(fn volume(&self) -> Option<&str> {
                let read: fn(&Self) -> &str = $volume;
                Some(read(self))
            })?
            $(fn is_notable(&self) -> bool {
                $notable(self)
            })?
            $(fn node(&self) -> Option<&str> {
                let read: fn(&Self) -> &str = $node;
                Some(read(self)).filter(|node| !node.is_empty())
            })?
        }
    };
}

tabled!(Volume in volumes, node = |o| &o.spec.node_id);
tabled!(VolumeAttachment in attachments, volume = |o| &o.spec.volume);
tabled!(Engine in engines, volume = |o| &o.spec.volume_name, node = |o| &o.spec.node_id, notable = is_unsettled);
tabled!(Replica in replicas, volume = |o| &o.spec.volume_name, node = |o| &o.spec.node_id, notable = begins_as_snapshot,
    promised = |o| (&o.spec.disk_id, o.spec.size));
tabled!(Node in nodes);
tabled!(InstanceManager in instance_managers, node = |o| &o.spec.node_id);
tabled!(Setting in settings);
tabled!(Snapshot in snapshots, volume = |o| &o.spec.volume);
tabled!(RecurringJob in recurring_jobs);
tabled!(Orphan in orphans, volume = |o| &o.spec.volume_name, node = |o| &o.spec.node_id);
tabled!(EngineImage in engine_images);
tabled!(SupportBundle in support_bundles);

fn is_unsettled(engine: &Engine) -> bool {
    let mode = |name: &String| Some(engine.status.as_ref()?.replica_modes.get(name)?.mode);
    engine.spec.replica_addresses.keys().any(|name| mode(name) != Some(Mode::RW))
}

fn begins_as_snapshot(replica: &Replica) -> bool {
    !replica.spec.sources.is_empty() || !replica.spec.full_clone_of.is_empty()
}

/// The objects of one kind, by name, with indexes by volume and by node.
#[derive(Clone, Debug)]
pub struct Table<T> {
    objects: BTreeMap<String, Arc<T>>,
    by_volume: Index<T>,
    by_node: Index<T>,
    notable: BTreeSet<String>,
    /// By node: how many objects there are of each disk and size.
    promised: BTreeMap<String, BTreeMap<(String, i64), i64>>,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            by_volume: BTreeMap::new(),
            by_node: BTreeMap::new(),
            notable: BTreeSet::new(),
            promised: BTreeMap::new(),
        }
    }
}

impl<T: Tabled> Table<T> {
    /// Puts an object in, in place of the one of the same name.
    pub fn put(&mut self, object: Arc<T>) {
        let name = object.name_any();
        self.remove(&name);
        if let Some(volume) = object.volume() {
            remember(&mut self.by_volume, volume, &name, &object);
        }
        if let Some(node) = object.node() {
            remember(&mut self.by_node, node, &name, &object);
        }
        if object.is_notable() {
            self.notable.insert(name.clone());
        }
        self.promise(&object, 1);
        self.objects.insert(name, object);
    }

    /// Takes an object out.
    pub fn remove(&mut self, name: &str) -> Option<Arc<T>> {
        let object = self.objects.remove(name)?;
        self.notable.remove(name);
        self.promise(&object, -1);
        if let Some(volume) = object.volume() {
            forget(&mut self.by_volume, volume, name);
        }
        if let Some(node) = object.node() {
            forget(&mut self.by_node, node, name);
        }
        Some(object)
    }

    fn promise(&mut self, object: &T, more: i64) {
        let Some((node, (disk, size))) = object.node().zip(object.promised()) else { return };
        let (counts, key) = (self.promised.entry(node.to_owned()).or_default(), (disk.to_owned(), size));
        let count = counts.remove(&key).unwrap_or(0) + more;
        counts.extend((count > 0).then_some((key, count)));
    }

    /// What is [promised](Tabled::promised) on a disk: sizes, each with how many there are of it.
    pub fn promised(&self, node: &str, disk: &str) -> impl Iterator<Item = (i64, i64)> {
        let counts = self.promised.get(node).into_iter().flatten();
        counts.filter(move |((of, _), _)| of == disk).map(|((_, size), count)| (*size, *count))
    }

    /// The object of that name.
    pub fn get(&self, name: &str) -> Option<&T> {
        self.objects.get(name).map(Arc::as_ref)
    }

    /// The object of that name, to be kept without a copy.
    pub fn share(&self, name: &str) -> Option<Arc<T>> {
        self.objects.get(name).cloned()
    }

    /// The object of that name, with the name as it is kept here.
    pub fn get_key(&self, name: &str) -> Option<(&str, &T)> {
        self.objects.get_key_value(name).map(|(key, object)| (key.as_str(), object.as_ref()))
    }

    /// Every object, by name.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.objects.values().map(Arc::as_ref)
    }

    /// Every object with its name.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &T)> {
        self.objects.iter().map(|(name, object)| (name.as_str(), object.as_ref()))
    }

    /// Every name.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.objects.keys().map(String::as_str)
    }

    /// How many objects there are.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether there is no object.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// The objects that belong to the volume, by name.
    pub fn of_volume<'a>(&'a self, volume: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.by_volume.get(volume).into_iter().flatten().map(Arc::as_ref)
    }

    /// The objects that stand on the node, by name.
    pub fn on_node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.by_node.get(node).into_iter().flatten().map(Arc::as_ref)
    }

    /// The objects that are [notable](Tabled::is_notable), by name.
    pub fn notable(&self) -> impl Iterator<Item = &T> {
        self.notable.iter().filter_map(|name| self.get(name))
    }
}

/// Lists in the order of names: most have three objects or one, and a tree would have room for eleven.
type Index<T> = BTreeMap<String, Vec<Arc<T>>>;

fn position<T: Tabled>(objects: &[Arc<T>], name: &str) -> usize {
    objects.partition_point(|object| object.meta().name.as_deref().unwrap_or_default() < name)
}

fn remember<T: Tabled>(index: &mut Index<T>, key: &str, name: &str, object: &Arc<T>) {
    let objects = index.entry(key.to_owned()).or_default();
    objects.insert(position(objects, name), object.clone());
}

/// Takes out an object that is there.
fn forget<T: Tabled>(index: &mut Index<T>, key: &str, name: &str) {
    if let Some(objects) = index.get_mut(key) {
        objects.remove(position(objects, name));
        if objects.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::ReplicaSpec;

    fn replica(name: &str, volume: &str, node: &str) -> Arc<Replica> {
        let spec = ReplicaSpec { volume_name: volume.to_owned(), node_id: node.to_owned(), ..ReplicaSpec::default() };
        Arc::new(Replica::new(name, spec))
    }

    #[test]
    fn the_indexes_follow_the_objects() {
        let mut table = Table::default();
        table.put(replica("a", "v", ""));
        table.put(replica("b", "v", "n1"));
        table.put(replica("c", "w", "n1"));
        assert_eq!(table.of_volume("v").count(), 2);
        assert_eq!(table.on_node("n1").count(), 2);
        table.put(replica("a", "v", "n1"));
        assert_eq!(table.of_volume("v").count(), 2);
        assert_eq!(table.on_node("n1").count(), 3);
        table.remove("b");
        assert_eq!(table.of_volume("v").map(ResourceExt::name_any).collect::<Vec<_>>(), ["a"]);
        table.remove("a");
        table.remove("c");
        assert!(table.by_volume.is_empty() && table.by_node.is_empty() && table.is_empty());
    }

    #[test]
    fn a_lease_holds_until_its_duration_has_passed() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut observed = Observed::default();
        let lease = NodeLease { renewed_at: at(100), duration: SignedDuration::from_secs(12) };
        observed.leases.insert("n1".to_owned(), lease);
        assert!(observed.is_alive("n1", at(111)));
        assert!(!observed.is_alive("n1", at(112)));
        assert!(!observed.is_alive("n2", at(100)));
    }
}
