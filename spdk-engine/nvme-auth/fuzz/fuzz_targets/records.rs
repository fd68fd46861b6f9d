//! A TLS connection with somebody on the wire: what arrives is the beginning of what was sent.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::records(bytes);
});
