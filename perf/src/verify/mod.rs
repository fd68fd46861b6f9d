//! Verification: checks that written data is present, complete, at the right offset, and never older than data read
//! before.
//!
//! | Module | Responsibility | I/O |
//! |---|---|---|
//! | [`stamp`] | self-describing blocks | none |
//! | [`state`] | the state of one unit, in eight bytes | none |
//! | [`judge`] | allowed read results; classification of mismatches | none |
//! | [`model`] | all units; issue, acknowledge, fail, read | none |
//! | [`record`] | encoding of model changes | none |
//! | [`writelog`] | the file of records | the file |
//! | [`workload`] | phases: write and read under load, full read-back | none: polled by the worker |

pub mod judge;
pub mod model;
pub mod record;
pub mod stamp;
pub mod state;
#[cfg(test)]
mod tests;
pub mod workload;
#[cfg(test)]
mod workload_tests;
pub mod writelog;
