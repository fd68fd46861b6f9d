//! The CSI driver on a real local cluster: with simulated machines for its nodes, and with a real Linux kernel in a guest.
//!
//! The tests that boot the guest belong to the `guest` tier.
#![allow(clippy::unwrap_used)]

mod auto_restore;
mod backups;
mod calls;
mod initiators;
mod instant_restore;
mod linux;
mod metadata;
mod sanity;
mod simulated;
