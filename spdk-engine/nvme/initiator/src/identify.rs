//! The controller and namespace properties that an initiator needs, from Identify data.

use nvme_wire::hash;
use nvme_wire::identify::{ControllerData, NvmControllerData, PAGE_SIZE, oncs};
use nvme_wire::namespace::{NamespaceData, NamespaceIds};
use uuid::Uuid;

/// Maximum number of blocks per command, whose count field has 16 bits.
const COMMAND_BLOCKS_MAX: u64 = 65536;
/// Maximum number of bytes per command if the controller sets no limit.
const UNLIMITED_BYTES: u64 = 1 << 20;

/// Maximum command sizes in blocks. Larger I/O is split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NsLimits {
    pub block_size: u32,
    /// Reads and writes.
    pub transfer: u64,
    pub write_zeroes: u64,
    pub unmap: u64,
    /// Limit for Hash Blocks, or 0 if the target does not support it. A target that supports Hash Blocks may also
    /// report holes.
    pub hash: u64,
}

/// A namespace that can be used as a block device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceInfo {
    pub nsid: u32,
    pub blocks: u64,
    /// The NGUID if there is one, and otherwise the namespace UUID.
    pub uuid: Option<Uuid>,
    pub limits: NsLimits,
    /// Physical block size in bytes.
    pub physical_block_size: u32,
    /// Boundary that an I/O should not cross, in blocks, or 0 for none.
    pub optimal_io_boundary: u32,
    /// Attachable to several controllers.
    pub shared: bool,
    pub unmap: bool,
    pub write_zeroes: bool,
    pub read_only: bool,
}

impl NsLimits {
    /// Derives the limits for `block_size`-byte blocks from the controller data.
    #[must_use]
    pub fn new(block_size: u32, controller: &ControllerData, nvm: &NvmControllerData) -> Self {
        let blocks = |bytes: u64| (bytes / u64::from(block_size)).clamp(1, COMMAND_BLOCKS_MAX);
        let zeroes = match nvm.wzsl {
            0 => COMMAND_BLOCKS_MAX,
            shift => blocks(u64::from(PAGE_SIZE).checked_shl(u32::from(shift)).unwrap_or(u64::MAX)),
        };
        // Some targets silently truncate a range that exceeds the limit, so never send one.
        let unmap = if nvm.dmrsl == 0 { u64::from(u32::MAX) } else { u64::from(nvm.dmrsl) };
        Self {
            block_size,
            transfer: blocks(controller.max_transfer().unwrap_or(UNLIMITED_BYTES).min(UNLIMITED_BYTES)),
            write_zeroes: zeroes,
            unmap: if nvm.dmsl == 0 { unmap } else { unmap.min(nvm.dmsl) },
            hash: 0,
        }
    }
}

/// Returns the maximum number of blocks per Hash Blocks command, rounded down to whole hash units and whole blocks.
fn hash_limit(block_size: u32, data: &NamespaceData) -> u64 {
    let unit = u64::from(hash::HASH_UNIT.max(block_size));
    let bytes = u64::from(hash::limit(data)) / unit * unit;
    (bytes / u64::from(block_size)).min(COMMAND_BLOCKS_MAX)
}

impl NamespaceInfo {
    /// Combines the Identify data. Returns `None` if the namespace is inactive or is not a plain block device (it has
    /// metadata or an unsupported block size).
    #[must_use]
    pub fn new(
        nsid: u32,
        data: &NamespaceData,
        ids: &NamespaceIds,
        controller: &ControllerData,
        nvm: &NvmControllerData,
    ) -> Option<Self> {
        let block_size = data.block_size().filter(|size| *size <= 65536)?;
        if data.nsze == 0 || data.format().ms != 0 {
            return None;
        }
        let nguid = if data.nguid == [0; 16] { ids.nguid } else { Some(data.nguid) };
        let supports = |bit: u16| controller.oncs & bit != 0;
        Some(Self {
            nsid,
            blocks: data.nsze,
            uuid: nguid.map(Uuid::from_bytes).or(ids.uuid),
            limits: NsLimits { hash: hash_limit(block_size, data), ..NsLimits::new(block_size, controller, nvm) },
            physical_block_size: block_size.saturating_mul(u32::from(data.npwg) + 1),
            optimal_io_boundary: u32::from(data.noiob),
            shared: data.is_shared(),
            unmap: supports(oncs::DATASET_MANAGEMENT),
            write_zeroes: supports(oncs::WRITE_ZEROES),
            read_only: data.nsattr & 1 != 0,
        })
    }

    /// Whether `other` is the same medium with the same format, whatever its size.
    #[must_use]
    pub fn is_same_medium(&self, other: &Self) -> bool {
        // Ignore hash support, because a different target implementation may serve the namespace now.
        let limits = NsLimits { hash: self.limits.hash, ..other.limits };
        self.nsid == other.nsid && self.uuid == other.uuid && self.limits == limits
    }
}
