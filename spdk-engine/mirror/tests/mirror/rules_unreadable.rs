//! Unreadable blocks are located, reported and repaired, and lost blocks stay errors (rule 35).

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use mirror_core::CorruptionOutcome::{self, Accepted, Lost, Repaired, Undecided};
use mirror_core::{BlockRange, DropReason, Event, HostError, Input, LegError, LegId, Op, OpenParams, Payload};
use proptest::prelude::*;

use crate::common::{BLOCKS, Bench, HashRequest, Io, MS, replica, with_bits};

/// Number of blocks in a physical sector and in a checksum block.
const UNIT: usize = 2;
const ALL: Range<usize> = 0..BLOCKS as usize;
const STALE: u8 = 200;
const NEW: u8 = 201;

/// A volume whose blocks hold their own addresses.
struct Volume {
    bench: Bench,
    /// The blocks of each leg. Unreadable ones are `None`.
    disks: Vec<Vec<Option<u8>>>,
    /// Copy buffers begin with the range of their I/O. Host buffers are indexed by address.
    buffers: HashMap<Payload, Vec<u8>>,
    /// Sectors that are unreadable only because their checksum does not match.
    mismatching: Vec<usize>,
    /// Legs and sectors whose checksum is unknown.
    unknown: BTreeSet<(u32, usize)>,
    /// Blocks whose unknown checksums were computed.
    computed: BTreeSet<u64>,
    can_mark: bool,
    fails_host_writes: bool,
    /// A leg that fails every read.
    dead: Option<LegId>,
    /// A leg whose disk has no checksums.
    unchecked: Option<LegId>,
}

/// Returns a disk on which these sectors are unreadable.
fn disk(bad: &[usize]) -> Vec<Option<u8>> {
    ALL.map(|lba| (!bad.contains(&(lba / UNIT))).then_some(lba as u8)).collect()
}

impl Volume {
    fn open(mut params: OpenParams, bad: &[&[usize]]) -> Self {
        params.options.hash_blocks = UNIT as u32;
        params.options.checksums = true;
        let disks = bad.iter().map(|bad| disk(bad)).collect();
        Self {
            bench: Bench::new(params),
            disks,
            buffers: HashMap::new(),
            mismatching: Vec::new(),
            unknown: BTreeSet::new(),
            computed: BTreeSet::new(),
            can_mark: true,
            fails_host_writes: false,
            dead: None,
            unchecked: None,
        }
    }

    fn new(bad: &[&[usize]]) -> Self {
        let mut volume = Self::open(with_bits(&["a", "b", "c"][..bad.len()], &[], 1, &[]), bad);
        volume.settle();
        volume
    }

    /// Returns the data of a read, or fails the read.
    fn load(&mut self, HashRequest { leg, io, lba, blocks }: HashRequest) -> Option<Vec<u8>> {
        let data: Option<Vec<u8>> =
            self.disks[leg.0 as usize][lba as usize..][..blocks as usize].iter().copied().collect();
        let result = if self.dead == Some(leg) { Err(LegError::Media) } else { data.ok_or(LegError::Unreadable) };
        result.map_err(|error| self.bench.input(Input::LegDone { leg, io, result: Err(error) })).ok()
    }

    fn io(&mut self, Io { leg, io, op, lba, blocks, payload }: Io) {
        let is_host = matches!(payload, Payload::Host(_));
        let range = &mut self.disks[leg.0 as usize][lba as usize..][..blocks as usize];
        let mut result = Ok(());
        let sectors = (leg.0, lba as usize / UNIT)..(leg.0, (lba as usize + blocks as usize).div_ceil(UNIT));
        if !matches!(op, Op::Read | Op::CheckChecksums) {
            self.unknown.retain(|sector| !sectors.contains(sector));
        }
        match op {
            Op::CheckChecksums if self.unchecked == Some(leg) => result = Err(LegError::Other),
            Op::CheckChecksums => {
                result = self.unknown.range(sectors).next().map_or(Ok(()), |_| Err(LegError::Unverified))
            }
            Op::ComputeChecksums => self.computed.extend(lba..lba + u64::from(blocks)),
            Op::Read | Op::AcceptAndRead => {
                if op == Op::AcceptAndRead && self.mismatching.contains(&(lba as usize / UNIT)) {
                    range.copy_from_slice(&disk(&[])[lba as usize..][..UNIT]);
                }
                let Some(data) = self.load(HashRequest { leg, io, lba, blocks }) else { return };
                let buffer = self.buffers.entry(payload).or_insert_with(|| vec![STALE; ALL.end]);
                buffer[if is_host { lba as usize } else { 0 }..][..data.len()].copy_from_slice(&data);
            }
            Op::Write { .. } if is_host && self.fails_host_writes => result = Err(LegError::Media),
            Op::Write { .. } if is_host => {
                range.fill(Some(NEW));
            }
            Op::Write { .. } => {
                let covers_sectors = (lba as usize).is_multiple_of(UNIT) && range.len().is_multiple_of(UNIT);
                assert!(covers_sectors, "a drive cannot write a part of an unreadable sector");
                range.iter_mut().zip(&self.buffers[&payload]).for_each(|(block, data)| *block = Some(*data));
            }
            Op::WriteUncorrectable if self.can_mark => range.fill(None),
            Op::WriteUncorrectable => result = Err(LegError::Other),
            Op::Unmap | Op::WriteZeroes | Op::Flush => range.fill(Some(0)),
        }
        self.bench.input(Input::LegDone { leg, io, result });
    }

    /// Completes one request. Returns `false` if there is none.
    fn step(&mut self) -> bool {
        self.bench.settle_meta();
        // Hosts come first, so that a narrowed read does not benefit from a repair.
        self.bench.ios.sort_by_key(|io| matches!(io.payload, Payload::Host(_)));
        if let Some(io) = self.bench.ios.pop() {
            self.io(io);
        } else if let Some(asked) = self.bench.hashes.pop() {
            if let Some(data) = self.load(asked) {
                let data = data.chunks(UNIT).flat_map(|unit| [unit[0]; mirror_core::HASH_BYTES]).collect();
                self.bench.input(Input::Hashes { leg: asked.leg, io: asked.io, data });
            }
        } else if self.bench.updates.is_empty() {
            return false;
        } else {
            self.bench.commit();
        }
        true
    }

    fn settle(&mut self) {
        for _ in 0..3 {
            self.bench.advance(MS);
            assert!((0..10_000).any(|_| !self.step()), "the mirror never becomes idle");
        }
    }

    fn run(&mut self, op: Op, range: Range<usize>) -> Result<Vec<u8>, HostError> {
        let id = self.bench.host(op, range.start as u64, range.len() as u32);
        self.settle();
        self.bench.result_of(id).unwrap()?;
        Ok(self.buffers.get(&Payload::Host(id)).map(|buffer| buffer[range].to_vec()).unwrap_or_default())
    }

    fn scrub(&mut self) {
        self.bench.input(Input::ScrubBegin { from: 0, bytes_per_s: 0 });
        self.settle();
        assert!(!self.bench.core.is_scrubbing());
    }

    /// Rebuilds a replica on which every fourth sector is current, and returns whether it has joined.
    fn rebuild(&mut self, by_hash: bool) -> bool {
        let leg = LegId(self.disks.len() as u32);
        self.disks.push(ALL.map(|lba| Some(if lba / UNIT % 4 == 3 { lba as u8 } else { STALE })).collect());
        self.bench.input(Input::AddLeg { leg, replica: replica("new"), local: false });
        if by_hash {
            self.bench.input(Input::LegCloned { leg });
        }
        self.settle();
        self.bench.core.config().in_sync.contains(&replica("new"))
    }

    /// Returns the sectors of a leg that were reported with this outcome.
    fn reported(&self, on: usize, wanted: CorruptionOutcome) -> Vec<usize> {
        let ranges = self.bench.events.iter().filter_map(|event| match *event {
            Event::Rot { leg, lba, blocks, outcome } if leg.0 as usize == on && outcome == wanted => {
                Some(lba..lba + u64::from(blocks))
            }
            _ => None,
        });
        ranges.flatten().map(|lba| lba as usize / UNIT).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

#[test]
fn rule_35_a_read_combines_replicas_and_repairs_exactly_the_unreadable_sectors() {
    let mut volume = Volume::new(&[&[], &[]]);
    volume.scrub();
    volume.disks = vec![disk(&[1, 4]), disk(&[2, 12])];
    assert_eq!(volume.run(Op::Read, 3..25), Ok((3..25).collect()));
    assert_eq!(volume.disks, [disk(&[]), disk(&[])]);
    assert_eq!([0, 1].map(|leg| volume.reported(leg, Repaired)), [[1, 4], [2, 12]]);
}

#[test]
fn rule_35_a_lost_block_stays_an_error_on_a_rebuilt_replica_until_it_is_overwritten() {
    let mut volume = Volume::new(&[&[5]]);
    assert!(volume.rebuild(false));
    volume.bench.input(Input::RemoveLeg { leg: LegId(0) });
    assert_eq!(volume.run(Op::Read, 8..16), Err(HostError::Media));
    volume.run(Op::Write { fua: false }, 10..12).unwrap();
    assert_eq!(volume.run(Op::Read, 9..13), Ok(vec![9, NEW, NEW, 12]));
}

#[test]
fn rule_35_a_target_that_cannot_mark_a_lost_block_does_not_join() {
    let mut volume = Volume::new(&[&[5]]);
    volume.can_mark = false;
    assert!(!volume.rebuild(false));
    assert_eq!(volume.bench.drops, [(LegId(1), DropReason::CannotMarkLost(BlockRange { lba: 10, blocks: 2 }))]);
}

#[test]
fn rule_35_a_block_is_not_lost_while_a_failed_or_disconnected_source_may_have_it() {
    let mut volume = Volume::new(&[&[5], &[]]);
    volume.dead = Some(LegId(1));
    assert!(!volume.rebuild(false));
    assert!(!volume.disks[2].contains(&None));

    let mut volume = Volume::new(&[&[5], &[5], &[]]);
    volume.bench.lose(2);
    assert!(!volume.rebuild(false));
    assert!(!volume.disks[3].contains(&None));
    volume.bench.back(2);
    volume.settle();
    assert_eq!(volume.disks, vec![disk(&[]); 4]);
}

#[test]
fn rule_35_a_replica_that_lost_its_cache_does_not_supply_an_unreadable_block() {
    let mut params = with_bits(&["a", "b"], &[], 2, &Vec::from_iter(0..16));
    params.legs[1].changed = true;
    let mut volume = Volume::open(params, &[&[5], &[]]);
    volume.disks[1].fill(Some(STALE));
    volume.settle();
    assert_eq!(volume.disks, [disk(&[5]), disk(&[5])]);
    assert!(volume.bench.has_event(|event| *event == Event::Resynced));
}

#[test]
fn rule_31_reads_and_rebuilds_avoid_a_replica_while_it_has_no_checksums() {
    let mut volume = Volume::new(&[&[], &[]]);
    for unchecked in [0, 1] {
        volume.unchecked = Some(LegId(unchecked));
        volume.disks = vec![disk(&[]), disk(&[])];
        volume.disks[unchecked as usize].fill(Some(STALE));
        volume.bench.advance(10_000 * MS);
        volume.settle();
        (0..4).for_each(|_| assert_eq!(volume.run(Op::Read, 2..4), Ok(vec![2, 3])));
    }
    assert!(volume.rebuild(false));
    assert_eq!(volume.disks[2], disk(&[]));
}

#[test]
fn a_scrub_computes_checksums_only_where_the_replicas_agree() {
    let mut volume = Volume::new(&[&[], &[3], &[]]);
    volume.disks[2][34] = Some(STALE);
    volume.scrub();
    assert_eq!([0, 1, 2].map(|leg| volume.reported(leg, Undecided)), [[17]; 3]);
    assert_eq!(volume.disks[2][34], Some(STALE), "there is no vote");
    assert_eq!([6, 34, 63].map(|lba| volume.computed.contains(&lba)), [true, false, true]);
}

#[test]
fn a_loss_is_reported_once_and_does_not_prevent_the_repair_of_its_neighbor() {
    let mut volume = Volume::new(&[&[4], &[4]]);
    for _ in 0..2 {
        assert_eq!(volume.run(Op::Read, 8..12), Err(HostError::Media));
        assert_eq!(volume.disks[0], disk(&[4]));
        volume.disks[0] = disk(&[4, 5]);
    }
    assert_eq!(volume.bench.core.status().scrub.all.lost, UNIT as u64);
}

#[test]
fn an_outdated_checksum_is_accepted_only_if_no_peer_can_verify_the_block() {
    let mut volume = Volume::open(with_bits(&["a", "b"], &[], 1, &[2, 3]), &[&[4, 5], &[5, 6]]);
    volume.mismatching = vec![4, 5, 6];
    assert_eq!(volume.run(Op::Read, 8..16), Ok((8..16).collect()));
    assert_eq!(volume.disks, [disk(&[]), disk(&[])]);
    let reported = |outcome| [0, 1].map(|leg| volume.reported(leg, outcome)).concat();
    assert_eq!([Accepted, Repaired, Lost].map(reported), [vec![5], vec![], vec![]]);
    assert_eq!(volume.bench.drops, []);
}

#[test]
fn a_resync_prefers_verified_blocks_and_reports_those_that_nothing_confirms() {
    for (by_hash, host_reads) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut params = with_bits(&["a", "b"], &[], 1, &[2, 3]);
        params.options.extent_regions = if by_hash { 4 } else { 1 };
        let mut volume = Volume::open(params, &[&[], &[]]);
        volume.unknown = [(0, 4), (1, 5), (0, 6), (1, 7), (0, 7)].into();
        volume.disks[0][8] = Some(STALE);
        volume.disks[1][10] = Some(STALE);
        volume.disks[1][14] = Some(STALE);
        assert!(!host_reads || volume.run(Op::Read, 8..14) == Ok((8..14).collect()));
        volume.settle();
        assert_eq!(volume.disks[0], volume.disks[1]);
        assert_eq!(volume.disks[0][..14], disk(&[])[..14]);
        assert_eq!([0, 1].map(|leg| volume.reported(leg, Accepted)).concat(), [7]);
        assert_eq!(volume.unknown, [].into());
    }
}

#[test]
fn a_single_replica_reports_the_checksums_that_it_computes() {
    let mut volume = Volume::open(with_bits(&["a"], &[], 1, &[2]), &[&[]]);
    volume.unknown = [(0, 5)].into();
    volume.settle();
    assert!(volume.reported(0, Accepted).contains(&5) && volume.unknown.is_empty());
}

#[test]
fn a_single_replica_accepts_mismatches_only_in_its_dirty_regions() {
    for rebuilds in [false, true] {
        let mut volume = Volume::open(with_bits(&["a"], &[], 1, &[2]), &[&[4, 5, 20]]);
        volume.mismatching = vec![5, 20];
        assert!(!rebuilds || volume.rebuild(false));
        volume.settle();
        volume.scrub();
        volume.disks.iter().for_each(|found| assert_eq!(*found, disk(&[4, 20])));
        assert_eq!([Accepted, Lost].map(|outcome| volume.reported(0, outcome)), [vec![5], vec![4, 20]]);
    }
}

#[test]
fn a_single_replica_that_reconnects_restores_the_checksums_of_writes_with_force_unit_access() {
    let mut volume = Volume::new(&[&[]]);
    volume.run(Op::Write { fua: true }, 10..12).unwrap();
    volume.bench.lose(0);
    volume.disks[0] = disk(&[5]);
    volume.mismatching = vec![5];
    volume.bench.back(0);
    volume.settle();
    assert_eq!(volume.disks, [disk(&[])]);
}

/// The operations that read the whole volume.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Reader {
    Scrub,
    Rebuild,
    Resync,
    FailedWrite,
}

proptest! {
    #[test]
    fn rule_35_only_sectors_that_no_replica_can_read_are_lost(
        bad in prop::collection::vec(prop::collection::vec(0..ALL.end / UNIT, 0..24), 2..=3),
        reader in prop::sample::select(
            &[Reader::Scrub, Reader::Rebuild, Reader::Resync, Reader::FailedWrite][..]
        ),
        by_hash: bool,
    ) {
        check_reader(&bad.iter().map(Vec::as_slice).collect::<Vec<_>>(), reader, by_hash);
    }
}

fn check_reader(bad: &[&[usize]], reader: Reader, by_hash: bool) {
    let names = &["a", "b", "c"][..bad.len()];
    let mut params = match reader {
        Reader::Resync => with_bits(names, &[], 1, &Vec::from_iter(0..16)),
        _ => with_bits(names, &[], 1, &[]),
    };
    params.options.extent_regions = if by_hash { 4 } else { 1 };
    let mut volume = Volume::open(params, bad);
    volume.fails_host_writes = true;
    volume.settle();
    match reader {
        Reader::Scrub => volume.scrub(),
        Reader::Rebuild => assert!(volume.rebuild(by_hash)),
        Reader::Resync => assert!(volume.bench.has_event(|event| *event == Event::Resynced)),
        Reader::FailedWrite => assert_eq!(volume.run(Op::Write { fua: false }, ALL), Err(HostError::Media)),
    }
    let lost: Vec<usize> = (0..ALL.end / UNIT).filter(|sector| bad.iter().all(|bad| bad.contains(sector))).collect();
    assert_eq!(volume.bench.drops, []);
    // A rebuild does not read every block from every source.
    let first = if reader == Reader::Rebuild { bad.len() } else { 0 };
    volume.disks[first..].iter().for_each(|found| assert_eq!(*found, disk(&lost)));
    for (leg, bad) in bad.iter().enumerate() {
        assert_eq!(volume.reported(leg, Lost), lost);
        assert!(volume.reported(leg, Repaired).iter().all(|sector| bad.contains(sector)));
    }
}
