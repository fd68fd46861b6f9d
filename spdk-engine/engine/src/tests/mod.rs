//! Tests that need several layers of the data plane together.

mod nvmf;
