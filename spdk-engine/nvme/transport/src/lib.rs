//! The parts of NVMe/TCP that the initiator and the target share: the buffers of a connection, and the keys of a host.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod keys;
pub mod rx;
pub mod tx;
