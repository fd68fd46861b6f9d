//! TLS identities: a key is derived only for identities that the configured key would produce itself.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../bodies/mod.rs"]
#[allow(dead_code)]
mod bodies;

fuzz_target!(|bytes: &[u8]| {
    bodies::identity(bytes);
});
