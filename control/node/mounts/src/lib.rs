//! Connects and mounts volumes on a host without Kubernetes, and keeps them usable when they fail over.
//!
//! The crate has the logic of `addax connect` and `addax mount`, and two daemons: the [follower](connect::follow) and the
//! [volume plugin](mount::plugin). They coordinate through the [state directory](state), and leave the work on devices and file
//! systems to `addax_host`, which the CSI driver shares.
//!
//! *Failures.* An error is a message for the user, which callers only print or log. Warnings go to standard error.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod connect;
pub mod identity;
pub mod mount;
pub mod state;
