//! Fuzzes whole images with arbitrary metadata changes and corrected CRCs.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::image(bytes);
});
