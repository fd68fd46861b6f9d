//! Integration tests of buffer pools and hugepage reservations.
//! `fallback_warning.rs` is a separate test binary because it needs a process of its own.
#![allow(clippy::unwrap_used)]

mod on_host;
mod pool;
