//! Pure functions that decide which head a replica serves and which heads it may delete (open sequence, rule 15;
//! missing record, rule 21; safe deletion, rule 22).
//!
//! A replica stores its data under the ID of a head. It may also have heads that were prepared for a revert or that it
//! served earlier. An activation names the head of the membership record ([`crate::OpenAction::Promote`]).
//! [`change_over`] decides how the replica responds, and [`may_go`] decides which other heads it deletes afterwards.
//!
//! *Invariants.* An in-sync replica is activated only if it serves the record's head. A replica outside `S` only needs
//! a head with the right ID, because its rebuild overwrites the data. A former head is deleted only when the replica's
//! superblock names the new head. Until then, a stale record may still require the former head. A prepared head is
//! deleted once the replica is activated for a later epoch than the one in which the head was prepared, because no
//! membership update can then name it.
//!
//! *Failures.* [`Over::Refused`] leaves the replica unchanged.

use crate::membership::record::{Epoch, HeadId};

/// Effect of an activation on the head of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Over {
    /// The replica already serves the requested head.
    Stays,
    /// The replica switches to the requested head and keeps the previous one as a spare.
    Changes,
    /// The replica is not in sync and renames its current head.
    Renames,
    /// The replica is in sync but does not have the requested head.
    Refused,
}

/// Decides how a replica switches to `wanted`, the head of the record. `None` denotes the replica's original head.
/// `has` is true if the replica has the requested head as a spare.
#[must_use]
pub fn change_over(serves: Option<&HeadId>, wanted: Option<&HeadId>, has: bool, member: bool) -> Over {
    match (serves == wanted, has, member) {
        (true, ..) => Over::Stays,
        (false, true, _) => Over::Changes,
        (false, false, false) => Over::Renames,
        (false, false, true) => Over::Refused,
    }
}

/// A head that is not currently served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spare {
    /// Epoch in which the head was prepared or replaced.
    pub epoch: Epoch,
    /// Whether the head was served earlier.
    pub left: bool,
}

/// Whether a replica that was activated for epoch `promoted` may delete a spare head. `carried` is true if the
/// superblock names the current head. It is `None` if the replica has no metadata area, in which case no record can be
/// recovered from that replica.
#[must_use]
pub fn may_go(spare: Spare, promoted: Epoch, carried: Option<bool>) -> bool {
    match carried {
        Some(carried) if spare.left => carried,
        _ => promoted > spare.epoch,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_19_a_member_serves_the_head_of_the_record_or_is_not_promoted() {
        let old = HeadId::new("old").unwrap();
        let new = HeadId::new("new").unwrap();
        for serves in [None, Some(&old)] {
            assert_eq!(change_over(serves, serves, false, true), Over::Stays);
            assert_eq!(change_over(serves, Some(&new), true, true), Over::Changes);
            assert_eq!(change_over(serves, Some(&new), false, true), Over::Refused);
            assert_eq!(change_over(serves, Some(&new), false, false), Over::Renames);
            assert_eq!(change_over(serves, Some(&new), true, false), Over::Changes);
        }
        assert_eq!(change_over(Some(&new), None, true, true), Over::Changes, "an old record took the revert back");
    }

    #[test]
    fn rule_22_head_is_deleted_only_when_no_record_can_name_it() {
        let prepared = Spare { epoch: Epoch(5), left: false };
        let left = Spare { epoch: Epoch(5), left: true };
        assert!(!may_go(prepared, Epoch(5), Some(true)) && may_go(prepared, Epoch(6), Some(false)));
        assert!(!may_go(left, Epoch(9), Some(false)) && may_go(left, Epoch(5), Some(true)));
        assert!(!may_go(left, Epoch(5), None) && may_go(left, Epoch(6), None));
    }
}
