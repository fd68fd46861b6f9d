//! The on-disk format of a volume description.
//!
//! Each type here is the stored form of the API type with the same name. The conversions name every field and variant,
//! so a change to the API either leaves the format as it is or fails to compile. A new API field is either added to
//! its stored type, with `default` and `skip_serializing_if`, or listed as `omitted`.
//!
//! *Invariants.* Keys, their order and their defaults never change, because managers of different releases compare
//! descriptions as text. If the API renames a field, keep its key with `#[serde(rename)]`. A new variant makes the whole
//! description unreadable for earlier releases.

use std::collections::{BTreeMap, BTreeSet};

use addax_facts::frontend::Frontend;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::types::is_default;

pub(super) fn decode(text: &str) -> serde_json::Result<super::VolumeDescription> {
    serde_json::from_str(text).map(VolumeDescription::into_api)
}

pub(super) fn encode(description: &super::VolumeDescription) -> serde_json::Result<String> {
    serde_json::to_string(&VolumeDescription::from_api(description))
}

/// The stored form of an API type.
trait Stored {
    type Api;

    fn from_api(api: &Self::Api) -> Self;
    fn into_api(self) -> Self::Api;
}

impl<T: Stored> Stored for Option<T> {
    type Api = Option<T::Api>;

    fn from_api(api: &Self::Api) -> Self {
        api.as_ref().map(T::from_api)
    }

    fn into_api(self) -> Self::Api {
        self.map(T::into_api)
    }
}

impl<T: Stored> Stored for Box<T> {
    type Api = Box<T::Api>;

    fn from_api(api: &Self::Api) -> Self {
        Box::new(T::from_api(api.as_ref()))
    }

    fn into_api(self) -> Self::Api {
        Box::new(T::into_api(*self))
    }
}

impl<T: Stored> Stored for Vec<T> {
    type Api = Vec<T::Api>;

    fn from_api(api: &Self::Api) -> Self {
        api.iter().map(T::from_api).collect()
    }

    fn into_api(self) -> Self::Api {
        self.into_iter().map(T::into_api).collect()
    }
}

impl<T: Stored> Stored for BTreeMap<String, T> {
    type Api = BTreeMap<String, T::Api>;

    fn from_api(api: &Self::Api) -> Self {
        api.iter().map(|(key, value)| (key.clone(), T::from_api(value))).collect()
    }

    fn into_api(self) -> Self::Api {
        self.into_iter().map(|(key, value)| (key, value.into_api())).collect()
    }
}

/// Declares types whose JSON form does not depend on this crate.
macro_rules! stored_unchanged {
    ($($name:ty),*) => {$(
        impl Stored for $name {
            type Api = Self;

            fn from_api(api: &Self) -> Self {
                Clone::clone(api)
            }

            fn into_api(self) -> Self {
                self
            }
        }
    )*};
}

/// Defines the stored forms of structs. An omitted field is not written, and is read as its default.
macro_rules! stored_structs {
    ($(
        $(#[$meta:meta])*
        struct $module:ident::$name:ident { $($(#[$field_meta:meta])* $field:ident: $stored:ty,)* }
        $(omitted { $($omitted:ident),* })?
    )*) => {$(
        #[derive(Serialize, Deserialize)]
        #[serde(rename_all = "camelCase")]
        $(#[$meta])*
        struct $name {
            $($(#[$field_meta])* $field: $stored,)*
        }

        impl Stored for $name {
            type Api = crate::$module::$name;

            fn from_api(api: &Self::Api) -> Self {
                let crate::$module::$name { $($field,)* $($($omitted: _,)*)? } = api;
                Self { $($field: <$stored as Stored>::from_api($field),)* }
            }

            fn into_api(self) -> Self::Api {
                crate::$module::$name { $($field: self.$field.into_api(),)* $($($omitted: Default::default(),)*)? }
            }
        }
    )*};
}

/// Defines the stored forms of enums.
macro_rules! stored_enums {
    ($(enum $module:ident::$name:ident { $($variant:ident = $text:literal),* })*) => {$(
        #[derive(Serialize, Deserialize)]
        enum $name {
            $(#[serde(rename = $text)] $variant,)*
        }

        impl Stored for $name {
            type Api = crate::$module::$name;

            fn from_api(api: &Self::Api) -> Self {
                match api {
                    $(crate::$module::$name::$variant => Self::$variant,)*
                }
            }

            fn into_api(self) -> Self::Api {
                match self {
                    $(Self::$variant => crate::$module::$name::$variant,)*
                }
            }
        }
    )*};
}

stored_unchanged!(bool, u32, u64, i64, String, BTreeSet<String>, Time, Frontend);

stored_enums! {
    enum restore::Standby { Follow = "follow", Activate = "activate", ForceActivate = "forceActivate" }
    enum placement::DataLocality { Disabled = "disabled", BestEffort = "best-effort", StrictLocal = "strict-local" }
    enum placement::AutoBalance { Disabled = "disabled", LeastEffort = "least-effort", BestEffort = "best-effort" }
    enum placement::Isolation { Node = "node", Volume = "volume" }
}

stored_structs! {
    #[derive(Default)]
    #[serde(default)]
    struct description::VolumeDescription {
        uuid: String,
        spec: Option<VolumeSpec>,
        labels: BTreeMap<String, String>,
        record: Option<RecordSummary>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        nodes: BTreeMap<String, String>,
        former_lineages: BTreeSet<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        failed_requests: Vec<String>,
        sources: Vec<ReplicaSource>,
        snapshots: BTreeMap<String, SnapshotDescription>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        deleted_snapshots: BTreeMap<String, DeletedSnapshot>,
        #[serde(skip_serializing_if = "Option::is_none")]
        image: Option<ImageDescription>,
        #[serde(skip_serializing_if = "is_default")]
        trashed: bool,
    }

    struct volume::VolumeSpec {
        size: i64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        source: Option<VolumeSource>,
        #[serde(default, skip_serializing_if = "is_default")]
        flatten: bool,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        backing_image: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from_backup: Option<BackupReference>,
        #[serde(default, skip_serializing_if = "is_default")]
        instant_restore: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        import_from: Option<Box<ImportSource>>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        standby: Option<Standby>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        standby_source: Option<Box<StandbySource>>,
        #[serde(default = "default_number_of_replicas")]
        number_of_replicas: u32,
        #[serde(default)]
        frontend: Frontend,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        socket_owner: String,
        #[serde(default, skip_serializing_if = "is_default")]
        qos: Qos,
        #[serde(default, skip_serializing_if = "is_default")]
        reservations: bool,
        #[serde(default = "default_min_in_sync")]
        min_in_sync: u32,
        #[serde(default = "default_checksums")]
        checksums: bool,
        #[serde(default)]
        write_through: bool,
        #[serde(default, skip_serializing_if = "is_default")]
        sector_size: u32,
        #[serde(default)]
        replica_soft_anti_affinity: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replica_zone_soft_anti_affinity: Option<bool>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replica_disk_soft_anti_affinity: Option<bool>,
        #[serde(default = "default_data_locality")]
        data_locality: DataLocality,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replica_auto_balance: Option<AutoBalance>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offline_replica_rebuilding: Option<bool>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        isolation: Option<Isolation>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        engine_image: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        node_selector: Vec<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        disk_selector: Vec<String>,
        #[serde(default, skip_serializing_if = "is_default")]
        snapshot_max_count: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        snapshot_max_size: i64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        trash_retention_seconds: Option<u32>,
        #[serde(default, skip_serializing_if = "is_default")]
        reactors: u32,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        zone: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        spread_key: String,
    }
    omitted { adoption, abandon_source, force_abandon, node_id, allowed_hosts, host_secrets, recovery, revert, restore, verify, trim, initial_node }

    struct volume::VolumeSource {
        snapshot: String,
        #[serde(default, skip_serializing_if = "is_default")]
        full: bool,
    }

    struct restore::BackupReference {
        #[serde(default = "default_backup_target")]
        backup_target: String,
        volume: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        backup: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        id: String,
        #[serde(default, rename = "volumeUID", skip_serializing_if = "String::is_empty")]
        volume_uid: String,
    }

    struct restore::ImportSource {
        url: String,
        #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
        node_id: String,
    }
    omitted { accepted_fingerprint }

    struct history::StandbySource {
        #[serde(rename = "volumeUID")]
        volume_uid: String,
        #[serde(default, rename = "ignoredVolumeUIDs", skip_serializing_if = "Vec::is_empty")]
        ignored_volume_uids: Vec<String>,
        #[serde(default, rename = "discardedBackupID", skip_serializing_if = "String::is_empty")]
        discarded_backup_id: String,
    }

    #[derive(Default, PartialEq)]
    struct access::Qos {
        #[serde(default, skip_serializing_if = "is_default")]
        iops: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        read_iops: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        write_iops: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        mib_per_second: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        read_mib_per_second: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        write_mib_per_second: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        burst_seconds: u32,
    }

    struct recovery::RecordSummary {
        lineage: String,
        epoch: u64,
        config_number: u64,
        in_sync: Vec<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        rebuilding: Vec<String>,
    }

    struct replica::ReplicaSource {
        replica: String,
        snapshot: String,
    }

    #[derive(Default)]
    #[serde(default)]
    struct description::SnapshotDescription {
        name: String,
        #[serde(skip_serializing_if = "is_default")]
        given_name: String,
        #[serde(skip_serializing_if = "is_default")]
        description: String,
        #[serde(skip_serializing_if = "is_default")]
        labels: BTreeMap<String, String>,
        created_at: Option<Time>,
        tree_version: u64,
        #[serde(skip_serializing_if = "is_default")]
        epoch: u64,
        #[serde(skip_serializing_if = "is_default")]
        parent: String,
        #[serde(skip_serializing_if = "is_default")]
        head: String,
        #[serde(rename = "headOf", skip_serializing_if = "is_default")]
        head_parent: String,
        size: i64,
        #[serde(skip_serializing_if = "is_default")]
        droppable: bool,
    }

    struct snapshot::DeletedSnapshot {
        #[serde(default, skip_serializing_if = "String::is_empty")]
        parent: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        head: String,
        #[serde(default)]
        tree_version: u64,
        #[serde(default, skip_serializing_if = "is_default")]
        pending: bool,
    }

    struct description::ImageDescription {
        contents: ImageCopy,
        spec: BackingImageSpec,
        import: Option<ImportStatus>,
    }

    struct backing_image::ImageCopy {
        snapshot: String,
        size: i64,
        allocated_bytes: i64,
    }

    struct backing_image::BackingImageSpec {
        source: ImageSource,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        checksum: String,
        #[serde(default, skip_serializing_if = "is_default")]
        sector_size: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        allow_local_addresses: bool,
        #[serde(default = "default_copies")]
        min_number_of_copies: u32,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        node_selector: Vec<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        disk_selector: Vec<String>,
    }

    // A URL may contain credentials, and an adopted image does not need its source.
    struct backing_image::ImageSource {}
    omitted { url, upload, volume, snapshot, backup, adopted }

    struct backing_image::ImportStatus {
        #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
        node_id: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        snapshot: String,
        #[serde(default)]
        progress: u32,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        checksum: String,
        #[serde(default, skip_serializing_if = "is_default")]
        virtual_size: i64,
        #[serde(default, skip_serializing_if = "is_default")]
        failed: bool,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        error: String,
    }
}

fn default_number_of_replicas() -> u32 {
    3
}

fn default_min_in_sync() -> u32 {
    1
}

fn default_checksums() -> bool {
    true
}

fn default_data_locality() -> DataLocality {
    DataLocality::Disabled
}

fn default_backup_target() -> String {
    "default".to_owned()
}

fn default_copies() -> u32 {
    2
}
