//! Test doubles.

#[cfg(test)]
pub(crate) mod data_plane;
pub mod membership_store;
