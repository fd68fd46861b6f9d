//! Runs the fuzz targets without a fuzzer, on their stored seeds and on deterministic mutations of them.
//!
//! `ADDAX_FUZZ_INPUTS` is the number of inputs per parser. Handshakes cost a hundred times as much, and get a hundredth
//! of that.

use std::path::Path;

#[path = "../../fuzz/bodies/mod.rs"]
mod bodies;

fn run(target: &str, body: fn(&[u8]) -> bool, cost: usize) {
    let inputs = std::env::var("ADDAX_FUZZ_INPUTS").map_or(30_000, |count| count.parse::<usize>().unwrap()) / cost;
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds").join(target);
    let mut seeds: Vec<_> =
        std::fs::read_dir(directory).unwrap().map(|entry| std::fs::read(entry.unwrap().path()).unwrap()).collect();
    seeds.sort();
    let mut state = 1_u64;
    let mut below = |bound: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % bound
    };
    let mut deep = 0;
    for number in 0..inputs {
        let mut bytes = seeds[number % seeds.len()].clone();
        for _ in 0..if number < seeds.len() { 0 } else { 1 + below(4) } {
            let at = below(bytes.len() + 1);
            let other = &seeds[below(seeds.len())];
            let value = [below(4), below(256), other[below(other.len())].into()][below(3)] as u8;
            match below(8) {
                0 => bytes.truncate(at),
                1 => bytes.insert(at, value),
                2 => {
                    drop(bytes.splice(at..bytes.len().min(at + below(8)), other[below(other.len())..].iter().copied()))
                }
                _ => bytes.get_mut(at).into_iter().for_each(|byte| *byte = value),
            }
        }
        let outcome = std::panic::catch_unwind(|| body(&bytes));
        deep += usize::from(outcome.unwrap_or_else(|_| panic!("{target}, input {number}: {}", bytes.escape_ascii())));
    }
    println!("{target}: {inputs} inputs, {deep} of them beyond the first checks");
    assert!(deep > 0 && deep < inputs, "{target}: {deep} of {inputs} inputs get beyond the first checks");
}

#[test]
fn texts_of_keys() {
    run("keys", bodies::keys, 1);
}

#[test]
fn identities() {
    run("identity", bodies::identity, 1);
}

#[test]
fn messages_of_authentication() {
    run("chap", bodies::chap, 1);
}

#[test]
fn handshakes_of_unauthenticated_peers() {
    run("hello", bodies::hello, 100);
}

#[test]
fn connections_that_are_tampered_with() {
    run("records", bodies::records, 100);
}
