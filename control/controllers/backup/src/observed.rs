//! Everything that plans can see: the watched objects, the jobs, and the latest listing of each target.
//!
//! *Invariant.* Jobs and listings exist only in memory. After a restart, plans must reach the same result without them.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::restore::BackupReference;
use addax_api::{
    BackingImage, Backup, BackupBackingImage, BackupTarget, BackupVolume, InstanceManager, InstanceState, Node, Orphan,
    RecurringJob, Replica, Resource, ResourceExt, Snapshot, SystemBackup, SystemRestore, Volume, VolumeAttachment,
    condition, node,
};
use addax_proto::backup_v1 as pb;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::injected::Bug;
use crate::job::{Job, JobState};
use crate::plan::Key;
use crate::trash::Handover;

/// Number of non-empty listings from which an imported backup must be absent before its object is removed.
pub const ABSENT_LISTINGS: usize = 3;

/// A kind of object that the controller watches.
pub trait Watched:
    Resource<DynamicType = ()> + Clone + PartialEq + Serialize + DeserializeOwned + Send + 'static
{
    /// The value by which [`Table::of`] finds the object: the name of its volume, or else of its target.
    fn group(&self) -> &str;
    /// The table of this kind.
    fn table(observed: &mut Observed) -> &mut Table<Self>;
}

macro_rules! observed {
    ($($field:ident: $kind:ident $(by $group:ident)?,)*) => {
        /// The observed state.
        #[derive(Default)]
        pub struct Observed {
            $(pub $field: Table<$kind>,)*
            /// The jobs of each key, by ID.
            pub jobs: BTreeMap<Key, BTreeMap<String, Job>>,
            /// The latest successful listing of each target at its current URL.
            pub listings: BTreeMap<String, Listing>,
            /// When a backup's object was last seen to complete or disappear. The volume is empty for a system backup.
            pub changed: BTreeMap<BackupReference, Timestamp>,
            /// The volumes that are entering or leaving the trash, by UUID.
            pub handovers: BTreeMap<String, Handover>,
            /// The latest reading of the clock (see [`Observed::set_time`]).
            pub time: Timestamp,
        }

        $(impl Watched for $kind {
            fn group(&self) -> &str {
                [$(self.spec.$group.as_str(),)? ""][0]
            }

            fn table(observed: &mut Observed) -> &mut Table<Self> {
                &mut observed.$field
            }
        })*
    };
}

observed! {
    targets: BackupTarget,
    backup_volumes: BackupVolume by volume,
    backups: Backup by volume,
    system_backups: SystemBackup by backup_target,
    image_backups: BackupBackingImage by backup_target,
    system_restores: SystemRestore,
    recurring_jobs: RecurringJob,
    backing_images: BackingImage,
    volumes: Volume,
    attachments: VolumeAttachment,
    snapshots: Snapshot by volume,
    replicas: Replica by volume_name,
    orphans: Orphan by volume_name,
    nodes: Node,
    instance_managers: InstanceManager by node_id,
}

/// The objects of one kind, by name and by group.
pub struct Table<K> {
    objects: BTreeMap<String, Box<K>>,
    groups: BTreeMap<String, BTreeSet<String>>,
}

impl<K> Default for Table<K> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), groups: BTreeMap::new() }
    }
}

impl<K: Watched> Table<K> {
    /// The object with this name.
    pub fn get(&self, name: &str) -> Option<&K> {
        self.objects.get(name).map(Box::as_ref)
    }

    /// All objects, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &K> {
        self.objects.values().map(Box::as_ref)
    }

    /// The objects of one group (see [`Watched::group`]), in the order of their names.
    pub fn of<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a K> + use<'a, K> {
        self.groups.get(group).into_iter().flatten().filter_map(|name| self.get(name))
    }

    /// The groups that have objects.
    pub fn groups(&self) -> impl Iterator<Item = &String> {
        self.groups.keys()
    }

    /// Whether there are no objects.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Adds or replaces an object, and returns the previous one.
    pub fn insert(&mut self, object: K) -> Option<K> {
        let name = object.name_any();
        let previous = self.remove(&name);
        if !object.group().is_empty() {
            self.groups.entry(object.group().to_owned()).or_default().insert(name.clone());
        }
        self.objects.insert(name, Box::new(object));
        previous
    }

    /// Removes and returns an object.
    pub fn remove(&mut self, name: &str) -> Option<K> {
        let object = self.objects.remove(name)?;
        if let Some(names) = self.groups.get_mut(object.group()) {
            names.remove(name);
            if names.is_empty() {
                self.groups.remove(object.group());
            }
        }
        Some(*object)
    }
}

/// The contents of a store.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Time at which the listing began.
    pub began: Timestamp,
    /// The node whose agent listed the store.
    pub node: String,
    /// The volumes, by name.
    pub volumes: BTreeMap<String, pb::VolumeInfo>,
    /// The system backups, without their documents.
    pub system_backups: Vec<pb::SystemBackupInfo>,
    /// The backing images.
    pub image_backups: Vec<pb::ImageBackupInfo>,
    /// Start times of up to [`ABSENT_LISTINGS`] consecutive non-empty listings, oldest first, ending with this one.
    pub non_empty: Vec<Timestamp>,
}

impl Listing {
    /// Whether enough non-empty listings have begun after `since` to remove the object of a backup that they all lack.
    pub fn confirms_absence(&self, since: Timestamp) -> bool {
        self.non_empty.iter().filter(|began| **began > since).count() >= ABSENT_LISTINGS
    }
}

impl Observed {
    /// Records a reading of the clock, and returns it. Every time that is kept in memory must pass through here.
    ///
    /// If the clock was set back, those times move back with it. Otherwise an old listing would count as newer than any
    /// later one, and retries would wait until the clock has caught up.
    pub fn set_time(&mut self, now: Timestamp) -> Timestamp {
        let previous = std::mem::replace(&mut self.time, now);
        if now >= previous || Bug::IgnoreClockSteps.is_enabled() {
            return now;
        }
        // The extra millisecond keeps the moved times before the new ones.
        let step = previous.duration_since(now) + SignedDuration::from_millis(1);
        let move_back = |time: &mut Timestamp| *time = time.checked_sub(step).unwrap_or(Timestamp::MIN);
        for job in self.jobs.values_mut().flat_map(BTreeMap::values_mut) {
            move_back(&mut job.began);
            move_back(&mut job.ended);
            if let JobState::Failed(failure) = &mut job.state {
                move_back(&mut failure.retry_at);
            }
        }
        for listing in self.listings.values_mut() {
            move_back(&mut listing.began);
            listing.non_empty.iter_mut().for_each(move_back);
        }
        self.handovers.values_mut().for_each(|handover| move_back(&mut handover.until));
        self.changed.values_mut().for_each(move_back);
        now
    }

    /// The target with this name, unless it is being deleted and no volume loads from it.
    pub fn target(&self, name: &str) -> Option<&BackupTarget> {
        self.targets.get(name).filter(|target| !is_deleted(*target) || self.loading_from(name).is_some())
    }

    /// A volume that loads a backup of the target.
    pub fn loading_from(&self, target: &str) -> Option<&Volume> {
        let reads =
            |volume: &&Volume| crate::restore::loads_from(volume).is_some_and(|from| from.backup_target == target);
        self.volumes.iter().find(reads)
    }

    /// Whether the listing began after the backup was last completed or deleted, so that it tells the backup's state.
    pub fn is_current(&self, listing: &Listing, backup: &BackupReference) -> bool {
        self.changed.get(backup).is_none_or(|changed| *changed < listing.began)
    }

    /// The `ip:port` of the node's agent, if the node is ready.
    pub fn agent(&self, node: &str) -> Option<&str> {
        let status = self.nodes.get(node)?.status.as_ref()?;
        let is_ready = condition::is_true(&status.conditions, node::CONDITION_READY);
        (is_ready && !status.agent_address.is_empty()).then_some(status.agent_address.as_str())
    }

    /// The nodes whose agents are ready to run jobs.
    pub fn ready_nodes(&self) -> Vec<&str> {
        self.nodes
            .iter()
            .filter(|node| !node.is_witness())
            .map(name)
            .filter(|node| self.agent(node).is_some())
            .collect()
    }

    /// Whether the node is ready and its data plane is up, which is when it reports an incarnation ID.
    pub fn can_transfer_data(&self, node: &str) -> bool {
        let mut statuses = self.instance_managers.of(node).filter_map(|manager| manager.status.as_ref());
        self.agent(node).is_some()
            && statuses
                .any(|status| status.current_state == InstanceState::Running && !status.engine_incarnation.is_empty())
    }

    /// The in-sync replicas of the volume on nodes that can back up and restore.
    pub fn usable_replicas(&self, volume: &Volume) -> Vec<&Replica> {
        let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
        let is_usable = |replica: &&Replica| {
            config.is_some_and(|config| config.is_in_sync(name(*replica)))
                && !is_deleted(*replica)
                && self.can_transfer_data(&replica.spec.node_id)
        };
        self.replicas.of(name(volume)).filter(is_usable).collect()
    }
}

/// The name of an object.
pub fn name<K: Resource>(object: &K) -> &str {
    object.meta().name.as_deref().unwrap_or_default()
}

/// The UID of an object.
pub fn uid<K: Resource>(object: &K) -> &str {
    object.meta().uid.as_deref().unwrap_or_default()
}

/// Whether the object's deletion has been requested.
pub fn is_deleted<K: Resource>(object: &K) -> bool {
    object.meta().deletion_timestamp.is_some()
}
