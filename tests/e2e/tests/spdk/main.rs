//! Interoperability tests against upstream SPDK. `SPDK_DIR` must name a built SPDK tree.
#![allow(clippy::unwrap_used)]

mod flushes;
mod lvol_spdk;
mod spdk_hosts;
mod spdk_keys;
mod spdk_tools;
