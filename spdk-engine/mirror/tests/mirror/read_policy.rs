//! Reads prefer the local replica while it is not the slower one.

use std::collections::BTreeMap;

use crate::common::{BLOCKS, Bench, MS, params};
use mirror_core::Nanos;

const US: Nanos = 1000;

/// Returns a mirror whose leg 0 is local and whose leg 1 is remote.
fn mirror() -> Bench {
    let mut p = params(&["a", "b"], &[], 1);
    p.legs[0].local = true;
    Bench::automatic(p)
}

/// Returns the percentage of reads that the local leg serves. Each leg serves one read at a time, in `service`.
fn local_percent(b: &mut Bench, depth: usize, service: [Nanos; 2]) -> u64 {
    const READS: u64 = 20_000;
    let mut due = BTreeMap::new();
    let mut free_at = [0; 2];
    let mut local = 0;
    for number in 0..READS {
        b.read(number % BLOCKS, 1);
        let io = *b.ios.last().unwrap();
        let leg = io.leg.0 as usize;
        local += u64::from(leg == 0);
        free_at[leg] = b.now.max(free_at[leg]) + service[leg];
        due.insert((free_at[leg], leg), io);
        if due.len() == depth {
            let ((at, _), io) = due.pop_first().unwrap();
            b.now = at;
            b.finish(io, Ok(()));
        }
    }
    b.settle_io();
    local * 100 / READS
}

#[test]
fn a_fast_local_replica_serves_every_read() {
    assert_eq!(local_percent(&mut mirror(), 1, [100 * US, 150 * US]), 100);
}

#[test]
fn a_loaded_local_replica_is_not_abandoned_for_an_idle_remote_one() {
    assert!(local_percent(&mut mirror(), 32, [MS, MS]) >= 98);
}

#[test]
fn reads_leave_a_slow_local_replica_and_return_with_hysteresis() {
    let mut b = mirror();
    for (local, expected) in [(1200 * US, 98..=100), (5 * MS, 0..=10), (1200 * US, 0..=2), (900 * US, 95..=100)] {
        b.advance(300_000 * MS);
        let percent = local_percent(&mut b, 4, [local, MS]);
        assert!(expected.contains(&percent), "{percent} % of the reads are local at {local} ns");
    }
}

#[test]
fn rule_12_a_remote_replica_stays_in_sync_although_the_local_one_is_far_faster() {
    let mut b = mirror();
    for _ in 0..1000 {
        let write = b.write(0, 1);
        for (leg, latency) in [(0, 2 * US), (1, 20 * MS)] {
            b.advance(latency);
            b.reply(write, leg, Ok(()));
        }
    }
    assert!(b.resets.is_empty() && b.updates.is_empty() && b.done.len() == 1000);
}
