//! Rebuilds that copy only blocks whose hashes differ, by rule.

use std::collections::BTreeMap;

use crate::common::{BLOCKS, Bench, HashRequest, Io, MS, REGION, opened, replica, set, warm, with_bits};
use mirror_core::{CopySlot, DropReason, HostId, Input, LegError, LegId, Op, Payload, UpdateReason};
use proptest::prelude::*;

/// Starts with replicas a and b, and ejects b.
fn left_alone(p: mirror_core::OpenParams) -> Bench {
    let mut b = Bench::new(p);
    b.settle_meta();
    b.lose(1);
    b.advance(1_000 * MS);
    b.agree();
    b.commit();
    b.settle_meta();
    b
}

/// Replica b returns as leg 2 after missing a write to region 4.
fn returned() -> Bench {
    let mut p = with_bits(&["a", "b"], &[], 1, &[]);
    p.options.hash_blocks = 1;
    let mut b = left_alone(p);
    warm(&mut b, 4);
    let disk = b.disks[&LegId(1)].clone();
    b.disks.insert(LegId(2), disk);
    b.input(Input::AddLeg { leg: LegId(2), replica: replica("b"), local: false });
    assert_eq!(b.asked().reason, UpdateReason::StartRebuild);
    b.commit();
    b.settle_meta();
    b
}

fn asked(b: &Bench, leg: u32) -> HashRequest {
    *b.hashes.iter().find(|h| h.leg == LegId(leg)).unwrap_or_else(|| panic!("leg {leg} is not asked"))
}

fn join(b: &mut Bench) {
    b.settle_io();
    b.settle_meta();
    assert_eq!(b.asked().reason, UpdateReason::Join);
    b.commit();
    b.settle_meta();
    assert_eq!(b.core.config().in_sync, set(&["a", "b"]));
}

#[test]
fn rule_10_only_blocks_that_differ_are_copied_and_hosts_wait_until_then() {
    let mut b = returned();
    let source = asked(&b, 0);
    let target = asked(&b, 2);
    assert_eq!((source.lba, source.blocks), (4 * REGION, REGION as u32));
    assert_eq!((target.lba, target.blocks), (source.lba, source.blocks));
    assert!(b.copies().is_empty(), "nothing is read before");
    let w = b.write(4 * REGION, 1);
    assert!(b.ios_of(w).is_empty(), "the range is locked from the first question on");
    b.finish_hashes(source, |_| 1);
    b.finish_hashes(target, |lba| if lba == 18 { 2 } else { 1 });
    let read = b.copies();
    assert_eq!(read.iter().map(|io| (io.leg.0, io.op, io.lba, io.blocks)).collect::<Vec<_>>(), [(0, Op::Read, 18, 1)]);
    b.finish(read[0], Ok(()));
    assert!(b.ios_of(w).is_empty());
    let write = b.copies()[0];
    assert_eq!((write.leg, write.lba, write.blocks), (LegId(2), 18, 1));
    b.finish(write, Ok(()));
    assert_eq!(b.legs_of(w), [0, 2]);
    let healed = b.core.status().healed;
    assert_eq!((healed.copied, healed.equal, healed.skipped), (1, 3, BLOCKS - REGION));
    assert_eq!(healed.hash_bytes, 2 * 4 * 16);
    join(&mut b);
}

#[test]
fn target_without_hashes_gets_whole_regions_and_is_queried_once() {
    for leg in [0, 2] {
        let mut b = returned();
        let mute = asked(&b, leg);
        let other = asked(&b, 2 - leg);
        b.input(Input::LegDone { leg: mute.leg, io: mute.io, result: Err(LegError::Other) });
        b.finish_hashes(other, |_| 1);
        let read = b.copies()[0];
        assert_eq!((read.op, read.lba, read.blocks), (Op::Read, 4 * REGION, REGION as u32));
        b.hashes.clear();
        join(&mut b);
        assert!(b.hashes.is_empty());
    }
}

#[test]
fn a_new_replica_is_not_asked() {
    let mut p = with_bits(&["a"], &[], 1, &[]);
    p.options.hash_blocks = 1;
    let mut b = Bench::new(p);
    b.settle_meta();
    b.input(Input::AddLeg { leg: LegId(1), replica: replica("b"), local: false });
    b.commit();
    b.settle_meta();
    assert!(b.hashes.is_empty());
    join(&mut b);
}

#[test]
fn a_new_replica_that_is_a_clone_is_compared_by_hash() {
    let mut p = with_bits(&["a"], &[], 1, &[]);
    p.options.hash_blocks = 1;
    let mut b = Bench::new(p);
    b.settle_meta();
    b.input(Input::AddLeg { leg: LegId(1), replica: replica("b"), local: false });
    b.input(Input::LegCloned { leg: LegId(1) });
    b.commit();
    b.settle_meta();
    let source = asked(&b, 0);
    let target = asked(&b, 1);
    b.finish_hashes(source, |_| 1);
    b.finish_hashes(target, |lba| if lba == 2 { 2 } else { 1 });
    assert_eq!(b.copies().iter().map(|io| (io.op, io.lba, io.blocks)).collect::<Vec<_>>(), [(Op::Read, 2, 1)]);
}

#[test]
fn a_target_that_is_lost_is_asked_again_and_what_it_said_is_forgotten() {
    let mut b = returned();
    let source = asked(&b, 0);
    let target = asked(&b, 2);
    b.finish_hashes(target, |_| 1);
    b.lose(2);
    b.back(2);
    b.settle_meta();
    b.finish_hashes(source, |_| 1);
    b.finish_hashes(asked(&b, 0), |_| 1); // The rebuild has restarted.
    assert!(b.copies().is_empty());
    let again = asked(&b, 2);
    b.finish_hashes(again, |_| 2);
    assert_eq!(b.copies()[0].blocks, REGION as u32);
    join(&mut b);
}

/// Rule 1: a block with a matching hash is durable only after the next flush.
#[test]
fn rule_01_a_rebuild_target_whose_cache_is_lost_before_its_flush_leaves() {
    for (differs, leaves) in [(false, true), (true, false)] {
        let mut b = returned();
        let source = asked(&b, 0);
        let target = asked(&b, 2);
        b.finish_hashes(source, |_| 1);
        b.finish_hashes(target, |_| if differs { 2 } else { 1 });
        assert_eq!(b.copies().len(), usize::from(differs));
        b.lose(2);
        b.input(Input::LegBack { leg: LegId(2), cache_lost: true });
        let dropped = b.drops.iter().any(|(leg, reason)| (leg.0, *reason) == (2, DropReason::CacheLost));
        assert_eq!(dropped, leaves, "what was only read elsewhere is not on its disk yet");
    }
}

/// Simulated disks that track the content of each block.
struct Disks {
    b: Bench,
    disks: BTreeMap<LegId, Vec<u8>>,
    slots: BTreeMap<CopySlot, Vec<u8>>,
    values: BTreeMap<HostId, u8>,
}

impl Disks {
    fn execute(&mut self, io: Io) {
        let Some(disk) = self.disks.get_mut(&io.leg) else { return };
        let range = io.lba as usize..io.lba as usize + io.blocks as usize;
        match (io.op, io.payload) {
            (Op::Read, Payload::Copy(slot)) => {
                self.slots.insert(slot, disk[range].to_vec());
            }
            (Op::Write { .. }, Payload::Copy(slot)) => {
                let data = &self.slots[&slot];
                disk[range].copy_from_slice(&data[..io.blocks as usize]);
            }
            (Op::Write { .. }, Payload::Host(id)) => disk[range].fill(self.values[&id]),
            _ => {}
        }
    }

    /// Completes one outstanding request. Returns `false` if there is none.
    fn step(&mut self, pick: usize) -> bool {
        let ios = self.b.ios.len();
        let hashes = self.b.hashes.len();
        let all = ios + hashes + self.b.metas.len();
        if all == 0 {
            return false;
        }
        match pick % all {
            i if i < ios => {
                let io = self.b.ios[i];
                self.execute(io);
                self.b.finish(io, Ok(()));
            }
            i if i < ios + hashes => {
                let asked = self.b.hashes[i - ios];
                let disk = self.disks[&asked.leg].clone();
                self.b.finish_hashes(asked, |lba| disk[lba as usize]);
            }
            i => {
                let meta = self.b.metas[i - ios - hashes].clone();
                self.b.finish_meta(&meta, Ok(()));
            }
        }
        true
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    /// For any differences and concurrent host writes, both replicas end up identical, and no block is copied that was
    /// already equal and not written.
    #[test]
    fn replicas_are_identical_after_a_rebuild_by_hashes(
        away in proptest::collection::vec((0..BLOCKS - 4, 1u32..4), 1..12),
        stale in proptest::collection::vec(any::<bool>(), BLOCKS as usize),
        writes in proptest::collection::vec((0..BLOCKS - 4, 1u32..4, 0usize..20), 0..20),
        picks in proptest::collection::vec(any::<usize>(), 400),
        lost_at in 0usize..60,
    ) {
        let mut p = with_bits(&["a", "b"], &[], 1, &[]);
        p.options.hash_blocks = 1;
        p.options.copy_window_blocks = 3;
        let mut b = left_alone(p);
        let source = vec![1u8; BLOCKS as usize];
        let mut target = vec![1u8; BLOCKS as usize];
        for (lba, blocks) in &away {
            let w = b.write(*lba, *blocks);
            b.settle_meta();
            b.reply_all(w);
            // Some writes did not change the content.
            (*lba..lba + u64::from(*blocks)).filter(|at| stale[*at as usize]).for_each(|at| target[at as usize] = 0);
        }
        let disk = b.disks[&LegId(1)].clone();
        b.disks.insert(LegId(2), disk);
        b.input(Input::AddLeg { leg: LegId(2), replica: replica("b"), local: false });
        b.commit();
        let differing = source.iter().zip(&target).filter(|(a, b)| a != b).count() as u64;
        let disks = [(LegId(0), source), (LegId(2), target)].into();
        let mut d = Disks { b, disks, slots: BTreeMap::new(), values: BTreeMap::new() };
        let mut writes = writes.into_iter();
        let mut written = 0;
        for (i, pick) in picks.iter().enumerate() {
            if i == lost_at {
                d.b.lose(2);
                d.b.back(2);
            }
            if pick % 3 == 0 && let Some((lba, blocks, value)) = writes.next() {
                let next = HostId(1000 + i as u64);
                d.values.insert(next, value as u8);
                d.b.input(Input::Host { id: next, op: Op::Write { fua: false }, lba, blocks });
                written += u64::from(blocks);
            }
            d.step(*pick);
        }
        for round in 0..100_000usize {
            if !d.step(round) {
                match d.b.updates.first().map(|s| s.reason) {
                    Some(_) => d.b.commit(),
                    None => break,
                }
            }
        }
        prop_assert_eq!(&d.b.core.config().in_sync, &set(&["a", "b"]));
        prop_assert_eq!(&d.disks[&LegId(0)], &d.disks[&LegId(2)]);
        // An interrupted copy repeats at most the windows that were in progress.
        let copied = d.b.core.status().healed.copied;
        prop_assert!(copied <= differing + written + 12, "{} copied, {} differed, {} written", copied, differing, written);
    }
}

/// No hashes are requested unless the option is set.
#[test]
fn hashing_is_off_by_default() {
    let b = opened(&["a", "b"], &[]);
    assert_eq!(b.core.status().healed, mirror_core::Healed::default());
}
