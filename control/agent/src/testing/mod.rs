//! Test doubles.

pub mod arbiter;
#[cfg(test)]
pub(crate) mod data_plane;
