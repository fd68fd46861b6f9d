//! Hosts wait only for what they touch (rule 36).

use mirror_core::{Input, LegError, LegId, Op, UpdateReason};

use crate::common::{Bench, HashRequest, MS, replica, with_bits};

/// Returns a mirror whose regions are all dirty. The background resync is hashing the first two.
fn dirty(min_in_sync: u32) -> Bench {
    let mut p = with_bits(&["a", "b"], &[], min_in_sync, &Vec::from_iter(0..16));
    p.options.hash_blocks = 1;
    p.options.paced = true;
    let mut b = Bench::new(p);
    b.start();
    b
}

fn hashes_at(b: &Bench, lba: u64) -> Vec<HashRequest> {
    b.hashes.iter().filter(|request| request.lba == lba).copied().collect()
}

fn match_all(b: &mut Bench) {
    b.hashes.clone().into_iter().for_each(|request| b.finish_hashes(request, |_| 1));
}

#[test]
fn rule_36_a_write_waits_for_neither_a_resync_nor_metadata() {
    let mut b = dirty(1);
    let write = b.write(41, 1);
    assert_eq!((b.legs_of(write), b.metas.len()), (vec![0, 1], 0));
    b.reply_all(write);
    assert_eq!((b.result_of(write), b.core.status().inherited_regions), (Some(Ok(())), 16));
}

#[test]
fn rule_36_reads_compare_and_repair_only_their_own_blocks_concurrently() {
    let mut b = dirty(1);
    let reads: Vec<_> = (32..64).map(|lba| b.read(lba, 1)).collect();
    assert_eq!(b.hashes.iter().filter(|request| request.blocks == 1).count(), 2 * reads.len());
    for (lba, read) in (32..).zip(&reads) {
        let differs = lba % 2 == 0;
        for request in hashes_at(&b, lba) {
            b.finish_hashes(request, |_| u8::from(differs && request.leg == LegId(1)));
        }
        assert_eq!(b.ios_of(*read).is_empty(), differs);
    }
    assert!(b.copies().iter().all(|copy| copy.blocks == 1));
    b.settle_io();
    assert!(reads.iter().all(|read| b.result_of(*read) == Some(Ok(()))));
    assert_eq!(b.core.status().inherited_regions, 16);
}

#[test]
fn rule_36_a_reconnection_makes_a_read_compare_again() {
    let mut b = dirty(1);
    let read = b.read(43, 2);
    hashes_at(&b, 43).into_iter().for_each(|request| b.finish_hashes(request, |_| 1));
    b.lose(1);
    match_all(&mut b);
    b.back(1);
    b.start();
    assert_eq!((hashes_at(&b, 43).len(), b.ios_of(read).len()), (2, 0));
}

#[test]
fn rule_36_the_background_resync_yields_to_hosts_and_ends() {
    let mut b = dirty(1);
    let mut milliseconds = 0;
    while b.core.status().inherited_regions > 3 && milliseconds < 100 {
        b.host(Op::Flush, 0, 0);
        b.settle_io();
        b.now += MS;
        match_all(&mut b);
        assert!(b.hashes.is_empty(), "a pause follows each window");
        milliseconds += 1;
    }
    assert!((32..42).contains(&milliseconds), "{milliseconds}");
    b.advance(2 * MS);
    b.host(Op::Flush, 0, 0);
    b.settle_io();
    b.now += MS;
    (0..3).for_each(|_| match_all(&mut b));
    assert_eq!(b.core.status().inherited_regions, 0, "the last regions need no pause");
}

#[test]
fn rule_36_a_window_that_waits_for_a_frozen_write_does_not_block_the_rebuild() {
    let mut b = dirty(2);
    let write = b.write(8, 1);
    match_all(&mut b);
    assert!(b.hashes.is_empty(), "the next window waits for the write");
    b.reply(write, 0, Ok(()));
    b.reply(write, 1, Err(LegError::Media));
    b.input(Input::AddLeg { leg: LegId(2), replica: replica("c"), local: false });
    b.commit();
    b.settle();
    assert_eq!(b.asked().reason, UpdateReason::Join);
}
