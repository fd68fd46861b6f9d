//! Types of the Addax API, `addax.io/v1alpha1`. There is one module per kind, and no controller logic.
//!
//! Each kind has a spec (desired state, written by users and higher-level controllers) and a status (observed state,
//! written by the object's owner). The doc comments of the fields become the descriptions in `kubectl explain`, so they
//! are written for users.
//!
//! *Invariants.* Validation lives in the CRDs wherever possible, as ranges, patterns and CEL rules, so that Kubernetes
//! and the embedded API server reject the same objects with the same messages. The schemas are closed: unknown fields
//! are not stored. The Rust types still accept unknown fields, because during an upgrade an older manager must read
//! objects that a newer one wrote.
//!
//! *Failures.* The modules [`name`] and [`setting`] validate user input. Their errors state the field, the value and
//! the allowed values.

// Every `printcolumn` of kube's derive repeats `type_`, which the lint mistakes for a duplicate.
#![allow(clippy::duplicated_attributes)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

/// Declares an enum of the API together with the spelling of each value.
macro_rules! spelled {
    ($(#[$meta:meta])* enum $name:ident { $($(#[$doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        pub enum $name {
            $($(#[$doc])* #[serde(rename = $text)] $variant,)*
        }

        impl $name {
            /// Returns the value as spelled in the API.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }
        }
    };
}

pub mod access;
pub mod auto_restore;
pub mod backing_image;
pub mod backup;
pub mod backup_backing_image;
pub mod backup_target;
pub mod backup_volume;
pub mod claim;
pub mod condition;
pub mod contents;
pub mod conversion;
pub mod description;
pub mod disk_selector;
pub mod engine;
pub mod engine_image;
pub mod event;
pub mod facts;
pub mod freeze;
pub mod history;
pub mod instance_manager;
pub mod integrity;
pub mod kinds;
pub mod kubernetes;
pub mod name;
pub mod node;
pub mod nqn;
pub mod object_lock;
pub mod orphan;
pub mod paths;
pub mod placement;
pub mod quantity;
pub mod reach;
pub mod readmission;
pub mod reason;
pub mod recovery;
pub mod recurring_job;
pub mod redact;
pub mod replica;
pub mod restore;
pub mod revert;
pub mod scoped_name;
pub mod setting;
pub mod share_manager;
pub mod shell;
pub mod snapshot;
pub mod support_bundle;
pub mod system_backup;
pub mod system_restore;
pub mod trash;
pub mod types;
pub mod volume;
pub mod volume_attachment;

pub use addax_facts::caches;
pub use addax_space as space;
pub use backing_image::{BackingImage, BackingImageSpec, BackingImageStatus};
pub use backup::{Backup, BackupSpec, BackupStatus};
pub use backup_backing_image::{BackupBackingImage, BackupBackingImageSpec};
pub use backup_target::{BackupTarget, BackupTargetSpec};
pub use backup_volume::{BackupVolume, BackupVolumeSpec};
pub use condition::{Condition, ConditionStatus};
pub use engine::{Engine, EngineSpec, EngineStatus};
pub use engine_image::{EngineImage, EngineImageSpec};
pub use instance_manager::{InstanceManager, InstanceManagerSpec, InstanceManagerStatus};
pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
pub use kinds::{KINDS, KindInfo, crds};
pub use kube::{Resource, ResourceExt, core::ObjectMeta};
pub use node::{Node, NodeSpec, NodeStatus};
pub use orphan::{Orphan, OrphanSpec};
pub use recurring_job::{RecurringJob, RecurringJobSpec, RecurringJobStatus};
pub use replica::{Replica, ReplicaSpec, ReplicaStatus};
pub use setting::{Setting, SettingSpec, SettingStatus};
pub use share_manager::{ShareManager, ShareManagerSpec, ShareManagerStatus};
pub use snapshot::{Snapshot, SnapshotSpec, SnapshotStatus};
pub use support_bundle::{SupportBundle, SupportBundleSpec};
pub use system_backup::{SystemBackup, SystemBackupSpec};
pub use system_restore::{SystemRestore, SystemRestoreSpec};
pub use types::{Address, DesiredState, InstanceState, ReplicaAddress};
pub use volume::{Volume, VolumeConfig, VolumeSpec, VolumeStatus};
pub use volume_attachment::{VolumeAttachment, VolumeAttachmentSpec, VolumeAttachmentStatus};

/// The API group of every kind.
pub const GROUP: &str = "addax.io";
/// The version of every kind.
pub const VERSION: &str = "v1alpha1";
/// The namespace that holds every object.
pub const NAMESPACE: &str = "addax-system";
/// Finalizer that keeps an object until its owner has cleaned up.
pub const FINALIZER: &str = "addax.io";
/// The label that names the volume an object belongs to.
pub const LABEL_VOLUME: &str = "addax.io/volume";
/// The label that names the node an object belongs to.
pub const LABEL_NODE: &str = "addax.io/node";
/// One mebibyte, in bytes: volume sizes are multiples of it.
pub const MIB: i64 = 1024 * 1024;
