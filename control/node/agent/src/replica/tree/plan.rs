//! Chooses the next rebase or deduplication of a replica's lvols. No I/O.
//!
//! The volume description lists the snapshots that the replica holds, with some delay. A snapshot that it does not list
//! is *unknown*: it has just been taken or copied, is retained after its deletion, or was left by an abandoned attempt.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::description::{SnapshotDescription, VolumeDescription};

use crate::state::{Rebase, ReplicaRecord, snapshot_lvol_name, snapshot_of_lvol};

/// The served head and the snapshots of a replica, each with its present parent. All are lvol names.
pub(super) type Parents = BTreeMap<String, Option<String>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Task {
    Rebase(Rebase),
    /// Free the clusters of the lvol that equal its parent's. If `ends_rebase` is set, that completes the recorded rebase.
    Deduplicate {
        lvol: String,
        ends_rebase: bool,
    },
}

/// A snapshot that both the description and the disk have.
struct Known<'a> {
    uuid: &'a str,
    lvol: &'a str,
    entry: &'a SnapshotDescription,
}

pub(super) struct Tree<'a> {
    record: &'a ReplicaRecord,
    description: &'a VolumeDescription,
    parents: &'a Parents,
    /// Oldest first.
    known: Vec<Known<'a>>,
}

impl<'a> Tree<'a> {
    pub(super) fn new(record: &'a ReplicaRecord, description: &'a VolumeDescription, parents: &'a Parents) -> Self {
        let mut known = Vec::new();
        // An entry without a creation time was derived from an lvol, so it does not tell where that lvol belongs.
        for (uuid, entry) in description.snapshots.iter().filter(|(_, entry)| entry.created_at.is_some()) {
            let name = uuid.parse().map(|uuid| snapshot_lvol_name(&record.replica, &uuid)).unwrap_or_default();
            known.extend(parents.get_key_value(&name).map(|(lvol, _)| Known { uuid, lvol, entry }));
        }
        known.sort_by_key(|snapshot| snapshot.entry.tree_version);
        Self { record, description, parents, known }
    }

    /// Returns the next task. `unchecked` lvols are deduplicated last, and `rejected` ones are left alone.
    pub(super) fn next_task(&self, unchecked: &BTreeSet<String>, rejected: &BTreeSet<String>) -> Option<Task> {
        let rebase = self.rebases().find(|rebase| !rejected.contains(&rebase.lvol));
        let finished = self.record.rebase.as_ref().filter(|recorded| Some(*recorded) != rebase.as_ref());
        if let Some(lvol) = finished.and_then(|rebase| self.with_duplicates(rebase))
            && !rejected.contains(lvol)
        {
            return Some(Task::Deduplicate { lvol: lvol.to_owned(), ends_rebase: true });
        }
        let check = |lvol: &String| Task::Deduplicate { lvol: lvol.clone(), ends_rebase: false };
        rebase.map(Task::Rebase).or_else(|| unchecked.difference(rejected).next().map(check))
    }

    /// Returns the lvol that now has the clusters of a rebased lvol. Taking or deleting a snapshot moves them.
    fn with_duplicates(&self, rebase: &Rebase) -> Option<&'a str> {
        let is_child = |lvol: &&str| self.parent(lvol) == Some(rebase.parent.as_str());
        match self.parents.get_key_value(&rebase.lvol) {
            Some((lvol, _)) if self.parents.contains_key(&rebase.parent) => self.lineage(lvol).find(is_child),
            Some((lvol, _)) => Some(lvol),
            None => self.parents.keys().map(String::as_str).filter(is_child).min_by_key(|lvol| self.is_copied(lvol)),
        }
    }

    /// The rebases that the lvols need, for the oldest first.
    fn rebases(&self) -> impl Iterator<Item = Rebase> {
        let record = self.record;
        let snapshots = self.known.iter().filter_map(|Known { lvol, entry, .. }| {
            self.rebase(lvol, self.proper_parent(lvol, &entry.head, &entry.head_parent, entry.tree_version)?)
        });
        let head = self.parents.get_key_value(record.data_name()).filter(|_| !record.head_unconfirmed);
        snapshots.chain(head.and_then(|(lvol, _)| {
            let id = record.head.as_deref().unwrap_or_default();
            let parent = record.head_parent.as_deref().unwrap_or_default();
            self.rebase(lvol, self.proper_parent(lvol, id, parent, u64::MAX)?)
        }))
    }

    /// Returns the latest snapshot of an lvol's head before `version`, or else the snapshot from which that head was
    /// created. Returns `None` if no snapshot is known to be a better parent than the present one.
    fn proper_parent(&self, lvol: &'a str, head: &str, head_parent: &str, version: u64) -> Option<&'a str> {
        let older = || self.known.iter().filter(|other| other.entry.tree_version < version);
        let with_uuid = |uuid: &str| older().find(|other| other.uuid == uuid).map(|other| other.lvol);
        let latest = older().rfind(|other| other.entry.head == head).map(|other| other.lvol);
        if let Some(parent) = latest.or_else(|| with_uuid(head_parent)) {
            return Some(parent);
        }
        // The branches of a deleted snapshot share its data: through its retained lvol, or else through the oldest
        // branch, on which the planner bases the copies of the others.
        let fork = self.description.deleted_snapshots.get(head_parent)?;
        let ancestor = with_uuid(&fork.parent);
        let is_placed = self.is_copied(lvol) || self.parent(self.top(lvol)).is_some_and(|above| self.is_unknown(above));
        if is_placed && ancestor.is_none_or(|ancestor| self.lineage(lvol).any(|above| above == ancestor)) {
            return None;
        }
        let next = older().find(|other| other.entry.head == fork.head && other.entry.tree_version > fork.tree_version);
        next.map(|other| other.lvol).or(ancestor)
    }

    /// Returns the rebase that makes `parent` the nearest known ancestor of an lvol, if one is needed and possible.
    fn rebase(&self, lvol: &'a str, parent: &'a str) -> Option<Rebase> {
        if self.lineage(lvol).skip(1).find(|ancestor| !self.is_unknown(ancestor)) == Some(parent) {
            return None;
        }
        let top = self.top(lvol);
        let would_loop = self.lineage(parent).any(|ancestor| ancestor == top);
        // A linked clone would have to copy all the data that it shares with its source.
        let would_unlink = self.source(lvol).is_some_and(|source| self.source(parent) != Some(source));
        (!would_loop && !would_unlink).then(|| Rebase { lvol: top.to_owned(), parent: parent.to_owned() })
    }

    /// Returns the oldest of the unknown snapshots that only this lvol descends from, or the lvol itself. They move together.
    fn top(&self, lvol: &'a str) -> &'a str {
        let children = |of: &str| self.parents.values().filter(|parent| parent.as_deref() == Some(of)).count();
        let moving = self.lineage(lvol).skip(1).take_while(|above| self.is_unknown(above) && children(above) == 1);
        moving.last().unwrap_or(lvol)
    }

    /// Returns the snapshot of another replica that backs an lvol.
    fn source(&self, lvol: &'a str) -> Option<&'a str> {
        self.lineage(lvol).last().filter(|root| !self.parents.contains_key(*root))
    }

    /// Returns an lvol and its ancestors.
    fn lineage(&self, lvol: &'a str) -> impl Iterator<Item = &'a str> {
        std::iter::successors(Some(lvol), |lvol| self.parent(lvol)).take(self.parents.len() + 1)
    }

    fn parent(&self, lvol: &str) -> Option<&'a str> {
        self.parents.get(lvol)?.as_deref()
    }

    fn is_unknown(&self, lvol: &str) -> bool {
        self.parents.contains_key(lvol) && self.known.iter().all(|snapshot| snapshot.lvol != lvol)
    }

    fn is_copied(&self, lvol: &str) -> bool {
        snapshot_of_lvol(&self.record.replica, lvol).is_some_and(|uuid| self.record.copied.contains(&uuid))
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    /// Snapshots are numbered by version. These numbers stand for the other lvols.
    const HEAD: u128 = 100;
    const NONE: u128 = 0;
    const FOREIGN: u128 = 200;

    fn name(number: u128) -> String {
        match number {
            HEAD => "r".to_owned(),
            FOREIGN => snapshot_lvol_name("other", &Uuid::from_u128(number)),
            _ => snapshot_lvol_name("r", &Uuid::from_u128(number)),
        }
    }

    struct Replica {
        record: ReplicaRecord,
        description: VolumeDescription,
        parents: Parents,
    }

    /// A replica with these lvols and parents. The `described` snapshots are of the original head, and were copied.
    fn replica(lvols: &[(u128, u128)], described: &[u128]) -> Replica {
        let parents = lvols.iter().map(|(lvol, parent)| (name(*lvol), (*parent != NONE).then(|| name(*parent))));
        let mut replica = Replica {
            record: crate::state::tests::record("r"),
            description: VolumeDescription::default(),
            parents: parents.collect(),
        };
        for number in described {
            let entry = SnapshotDescription {
                created_at: Some(addax_api::Time(jiff::Timestamp::UNIX_EPOCH)),
                tree_version: *number as u64,
                ..SnapshotDescription::default()
            };
            replica.description.snapshots.insert(Uuid::from_u128(*number).to_string(), entry);
            replica.record.copied.insert(Uuid::from_u128(*number));
        }
        replica
    }

    impl Replica {
        /// The volume was reverted to `to`, and `later` snapshots were taken afterwards.
        fn reverted(mut self, to: u128, later: &[u128]) -> Self {
            self.record.head = Some("h".to_owned());
            self.record.head_parent = Some(Uuid::from_u128(to).to_string());
            for entry in self.description.snapshots.values_mut() {
                if later.contains(&entry.tree_version.into()) {
                    entry.head = "h".to_owned();
                    entry.head_parent = Uuid::from_u128(to).to_string();
                }
            }
            self
        }

        fn next(&self) -> Option<Task> {
            Tree::new(&self.record, &self.description, &self.parents).next_task(&BTreeSet::new(), &BTreeSet::new())
        }

        /// Carries out all tasks, and asserts that they are these rebases, each followed by a deduplication.
        #[track_caller]
        fn assert_rebases(mut self, expected: &[(u128, u128)]) {
            for (lvol, parent) in expected {
                let rebase = Rebase { lvol: name(*lvol), parent: name(*parent) };
                assert_eq!(self.next(), Some(Task::Rebase(rebase.clone())));
                self.record.rebase = Some(rebase.clone());
                assert_eq!(self.next(), Some(Task::Rebase(rebase.clone())), "after a restart");
                self.parents.insert(rebase.lvol.clone(), Some(rebase.parent));
                assert_eq!(self.next(), Some(Task::Deduplicate { lvol: rebase.lvol, ends_rebase: true }));
                self.record.rebase = None;
            }
            assert_eq!(self.next(), None);
        }
    }

    #[test]
    fn copies_are_inserted_below_the_head_and_below_later_snapshots() {
        replica(&[(1, NONE), (2, 1), (HEAD, NONE)], &[1, 2]).assert_rebases(&[(HEAD, 2)]);
        replica(&[(1, NONE), (2, NONE), (HEAD, NONE)], &[1, 2]).assert_rebases(&[(2, 1), (HEAD, 2)]);
        replica(&[(1, NONE), (2, 1), (3, 1), (HEAD, 3)], &[1, 2, 3]).assert_rebases(&[(3, 2)]);
    }

    #[test]
    fn an_unknown_snapshot_moves_with_its_child() {
        replica(&[(1, NONE), (9, NONE), (HEAD, 9)], &[1]).assert_rebases(&[(9, 1)]);
        replica(&[(1, NONE), (2, 1), (3, 2), (HEAD, 2)], &[1, 3]).reverted(2, &[]).assert_rebases(&[]);
    }

    #[test]
    fn branches_are_kept_apart() {
        let lvols = [(1, NONE), (2, 1), (3, 1), (HEAD, NONE)];
        replica(&lvols, &[1, 2, 3]).reverted(1, &[3]).assert_rebases(&[(HEAD, 3)]);
        // The replica missed the revert.
        replica(&[(1, NONE), (2, 1), (HEAD, 2)], &[1, 2]).reverted(1, &[]).assert_rebases(&[(HEAD, 1)]);
    }

    #[test]
    fn the_branches_of_a_deleted_snapshot_share_its_data() {
        let forked = |lvols: &[(u128, u128)], described: &[u128]| {
            let mut replica = replica(lvols, described).reverted(2, &[5]);
            let fork = replica.description.deleted_snapshots.entry(Uuid::from_u128(2).to_string()).or_default();
            fork.parent = Uuid::from_u128(1).to_string();
            fork.tree_version = 2;
            replica
        };
        forked(&[(1, NONE), (HEAD, NONE)], &[1]).assert_rebases(&[(HEAD, 1)]);
        forked(&[(1, NONE), (3, 1), (4, 3), (HEAD, 1)], &[1, 3, 4]).assert_rebases(&[(HEAD, 3)]);
        forked(&[(1, NONE), (3, 1), (5, 3), (HEAD, 5)], &[1, 3, 5]).assert_rebases(&[]);
        forked(&[(1, NONE), (2, 1), (3, 2), (HEAD, 2)], &[1, 3]).assert_rebases(&[]);
    }

    #[test]
    fn a_linked_clone_stays_linked() {
        replica(&[(1, NONE), (HEAD, FOREIGN)], &[1]).assert_rebases(&[]);
        replica(&[(1, FOREIGN), (HEAD, FOREIGN)], &[1]).assert_rebases(&[(HEAD, 1)]);
    }

    #[test]
    fn a_deduplication_follows_the_clusters() {
        for (lvols, rebased, expected) in [
            (vec![(2, NONE), (3, 2), (HEAD, 3)], HEAD, 3),
            (vec![(2, NONE), (HEAD, 2)], 3, HEAD),
            (vec![(1, NONE), (HEAD, 1)], HEAD, HEAD),
        ] {
            let mut replica = replica(&lvols, &[1, 2]);
            replica.record.rebase = Some(Rebase { lvol: name(rebased), parent: name(2) });
            assert_eq!(replica.next(), Some(Task::Deduplicate { lvol: name(expected), ends_rebase: true }));
        }
    }
}
