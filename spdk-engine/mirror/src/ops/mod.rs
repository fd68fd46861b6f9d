//! Operations on a whole volume: snapshot, revert and expansion.

pub(crate) mod expand;
pub mod heads;
pub(crate) mod revert;
pub(crate) mod snapshot;
