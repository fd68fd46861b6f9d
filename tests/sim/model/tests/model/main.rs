//! Exhaustive checks of the replication protocol and of its implementation.
#![allow(clippy::unwrap_used)]

mod availability;
mod holds;
mod injected;
mod missed;
mod product;
mod resync;
mod rollback;
mod write_table;
