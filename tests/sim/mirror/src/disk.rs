//! A simulated disk: blocks that store values, optionally behind a volatile cache.
//!
//! *What it is.* The values that reads return and, for each block with a write that is not yet durable, the values that
//! may remain after a power loss: the durable value or any value written since. The outcome is chosen per block, so a
//! write may be kept, lost or torn. A process crash loses nothing, because data handed to the kernel counts as kept
//! (rule 1).
//!
//! *Invariants.* A disk without a volatile cache has no such blocks. After a flush there are none.

use std::collections::BTreeMap;

use crate::Rng;
use crate::rot::Checksums;

/// Maximum number of values per block that a power loss chooses from. Older values are dropped, except the durable one.
const VERSIONS_MAX: usize = 6;

#[derive(Debug, Clone)]
pub(crate) struct Disk {
    blocks: Vec<u64>,
    pub(crate) volatile: bool,
    /// Per block: the durable value, followed by the values written since.
    cached: BTreeMap<usize, Vec<u64>>,
    /// Number of power losses that occurred while the cache held data.
    pub(crate) losses: u32,
    pub(crate) checksums: Checksums,
}

impl Disk {
    pub(crate) fn new(blocks: usize, volatile: bool) -> Self {
        Self { blocks: vec![0; blocks], volatile, cached: BTreeMap::new(), losses: 0, checksums: Checksums::default() }
    }

    pub(crate) fn blocks(&self) -> &[u64] {
        &self.blocks
    }

    pub(crate) fn read(&self, from: usize, count: usize) -> Vec<u64> {
        self.blocks[from..from + count].to_vec()
    }

    /// Writes one block. With `durable`, the write survives a power loss.
    pub(crate) fn write(&mut self, at: usize, value: u64, durable: bool) {
        let before = std::mem::replace(&mut self.blocks[at], value);
        self.checksums.update(at, before != value);
        if !self.volatile || durable {
            self.cached.remove(&at);
            return;
        }
        let versions = self.cached.entry(at).or_insert_with(|| vec![before]);
        if versions.len() >= VERSIONS_MAX {
            versions.remove(1);
        }
        versions.push(value);
    }

    /// Sets a block and its checksum durably, as the creation or expansion of a replica does.
    pub(crate) fn initialize(&mut self, at: usize, value: u64) {
        self.write(at, value, true);
        self.checksums.reset(at);
    }

    pub(crate) fn flush(&mut self) {
        self.cached.clear();
        self.checksums.flush();
    }

    /// Simulates a power loss. Returns true if data may have been lost.
    pub(crate) fn lose_power(&mut self, rng: &mut Rng) -> bool {
        let lost = !self.cached.is_empty();
        for (at, versions) in std::mem::take(&mut self.cached) {
            // In most cases nothing has been written back yet.
            let kept = if rng.permille(600) { 0 } else { rng.index(versions.len()) };
            self.blocks[at] = versions[kept];
        }
        self.losses += u32::from(lost);
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_loss_leaves_the_durable_value_or_one_written_since() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let mut disk = Disk::new(4, true);
            disk.write(0, 1, false);
            disk.flush();
            disk.write(0, 2, false);
            disk.write(0, 3, false);
            disk.write(1, 4, true);
            assert_eq!(disk.read(0, 2), [3, 4]);
            assert!(disk.lose_power(&mut Rng::salted(seed)));
            assert_eq!(disk.read(1, 1), [4], "force unit access");
            seen.insert(disk.read(0, 1)[0]);
            assert!(!disk.lose_power(&mut Rng::salted(seed)), "nothing is cached any more");
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn a_disk_without_a_volatile_cache_loses_nothing() {
        let mut disk = Disk::new(1, false);
        disk.write(0, 7, false);
        assert!(!disk.lose_power(&mut Rng::salted(1)));
        assert_eq!(disk.blocks(), [7]);
    }
}
