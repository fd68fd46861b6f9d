//! The heads of a replica: which one it serves, and which may go (rules 15, 21 and 22): pure decisions.
//!
//! *What it is.* A replica keeps its data under the name of a head, and beside it heads that were prepared for a revert or
//! that it has left. A promote names the head of the record ([`crate::OpenAction::Promote`]). [`change_over`] tells what the
//! replica does about it, [`may_go`] which of the others it deletes afterwards.
//!
//! *Invariants.* A member serves exactly the head of the record, or it is not promoted. What a replica outside `S` holds is
//! written over by its rebuild, so there the name is all that matters. A head that was left goes only when the replica's
//! superblock carries the one that took its place: until then an old copy of the record may want it back. One that was
//! prepared goes when no swap can name it any more: at a higher epoch.
//!
//! *When things fail.* [`Over::Refused`]; nothing has changed.

use crate::membership::record::{Epoch, HeadId};

/// What a promoted replica does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Over {
    /// It serves that head already.
    Stays,
    /// It serves the head that it has beside it, and keeps the other one there.
    Changes,
    /// What it serves gets the new name: it is no member.
    Renames,
    /// A member that does not have the head.
    Refused,
}

/// What to do when the head of the record is `wanted`; `None` is the one that the replica was made with. `has` says that
/// the replica has it beside the one that it serves.
#[must_use]
pub fn change_over(serves: Option<&HeadId>, wanted: Option<&HeadId>, has: bool, member: bool) -> Over {
    match (serves == wanted, has, member) {
        (true, ..) => Over::Stays,
        (false, true, _) => Over::Changes,
        (false, false, false) => Over::Renames,
        (false, false, true) => Over::Refused,
    }
}

/// A head beside the one that is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spare {
    /// Epoch of the engine that had it prepared, or that had it left.
    pub epoch: Epoch,
    /// It was served once.
    pub left: bool,
}

/// Whether it may be deleted by a replica that is promoted to that epoch. `carried` says that the replica's superblock has
/// the head that is served; `None` when it has no meta area, so that nothing can be recovered by it.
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
        let (old, new) = (HeadId::new("old").unwrap(), HeadId::new("new").unwrap());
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
    fn rule_22_a_head_goes_only_when_nothing_can_want_it_any_more() {
        let (prepared, left) = (Spare { epoch: Epoch(5), left: false }, Spare { epoch: Epoch(5), left: true });
        assert!(!may_go(prepared, Epoch(5), Some(true)) && may_go(prepared, Epoch(6), Some(false)));
        assert!(!may_go(left, Epoch(9), Some(false)) && may_go(left, Epoch(5), Some(true)));
        assert!(!may_go(left, Epoch(5), None) && may_go(left, Epoch(6), None));
    }
}
