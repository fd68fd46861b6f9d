//! Interoperability tests against upstream SPDK. `SPDK_DIR` must name a built SPDK tree.
#![allow(clippy::unwrap_used)]

mod adapters;
mod guest_engines;
mod guest_pci;
mod lvol_spdk;
mod packages;
mod spdk_hosts;
mod spdk_keys;
mod spdk_tools;
