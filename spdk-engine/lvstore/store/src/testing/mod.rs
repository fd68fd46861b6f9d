//! Support for tests and simulators that run a real store on simulated disks.
//!
//! | Module | Contents |
//! |---|---|
//! | [`power`] | a disk with a volatile cache that can lose power after any operation |
//! | [`image`] | the content of such a disk |
//! | [`exec`] | a seeded, single-stepping executor for these disks |
//! | [`model`] | the expected content of a store after a list of calls |
//! | [`program`] | random operation sequences and their shrinking |
//! | [`pattern`] | data patterns that reveal misplaced blocks |
//!
//! All behavior is determined by the seed.

pub mod crash;
pub mod device;
pub mod exec;
pub mod gates;
pub mod image;
pub mod ledger;
pub mod model;
pub mod pattern;
pub mod power;
pub mod program;
pub mod world;

pub use exec::{Exec, Spawner, Stuck, pause};
pub use image::{Fill, Image};
pub use model::{Call, Model, VolId};
pub use power::{DiskFailure, DiskOp, PowerDisk, PowerOptions, Tear, Unmapped};
pub use program::{Kind, Op, Shape};
pub use sim_rng::Rng;
