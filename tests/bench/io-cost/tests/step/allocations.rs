//! In the steady state an I/O allocates nothing.

use clap::ValueEnum;
use io_cost::host::{Op, Workload};
use io_cost::{Device, Setup, Step};

/// Number of batches after which every table, queue and buffer has reached its final capacity.
const WARM_UP: u32 = 50;
const BATCHES: u32 = 100;

fn allocations(setup: Setup, io: Workload) -> u64 {
    let mut step = Step::new(setup).unwrap();
    let mut host = step.attach().unwrap();
    step.warm_up(&mut host, &io, WARM_UP).unwrap();
    allocation_counter::measure(|| _ = step.run(&mut host, &io, BATCHES).unwrap()).count_total
}

#[test]
#[ignore = "slow simulation"]
fn an_io_allocates_nothing() {
    for &device in Device::value_variants() {
        let setup = Setup { checksums: false, ..Setup::new(device, 2) };
        for op in [Op::Read, Op::Write] {
            for (bytes, depth) in [(4096, 1), (4096, 32), (4096, 128), (16_384, 8), (131_072, 8)] {
                let io = Workload { op, bytes, depth };
                assert_eq!(allocations(setup, io), 0, "{device:?} {io:?}");
            }
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn checksums_allocate_only_for_the_batches_of_their_log() {
    for (device, replicas) in [(Device::Volume1, 1), (Device::Volume3, 3)] {
        for reactors in [1, 2] {
            let setup = Setup::new(device, reactors);
            let read = Workload { op: Op::Read, bytes: 4096, depth: 32 };
            assert_eq!(allocations(setup, read), 0, "{setup:?}");
            let writes = u64::from(BATCHES) * u64::from(read.depth) * replicas;
            let count = allocations(setup, Workload { op: Op::Write, ..read });
            assert!(count < writes / 4, "{setup:?}: {count} allocations for {writes} writes");
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn the_counter_counts() {
    let boxed = allocation_counter::measure(|| drop(std::hint::black_box(Box::new(5))));
    assert_eq!(boxed.count_total, 1);
}
