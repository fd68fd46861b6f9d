//! Messages of DH-HMAC-CHAP from somebody without the secret: neither end is convinced.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::chap(bytes);
});
