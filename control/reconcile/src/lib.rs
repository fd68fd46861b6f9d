//! The runtime that the controllers share.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod api;
pub mod events;
pub mod queue;

pub use api::{Untyped, named};
