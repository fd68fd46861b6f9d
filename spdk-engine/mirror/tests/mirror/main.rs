//! Tests of the mirror state machine, its opener and its on-disk metadata, grouped by consistency rule.
#![allow(clippy::unwrap_used)]

mod any_input;
mod common;
mod meta;
mod opener;
mod opener_bits;
mod opener_quorum;
mod read_policy;
mod rules_bits;
mod rules_delta;
mod rules_expand;
mod rules_extents;
mod rules_hashes;
mod rules_holes;
mod rules_io;
mod rules_lease;
mod rules_majority;
mod rules_membership;
mod rules_meta;
mod rules_power;
mod rules_recover;
mod rules_resync;
mod rules_revert;
mod rules_rollback;
mod rules_slow;
mod rules_snapshot;
mod rules_space;
mod rules_straggler;
mod rules_unreadable;
mod rules_verdict;
