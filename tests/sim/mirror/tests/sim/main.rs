//! Runs of the simulator: seeds that must pass, and injected bugs that it must find.
#![allow(clippy::unwrap_used)]

mod injected;
mod seeds;
