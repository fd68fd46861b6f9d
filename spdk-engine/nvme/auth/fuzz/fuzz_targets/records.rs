//! A TLS connection with an active attacker: the received data must be a prefix of the sent data.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::records(bytes);
});
