//! Parameters and results of the `addax_lvol_*` methods. An lvol is named by its UUID or as `<lvstore>/<name>`.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::request::whole;

/// Parameters of `addax_lvol_get_label`, which returns a string, and of `addax_lvol_get_shared_clusters`, which returns
/// a number.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LvolName {
    pub lvol_name: String,
}

/// Parameters of `addax_lvol_set_label`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetLabel {
    pub lvol_name: String,
    pub label: String,
}

/// Parameters of `addax_lvol_rename_snapshot`, and of SPDK's methods that rename an lvol or an lvstore.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    pub old_name: String,
    pub new_name: String,
}

/// Parameters of `addax_lvol_preallocate`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Preallocate {
    pub name: String,
    /// The number of bytes to allocate at the start of the lvol.
    pub bytes: u64,
}

/// Parameters of `addax_lvol_grow_lvstore_to_limit`, and of SPDK's methods on an lvstore. Exactly one field must be set.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LvstoreName {
    pub uuid: Option<String>,
    pub lvs_name: Option<String>,
}

/// Parameters of `addax_lvol_get_space`. They select one lvol by `name`, the lvols of one lvstore, or all lvols.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetSpace {
    pub name: Option<String>,
    pub uuid: Option<String>,
    pub lvs_name: Option<String>,
}

/// An entry in the result of `addax_lvol_get_space`. Sizes are in bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Space {
    pub alias: String,
    pub uuid: Uuid,
    pub size: u64,
    /// The space that the lvol owns.
    pub allocated: u64,
    /// The space that the lvol shares with a snapshot in its chain.
    pub shared: u64,
    /// The space that deleting the lvol would free.
    pub exclusive: u64,
}

/// Parameters of `addax_lvol_get_difference`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetDifference {
    pub lvol_name: String,
    /// The lvol to compare with. Absent to compare with zeroes.
    pub base_name: Option<String>,
    #[serde(deserialize_with = "whole")]
    pub first_cluster: u64,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
}

/// The result of `addax_lvol_get_difference`: one batch of the clusters in which an lvol may differ from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The cluster at which to continue.
    pub next_cluster: u64,
    /// The total number of clusters.
    pub clusters: u64,
    /// The differing clusters, in ascending order.
    pub differing_clusters: Vec<u64>,
}

/// Parameters of `addax_lvol_copy_difference`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopyDifference {
    pub lvol_name: String,
    /// The snapshot that the destination already has. Absent to copy the whole snapshot.
    pub base_name: Option<String>,
    /// The destination.
    pub bdev_name: String,
    #[serde(deserialize_with = "whole")]
    pub first_cluster: u64,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
}

/// The result of `addax_lvol_copy_difference`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedPart {
    /// The cluster at which to continue.
    pub next_cluster: u64,
    /// The total number of clusters.
    pub clusters: u64,
    pub copied_clusters: u64,
}

/// Parameters of `addax_lvol_rebase`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rebase {
    pub lvol_name: String,
    pub parent_name: String,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
}

/// The result of `addax_lvol_rebase`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Rebased {
    /// The number of clusters that remain to be copied, or 0 once the lvol has its new parent.
    pub clusters_left: u64,
}

/// Parameters of `addax_lvol_flatten`, `addax_lvol_deduplicate` and `addax_lvol_prepare_delete`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flatten {
    pub lvol_name: String,
    #[serde(deserialize_with = "whole")]
    pub first_cluster: u64,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
}

/// The result of the methods that take [`Flatten`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Flattened {
    /// The cluster at which to continue, or null when the work is done.
    pub next_cluster: Option<u64>,
}
