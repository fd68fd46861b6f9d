//! TLS handshake bytes from a peer without the key must not establish a session at either end.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::hello(bytes);
});
