//! Examines a cluster or a machine for the command line and the web UI.
//!
//! *Failures.* An error is a message for the user, which callers only print or log.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod control_nodes;
pub mod doctor;
pub mod health;
pub mod stats;
pub mod support_bundle;
