//! Rebuilds that skip the ranges that no replica has allocated (rule 36).

use mirror_core::format::RegionBits;
use mirror_core::{Input, LegError, LegId, Op, UpdateReason};

use crate::common::{Bench, HashRequest, REGION, replica, with_bits};

/// Enough regions for several maps of holes, and for several flushes.
const REGIONS: u32 = 20_000;

fn alone() -> Bench {
    let mut params = with_bits(&["a"], &[], 1, &[]);
    params.num_blocks = u64::from(REGIONS) * REGION;
    params.config.size_blocks = params.num_blocks;
    params.meta.inherited = RegionBits::empty(REGIONS);
    params.options.hole_blocks = 1;
    let mut bench = Bench::new(params);
    bench.start();
    bench
}

fn add_target(bench: &mut Bench) {
    bench.input(Input::AddLeg { leg: LegId(1), replica: replica("b"), local: false });
    bench.commit();
    bench.settle_meta();
}

/// Completes the rebuild while each leg reports the given blocks as allocated. Returns the ranges that were read.
fn rebuild(bench: &mut Bench, allocated: [&[u64]; 2]) -> Vec<(u64, u32)> {
    let mut read = Vec::new();
    loop {
        bench.settle_meta();
        if let Some(HashRequest { leg, io, lba, blocks }) = bench.holes.pop() {
            let mut map = vec![u8::MAX; blocks.div_ceil(8) as usize];
            let offsets = allocated[leg.0 as usize].iter().filter_map(|block| block.checked_sub(lba));
            offsets.filter(|bit| *bit < blocks.into()).for_each(|bit| map[bit as usize / 8] &= !(1 << (bit % 8)));
            bench.input(Input::Holes { leg, io, map: map.into() });
        } else if let Some(io) = bench.ios.first().copied() {
            read.extend((io.op == Op::Read).then_some((io.lba, io.blocks)));
            bench.finish(io, Ok(()));
        } else {
            assert_eq!(bench.asked().reason, UpdateReason::Join);
            return read;
        }
    }
}

#[test]
fn rule_36_a_rebuild_reads_only_what_the_source_or_the_target_has_allocated() {
    let mut bench = alone();
    add_target(&mut bench);
    assert_eq!(rebuild(&mut bench, [&[5, 6, 79_999], &[40_001]]), [(5, 2), (40_001, 1), (79_999, 1)]);
}

#[test]
fn rule_36_a_write_from_before_the_rebuild_may_still_fill_a_hole() {
    let mut bench = alone();
    let write = bench.write(9, 1);
    bench.settle_meta();
    add_target(&mut bench);
    assert_eq!(bench.legs_of(write), [0]);
    assert_eq!(rebuild(&mut bench, [&[], &[]]), [(9, 1)]);
}

#[test]
fn a_replica_that_cannot_report_holes_has_none() {
    let mut bench = alone();
    add_target(&mut bench);
    for HashRequest { leg, io, .. } in std::mem::take(&mut bench.holes) {
        bench.input(Input::LegDone { leg, io, result: Err(LegError::Other) });
    }
    assert_eq!(bench.copies().first().map(|io| (io.lba, u64::from(io.blocks))), Some((0, REGION)));
    assert_eq!(bench.drops, []);
}
