//! See the body, which the tests run too.
#![no_main]

#[path = "../bodies/connect.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| body::run(bytes));
