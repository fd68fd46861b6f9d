//! Integration tests of NVMe authentication and TLS key handling.
#![allow(clippy::unwrap_used)]

mod fuzz;
mod psk;
