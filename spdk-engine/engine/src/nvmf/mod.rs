//! NVMe over Fabrics target, TCP transport, as SPDK's: what its initiator and the Linux kernel's use.
//!
//! | Module | Job | Core |
//! |---|---|---|
//! | [`target`], [`subsystem`] | subsystems, listening sockets, hosts, namespaces | control |
//! | [`connect`], `secure`, [`limits`] | connections up to their Connect and authentication; TLS; how many | control |
//! | [`controller`], [`admin`], [`identify`], [`logs`], [`features`], [`events`], [`discovery`] | admin queues | control |
//! | [`poll_group`], [`io`], `sequences`, `fused`, `holds` | I/O queues | data |
//! | [`session`] | the PDU state machine, without I/O | both |
//! | [`auth`] | DH-HMAC-CHAP on every queue | both |
//! | [`reservation`] | who holds a namespace | both |
//! | [`conn`] | a socket and its session | both |
//! | [`queues`], [`ana`], [`errors`], [`log_limit`] | what both sides share | both |
//! | [`rpc`] | `nvmf_*` methods, saved configuration | control |
//!
//! *Flow.* A connection is accepted on the control core and stays there up to its Connect and authentication. An admin
//! queue stays; an I/O queue moves, socket and session together, to the data core where the subsystem's devices are at home, or to the next
//! one in turn. From then on the two sides talk by messages only.
//!
//! *Invariants.* Hosts that are not on a subsystem's list are refused (deny by default). Taking a host, a listener, a
//! namespace or a subsystem away is answered only after all I/O under it has completed on every core: what a caller was
//! told is gone can write no more. Every wait has a deadline, every queue a bound.
//!
//! *When things fail.* Wrong PDUs end their connection, wrong commands are answered; neither reaches a device.

pub mod address;
pub mod admin;
pub mod ana;
pub mod auth;
pub mod conn;
pub mod connect;
pub mod controller;
pub mod discovery;
pub mod errors;
pub mod events;
pub mod features;
mod fused;
mod hash;
pub mod identify;
pub mod io;
pub mod limits;
pub mod log_limit;
pub mod logs;
pub mod options;
pub mod poll_group;
pub mod queues;
mod range_lock;
pub mod reservation;
mod rpc;
mod secure;
mod sequences;
pub mod session;
pub mod subsystem;
pub mod target;
#[cfg(test)]
mod tests;

use crate::rpc::Methods;

/// Adds this module's methods.
pub fn register(methods: &mut Methods) {
    rpc::register(methods);
}
