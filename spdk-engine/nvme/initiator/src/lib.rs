//! The NVMe/TCP host, independent of bdevs and RPC.
//!
//! It needs only a [`Core`](engine_reactor::Core), a [`Net`](engine_reactor::net::Net) and parameters, so a load
//! generator can use the same code as a volume.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`qpair`] | Sans-I/O state machine of one connection: commands in, bytes out; bytes in, completions out |
//! | [`slots`], [`data`] | Command IDs; a command's data as a range over buffers |
//! | [`connection`] | Socket and queue pair on a core: sending, receiving, deadlines, awaitable commands |
//! | [`controller`] | An association: admin queue, bring-up, keep-alive, events, I/O queues |
//! | `admin`, `auth` | Individual admin commands; TLS and DH-HMAC-CHAP |
//! | [`identify`] | Controller and namespace properties |
//!
//! *Invariants.* Every command except Asynchronous Event Requests has a deadline. A session never outlives its
//! connection: I/O is retried on a new one, after the old socket has been closed.
//!
//! *Failures.* [`HostError`] names the operation that failed and the cause.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admin;
mod auth;
pub mod connection;
pub mod controller;
pub mod data;
pub mod identify;
pub mod qpair;
pub mod slots;
#[cfg(test)]
mod tests;

pub use connection::{Conn, Owner};
pub use controller::{Controller, ControllerEvents, ControllerParams, QueueSpec, open_queue};
pub use data::Data;
pub use identify::{NamespaceInfo, NsLimits};
use nvme_wire::Status;
use nvme_wire::fabrics::ConnectError;
pub use qpair::{Command, Fault, Params, Qpair};

/// Why a connection has ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// A protocol violation, either by the peer or, according to the peer, by this host.
    #[error(transparent)]
    Protocol(#[from] Fault),
    #[error("the peer has closed the connection")]
    PeerClosed,
    #[error("socket: {0}")]
    Socket(String),
    #[error("a command was not answered in time")]
    Deadline,
    #[error("this end has closed the connection")]
    Closed,
}

/// Error of a request to a controller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    #[error("connect to {address}: {source_text}")]
    Socket { address: String, source_text: String },
    #[error("{what}: the connection was lost: {loss}")]
    Lost { what: &'static str, loss: Loss },
    #[error("{what}: no answer within the deadline")]
    Deadline { what: &'static str },
    #[error("the controller rejected the Connect command: {status}{}", refused_field(*.status, *.dw0))]
    Refused { status: Status, dw0: u32 },
    #[error("TLS handshake: {reason}")]
    Handshake { reason: String, is_denied: bool },
    #[error("authentication: {0}")]
    Authentication(#[from] nvme_auth::Failure),
    #[error("{what}: {status}")]
    Command { what: &'static str, status: Status },
    #[error("{what}: the queue is full")]
    QueueFull { what: &'static str },
    #[error("{field} {value}: {allowed}")]
    Invalid { field: &'static str, value: String, allowed: &'static str },
}

fn refused_field(status: Status, dw0: u32) -> String {
    if status.is(Status::CONNECT_INVALID_PARAMETERS) {
        return format!(" ({})", ConnectError::from_dw0(dw0));
    }
    String::new()
}

impl HostError {
    /// Whether the target rejects this host, because it was fenced or was never allowed.
    #[must_use]
    pub fn is_host_rejected(&self) -> bool {
        matches!(self, Self::Handshake { is_denied: true, .. })
            || matches!(self, Self::Refused { status, .. } if status.is(Status::CONNECT_INVALID_HOST))
    }
}
