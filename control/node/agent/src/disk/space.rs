//! Used and free space of a disk.
//!
//! *Invariants.* The sizes reported for the lvstore are exact. The free space of the file system under a disk file also
//! changes with unrelated files, such as logs; [`FileSystem::settled`] ignores small changes of that kind, so that an
//! idle node causes no API writes.

use std::collections::BTreeMap;
use std::fs::File;

use engine_rpc::lvol::DamagedLvol;
use uuid::Uuid;

use super::MIB;

/// The space of a disk as last measured. All sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Capacity of the lvstore for data.
    pub size: u64,
    /// Space allocated to all lvols.
    pub used: u64,
    /// The file system under a disk file.
    pub file_system: Option<FileSystem>,
    /// Space allocated to each lvol that belongs to a replica, keyed by the lvol's name.
    pub allocated: BTreeMap<String, u64>,
    /// The effect of deleting each lvol, keyed by its name.
    pub freed: BTreeMap<String, addax_space::Freed>,
    /// Space allocated to the replicas' snapshots, including partial copies.
    pub snapshots: u64,
    /// The byte ranges that may be unreadable, keyed by the name of a replica's lvol.
    pub suspected: BTreeMap<String, Vec<std::ops::Range<u64>>>,
    /// The number of failed reads that `suspected` reflects.
    pub read_errors: u64,
    /// Lvols that belong to no replica of this node.
    pub unmanaged: Vec<Unmanaged>,
    /// Lvols that could not be loaded.
    pub damaged: Vec<DamagedLvol>,
    /// Name of the lvstore's format.
    pub format: &'static str,
    /// Whether the lvstore can store checksums.
    pub checksums: super::ChecksumTable,
}

impl Usage {
    /// Returns the number of bytes that can still be written. For a sparse file, the free space of its file system also
    /// limits the result.
    pub fn available(&self) -> u64 {
        let free = self.size.saturating_sub(self.used);
        self.file_system.map_or(free, |file_system| free.min(file_system.available))
    }
}

/// An lvol that does not belong to a replica of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unmanaged {
    /// Its name.
    pub name: String,
    /// Its UUID.
    pub uuid: Uuid,
    /// Its size in bytes.
    pub size: u64,
    /// Allocated bytes.
    pub allocated: u64,
    /// Whether the lvol is a snapshot, which cannot allocate more space.
    pub is_snapshot: bool,
}

/// The space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystem {
    /// Capacity.
    pub size: u64,
    /// Free space for unprivileged users in bytes, rounded down to a multiple of 1 MiB.
    pub available: u64,
}

impl FileSystem {
    /// The file system that holds an open file.
    pub(super) fn under(file: &File) -> Option<Self> {
        let stat = nix::sys::statvfs::fstatvfs(file).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
        let available = bytes(stat.blocks_available()) / MIB * MIB;
        Some(Self { size: bytes(stat.blocks()), available })
    }

    /// Returns `reported` if the measured size and free space are both within one percent of the reported values.
    /// Otherwise, returns this measurement.
    pub(super) fn settled(self, reported: Option<Self>) -> Self {
        let is_near = |new: u64, old: u64| new.abs_diff(old) <= old / 100;
        reported.filter(|old| is_near(self.size, old.size) && is_near(self.available, old.available)).unwrap_or(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_changes_of_a_file_system_are_reported_only_when_it_is_nearly_full() {
        let free = |mib: u64| FileSystem { size: 1 << 40, available: mib << 20 };
        for (reported, measured, expected) in [(10_000, 9_950, 10_000), (10_000, 9_800, 9_800), (50, 49, 49), (0, 1, 1)]
        {
            assert_eq!(free(measured).settled(Some(free(reported))), free(expected));
        }
        assert_eq!(free(7).settled(None), free(7));
    }
}
