//! Checksums: corruption on a replica is detected, repaired and reported, and correct data is never rejected.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::{self, BLOCKS, Bench, Io, MS, with_bits};
use mirror_core::format::{META_BLOCK_BYTES, RegionBits, decode_bits};
use mirror_core::{
    CorruptionOutcome, Event, HostError, HostId, HostResult, Input, LegError, LegId, MetaOp, Op, OpenParams, Payload,
    SnapshotId, SumOptions,
};

/// A volume whose disks hold numbers.
struct Volume {
    bench: Bench,
    /// Data of each leg.
    data: Vec<Vec<u32>>,
    written: BTreeMap<HostId, u32>,
    read: BTreeMap<HostId, Vec<u32>>,
    buffers: BTreeMap<u32, Vec<u32>>,
    /// Whether writes of checksum pages fail for lack of space.
    is_full: bool,
}

fn sums(values: &[u32]) -> Arc<[u32]> {
    values.iter().map(|value| value + 1000).collect()
}

fn params(members: &[&str], inherited: &[u32]) -> OpenParams {
    let mut params = with_bits(members, &[], 1, inherited);
    params.options.sums = Some(SumOptions { kept: true, blocks: 1, zero: 1000, cached_regions: 4 });
    params.options.clear_idle_ns = 10 * MS;
    params
}

impl Volume {
    fn open(params: OpenParams, data: Vec<Vec<u32>>, disks: BTreeMap<LegId, Vec<u8>>) -> Self {
        let bench = Bench::with_disks(params, disks);
        let written = BTreeMap::new();
        let read = BTreeMap::new();
        let buffers = BTreeMap::new();
        let mut volume = Self { bench, data, written, read, buffers, is_full: false };
        volume.settle();
        volume
    }

    fn new(members: &[&str]) -> Self {
        Self::open(params(members, &[]), vec![vec![0; BLOCKS as usize]; members.len()], BTreeMap::new())
    }

    /// Opens a new engine on the same disks.
    fn reopen(self, inherited: &[u32]) -> Self {
        let config = self.bench.core.config().clone();
        let names: Vec<String> = config.in_sync.iter().map(ToString::to_string).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut params = params(&names, &[]);
        let meta = params.meta.as_mut().unwrap();
        meta.served = Some(config.epoch);
        meta.inherited = RegionBits::empty((config.size_blocks / common::REGION) as u32);
        inherited.iter().for_each(|region| meta.inherited.insert(*region));
        params.num_blocks = config.size_blocks;
        params.config = mirror_core::Config { epoch: config.epoch.next(), clean: false, ..config };
        Self::open(params, self.data, self.bench.disks)
    }

    fn io(&mut self, Io { leg, io, op, lba, blocks, payload }: Io) {
        let at = lba as usize;
        let end = lba as usize + blocks as usize;
        let disk = &mut self.data[leg.0 as usize];
        match (op, payload) {
            (Op::Read, payload) => {
                let values = disk[at..end].to_vec();
                let sums = sums(&values);
                match payload {
                    Payload::Host(id) => drop(self.read.insert(id, values)),
                    Payload::Copy(slot) => drop(self.buffers.insert(slot.0, values)),
                    Payload::Probe | Payload::None => {}
                }
                return self.bench.input(Input::ReadDone { leg, io, sums });
            }
            (Op::Write { .. }, Payload::Host(id)) => disk[at..end].fill(self.written[&id]),
            (Op::Write { .. }, Payload::Copy(slot)) => disk[at..end].copy_from_slice(&self.buffers[&slot.0]),
            (Op::Unmap | Op::WriteZeroes, _) => disk[at..end].fill(0),
            _ => {}
        }
        self.bench.input(Input::LegDone { leg, io, result: Ok(()) });
    }

    /// Completes requests until none is outstanding.
    fn settle(&mut self) {
        for _ in 0..10_000 {
            if let Some(meta) = self.bench.metas.first().cloned() {
                let is_page = matches!(meta.op, MetaOp::Write { block, .. } if block >= common::geometry().blocks());
                self.bench.finish_meta(&meta, if is_page && self.is_full { Err(LegError::NoSpace) } else { Ok(()) });
            } else if !self.bench.ios.is_empty() {
                let io = self.bench.ios.remove(0);
                self.io(io);
            } else if !self.bench.sums.is_empty() {
                let asked = self.bench.sums.remove(0);
                let at = asked.lba as usize;
                let end = asked.lba as usize + asked.blocks as usize;
                let sums = sums(&self.data[asked.leg.0 as usize][at..end]);
                self.bench.input(Input::Sums { leg: asked.leg, io: asked.io, sums });
            } else {
                return;
            }
        }
        panic!("the core never comes to rest");
    }

    /// A host writes one number to a range.
    fn write(&mut self, lba: u64, blocks: u32, value: u32) {
        let id = self.bench.write(lba, blocks);
        self.written.insert(id, value);
        for _ in 0..100 {
            if self.bench.ios.iter().any(|io| io.payload == Payload::Host(id)) {
                self.bench.core.note_sums(lba, blocks, &sums(&vec![value; blocks as usize]));
                break;
            }
            let meta = self.bench.metas.first().cloned().unwrap();
            self.bench.finish_meta(&meta, Ok(()));
        }
        self.settle();
        assert_eq!(self.result(id), Ok(()));
    }

    fn result(&self, id: HostId) -> HostResult {
        self.bench.done.iter().find(|(done, _)| *done == id).unwrap_or_else(|| panic!("{id:?} is not answered")).1
    }

    fn read(&mut self, lba: u64, blocks: u32) -> Result<Vec<u32>, HostError> {
        let id = self.bench.read(lba, blocks);
        self.settle();
        self.result(id).map(|()| self.read[&id].clone())
    }

    /// Advances time until no region is active.
    fn cool(&mut self) {
        for _ in 0..20 {
            self.bench.now += 10 * MS;
            self.bench.input(Input::Tick);
            self.settle();
        }
        assert_eq!(self.bench.core.status().live_regions, 0);
    }

    fn scrub(&mut self) {
        self.bench.input(Input::ScrubBegin { from: 0, bytes_per_s: 0 });
        for _ in 0..200 {
            self.settle();
            self.bench.now += MS;
            self.bench.input(Input::Tick);
        }
        let status = self.bench.core.status().scrub;
        assert!(!status.running && status.next == BLOCKS && status.pass.checked == BLOCKS, "{status:?}");
    }

    fn rot(&self) -> Vec<(u32, u64, u32, CorruptionOutcome)> {
        let rot = |event: &Event| match event {
            Event::Rot { leg, lba, blocks, outcome } => Some((leg.0, *lba, *blocks, *outcome)),
            _ => None,
        };
        self.bench.events.iter().filter_map(rot).collect()
    }
}

/// Repeats a read until every replica has served it.
fn read_all_ways(volume: &mut Volume, lba: u64, blocks: u32, expected: &Result<Vec<u32>, HostError>) {
    for _ in 0..4 {
        assert_eq!(&volume.read(lba, blocks), expected);
    }
}

#[test]
fn corruption_on_one_replica_is_never_returned_and_is_repaired() {
    for cold in [false, true] {
        let mut volume = Volume::new(&["a", "b", "c"]);
        volume.write(8, 4, 7);
        if cold {
            volume.cool();
        }
        volume.data[1][10] = 666;
        read_all_ways(&mut volume, 8, 4, &Ok(vec![7; 4]));
        assert_eq!(volume.rot(), [(1, 10, 1, CorruptionOutcome::Repaired)], "cold: {cold}");
        assert_eq!(volume.data[1], volume.data[0]);
        assert_eq!(volume.bench.core.status().scrub.all.repaired, 1);
    }
}

#[test]
fn corruption_on_all_replicas_is_a_media_error_until_overwritten() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(8, 4, 7);
    volume.cool();
    volume.data[0][9] = 666;
    volume.data[1][9] = 666;
    read_all_ways(&mut volume, 8, 4, &Err(HostError::Media));
    assert_eq!(volume.read(10, 2), Ok(vec![7; 2]), "only what rots");
    assert_eq!(volume.rot(), [0, 1].map(|leg| (leg, 9, 1, CorruptionOutcome::Lost)), "told once");
    volume.write(9, 1, 8);
    assert_eq!(volume.read(8, 2), Ok(vec![7, 8]));
}

#[test]
fn a_read_that_covers_a_once_lost_block_still_leads_to_reports_and_repairs() {
    let mut volume = Volume::new(&["a", "b"]);
    let count = |volume: &Volume, outcome| volume.rot().iter().filter(|found| found.3 == outcome).count();
    volume.write(8, 4, 7);
    volume.data[0][9] = 666;
    volume.data[1][9] = 666;
    read_all_ways(&mut volume, 8, 4, &Err(HostError::Media));
    volume.data[0][10] = 666;
    read_all_ways(&mut volume, 8, 4, &Err(HostError::Media));
    assert_eq!(volume.data[0][10], 7, "the neighbor of a lost block is repaired");
    volume.write(9, 1, 8);
    volume.data[1][9] = 666;
    read_all_ways(&mut volume, 8, 4, &Ok(vec![7, 8, 7, 7]));
    assert_eq!((count(&volume, CorruptionOutcome::Repaired), count(&volume, CorruptionOutcome::Lost)), (2, 2));
    volume.data[0][9] = 666;
    volume.data[1][9] = 666;
    read_all_ways(&mut volume, 8, 4, &Err(HostError::Media));
    assert_eq!(count(&volume, CorruptionOutcome::Lost), 4, "the loss of the new data is reported too");
}

#[test]
fn the_next_engine_knows_what_the_disks_say_and_nothing_of_regions_that_were_live() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(0, 8, 7);
    volume.cool();
    // The region's page becomes outdated: the new data is on disk, but its checksum is not.
    volume.write(4, 4, 8);
    let mut volume = volume.reopen(&[1]);
    read_all_ways(&mut volume, 0, 8, &Ok([[7; 4], [8; 4]].concat()));
    volume.data[0][2] = 666;
    read_all_ways(&mut volume, 0, 4, &Ok(vec![7; 4]));
    assert_eq!(volume.rot(), [(0, 2, 1, CorruptionOutcome::Repaired)]);
}

#[test]
fn a_closed_volume_has_all_its_pages() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(0, 12, 7);
    volume.write(5, 1, 8);
    volume.bench.input(Input::Close);
    volume.settle();
    let update = volume.bench.updates.last().unwrap().clone();
    assert!(update.next.clean);
    volume.bench.input(Input::UpdateAnswer { update: update.update, outcome: mirror_core::UpdateOutcome::Committed });
    assert!(volume.bench.closed);
    let mut volume = volume.reopen(&[]);
    volume.data[0][5] = 7;
    volume.data[1][11] = 8;
    let expected: Vec<u32> = (0..12).map(|at| if at == 5 { 8 } else { 7 }).collect();
    for _ in 0..3 {
        assert_eq!(volume.read(4, 4).as_deref(), Ok(&expected[4..8]));
        assert_eq!(volume.read(8, 4).as_deref(), Ok(&expected[8..]));
        volume.read(0, 1).unwrap(); // Directs the next read to the other replica.
    }
    assert_eq!(volume.rot().len(), 2);
}

#[test]
fn checksums_survive_an_expansion() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(0, BLOCKS as u32, 7);
    volume.cool();
    // The new engine has no page in memory. Of the two active regions, only the first has a page that moves.
    let mut volume = volume.reopen(&[]);
    for lba in [5, 41] {
        volume.write(lba, 1, 7);
    }
    let num_blocks = 2 * BLOCKS;
    volume.data.iter_mut().for_each(|disk| disk.resize(num_blocks as usize, 0));
    volume.bench.input(Input::Expand { num_blocks, grown: common::set(&["a", "b"]), hold_ns: 5000 * MS });
    volume.bench.settle();
    volume.bench.commit();
    volume.settle();
    assert_eq!(volume.bench.expansions, [(num_blocks, Ok(()))]);
    volume.cool();
    let mut volume = volume.reopen(&[]);
    for lba in 0..BLOCKS {
        volume.data.iter_mut().for_each(|disk| disk[lba as usize] = 666);
        assert_eq!(volume.read(lba, 1), Err(HostError::Media), "block {lba}");
    }
    assert_eq!(volume.read(BLOCKS, 4), Ok(vec![0; 4]));
}

#[test]
fn rule_31_the_metadata_areas_hold_the_checksums_of_a_snapshot_when_it_is_taken() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(8, 4, 7);
    volume.bench.input(Input::SnapshotBegin { id: SnapshotId::new("s").unwrap(), hold_ns: 5000 * MS });
    while volume.bench.held.is_empty() {
        match volume.bench.ios.pop() {
            Some(io) => volume.io(io),
            None => volume.bench.finish_meta(&volume.bench.metas[0].clone(), Ok(())),
        }
    }
    let geometry = common::geometry();
    for disk in volume.bench.disks.values() {
        assert!(decode_bits(&geometry, &disk[geometry.bits_start() as usize * META_BLOCK_BYTES..]).0.is_empty());
    }
    let mut volume = volume.reopen(&[]);
    volume.data.iter_mut().for_each(|disk| disk[9] = 666);
    assert_eq!(volume.read(8, 4), Err(HostError::Media));
}

#[test]
fn a_snapshot_waits_for_checksum_pages_for_only_a_part_of_its_time() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(8, 4, 7);
    volume.bench.input(Input::SnapshotBegin { id: SnapshotId::new("s").unwrap(), hold_ns: 40 * MS });
    volume.bench.settle_io();
    volume.bench.advance(9 * MS);
    assert!(volume.bench.held.is_empty());
    assert!(volume.bench.wake.is_some_and(|at| at <= volume.bench.now + MS));
    volume.bench.advance(MS);
    assert_eq!(volume.bench.held.len(), 1);
}

#[test]
fn rule_27_a_page_that_cannot_be_overwritten_on_a_full_disk_becomes_invalid() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(8, 4, 7);
    volume.cool();
    volume.is_full = true;
    volume.write(8, 4, 8);
    volume.cool();
    let mut volume = volume.reopen(&[]);
    read_all_ways(&mut volume, 8, 4, &Ok(vec![8; 4]));
    assert_eq!(volume.rot(), []);
}

#[test]
fn a_scrub_learns_what_members_agree_on_and_votes_about_nothing() {
    let mut volume = Volume::new(&["a", "b", "c"]);
    volume.data.iter_mut().for_each(|disk| disk.fill(5));
    volume.data[2][33] = 666;
    volume.scrub();
    let undecided = [0, 1, 2].map(|leg| (leg, 33, 1, CorruptionOutcome::Undecided));
    assert_eq!(volume.rot(), undecided);
    let mut volume = volume.reopen(&[]);
    volume.data[1][20] = 666;
    volume.data[0][63] = 666;
    volume.scrub();
    let found = [(1, 20, 1, CorruptionOutcome::Repaired), (0, 63, 1, CorruptionOutcome::Repaired)];
    assert_eq!(volume.rot().into_iter().filter(|r| r.3 == CorruptionOutcome::Repaired).collect::<Vec<_>>(), found);
    assert_eq!((volume.data[1][20], volume.data[0][63]), (5, 5));
}

#[test]
fn a_volume_without_room_for_checksums_goes_on_without_them() {
    let geometry = common::geometry();
    let mut disks = BTreeMap::new();
    for leg in 0..2 {
        disks.insert(LegId(leg), vec![0; geometry.blocks() as usize * mirror_core::format::META_BLOCK_BYTES]);
    }
    let data = vec![vec![0; BLOCKS as usize]; 2];
    let mut volume = Volume::open(params(&["a", "b"], &[]), data, disks);
    assert_eq!(volume.bench.core.status().without_sums, [LegId(0), LegId(1)]);
    volume.write(0, 4, 7);
    volume.cool();
    assert_eq!(volume.read(0, 4), Ok(vec![7; 4]));
}

#[test]
fn a_failed_write_leaves_nothing_that_is_refused_later() {
    let mut volume = Volume::new(&["a", "b"]);
    volume.write(0, 4, 7);
    let id = volume.bench.write(0, 2);
    volume.written.insert(id, 9);
    volume.bench.core.note_sums(0, 2, &sums(&[9, 9]));
    for leg in 0..2 {
        volume.bench.reply(id, leg, Err(LegError::Media));
    }
    volume.settle();
    assert_eq!(volume.result(id), Err(HostError::Media));
    assert_eq!(volume.read(0, 4), Ok(vec![7; 4]));
    assert_eq!(volume.rot(), []);
}

#[test]
fn a_scrub_of_a_volume_that_keeps_no_checksums_tells_where_members_differ_and_ends() {
    let mut params = params(&["a", "b"], &[]);
    params.options.sums.as_mut().unwrap().kept = false;
    let mut volume = Volume::open(params, vec![vec![5; BLOCKS as usize]; 2], BTreeMap::new());
    volume.data[1][63] = 666;
    volume.scrub();
    assert_eq!(volume.rot(), [0, 1].map(|leg| (leg, 63, 1, CorruptionOutcome::Undecided)));
    assert_eq!((volume.bench.core.status().scrub.passes, volume.data[1][63]), (1, 666));
}

#[test]
fn a_deallocation_writes_pages_only_for_regions_that_have_one() {
    let meta_writes = |volume: &mut Volume, blocks: u64| {
        let before = volume.bench.core.status().meta_writes;
        let id = volume.bench.host(Op::Unmap, 0, blocks as u32);
        volume.settle();
        assert_eq!(volume.result(id), Ok(()));
        volume.cool();
        volume.bench.core.status().meta_writes - before
    };
    let mut volume = Volume::new(&["a"]);
    let one_region = meta_writes(&mut volume, common::REGION);
    for _ in 0..2 {
        assert_eq!(meta_writes(&mut volume, BLOCKS), one_region);
    }
    volume.write(9, 1, 7);
    volume.cool();
    assert_eq!(meta_writes(&mut volume, BLOCKS), one_region + 1);
    assert_eq!(volume.reopen(&[]).read(9, 1), Ok(vec![0]), "the old page has been replaced");
}
