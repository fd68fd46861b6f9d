//! On-disk layout of a new or existing store.
//!
//! ```text
//! page 0      super block
//! page 1      used-page mask, used-cluster mask (with space to grow), used-blobid mask
//! journal     only in a store with subclusters
//! md_start    md_len metadata pages
//! rest        clusters for data, counted from the start of the device
//! ```
//! A [`Geometry`] is valid by construction: its fields are consistent with each other and with the device, so offsets
//! computed from it neither overflow nor exceed the device.

use thiserror::Error;

use crate::entry::{CLUSTER_LIMIT, SUBCLUSTERS};
use crate::journal;
use crate::mask::{MaskKind, bytes_for};
use crate::superblock::{BsType, JOURNALED_VERSION, REDUNDANT_VERSION, Region, SuperBlock};

/// The smallest metadata page size, and the default when an old store records 0.
pub const MIN_MD_PAGE: u32 = 4096;
/// The largest metadata page.
pub const MAX_MD_PAGE: u32 = 65536;
/// Cluster sizes are multiples of this, in bytes.
pub const CLUSTER_UNIT: u32 = 4096;

/// Why a layout is invalid or does not fit the device.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GeometryError {
    /// A field that cannot have this value.
    #[error("{field} is {value}; expected {allowed}")]
    Field {
        /// The field's name.
        field: &'static str,
        /// Its value.
        value: u64,
        /// The allowed values.
        allowed: String,
    },
    /// The device is smaller than the store.
    #[error("the store was made for a device of {recorded} bytes; this one has {device}")]
    Size {
        /// Bytes recorded in the super block.
        recorded: u64,
        /// Device size in bytes.
        device: u64,
    },
    /// The device is too small.
    #[error("metadata takes {metadata} clusters; the device has {clusters}")]
    Metadata {
        /// Clusters that metadata takes.
        metadata: u64,
        /// Clusters of the device.
        clusters: u64,
    },
    /// Two metadata regions overlap.
    #[error("{first} (pages {} to {}) and {second} (from page {}) overlap", .at.0, .at.1, .at.2)]
    Overlap {
        /// The part that begins first.
        first: &'static str,
        /// The other.
        second: &'static str,
        /// Start and end page of the first region, and start page of the second.
        at: (u64, u64, u64),
    },
    /// A mask's region is too small for its bits.
    #[error("the {kind} has {room} bytes; {needed} are needed")]
    MaskRoom {
        /// The mask.
        kind: MaskKind,
        /// Bytes available.
        room: u64,
        /// Bytes needed.
        needed: u64,
    },
}

fn field(field: &'static str, value: impl Into<u64>, allowed: impl Into<String>) -> GeometryError {
    GeometryError::Field { field, value: value.into(), allowed: allowed.into() }
}

/// Parameters of a new store.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Device size in bytes.
    pub device_size: u64,
    /// Logical block size of the device in bytes. It becomes the I/O unit.
    pub block_size: u32,
    /// Physical block size of the device in bytes.
    pub physical_block_size: u32,
    /// Cluster size in bytes.
    pub cluster_size: u32,
    /// Metadata page size in bytes; 0 for the smallest possible.
    pub md_page_size: u32,
    /// Metadata pages; see [`lvs::md_pages`](crate::lvs::md_pages).
    pub md_pages: u32,
}

/// The layout of a store, with defaults substituted for the zero fields of old stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Bytes of the device that the store uses.
    pub size: u64,
    /// Cluster size in bytes.
    pub cluster_size: u32,
    /// Metadata page size in bytes.
    pub md_page_size: u32,
    /// I/O unit size in bytes.
    pub io_unit_size: u32,
    /// The used-page mask.
    pub used_page_mask: Region,
    /// The used-cluster mask.
    pub used_cluster_mask: Region,
    /// Pages that the used-cluster mask may grow to.
    pub cluster_mask_room: u32,
    /// The used-blobid mask; length 0 when there is none.
    pub used_blobid_mask: Region,
    /// The journal; length 0 in SPDK's format.
    pub journal: Region,
    redundant: bool,
    /// First page of the metadata region.
    pub md_start: u32,
    /// Pages of the metadata region.
    pub md_len: u32,
    /// Total number of clusters, including metadata clusters.
    pub total_clusters: u32,
}

impl Geometry {
    /// The geometry of a new store.
    pub fn plan(plan: &Plan) -> Result<Self, GeometryError> {
        let md_page_size = MIN_MD_PAGE.max(plan.md_page_size).max(plan.physical_block_size);
        check_sizes(plan.cluster_size, md_page_size, plan.block_size)?;
        if plan.md_pages == 0 {
            return Err(field("md_len", plan.md_pages, "1 or more"));
        }
        let total_clusters = clusters(plan.device_size, plan.cluster_size)?;
        let pages = |bits| u32::try_from(bytes_for(bits).div_ceil(u64::from(md_page_size))).unwrap_or(u32::MAX);
        let page_len = pages(plan.md_pages);
        let cluster_len = pages(total_clusters);
        let cluster_mask_room = cluster_len.max(page_len);
        let used_page_mask = Region { start: 1, len: page_len };
        let used_cluster_mask = Region { start: 1 + page_len, len: cluster_len };
        let used_blobid_mask = Region { start: used_cluster_mask.start + cluster_mask_room, len: page_len };
        let geometry = Self {
            size: plan.device_size,
            cluster_size: plan.cluster_size,
            md_page_size,
            io_unit_size: plan.block_size,
            used_page_mask,
            used_cluster_mask,
            cluster_mask_room,
            used_blobid_mask,
            journal: Region::default(),
            redundant: false,
            md_start: used_blobid_mask.start + page_len,
            md_len: plan.md_pages,
            total_clusters,
        };
        geometry.check_metadata_fits()?;
        Ok(geometry)
    }

    /// The same new store, with space reserved for the used-cluster mask of a device of `max_size` bytes. SPDK derives this limit
    /// from the positions of the masks, so it can grow such a store just as far.
    pub fn growable_to(self, max_size: u64) -> Result<Self, GeometryError> {
        let clusters = u32::try_from(max_size / u64::from(self.cluster_size)).unwrap_or(u32::MAX);
        // At most 2^32 bits in pages of at least 4096 bytes.
        let needed = bytes_for(clusters).div_ceil(u64::from(self.md_page_size)) as u32;
        let added = needed.saturating_sub(self.cluster_mask_room);
        let geometry = Self {
            cluster_mask_room: self.cluster_mask_room + added,
            used_blobid_mask: Region { start: self.used_blobid_mask.start + added, ..self.used_blobid_mask },
            md_start: self.md_start + added,
            ..self
        };
        geometry.check_metadata_fits()?;
        Ok(geometry)
    }

    /// The same new store, with subclusters and a journal of `pages` pages. Call this after [`Self::growable_to`].
    ///
    /// At least one unused page lies between the metadata and the first data cluster. The agent's health check writes to it.
    pub fn with_journal(self, pages: u32) -> Result<Self, GeometryError> {
        let journal = Region { start: self.md_start, len: pages };
        let mut geometry = Self { journal, md_start: self.md_start.saturating_add(pages), ..self };
        if geometry.page_offset(geometry.md_len).is_multiple_of(self.cluster_size.into()) {
            geometry.md_start = geometry.md_start.saturating_add(1);
        }
        geometry.check_journal()?;
        geometry.check_metadata_fits()?;
        Ok(geometry)
    }

    /// Whether the store has subclusters and a journal.
    pub fn is_journaled(&self) -> bool {
        self.journal.len != 0
    }

    /// Whether the store has two copies of its metadata.
    pub fn is_redundant(&self) -> bool {
        self.redundant
    }

    /// The same journaled store with two copies of its metadata.
    pub fn with_redundancy(self) -> Result<Self, GeometryError> {
        let geometry = Self { redundant: true, ..self };
        geometry.check_journal()?;
        Ok(geometry)
    }

    /// Size of a subcluster in bytes. Only in a journaled store is it a multiple of the I/O unit.
    pub fn subcluster_size(&self) -> u32 {
        self.cluster_size / SUBCLUSTERS
    }

    /// The geometry of a store found on a device of `device_size` bytes.
    pub fn of(sb: &SuperBlock, device_size: u64) -> Result<Self, GeometryError> {
        if sb.size > device_size {
            return Err(GeometryError::Size { recorded: sb.size, device: device_size });
        }
        let or = |value, default| if value == 0 { default } else { value };
        let size = if sb.size == 0 { device_size } else { sb.size };
        let md_page_size = or(sb.md_page_size, MIN_MD_PAGE);
        let io_unit_size = or(sb.io_unit_size, 4096);
        check_sizes(sb.cluster_size, md_page_size, io_unit_size)?;
        if sb.md_len == 0 {
            return Err(field("md_len", sb.md_len, "1 or more"));
        }
        let room = [sb.used_page_mask.start, sb.used_blobid_mask.start, sb.md_start]
            .into_iter()
            .filter_map(|start| start.checked_sub(sb.used_cluster_mask.start))
            .filter(|room| *room > 0)
            .min()
            .unwrap_or(sb.used_cluster_mask.len);
        let geometry = Self {
            size,
            cluster_size: sb.cluster_size,
            md_page_size,
            io_unit_size,
            used_page_mask: sb.used_page_mask,
            used_cluster_mask: sb.used_cluster_mask,
            cluster_mask_room: room,
            used_blobid_mask: sb.used_blobid_mask,
            journal: sb.journal,
            redundant: sb.version == REDUNDANT_VERSION,
            md_start: sb.md_start,
            md_len: sb.md_len,
            total_clusters: clusters(size, sb.cluster_size)?,
        };
        if sb.has_journal() {
            geometry.check_journal()?;
        }
        geometry.check_regions()?;
        geometry.check_masks()?;
        geometry.check_metadata_fits()?;
        Ok(geometry)
    }

    /// The geometry after the device has grown to `device_size` bytes. The used-cluster mask must fit in the space
    /// reserved at format time.
    pub fn grown(&self, device_size: u64) -> Result<Self, GeometryError> {
        if device_size < self.size {
            return Err(GeometryError::Size { recorded: self.size, device: device_size });
        }
        let total_clusters = clusters(device_size, self.cluster_size)?;
        let len = bytes_for(total_clusters).div_ceil(u64::from(self.md_page_size));
        let Some(len) = u32::try_from(len).ok().filter(|len| *len <= self.cluster_mask_room) else {
            let room = u64::from(self.cluster_mask_room) * u64::from(self.md_page_size);
            return Err(GeometryError::MaskRoom { kind: MaskKind::Clusters, room, needed: bytes_for(total_clusters) });
        };
        let used_cluster_mask = Region { len, ..self.used_cluster_mask };
        let geometry = Self { size: device_size, total_clusters, used_cluster_mask, ..*self };
        if geometry.is_journaled() {
            geometry.check_journal()?;
        }
        Ok(geometry)
    }

    /// The super block of a new store, not clean and without super blob.
    pub fn super_block(&self, bstype: BsType) -> SuperBlock {
        let mut sb = SuperBlock::new(bstype);
        sb.cluster_size = self.cluster_size;
        sb.used_page_mask = self.used_page_mask;
        sb.used_cluster_mask = self.used_cluster_mask;
        sb.used_blobid_mask = self.used_blobid_mask;
        sb.md_start = self.md_start;
        sb.md_len = self.md_len;
        sb.size = self.size;
        sb.io_unit_size = self.io_unit_size;
        sb.md_page_size = self.md_page_size;
        if self.is_journaled() {
            sb.version = if self.redundant { REDUNDANT_VERSION } else { JOURNALED_VERSION };
            sb.journal = self.journal;
        }
        sb
    }

    /// Whole metadata pages in a cluster; at least 1.
    pub fn pages_per_cluster(&self) -> u32 {
        self.cluster_size / self.md_page_size
    }

    /// Number of metadata clusters. They start at cluster 0.
    pub fn md_clusters(&self) -> u32 {
        let pages = u64::from(self.md_start) + u64::from(self.md_len);
        // Not more than total_clusters, which was checked.
        pages.div_ceil(u64::from(self.pages_per_cluster())) as u32
    }

    /// Clusters for data.
    pub fn data_clusters(&self) -> u32 {
        self.total_clusters - self.md_clusters()
    }

    /// Byte offset of a cluster.
    pub fn cluster_offset(&self, cluster: u32) -> u64 {
        u64::from(cluster) * u64::from(self.cluster_size)
    }

    /// Byte offset of a page of the metadata region, by its index there.
    pub fn page_offset(&self, index: u32) -> u64 {
        (u64::from(self.md_start) + u64::from(index)) * u64::from(self.md_page_size)
    }

    /// Byte offset and length of a run of pages.
    pub fn region_bytes(&self, region: Region) -> (u64, u64) {
        let page = u64::from(self.md_page_size);
        (u64::from(region.start) * page, u64::from(region.len) * page)
    }

    /// Where a mask lies.
    pub fn mask(&self, kind: MaskKind) -> Region {
        match kind {
            MaskKind::Pages => self.used_page_mask,
            MaskKind::Clusters => self.used_cluster_mask,
            MaskKind::BlobIds => self.used_blobid_mask,
        }
    }

    /// How many bits a mask has.
    pub fn mask_bits(&self, kind: MaskKind) -> u32 {
        match kind {
            MaskKind::Clusters => self.total_clusters,
            MaskKind::Pages | MaskKind::BlobIds => self.md_len,
        }
    }

    /// Maximum store size in bytes, as SPDK reports it: the size that the used-cluster mask could describe if it had as
    /// many pages as the used-page mask.
    pub fn max_growable_size(&self) -> u64 {
        let page = u64::from(self.md_page_size);
        let bytes = bytes_for(self.md_len).div_ceil(page) * page - crate::mask::HEADER as u64;
        bytes * 8 * u64::from(self.cluster_size)
    }

    /// The largest size in bytes that [`Self::grown`] accepts, in whole clusters.
    pub fn size_limit(&self) -> u64 {
        let bytes = u64::from(self.cluster_mask_room) * u64::from(self.md_page_size) - crate::mask::HEADER as u64;
        let most = if self.is_journaled() { CLUSTER_LIMIT - 1 } else { u32::MAX };
        (bytes * 8).min(u64::from(most)) * u64::from(self.cluster_size)
    }

    fn check_metadata_fits(&self) -> Result<(), GeometryError> {
        let pages = u64::from(self.md_start) + u64::from(self.md_len);
        let metadata = pages.div_ceil(u64::from(self.pages_per_cluster()));
        let clusters = u64::from(self.total_clusters);
        if metadata > clusters {
            return Err(GeometryError::Metadata { metadata, clusters });
        }
        Ok(())
    }

    fn check_journal(&self) -> Result<(), GeometryError> {
        if self.redundant && self.used_page_mask.start != 1 {
            return Err(field("the used-page mask's start", self.used_page_mask.start, "1 in a redundant store"));
        }
        let least = journal::PAGES.start() * journal::Layout::of(self).copies();
        if !(least..=*journal::PAGES.end()).contains(&self.journal.len) {
            let allowed = format!("{least} to {}", journal::PAGES.end());
            return Err(field("the journal's length", self.journal.len, allowed));
        }
        if self.journal.end() > u64::from(self.md_start) {
            return Err(field("the journal's end", self.journal.end(), format!("at most md_start, {}", self.md_start)));
        }
        if !self.subcluster_size().is_multiple_of(self.io_unit_size) {
            let allowed = format!("a multiple of {SUBCLUSTERS} I/O units of {} bytes", self.io_unit_size);
            return Err(field("cluster_size", self.cluster_size, allowed));
        }
        if self.total_clusters >= CLUSTER_LIMIT {
            return Err(field("the number of clusters", self.total_clusters, format!("less than {CLUSTER_LIMIT}")));
        }
        Ok(())
    }

    fn check_regions(&self) -> Result<(), GeometryError> {
        let md = Region { start: self.md_start, len: self.md_len };
        let mut parts = vec![
            ("the super block", Region { start: 0, len: 1 }),
            ("the used-page mask", self.used_page_mask),
            ("the used-cluster mask", self.used_cluster_mask),
            ("the metadata region", md),
        ];
        if self.used_blobid_mask.len > 0 {
            parts.push(("the used-blobid mask", self.used_blobid_mask));
        }
        if self.is_journaled() {
            parts.push(("the journal", self.journal));
        }
        parts.sort_by_key(|(_, region)| region.start);
        for pair in parts.windows(2) {
            let (first, a) = pair[0];
            let (second, b) = pair[1];
            if a.end() > u64::from(b.start) {
                return Err(GeometryError::Overlap { first, second, at: (a.start.into(), a.end(), b.start.into()) });
            }
        }
        let end = parts.last().map_or(0, |(_, region)| region.end()) * u64::from(self.md_page_size);
        if end > self.size {
            return Err(field("md_start", self.md_start, format!("metadata that ends within {} bytes", self.size)));
        }
        Ok(())
    }

    fn check_masks(&self) -> Result<(), GeometryError> {
        for kind in [MaskKind::Pages, MaskKind::Clusters, MaskKind::BlobIds] {
            let region = self.mask(kind);
            let room = self.region_bytes(region).1;
            let needed = bytes_for(self.mask_bits(kind));
            if room < needed && !(kind == MaskKind::BlobIds && region.len == 0) {
                return Err(GeometryError::MaskRoom { kind, room, needed });
            }
        }
        Ok(())
    }
}

fn check_sizes(cluster_size: u32, md_page_size: u32, io_unit_size: u32) -> Result<(), GeometryError> {
    if !md_page_size.is_power_of_two() || !(MIN_MD_PAGE..=MAX_MD_PAGE).contains(&md_page_size) {
        return Err(field("md_page_size", md_page_size, "a power of two from 4096 to 65536"));
    }
    if cluster_size < md_page_size || !cluster_size.is_multiple_of(CLUSTER_UNIT) {
        return Err(field("cluster_size", cluster_size, format!("a multiple of 4096, at least {md_page_size}")));
    }
    if io_unit_size == 0 || !cluster_size.is_multiple_of(io_unit_size) {
        return Err(field("io_unit_size", io_unit_size, format!("a divisor of the cluster size, {cluster_size}")));
    }
    Ok(())
}

fn clusters(size: u64, cluster_size: u32) -> Result<u32, GeometryError> {
    let clusters = size / u64::from(cluster_size);
    let allowed = || format!("{cluster_size} up to {} clusters of that many bytes", u32::MAX);
    u32::try_from(clusters).ok().filter(|n| *n > 0).ok_or_else(|| field("size", size, allowed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_a_512_mib_device() {
        let plan = Plan {
            device_size: 512 << 20,
            block_size: 512,
            physical_block_size: 512,
            cluster_size: 1 << 20,
            md_page_size: 0,
            md_pages: 512,
        };
        let g = Geometry::plan(&plan).unwrap();
        assert_eq!(g.used_page_mask, Region { start: 1, len: 1 });
        assert_eq!(g.used_cluster_mask, Region { start: 2, len: 1 });
        assert_eq!(g.used_blobid_mask, Region { start: 3, len: 1 });
        assert_eq!((g.md_start, g.md_clusters(), g.data_clusters()), (4, 3, 509));
        assert_eq!(Geometry::of(&g.super_block(BsType::LVOLSTORE), plan.device_size), Ok(g));
        assert_eq!(g.max_growable_size(), 34_317_795_328);
        let grown = g.grown(34_317_795_328).unwrap();
        assert_eq!(grown.used_cluster_mask.len, 1);
        assert!(g.grown(34_317_795_328 + (1 << 20)).is_err());
        assert_eq!(g.size_limit(), 34_317_795_328);

        let growable = g.growable_to(100 << 30).unwrap();
        assert_eq!(Geometry::of(&growable.super_block(BsType::LVOLSTORE), plan.device_size), Ok(growable));
        assert!(growable.size_limit() >= 100 << 30 && growable.grown(growable.size_limit()).is_ok());
        assert!(growable.grown(growable.size_limit() + (1 << 20)).is_err());
        assert_eq!(g.growable_to(0), Ok(g));
    }

    #[test]
    fn the_cluster_mask_has_room_for_as_many_clusters_as_pages() {
        let plan = Plan {
            device_size: 64 << 20,
            block_size: 512,
            physical_block_size: 4096,
            cluster_size: 1 << 20,
            md_page_size: 0,
            md_pages: 10_000,
        };
        // 64 clusters need one page; 10000 bits take 1255 bytes, still one.
        assert_eq!(Geometry::plan(&plan).unwrap().cluster_mask_room, 1);
        // 100000 bits take 12505 bytes: four pages, of which the present mask needs one.
        let g = Geometry::plan(&Plan { device_size: 1 << 30, md_pages: 100_000, ..plan }).unwrap();
        assert_eq!((g.used_page_mask.len, g.used_cluster_mask.len, g.cluster_mask_room), (4, 1, 4));
        assert_eq!((g.used_cluster_mask.start, g.used_blobid_mask.start, g.md_start), (5, 9, 13));
        assert_eq!(Geometry::of(&g.super_block(BsType::LVOLSTORE), 1 << 30), Ok(g));
        assert_eq!(g.grown(g.max_growable_size()).unwrap().used_cluster_mask.len, 4);
        assert!(g.grown(g.max_growable_size() + (1 << 20)).is_err());
    }

    #[test]
    fn invalid_geometry_is_rejected() {
        let plan = Plan {
            device_size: 64 << 20,
            block_size: 512,
            physical_block_size: 512,
            cluster_size: 1 << 20,
            md_page_size: 0,
            md_pages: 64,
        };
        let good = Geometry::plan(&plan).unwrap().super_block(BsType::LVOLSTORE);
        let refused = |change: fn(&mut SuperBlock)| {
            let mut sb = good.clone();
            change(&mut sb);
            Geometry::of(&sb, plan.device_size).unwrap_err().to_string()
        };
        assert!(refused(|sb| sb.cluster_size = 0).contains("cluster_size is 0"));
        assert!(refused(|sb| sb.cluster_size = 5000).contains("cluster_size is 5000; expected a multiple of 4096"));
        assert!(refused(|sb| sb.md_page_size = 5000).contains("md_page_size is 5000"));
        assert!(refused(|sb| sb.io_unit_size = 3).contains("io_unit_size is 3"));
        assert!(refused(|sb| sb.md_len = 0).contains("md_len is 0"));
        assert!(refused(|sb| sb.md_len = u32::MAX).contains("metadata"));
        assert!(refused(|sb| sb.md_start = 2).contains("overlap"));
        assert!(refused(|sb| sb.used_cluster_mask.len = 0).contains("used-cluster mask has 0 bytes; 13 are needed"));
        assert!(refused(|sb| sb.size += 1).contains("this one has 67108864"));
        assert!(refused(|sb| sb.size = 4096).contains("4096"));
    }
}
