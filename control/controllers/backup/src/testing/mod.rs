//! Support for tests.

pub mod world;
