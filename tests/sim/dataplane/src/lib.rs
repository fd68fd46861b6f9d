//! Complete engines on simulated machines: a simulator for the data plane around the mirror state machine.
//!
//! *What it is.* `mirror-sim` runs the mirror state machine against a model of its environment, at many thousands of
//! operations per second. Here the environment is the product's own code: the reactor, the NVMe/TCP target and
//! initiator, lvstores, and the mirror device. Only the operating system's part is simulated: clock,
//! threads, network, disks and power (`scheduler`, [`net`], [`disk`]). The agents run the product's engine owner
//! and replica owner ([`addax_owner`]). The loading of disks ([`replica`]) and the manager are simulated.
//!
//! *Invariants.* The simulator uses one thread and no real time. The seed determines all delays, losses and faults, and
//! the number and the interleaving of the reactors.
//!
//! *Failures.* A failing run reports the violation and its seed. `--trace` prints every event with its simulated time.
//! All state machines check their invariants after every input, and a violation ends the process with a panic.
#![forbid(unsafe_code)]

mod agent;
pub mod atlas;
mod checks;
pub mod disk;
mod driver;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod fair_disk;
mod full_disk;
pub mod host;
mod lone_disk;
pub mod membership_store;
pub mod neighbor;
pub mod net;
mod node;
pub mod pattern;
pub mod power_cuts;
pub mod replica;
pub mod run;
mod scheduler;
mod scripted_engine;
pub mod site;
pub mod volume;

pub use run::{Broken, Outcome, Part, Setup, run};
