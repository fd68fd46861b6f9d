//! The format of the lvstore on a new disk (ADRs 66 and 75), as parameters of `bdev_lvol_create_lvstore`.
//!
//! Each lvol needs one metadata page for every 512 clusters of its address space in which it stores or hides data. A
//! redundant lvstore takes further pages from free clusters. In the other formats, and after a conversion to SPDK's format,
//! the number of pages is fixed.

use serde_json::{Value, json};

const MIB: u64 = 1 << 20;
/// Cluster size of a journaled lvstore in bytes. No disk that Addax formats has smaller clusters.
pub const JOURNALED_CLUSTER_BYTES: u64 = 128 << 10;
/// Number of clusters that one extent page describes.
pub const CLUSTERS_PER_EXTENT_PAGE: u64 = 512;
/// A journaled lvstore must be smaller than this number of bytes.
const JOURNALED_BYTES_LIMIT: u64 = 128 << 40;
/// Number of metadata pages (2 GiB) beyond which a journaled lvstore gets fewer pages per cluster.
const JOURNALED_PAGES_TARGET: u64 = 1 << 19;
/// Number of metadata pages that a small lvstore in SPDK's format gets, if it has as many clusters.
const SPDK_PAGES_MIN: u64 = 2048;

/// The layout of a new lvstore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LvstoreFormat {
    /// Cluster size in bytes.
    pub cluster_bytes: u64,
    /// Number of metadata pages for every hundred clusters.
    pub md_pages_per_100_clusters: u64,
    /// Size in bytes to which the lvstore must be able to grow.
    pub max_bytes: u64,
    /// Length of the journal in pages, or 0 for SPDK's format.
    pub journal_pages: u64,
    /// Whether the lvstore has two copies of its metadata.
    pub redundant: bool,
}

impl LvstoreFormat {
    /// Returns the format of a new disk of `bytes` bytes.
    #[must_use]
    pub fn for_new_disk(bytes: u64) -> Self {
        if bytes >= JOURNALED_BYTES_LIMIT {
            return Self::spdk(bytes);
        }
        let journaled = Self::journaled(bytes);
        // The journal has two copies of each page. The longer it is, the more first writes share a write of an extent page.
        let slots = (bytes / (32 * MIB)).clamp(journaled.journal_pages, 2048);
        Self { journal_pages: 2 * slots, redundant: true, ..journaled }
    }

    /// Returns SPDK's format, which every data plane supports.
    #[must_use]
    pub fn spdk(bytes: u64) -> Self {
        let clusters = bytes / MIB;
        let md_pages_per_100_clusters = (SPDK_PAGES_MIN * 100).div_ceil(clusters.max(1)).clamp(10, 100);
        let pages = clusters * md_pages_per_100_clusters / 100;
        Self {
            cluster_bytes: MIB,
            md_pages_per_100_clusters,
            max_bytes: pages * 100 * MIB,
            journal_pages: 0,
            redundant: false,
        }
    }

    /// Returns the format of a new disk for a data plane of version 0.1.
    #[must_use]
    pub fn journaled(bytes: u64) -> Self {
        if bytes >= JOURNALED_BYTES_LIMIT {
            return Self::spdk(bytes);
        }
        let clusters = bytes / JOURNALED_CLUSTER_BYTES;
        // The maximum is one page per MiB. No pattern of writes then fills the disk sooner than with clusters of 1 MiB.
        let md_pages_per_100_clusters = (JOURNALED_PAGES_TARGET * 100 / clusters.max(1)).clamp(2, 13);
        let pages = clusters * md_pages_per_100_clusters / 100;
        // Growth adds no pages. At the limit, half of them describe a full disk, and the rest remains for snapshots.
        let max_bytes = pages / 2 * CLUSTERS_PER_EXTENT_PAGE * JOURNALED_CLUSTER_BYTES;
        Self {
            cluster_bytes: JOURNALED_CLUSTER_BYTES,
            md_pages_per_100_clusters,
            max_bytes: max_bytes.min(JOURNALED_BYTES_LIMIT),
            // A disk below 1 GiB spends a thousandth of its size.
            journal_pages: (bytes / (4 * MIB)).clamp(16, 256),
            redundant: false,
        }
    }

    /// Returns the parameters that create the lvstore `name` on an empty bdev.
    #[must_use]
    pub fn create_params(&self, bdev: &str, name: &str) -> Value {
        let mut params = json!({
            "bdev_name": bdev,
            "lvs_name": name,
            "cluster_sz": self.cluster_bytes,
            "clear_method": "unmap",
            "num_md_pages_per_cluster_ratio": self.md_pages_per_100_clusters,
            "addax_max_size": self.max_bytes,
        });
        // An earlier engine rejects this parameter, even if it is 0.
        if self.journal_pages > 0 {
            params["addax_journal_pages"] = self.journal_pages.into();
        }
        if self.redundant {
            params["addax_redundant"] = true.into();
        }
        params
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_disks_in_spdks_format_have_metadata_space_for_many_lvols() {
        for (mib, pages) in [(0, 100), (256, 100), (4096, 50), (20_480, 10), (1 << 20, 10)] {
            assert_eq!(LvstoreFormat::spdk(mib * MIB).md_pages_per_100_clusters, pages, "{mib}");
        }
    }

    #[test]
    fn a_journaled_disk_has_more_pages_than_one_in_spdks_format_and_can_grow() {
        let pages =
            |format: LvstoreFormat, bytes: u64| bytes / format.cluster_bytes * format.md_pages_per_100_clusters / 100;
        for bytes in (25..46).flat_map(|shift| [1_u64 << shift, 3_u64 << shift]) {
            let format = LvstoreFormat::journaled(bytes);
            let count = pages(format, bytes);
            assert!(count >= pages(LvstoreFormat::spdk(bytes), bytes), "{bytes}");
            assert!(bytes > 384 << 30 || count >= bytes / MIB, "{bytes}");
            assert!(bytes > 3 << 40 || count <= JOURNALED_PAGES_TARGET, "{bytes}");
            assert!(format.max_bytes >= (5 * bytes).min(JOURNALED_BYTES_LIMIT), "{bytes}");
            // The data plane computes this product in 32 bits, as SPDK does.
            assert!(u32::try_from(bytes / format.cluster_bytes * format.md_pages_per_100_clusters).is_ok(), "{bytes}");
        }
    }

    #[test]
    fn a_disk_that_is_too_large_for_a_journal_gets_spdks_format() {
        let params = LvstoreFormat::for_new_disk(JOURNALED_BYTES_LIMIT).create_params("d", "s");
        assert_eq!((&params["cluster_sz"], params.get("addax_journal_pages")), (&json!(MIB), None));
    }
}
