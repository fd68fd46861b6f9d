//! Fuzzes RAID superblocks: accepted input must round-trip byte for byte.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::raid(bytes);
});
