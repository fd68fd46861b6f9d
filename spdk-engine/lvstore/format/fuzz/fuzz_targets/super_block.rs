//! Fuzzes super blocks: accepted input must round-trip byte for byte, and its geometry must fit the device.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::super_block(bytes);
});
