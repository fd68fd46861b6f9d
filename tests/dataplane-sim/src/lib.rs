//! Whole engines on simulated machines: the simulator of everything below the mirror's rules.
//!
//! *What it is.* `mirror-sim` runs the mirror's core on a model of what surrounds it, many thousand operations a second.
//! Here the surroundings are the product's own: its reactor, NVMe/TCP target and initiator, logical volumes in SPDK's format, the
//! mirror device. Only what an operating system would give is simulated: clock, network, disks and their power
//! ([`net`], [`disk`], [`driver`]). Agents are a few tasks that keep the same order as the real ones ([`replica`], [`volume`]).
//!
//! *Invariants.* One thread, no real time. A seed draws all delays, losses and faults.
//!
//! *When a run fails* it says why, with the seed; `--trace` prints what happened, by simulated time.
#![forbid(unsafe_code)]

pub mod arbiter;
pub mod disk;
pub mod driver;
pub mod host;
pub mod net;
pub mod replica;
pub mod run;
pub mod site;
pub mod volume;

pub use run::{Broken, Outcome, run};
