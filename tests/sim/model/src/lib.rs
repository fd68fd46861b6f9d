//! An exhaustive model of the mirror's membership protocol, which explores every order of steps within bounds.
//!
//! *What it is.* Two engines (each can crash and restart), three replicas, one membership store, and one block of data.
//! Writes are increasing numbers. The simulator (`mirror-sim`) runs the product's code in many histories. This model is
//! a small, independent specification of the rules, and is checked in *all* histories. The tests check the quick
//! [`SCENARIOS`] and verify that each injected [`Bug`] is detected. `make sim SIM=model` checks all scenarios.
//!
//! *Rules and their steps.*
//!
//! | Rule | Steps |
//! |---|---|
//! | 1 acknowledgement | [`Step::Acknowledge`]: every required replica has the write |
//! | 2 overlap | one [`state::Job`] per engine: a write, a copy or a resync holds the block's lock |
//! | 3 reads wait | [`Step::Read`] is disabled while a write holds the lock |
//! | 6 loss | [`Step::Eject`]; the replica remains required until the update is settled; never below `minInSync` |
//! | 7 unknown outcome | the request stays queued: [`Step::LateUpdate`] may commit it at any time, even after its sender has crashed; the engine continues only through [`Step::Settle`], which executes its own update and returns the result |
//! | 8 `k` rises | at every change of the sets; checked by the membership store |
//! | 9 bits of a rebuild target | [`Step::Join`] requires the bit to be durable on the rebuild target if the region is active |
//! | 10 join | [`Step::StartRebuild`], [`Step::Copy`] from an in-sync replica under the lock, and mirrored writes, all required before [`Step::Join`] |
//! | 13 one session | [`Step::Promote`] and [`Step::Connect`] end and drain the older session and reject lower epochs; until then, a write of an ended session may still reach the disk ([`Step::Land`]) |
//! | 15 open | [`Step::Open`] raises the epoch first; [`Step::Decide`] needs a fenced in-sync replica, reads bits only from fenced replicas, and ejects the others before serving |
//! | 16 lease | [`Step::Read`] needs every required replica to be connected or to have confirmed the engine since the last [`Step::TimePasses`]; [`Step::Decide`] with missing replicas needs that step, [`Step::KnowIdle`] or [`Step::KnowDead`] |
//! | 18 bits | [`Step::SetBit`] on all replicas before data; [`Step::Resync`] before reads and writes of a dirty region; [`Step::ClearBit`] only when idle |
//!
//! `tests/product` explores the product's own opener and mirror state machine in the same way, within smaller bounds.
//! The model verifies the rules, and those tests verify the code.
//!
//! *Abstractions.* A partition, a paused process and a hanging disk are modeled as steps that are not taken. A replica
//! crash is [`Step::Break`]: no I/O is admitted until the next fencing or session, and the disk may or may not have
//! applied its last write. A fenced engine has no dedicated step, because it can only [`Step::Die`]. A read is a single
//! step, because a read that starts earlier may return an older value, and one that completes later passes the same
//! checks later. Time advances in single steps of T plus margin, because nothing depends on how much of T has elapsed.
//!
//! Rule 24 has a separate model, whose fault is the restore of an image: [`rollback`]. So do rules 33 and 34, which
//! also check progress: [`majority`] and [`faulty_side`]. Rule 36 needs a region of several blocks: [`resync`]. [`missed`] covers the blocks that a rebuild skips (rule 36).
//! [`write_table`] models the evidence that narrows a resync (rule 36).
//!
//! *Not modeled.* Rules 4, 5, 17 and 19 to 23; region generations (every rebuild is a full copy); lost caches; rule 12,
//! which governs when to eject, whereas here any replica may be ejected at any time; multiple lineages and data loss in
//! the membership store; clean closes.
//!
//! *Failures.* A failing test prints the shortest trace to the violation that the search found.

#![cfg_attr(test, allow(clippy::unwrap_used))]
#![forbid(unsafe_code)]

mod bug;
mod check;
pub mod faulty_side;
pub mod majority;
pub mod missed;
mod model;
mod opening;
pub mod resync;
pub mod rollback;
mod scenarios;
mod serving;
mod set;
pub mod state;
mod steps;
pub mod write_table;

pub use bug::Bug;
pub use check::{Report, check, explore, format_trace};
pub use model::{Bounds, Coverage, Mirror, Seen};
pub use scenarios::{SCENARIOS, Scenario};
pub use set::{REPLICAS, Set};
pub use steps::Step;
