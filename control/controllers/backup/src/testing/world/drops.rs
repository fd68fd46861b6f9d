//! Disks that drop snapshots, between jobs or while a backup reads them.
//!
//! A real data plane fails the reads of a dropped snapshot. The model returns wrong data instead, so only the check after
//! the last read keeps that data out of a backup.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use addax_backup_store::Source;
use addax_backup_store::testing::MemoryVolume;

use super::Cluster;
use crate::backups::taken;
use crate::injected::Bug;

impl Cluster {
    /// Drops the droppable snapshots of a volume, and returns their UUIDs. The manager reports that in its next round.
    pub(super) fn drop_snapshots(&mut self, volume: &str) -> Vec<String> {
        let Some(disk) = self.disks.get_mut(volume) else { return Vec::new() };
        let droppable = self.api.observed.snapshots.of(volume).filter(|snapshot| snapshot.spec.droppable);
        let mut uuids: Vec<String> = droppable.filter_map(taken).map(|status| status.uuid.clone()).collect();
        uuids.retain(|uuid| disk.snapshots.remove(uuid).is_some());
        disk.dropped.extend(uuids.iter().cloned());
        uuids
    }
}

/// A snapshot that is dropped after a number of reads.
pub struct DroppedSource {
    volume: MemoryVolume,
    valid_reads: usize,
    reads: AtomicUsize,
}

impl DroppedSource {
    pub fn new(volume: MemoryVolume, valid_reads: usize) -> Self {
        Self { volume, valid_reads, reads: AtomicUsize::new(0) }
    }
}

#[tonic::async_trait]
impl Source for DroppedSource {
    fn size(&self) -> u64 {
        self.volume.size()
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        let mut data = self.volume.read(offset, buffer).await?;
        if self.reads.fetch_add(1, Ordering::Relaxed) >= self.valid_reads {
            data.fill(u8::MAX);
        }
        Ok(data)
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        self.volume.extents(base).await
    }

    async fn confirm(&self) -> io::Result<()> {
        if self.reads.load(Ordering::Relaxed) > self.valid_reads && !Bug::TrustDroppedSnapshots.is_enabled() {
            return Err(io::Error::other("the replica does not have the snapshot"));
        }
        Ok(())
    }
}
