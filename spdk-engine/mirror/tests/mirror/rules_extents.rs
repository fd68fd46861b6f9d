//! Extents of the write-intent bitmap, and the resync by hashes (rule 18, ADR 43).

use crate::common::{Bench, MS, REGION, with_bits};
use mirror_core::format::{RegionBits, STAMPS_PER_BLOCK};
use mirror_core::{Input, LegError, LegId, Nanos};

/// The volume and the table have an eighth of the regions of a 1 TiB volume and of the default table.
const REGIONS: u32 = 260 * STAMPS_PER_BLOCK;
const TABLE: u32 = 1024;

struct Volume {
    b: Bench,
    random: u64,
}

impl Volume {
    fn new() -> Self {
        let mut p = with_bits(&["a", "b"], &[], 1, &[]);
        p.num_blocks = u64::from(REGIONS) * REGION;
        p.config.size_blocks = p.num_blocks;
        p.meta.inherited = RegionBits::empty(REGIONS);
        p.options.live_regions_max = TABLE;
        p.options.misses_max /= 8;
        let mut b = Bench::with_disks(p, [0, 1].map(|leg| (LegId(leg), vec![0; 2 << 20])).into());
        b.settle();
        Self { b, random: 1 }
    }

    /// Returns a volume whose regions are all active.
    fn grown() -> Self {
        let mut volume = Self::new();
        volume.scatter(4 * TABLE, MS / 10);
        assert_eq!(volume.active(), REGIONS);
        volume
    }

    /// Writes to a region after a pause. Returns whether the write had to wait for metadata.
    fn write(&mut self, region: u32, pause: Nanos) -> bool {
        self.b.now += pause;
        let write = self.b.write(u64::from(region) * REGION, 1);
        let waits = self.b.ios_of(write).is_empty();
        self.b.settle();
        assert_eq!(self.b.done.pop(), Some((write, Ok(()))));
        waits
    }

    /// Writes to random regions, and returns how many writes had to wait for metadata.
    fn scatter(&mut self, writes: u32, pause: Nanos) -> usize {
        let waits = |_: &u32| {
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            self.write((self.random >> 40) as u32 % REGIONS, pause)
        };
        (0..writes).filter(waits).count()
    }

    fn active(&self) -> u32 {
        self.b.core.dirty_regions().count()
    }
}

#[test]
fn sustained_random_writes_stop_waiting_for_metadata_and_idle_extents_are_cleared() {
    let mut volume = Volume::grown();
    assert_eq!(volume.scatter(30_000, MS / 2), 0);
    assert_eq!(volume.b.core.status().live_regions, REGIONS);
    volume.b.advance(5_000 * MS);
    volume.b.settle();
    assert_eq!(volume.active(), 0);
}

#[test]
fn slow_and_sequential_writes_activate_no_extent() {
    let mut volume = Volume::new();
    volume.scatter(TABLE / 4, 400 * MS);
    assert!(volume.active() <= TABLE);
    for region in 0..2 * TABLE {
        volume.write(region, MS / 10);
    }
    assert_eq!(volume.b.core.active_extents(), 0);
}

#[test]
fn extents_shrink_to_the_regions_that_are_still_written() {
    let mut volume = Volume::grown();
    for number in 0..3000 {
        assert!(!volume.write(number % 100 * 1000, 10 * MS));
    }
    assert_eq!(volume.active(), 100);
}

#[test]
fn rule_24_a_reconnection_resynchronizes_only_the_written_regions_of_covered_extents() {
    let mut volume = Volume::grown();
    volume.scatter(6000, MS);
    volume.b.lose(1);
    volume.b.back(1);
    volume.b.settle_meta();
    assert!((1000..5000).contains(&volume.b.core.status().inherited_regions));
}

#[test]
fn rule_18_a_resync_copies_unless_all_hashes_match() {
    for last in [Ok(1), Ok(2), Err(LegError::Media), Err(LegError::Other)] {
        let mut p = with_bits(&["a", "b", "c"], &[], 1, &[3]);
        p.options.hash_blocks = 1;
        let mut b = Bench::new(p);
        b.start();
        let write = b.write(3 * REGION, 1);
        let asked = b.hashes.clone();
        asked[..2].iter().for_each(|request| b.finish_hashes(*request, |_| 1));
        assert!(b.ios.is_empty());
        match last {
            Ok(hash) => b.finish_hashes(asked[2], |_| hash),
            Err(error) => b.input(Input::LegDone { leg: asked[2].leg, io: asked[2].io, result: Err(error) }),
        }
        assert_eq!((b.copies().len(), b.ios_of(write).len()), if last == Ok(1) { (0, 3) } else { (1, 0) });
        b.settle();
        assert_eq!((b.result_of(write), b.core.status().inherited_regions), (Some(Ok(())), 0));
    }
}

/// The rate corresponds to 200 writes per second over 1 TiB.
#[test]
fn slow_random_writes_stop_waiting_for_metadata() {
    let mut volume = Volume::new();
    assert!(volume.scatter(500, 40 * MS) < 160);
    assert!(volume.scatter(5000, 40 * MS) < 10);
}
