//! The layout of the lvstore on a new disk (ADRs 66, 75 and 100), as parameters of `bdev_lvol_create_lvstore`.
//!
//! Each lvol needs one metadata page for every 512 clusters of its address space in which it stores or hides data. When
//! the pages of the metadata region are used up, the lvstore takes further pages from free clusters.

use serde::{Deserialize, Serialize};

use crate::request::{is_default, whole};

const MIB: u64 = 1 << 20;
/// Cluster size in bytes.
const CLUSTER_BYTES: u64 = 128 << 10;
/// Number of clusters that one extent page describes.
const CLUSTERS_PER_EXTENT_PAGE: u64 = 512;
/// A disk must be smaller than this number of bytes, because a map entry addresses 2^30 clusters.
pub const DISK_BYTES_LIMIT: u64 = 128 << 40;
/// Number of metadata pages (2 GiB) beyond which the metadata region gets fewer pages per cluster.
const PAGES_TARGET: u64 = 1 << 19;

/// Parameters of `bdev_lvol_create_lvstore`. A number that is 0 selects its default.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateLvstore {
    pub bdev_name: String,
    pub lvs_name: String,
    #[serde(default, deserialize_with = "whole")]
    pub cluster_sz: u32,
    #[serde(default)]
    pub clear_method: StoreClear,
    #[serde(default, deserialize_with = "whole")]
    pub num_md_pages_per_cluster_ratio: u32,
    #[serde(default, deserialize_with = "whole", skip_serializing_if = "is_default")]
    pub md_page_size: u32,
    /// Size in bytes to which the lvstore must be able to grow.
    #[serde(default)]
    pub addax_max_size: u64,
    /// Length of the journal in metadata pages.
    #[serde(default)]
    pub addax_journal_pages: u32,
    /// Must not be false. Agents set it, because a data plane of version 0.2 would otherwise create another format.
    pub addax_redundant: Option<bool>,
}

/// How a new lvstore clears its data clusters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreClear {
    #[default]
    Unmap,
    WriteZeroes,
    None,
}

/// The layout of a new lvstore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LvstoreFormat {
    /// Number of pages of the metadata region for every hundred clusters.
    md_pages_per_100_clusters: u64,
    /// Size in bytes to which the lvstore must be able to grow.
    max_bytes: u64,
    /// Length of the journal in pages.
    journal_pages: u64,
}

impl LvstoreFormat {
    /// Returns the layout for a disk of `bytes` bytes, which must be less than [`DISK_BYTES_LIMIT`].
    #[must_use]
    pub fn for_new_disk(bytes: u64) -> Self {
        let clusters = bytes / CLUSTER_BYTES;
        // The maximum is one page per MiB.
        let md_pages_per_100_clusters = (PAGES_TARGET * 100 / clusters.max(1)).clamp(2, 13);
        let pages = clusters * md_pages_per_100_clusters / 100;
        // At the limit of growth, half of the region describes a full disk.
        let max_bytes = pages / 2 * CLUSTERS_PER_EXTENT_PAGE * CLUSTER_BYTES;
        // The longer the journal is, the more first writes share a write of an extent page.
        let slots_min = (bytes / (4 * MIB)).clamp(16, 256);
        let slots = (bytes / (32 * MIB)).clamp(slots_min, 2048);
        Self {
            md_pages_per_100_clusters,
            max_bytes: max_bytes.min(DISK_BYTES_LIMIT),
            // A slot holds two copies of its page.
            journal_pages: 2 * slots,
        }
    }

    /// Returns the parameters that create the lvstore `name` on an empty bdev.
    #[must_use]
    pub fn create_params(&self, bdev: &str, name: &str) -> CreateLvstore {
        CreateLvstore {
            bdev_name: bdev.to_owned(),
            lvs_name: name.to_owned(),
            cluster_sz: CLUSTER_BYTES as u32,
            clear_method: StoreClear::Unmap,
            num_md_pages_per_cluster_ratio: self.md_pages_per_100_clusters as u32,
            md_page_size: 0,
            addax_max_size: self.max_bytes,
            addax_journal_pages: self.journal_pages as u32,
            addax_redundant: Some(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_region_is_bounded_and_the_disk_can_grow() {
        for bytes in (25..46).flat_map(|shift| [1_u64 << shift, 3_u64 << shift]) {
            let format = LvstoreFormat::for_new_disk(bytes);
            let pages_times_100 = bytes / CLUSTER_BYTES * format.md_pages_per_100_clusters;
            let pages = pages_times_100 / 100;
            assert!(bytes > 384 << 30 || pages >= bytes / MIB, "{bytes}");
            assert!(bytes > 3 << 40 || pages <= PAGES_TARGET, "{bytes}");
            assert!(format.max_bytes >= (5 * bytes).min(DISK_BYTES_LIMIT), "{bytes}");
            // The data plane computes this product in 32 bits, as SPDK does.
            assert!(u32::try_from(pages_times_100).is_ok(), "{bytes}");
        }
    }
}
