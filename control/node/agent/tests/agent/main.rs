//! Integration tests of the agent, through its gRPC interface.
#![allow(clippy::unwrap_used)]

mod grpc;
mod programs;
mod replica_node;
mod volume;
