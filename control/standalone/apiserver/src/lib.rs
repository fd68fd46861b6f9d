//! The embedded API server: a Kubernetes-style API for Addax's kinds on a crash-safe file or on etcd, for machines
//! without Kubernetes and for tests. Plain `kubectl` and the `kube` crate work against it.
//!
//! ```text
//! socket ─▶ server ─▶ http ─▶ rest ─▶ schema, patch, apply, selector
//!                       │       └───▶ store ─▶ file or etcd
//!                       └─▶ watch ─────▲ ▲
//!                       gc ─────────────┘
//! ```
//!
//! What it leaves out of a real API server: RBAC objects (see [`auth`]),
//! calls of webhooks (see [`hooks`]), protobuf. Everything it serves behaves as kube-apiserver does, so that controllers and tests
//! can move between the two.
#![cfg_attr(test, allow(clippy::unwrap_used))]
#![cfg_attr(not(feature = "etcd"), allow(dead_code))]

mod apply;
pub mod auth;
pub mod clock;
pub mod discovery;
pub mod error;
#[cfg(feature = "testing")]
pub mod fault;
mod gc;
pub mod hooks;
pub mod http;
pub mod jsonpath;
pub mod openapi;
pub mod patch;
pub mod registry;
pub mod rest;
pub mod schema;
pub mod selector;
pub mod server;
pub mod store;
pub mod table;
pub mod watch;

pub use addax_listener::tls::TlsConfig;
pub use server::{Embedded, Etcd, Server, ServerConfig, ServerError};
