//! Fuzzes metadata pages and descriptors: accepted input must round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::page(bytes);
});
