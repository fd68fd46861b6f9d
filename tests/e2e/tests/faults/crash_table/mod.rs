//! The crash table, row by row, and the failure that each rule prevents (the `else_` tests), on real processes: kill
//! -9, SIGSTOP, packet loss, a slow membership store and a hanging disk. The table in `docs/design/testing.md` lists what
//! each test shows and what real processes cannot show.
//!
//! *Method.* All tests share one cluster of three nodes, each in its own network namespace. Every test has its own
//! volume under a verifying load ([`scene`]). A failed test destroys the cluster, and the next test creates a new one.
//!
//! *Asserted in every test.* The host sees a pause but no error. No block is lost, stale or torn, during the faults or
//! afterwards. At the end, all replicas are in sync and byte-identical on disk.

mod disks;
mod engines;
mod hosts;
mod members;
mod membership_store;
mod scene;
