//! Object ownership: every object has one owner, the node in `status.ownerID`, and only that node's manager acts on it.
//!
//! *Rules.*
//! 1. The node that the object is assigned to (the attached node, or the node of a replica or engine) owns it while
//!    that node is alive, which keeps control close to the data. If a volume fails over, its destination owns the
//!    VolumeAttachment without waiting for the old node's lease.
//! 2. Otherwise the current owner keeps it while alive.
//! 3. Otherwise all managers choose the same successor among the live nodes by rendezvous hashing.
//!
//! *Invariant.* A claim writes the owner with the object's resourceVersion as a precondition, so if two managers
//! disagree about which nodes are alive, one of them fails. In-flight writes of the previous owner fail on the same
//! precondition. A plan may also write objects other than the one being reconciled. The success of such a write does
//! not prove that the manager still owns the reconciled object, because the caches of different kinds lag
//! independently. `fenced` covers that case.
//!
//! *Failures.* A manager that could not renew its own lease in time must stop acting. Its successor needs only the
//! objects to continue.

use jiff::Timestamp;

use crate::failover;
use crate::model::action::{Action, Key, Kind, ObjectRef};
use crate::model::hash::rendezvous;
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;

/// A manager's ownership decision for an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// This manager owns the object and acts on it.
    Mine,
    /// This manager should own the object and must claim it first.
    Claim,
    /// Another manager owns the object, or should own it.
    NotMine,
}

/// Determines whether this manager is responsible for the object, which may not exist yet.
pub fn verdict(observed: &Observed, key: &Key, now: Timestamp) -> Verdict {
    let me = observed.this_node.name.as_str();
    let Some((owner, preferred)) = owner_and_preferred(observed, key, now) else {
        return verdict_missing(observed, key, now);
    };
    if desired_owner(observed, key, owner, preferred, now) != Some(me) {
        Verdict::NotMine
    } else if owner == me {
        Verdict::Mine
    } else {
        Verdict::Claim
    }
}

/// Decides which manager creates a missing object. Each node creates its own objects, and a Setting is created by its
/// future owner.
fn verdict_missing(observed: &Observed, key: &Key, now: Timestamp) -> Verdict {
    let me = observed.this_node.name.as_str();
    let mine = match key.kind {
        Kind::Node | Kind::InstanceManager => key.name == me,
        Kind::Setting => desired_owner(observed, key, "", None, now) == Some(me),
        _ => false,
    };
    if mine { Verdict::Mine } else { Verdict::NotMine }
}

/// Applies the ownership rules in order.
fn desired_owner<'a>(
    observed: &'a Observed,
    key: &Key,
    owner: &'a str,
    preferred: Option<&'a str>,
    now: Timestamp,
) -> Option<&'a str> {
    if let Some(node) = preferred.filter(|node| observed.is_alive(node, now)) {
        return Some(node);
    }
    if observed.is_alive(owner, now) {
        return Some(owner);
    }
    rendezvous(observed.live_nodes(now), &[key.kind.as_str(), &key.name])
}

fn owner_and_preferred<'a>(observed: &'a Observed, key: &Key, now: Timestamp) -> Option<(&'a str, Option<&'a str>)> {
    let name = key.name.as_str();
    match key.kind {
        Kind::VolumeAttachment => {
            let volume = observed.volumes.get(name);
            let attach_node = volume.and_then(|volume| failover::successor(observed, volume, now).or(volume.node()));
            observed.attachments.get(name).map(|o| (o.owner(), attach_node))
        }
        Kind::Node => observed.nodes.get_key(name).map(|(own, o)| (o.owner(), Some(own))),
        Kind::Snapshot => observed.snapshots.get(name).map(|o| {
            let attach_node = observed.volumes.get(&o.spec.volume).and_then(Tabled::node);
            (o.owner(), attach_node)
        }),
        kind => crate::with_kind!(kind, K => K::table(observed).get(name).map(|o| (o.owner(), o.node()))),
    }
}

/// The write that makes this manager the owner.
pub(crate) fn claim(observed: &Observed, key: &Key) -> Vec<Action> {
    let me = observed.this_node.name.as_str();
    let actions = crate::with_kind!(key.kind, K => K::table(observed).get(&key.name).map(|old| {
        let mut new = old.clone();
        new.status.get_or_insert_default().owner_id = me.to_owned();
        patch::patches(old, &new)
    }));
    actions.unwrap_or_default()
}

/// Makes a plan conditional on its object being unchanged, and therefore still owned by this manager. Any action with
/// an effect outside the object is preceded by a write or a confirmation of the object itself.
pub(crate) fn fenced(observed: &Observed, key: &Key, mut actions: Vec<Action>) -> Vec<Action> {
    let is_own = |object: &ObjectRef| object.kind == key.kind && object.name == key.name;
    for (at, action) in actions.iter().enumerate() {
        match action {
            Action::PatchSpec { object, .. }
            | Action::PatchStatus { object, .. }
            | Action::Confirm { object }
            | Action::Delete { object }
                if is_own(object) =>
            {
                break;
            }
            Action::Confirm { .. } | Action::Event { .. } | Action::RequeueAt(_) => {}
            _ => {
                let own = crate::with_kind!(key.kind, K => K::table(observed).get(&key.name).map(Tabled::reference));
                actions.splice(at..at, own.map(|object| Action::Confirm { object }));
                break;
            }
        }
    }
    actions
}

/// Returns when the next lease expires unless it is renewed. Any plan may change at that time.
pub fn next_expiry(observed: &Observed, now: Timestamp) -> Option<Timestamp> {
    observed.leases.values().map(|lease| lease.expires_at()).filter(|at| *at > now).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{at, node, observed, replica, setting, volume};

    const NODES: [&str; 3] = ["n1", "n2", "n3"];

    fn seen() -> Observed {
        NODES.iter().fold(observed(), |seen, name| seen.with(node(name)))
    }

    /// Whether each node acts on the object.
    fn verdicts(seen: &Observed, key: &Key) -> Vec<Verdict> {
        NODES.iter().map(|name| verdict(&seen.clone().me(name), key, at(0))).collect()
    }

    fn owned(seen: &Observed, key: &Key, node: &str) -> Observed {
        seen.apply(&claim(&seen.clone().me(node), key))
    }

    #[test]
    fn the_attach_node_takes_over_and_keeps_control_after_the_detachment() {
        let key = Key::new(Kind::Volume, "v");
        let mut seen = owned(&seen().with(volume("v")), &key, "n1");
        assert_eq!(verdicts(&seen, &key), [Verdict::Mine, Verdict::NotMine, Verdict::NotMine]);
        let mut object = seen.volumes.get("v").unwrap().clone();
        object.spec.node_id = "n2".to_owned();
        seen.volumes.put(std::sync::Arc::new(object.clone()));
        assert_eq!(verdicts(&seen, &key), [Verdict::NotMine, Verdict::Claim, Verdict::NotMine]);
        let mut seen = owned(&seen, &key, "n2");
        object = seen.volumes.get("v").unwrap().clone();
        object.spec.node_id = String::new();
        seen.volumes.put(std::sync::Arc::new(object));
        assert_eq!(verdicts(&seen, &key), [Verdict::NotMine, Verdict::Mine, Verdict::NotMine]);
    }

    #[test]
    fn of_a_dead_owner_exactly_one_successor_claims() {
        for name in ["a", "b", "c", "d", "e"] {
            let key = Key::new(Kind::Replica, name);
            let seen = seen().with(replica(name, "v").on("n3", "d"));
            let seen = owned(&seen, &key, "n3").with(node("n3").dead());
            let claims = verdicts(&seen, &key).into_iter().filter(|verdict| *verdict == Verdict::Claim);
            assert_eq!(claims.count(), 1);
            let back = seen.with(node("n3"));
            assert_eq!(verdicts(&back, &key), [Verdict::NotMine, Verdict::NotMine, Verdict::Mine]);
        }
    }

    #[test]
    fn exactly_one_manager_creates_a_missing_object() {
        let own = Key::new(Kind::Node, "n2");
        let none = observed().with(node("n1"));
        assert_eq!(verdict(&none.clone().me("n2"), &own, at(0)), Verdict::Mine);
        assert_eq!(verdict(&none, &own, at(0)), Verdict::NotMine);
        let key = Key::new(Kind::Setting, "default-replica-count");
        let makers = verdicts(&seen(), &key).into_iter().filter(|verdict| *verdict == Verdict::Mine);
        assert_eq!(makers.count(), 1);
        assert_eq!(verdict(&seen().with(volume("v")), &Key::new(Kind::Volume, "w"), at(0)), Verdict::NotMine);
        let kept = owned(&seen().with(setting("default-replica-count", "2")), &key, "n2");
        assert_eq!(verdicts(&kept, &key)[1], Verdict::Mine);
    }

    #[test]
    fn the_next_expiry_is_the_earliest_to_come() {
        let seen = seen().with(node("n3").dead());
        let expiry = next_expiry(&seen, at(0)).unwrap();
        assert_eq!(Some(expiry), seen.leases.get("n1").map(|lease| lease.expires_at()));
        assert_eq!(next_expiry(&seen, expiry), None);
    }
}
