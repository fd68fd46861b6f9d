//! `addax-perf`: a load generator and data verifier for NVMe/TCP namespaces, built on the initiator that volumes use.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`cli`], [`units`] | command line; parsing of sizes, durations and addresses |
//! | [`access`] | access patterns: sequential, random, mixed |
//! | [`keys`] | key files for authentication and TLS |
//! | [`session`] | one host association: connect, reconnect, retry in-flight I/O |
//! | [`worker`] | maintains the queue depth on one core; records latencies and pauses |
//! | [`load`] | the measurement workload |
//! | [`verify`] | the verification workload |
//! | [`run`], [`progress`] | run the workloads on the engine's reactors |
//! | [`report`] | results as tables and JSON |
//!
//! Exit codes: 0 success, 1 mismatch, 2 usage error, 3 I/O or connection error.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod access;
pub mod cli;
pub mod keys;
pub mod load;
pub mod pace;
pub mod progress;
pub mod report;
pub mod run;
pub mod session;
pub mod units;
pub mod verify;
pub mod worker;
