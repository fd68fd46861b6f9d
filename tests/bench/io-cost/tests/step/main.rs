//! The cost of one I/O in allocations, instructions and system calls.
#![allow(clippy::unwrap_used)]

mod allocations;
mod instructions;
mod volumes;
