//! DH-HMAC-CHAP messages from a peer without the secret must not authenticate to either end.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::chap(bytes);
});
