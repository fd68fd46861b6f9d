//! Key texts: the parser accepts exactly what a reference parser accepts.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::keys(bytes);
});
