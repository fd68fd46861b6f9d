//! Decides the next change of etcd's membership from the Members of the control nodes. No I/O.
//!
//! Every API server runs this decision. The caller must read etcd's members first and the Members afterwards, so that a
//! member which another server has just added is never mistaken for one that was removed.
//!
//! *Invariants.* A new member is a learner until it has caught up, so a failed join never costs the quorum. A server never
//! removes itself, and changes nothing while it is not a voter that a Member asks for. etcd itself rejects the removal of
//! a voter that would leave too few connected ones.
//!
//! etcd does not check a change of URL, but two members communicate as long as one of them has the right URL. A server
//! therefore changes other started members only while both its Member and etcd have its own URL, so outdated Members cannot
//! disconnect all voters.

use std::time::Duration;

use crate::member::{EtcdPeer, EtcdState, MemberStatus};

#[cfg(test)]
mod model;

/// A member as etcd lists it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Actual {
    pub(super) id: u64,
    /// Empty until the member has started.
    pub(crate) name: String,
    pub(super) url: String,
    pub(super) is_learner: bool,
}

/// A change of etcd's membership.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Change {
    Remove(u64),
    Move(u64, String),
    Promote(u64),
    AddLearner(String),
}

impl Actual {
    fn is(&self, peer: &EtcdPeer) -> bool {
        if self.name.is_empty() { self.url == peer.url } else { self.name == peer.name }
    }
}

/// Returns the changes that the server whose member is `own` may make. They are alternatives in order of preference,
/// because etcd may reject one for a long time.
pub(super) fn changes(own: &EtcdPeer, actual: &[Actual], desired: &[EtcdPeer]) -> Vec<Change> {
    let voter = actual.iter().find(|member| member.name == own.name && !member.is_learner);
    let Some(voter) = voter.filter(|_| desired.contains(own)) else { return Vec::new() };
    if voter.url != own.url {
        let occupant = actual.iter().find(|member| member.name.is_empty() && member.url == own.url);
        return vec![occupant.map_or(Change::Move(voter.id, own.url.clone()), |member| Change::Remove(member.id))];
    }
    // A member that has not started must not occupy the new URL of one that has.
    let wants = |peer: &EtcdPeer, member: &Actual| {
        member.is(peer) && actual.iter().all(|other| other.name != peer.name || other.id == member.id)
    };
    let mut changes: Vec<Change> = (actual.iter())
        .filter_map(|member| match desired.iter().find(|peer| wants(peer, member)) {
            None => Some(Change::Remove(member.id)),
            Some(peer) if peer.url != member.url => Some(Change::Move(member.id, peer.url.clone())),
            Some(_) => (member.is_learner && !member.name.is_empty()).then_some(Change::Promote(member.id)),
        })
        .collect();
    // A new member must start with the exact list of members, so that list has to be stable first.
    if changes.is_empty() && !actual.iter().any(|member| member.is_learner) {
        let missing =
            desired.iter().filter(|peer| !actual.iter().any(|member| member.is(peer) || member.url == peer.url));
        changes.extend(missing.map(|peer| Change::AddLearner(peer.url.clone())));
    }
    changes
}

/// Whether a join that has been in `state` for this long was abandoned. Its member would block all later joins.
pub(super) fn is_abandoned(state: EtcdState, duration: Duration) -> bool {
    match state {
        // `addax join` waits for less time than this.
        EtcdState::Pending | EtcdState::Added => duration > Duration::from_secs(120),
        EtcdState::Learner => duration > Duration::from_secs(600),
        EtcdState::Voter => false,
    }
}

/// Returns the status of the Member that asks for `peer`.
pub(super) fn status(peer: &EtcdPeer, actual: &[Actual]) -> MemberStatus {
    let state = match actual.iter().find(|member| member.is(peer)) {
        None => EtcdState::Pending,
        Some(member) if member.name.is_empty() => EtcdState::Added,
        Some(member) if member.is_learner => EtcdState::Learner,
        Some(_) => EtcdState::Voter,
    };
    let entry = |member: &Actual| format!("{}={}", if member.is(peer) { &peer.name } else { &member.name }, member.url);
    let entries: Vec<String> = actual.iter().filter(|_| state == EtcdState::Added).map(entry).collect();
    MemberStatus { etcd: Some(state), initial_cluster: entries.join(",") }
}
