//! Tests of QoS limits on two cores, in simulated time.

use engine_reactor::driver::NANOS_PER_S;
use serde_json::{Value, json};

use crate::testing::disk::Medium;
use crate::testing::{World, uuid};

fn limited(limits: &Value) -> World {
    let mut world = World::new(2, super::register);
    world.add_disk("D", &Medium::new(uuid(1), 4096, 16));
    world.ok("addax_set_qos", json!({ "name": "D", "limits": limits }));
    world
}

/// Reads and writes on both cores for four seconds, as fast as the limits allow, and checks each core's reads and
/// writes per second.
fn assert_rates(world: &mut World, expected: [u64; 2]) {
    let handles = [1, 2].map(|core| world.open("D", core));
    let begin =
        |n: usize| if n.is_multiple_of(2) { handles[n / 2 % 2].read(0, 1) } else { handles[n / 2 % 2].write(0, 1, 7) };
    let mut flying: Vec<_> = (0..16).map(begin).collect();
    let mut done = [0_u64; 4];
    let end = world.core(1).now() + 4 * NANOS_PER_S;
    while world.core(1).now() < end {
        world.round();
        for (n, io) in flying.iter_mut().enumerate().filter(|(_, io)| io.status().is_some()) {
            done[n % 4] += 1;
            *io = begin(n);
        }
    }
    for (seen, rate) in done.into_iter().zip(expected.repeat(2)) {
        assert!(seen.abs_diff(4 * rate) * 50 <= 4 * rate, "{done:?} in four seconds, not {expected:?} in each");
    }
}

#[test]
fn each_limit_is_enforced_and_shared_evenly() {
    for (limits, expected) in [
        (json!({ "rw_ios_per_sec": 400 }), [100, 100]),
        (json!({ "rw_mbytes_per_sec": 2, "rw_ios_per_sec": 4000 }), [128, 128]),
        (json!({ "r_ios_per_sec": 100, "w_mbytes_per_sec": 1 }), [50, 128]),
        (json!({ "w_ios_per_sec": 100, "r_mbytes_per_sec": 1 }), [128, 50]),
        (json!({ "w_ios_per_sec": 100, "rw_ios_per_sec": 400 }), [150, 50]),
    ] {
        assert_rates(&mut limited(&limits), expected);
    }
}

#[test]
fn unused_rate_accumulates_only_up_to_the_burst() {
    let mut world = limited(&json!({ "rw_ios_per_sec": 400, "burst_ms": 1000 }));
    world.run(world.core(0).sleep(3 * NANOS_PER_S));
    assert_rates(&mut world, [125, 125]);
}

#[test]
fn close_releases_throttled_io() {
    let mut world = limited(&json!({ "rw_ios_per_sec": 1 }));
    let handle = world.open("D", 1);
    let reads = [(); 4].map(|()| handle.read(0, 1));
    let done = || reads.iter().filter(|read| read.status().is_some()).count();
    world.rounds(200);
    assert_eq!(done(), 1);
    handle.close();
    world.rounds(200);
    assert_eq!(done(), 4);
}

#[test]
fn limits_are_saved_until_they_are_removed() {
    let mut world = limited(&json!({ "rw_ios_per_sec": 10, "r_mbytes_per_sec": 5 }));
    let (method, params) = world.saved("bdev").remove(0);
    assert_eq!(json!([method, params["limits"]["rw_ios_per_sec"]]), json!(["addax_set_qos", 10]));
    assert_eq!(world.call(&method, json!({ "name": "E", "limits": {} })).unwrap_err().code, -19);
    world.ok(&method, json!({ "name": "D", "limits": {} }));
    assert_eq!(world.saved("bdev"), []);
}
