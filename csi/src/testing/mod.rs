//! Test doubles.

pub mod host;
