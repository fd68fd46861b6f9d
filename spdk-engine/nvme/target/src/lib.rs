//! NVMe over Fabrics target with the TCP transport. It is compatible with SPDK's target, and implements the features
//! that the SPDK and Linux kernel initiators use.
//!
//! | Module | Purpose | Core |
//! |---|---|---|
//! | [`target`], [`subsystem`] | subsystems, listening sockets, hosts, namespaces | control |
//! | [`connect`], `secure`, [`limits`] | pending connections; TLS; connection limits | control |
//! | [`controller`], [`admin`], [`identify`], [`logs`], [`features`] | admin queues | control |
//! | [`outdated`] | reconnections of devices with an outdated cache | control |
//! | [`events`], [`discovery`] | asynchronous events; the discovery log page | control |
//! | [`poll_group`], [`io`], `sequences`, `activity` | I/O queues | data |
//! | [`direct`] | I/O of initiators in this process | data |
//! | [`session`] | the sans-I/O PDU state machine | both |
//! | [`auth`] | DH-HMAC-CHAP on every queue | both |
//! | [`conn`] | a socket and its session | both |
//! | [`queues`], [`ana`], [`errors`] | state shared by control and data cores | both |
//! | `rpc` | `nvmf_*` methods, saved configuration | control |
//!
//! *Flow.* A connection is accepted on the control core and stays there until its Connect and authentication are
//! complete. An admin queue remains there. An I/O queue moves, with its socket and session, to the home core of the
//! subsystem's devices, or else to the next data core in round-robin order. From then on, the cores communicate only by
//! messages.
//!
//! *Invariants.* Hosts that are not on a subsystem's allow list are denied by default. The removal of a host, listener,
//! namespace or subsystem returns only after all its I/O has completed on every core, so no write can land afterwards.
//! Every wait has a timeout, and every queue is bounded.
//!
//! *Failures.* An invalid PDU ends its connection, and an invalid command completes with an error. Neither reaches a
//! device.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod activity;
pub mod address;
pub mod admin;
pub mod ana;
pub mod auth;
pub mod conn;
pub mod connect;
pub mod controller;
pub mod direct;
pub mod discovery;
pub mod errors;
pub mod events;
pub mod features;
pub mod hash;
pub mod identify;
pub mod io;
pub mod limits;
pub mod logs;
pub mod options;
pub mod outdated;
pub mod poll_group;
mod probe;
pub mod queues;
mod rpc;
mod secure;
mod sequences;
pub mod session;
pub mod subsystem;
pub mod target;

use engine_app::rpc::Methods;

/// Adds this module's methods.
pub fn register(methods: &mut Methods) {
    rpc::register(methods);
}
