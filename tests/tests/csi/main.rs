//! The CSI driver on a real local cluster: with simulated machines for its nodes, and with a real Linux kernel in a guest.
//!
//! Those with the guest take long: `make csi-sanity` and `make csi-guest` run them.
#![allow(clippy::unwrap_used)]

mod calls;
mod linux;
mod metadata;
mod sanity;
mod simulated;
