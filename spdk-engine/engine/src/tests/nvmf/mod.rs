//! The target on real reactors and real sockets, driven by a small host and by its RPC methods.
#![allow(clippy::unwrap_used)]
mod abort;
mod admin;
mod engine;
mod fences;
mod fuzz;
mod hash;
mod host;
mod io;
mod limits;
mod loading;
mod outdated;
mod pending;
mod probes;
mod unauthenticated;
