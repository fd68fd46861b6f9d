//! End-to-end tests of `addax-engine` processes without a control plane.
#![allow(clippy::unwrap_used)]

mod attacks;
mod delta;
mod journaled;
mod load;
mod lvol_rpc;
mod mirror_rpc;
mod nbd;
mod rpc_client;
