//! Object builders and a simulated cluster, for tests.

pub(crate) mod builders;
mod world;
