//! Integration tests of the embedded API server.
#![allow(clippy::unwrap_used)]

mod addax_kinds;
mod common;
mod crash;
mod kube_client;
mod kubectl;
mod raw_http;
