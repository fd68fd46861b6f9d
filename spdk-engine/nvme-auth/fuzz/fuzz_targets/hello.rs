//! Bytes of a TLS handshake from somebody without the key: neither end gets a session.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::hello(bytes);
});
