//! Properties of the volume path that a new baseline must not change.

use addax_hugepages::crc_bytes_read;
use io_cost::host::{Op, Workload};
use io_cost::wire::Calls;
use io_cost::{Device, Setup, Step};
use lvol_core::injected::{Bug, plant};

const BATCHES: u32 = 50;

/// Calls `check` with the replica count, the workload and the calls of each case, on nodes with two data reactors.
fn for_each_case(checksums: bool, check: impl Fn(u64, Workload, Calls)) {
    for (device, replicas) in [(Device::Volume1, 1), (Device::Volume3, 3)] {
        let mut step = Step::new(Setup { checksums, ..Setup::new(device, 2) }).unwrap();
        let mut host = step.attach().unwrap();
        for (op, depth) in [(Op::Read, 1), (Op::Read, 32), (Op::Write, 1), (Op::Write, 32)] {
            let io = Workload { op, bytes: 4096, depth };
            step.warm_up(&mut host, &io, BATCHES).unwrap();
            check(replicas, io, step.run(&mut host, &io, BATCHES).unwrap());
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn the_local_replica_causes_no_network_calls() {
    for_each_case(true, |replicas, io, calls| assert_eq!(calls.same_node, 0, "{replicas} replicas, {io:?}: {calls:?}"));
}

#[test]
#[ignore = "slow simulation"]
fn a_read_is_one_disk_operation_and_a_write_is_one_per_replica() {
    for_each_case(false, |replicas, io, calls| {
        let expected = u64::from(BATCHES) * u64::from(io.depth) * if io.op == Op::Write { replicas } else { 1 };
        assert_eq!(calls.disk_ops, expected, "{replicas} replicas, {io:?}: {calls:?}");
    });
}

#[test]
#[ignore = "slow simulation"]
fn the_data_of_reads_and_overwrites_stays_on_one_reactor() {
    for_each_case(true, |replicas, io, calls| {
        let data_ops = u64::from(BATCHES) * u64::from(io.depth) * if io.op == Op::Write { replicas } else { 1 };
        let local_ops = calls.disk_ops - calls.cross_reactor_disk_ops;
        assert_eq!(local_ops, data_ops, "{replicas} replicas, {io:?}: {calls:?}");
    });
}

#[test]
fn each_node_computes_the_crc_of_an_overwritten_block_once() {
    for (device, nodes) in [(Device::Volume1, 1), (Device::Volume3, 3)] {
        for checksums in [false, true] {
            let mut step = Step::new(Setup { checksums, ..Setup::new(device, 2) }).unwrap();
            let mut host = step.attach().unwrap();
            for bytes in [4096, 16 << 10, 128 << 10] {
                let io = Workload { op: Op::Write, bytes, depth: 2 };
                step.warm_up(&mut host, &io, 1).unwrap();
                let before = crc_bytes_read();
                step.run(&mut host, &io, 1).unwrap();
                let expected = if checksums { nodes * u64::from(io.depth) * u64::from(bytes) } else { 0 };
                assert_eq!(crc_bytes_read() - before, expected, "{device:?}, {io:?}");
            }
        }
    }
}

#[test]
fn a_steady_commit_takes_two_serial_disk_operations() {
    for (reactors, bytes, depth) in [(1, 4096, 1), (2, 4096, 1), (2, 16 << 10, 4)] {
        let mut step = Step::new(Setup::new(Device::Volume3, reactors)).unwrap();
        let mut host = step.attach().unwrap();
        let write = Workload { op: Op::Write, bytes, depth };
        let flush = Workload { op: Op::Flush, bytes: 0, depth: 1 };
        step.warm_up(&mut host, &write, 1).unwrap();
        let mut commit = || [write, flush].map(|io| step.serial_disk_ops(&mut host, &io).unwrap());
        assert_eq!(commit(), [1, 2], "the first flush is not expected");
        commit();
        for _ in 0..3 {
            assert_eq!(commit(), [1, 1], "{write:?} on {reactors} reactors");
        }
    }
}

#[test]
fn a_steady_commit_takes_one_disk_operation_without_a_volatile_cache() {
    for checksums in [false, true] {
        let mut step = Step::new(Setup { checksums, has_cache: false, ..Setup::new(Device::Volume3, 2) }).unwrap();
        let mut host = step.attach().unwrap();
        let write = Workload { op: Op::Write, bytes: 4096, depth: 1 };
        let flush = Workload { op: Op::Flush, bytes: 0, depth: 1 };
        step.warm_up(&mut host, &write, 1).unwrap();
        let commits = [(); 5].map(|()| [write, flush].map(|io| step.serial_disk_ops(&mut host, &io).unwrap()));
        assert_eq!(commits[2..], [[1, 0]; 3]);
        let first_write = Workload { op: Op::FirstWrite, ..write };
        // The overwrites of a new block have filled its cluster, so the first writes begin in the next one.
        step.run(&mut host, &first_write, 32).unwrap();
        let first_writes = [(); 3].map(|()| step.serial_disk_ops(&mut host, &first_write).unwrap());
        assert_eq!(first_writes[2], 1, "the journal record is written with the data");
        plant(Some(Bug::NoChecksum));
        let serial = step.serial_disk_ops(&mut host, &first_write).unwrap();
        plant(None);
        assert_eq!(serial, 2, "a record without a checksum must wait for its data");
    }
}

#[test]
fn lanes_add_no_crc_and_no_local_network_call() {
    let mut step = Step::new(Setup { volume_reactors: 4, ..Setup::new(Device::Volume3, 4) }).unwrap();
    let mut host = step.attach().unwrap();
    for op in [Op::Write, Op::Read] {
        let io = Workload { op, bytes: 4096, depth: 30 };
        step.warm_up(&mut host, &io, BATCHES).unwrap();
        let before = crc_bytes_read();
        let calls = step.run(&mut host, &io, 1).unwrap();
        assert_eq!(calls.same_node, 0, "{io:?}: {calls:?}");
        if op == Op::Write {
            assert_eq!(crc_bytes_read() - before, 3 * 30 * 4096);
        }
    }
}

#[test]
fn first_writes_cross_to_the_reactor_of_the_lvstore() {
    let mut step = Step::new(Setup::new(Device::Volume3, 2)).unwrap();
    let mut host = step.attach().unwrap();
    let calls = step.run(&mut host, &Workload { op: Op::FirstWrite, bytes: 4096, depth: 1 }, 4).unwrap();
    assert!(calls.cross_reactor_disk_ops >= 3 * 4, "{calls:?}");
}
