//! The true condition of the replicas, the storage network and the API server, and how long it has lasted.
//!
//! The checks of rules 33 and 34 compare an engine's behavior with this state. No engine can see it.
//!
//! *Invariants.* A fault is observed at the moment at which it starts. Its end may be observed up to one step of the
//! manager later, so a component never appears to have been healthy for longer than it was.

use std::collections::BTreeSet;

use mirror_core::ReplicaId;

use crate::world::{ENGINES, REPLICAS, World, replica_index};

/// A set of replicas, as one bit for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Set(pub(crate) u8);

impl Set {
    pub(crate) const ALL: Self = Self((1 << REPLICAS) - 1);

    pub(crate) fn of(replicas: &BTreeSet<ReplicaId>) -> Self {
        replicas.iter().map(replica_index).collect()
    }

    pub(crate) fn has(self, replica: usize) -> bool {
        self.0 >> replica & 1 == 1
    }

    pub(crate) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(crate) fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(crate) fn is_majority_of(self, whole: Self) -> bool {
        2 * self.and(whole).len() > whole.len()
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = usize> {
        (0..REPLICAS).filter(move |replica| self.has(*replica))
    }

    /// Returns the subsets that are not empty.
    pub(crate) fn subsets(self) -> impl Iterator<Item = Self> {
        (1..=self.0).map(Self).filter(move |part| part.minus(self).is_empty())
    }
}

impl FromIterator<usize> for Set {
    fn from_iter<I: IntoIterator<Item = usize>>(replicas: I) -> Self {
        Self(replicas.into_iter().fold(0, |bits, replica| bits | 1 << replica))
    }
}

/// A condition, and the time of its last change.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Condition {
    pub(crate) holds: bool,
    pub(crate) changed_at: u64,
}

impl Condition {
    fn set(&mut self, holds: bool, now: u64) {
        if self.holds != holds {
            *self = Self { holds, changed_at: now };
        }
    }

    /// Returns since when the condition has been true, or `None` if it is false.
    pub(crate) fn since(self) -> Option<u64> {
        self.holds.then_some(self.changed_at)
    }

    pub(crate) fn has_held_since(self, time: u64) -> bool {
        self.holds && self.changed_at <= time
    }

    pub(crate) fn has_failed_since(self, time: u64) -> bool {
        !self.holds && self.changed_at <= time
    }
}

/// The conditions of a run. The outer index is a node, and the inner one a replica.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The replica is running, and the link works in both directions.
    pub(crate) reachable: [[Condition; REPLICAS]; ENGINES],
    /// The replica is reachable, has not been rolled back, and its disk has no fault other than being slow.
    pub(crate) sound: [[Condition; REPLICAS]; ENGINES],
    /// The replica's disk is slow.
    pub(crate) slow: [Condition; REPLICAS],
    /// The manager is running, and every node reaches the API server without delay.
    pub(crate) control_plane: Condition,
}

impl Health {
    /// Returns since when all of `replicas` have been sound and fast for a node, or `None` if one of them is not.
    pub(crate) fn healthy_since(&self, node: usize, replicas: Set) -> Option<u64> {
        replicas.iter().try_fold(0, |latest, r| {
            let slow = self.slow[r];
            let sound = self.sound[node][r].since().filter(|_| !slow.holds)?;
            Some(latest.max(sound).max(slow.changed_at))
        })
    }

    /// Returns the replicas that are sound for a node.
    pub(crate) fn sound_for(&self, node: usize) -> Set {
        (0..REPLICAS).filter(|r| self.sound[node][*r].holds).collect()
    }

    /// Returns the time at which a replica or a link last failed or recovered.
    pub(crate) fn changed_at(&self) -> u64 {
        self.sound.iter().flatten().chain(&self.slow).map(|condition| condition.changed_at).max().unwrap_or(0)
    }

    /// Records a fault of a replica that ends immediately.
    pub(crate) fn interrupt(&mut self, replica: usize, now: u64) {
        for node in &mut self.sound {
            node[replica].set(false, now);
        }
    }
}

impl World {
    /// Updates the conditions.
    pub(crate) fn observe_health(&mut self) {
        let now = self.now;
        for (r, replica) in self.replicas.iter().enumerate() {
            let errors = [replica.write_errors_until, replica.read_errors_until, replica.full_until];
            let faults_end = errors.into_iter().fold(replica.hang_until.max(replica.shortage.until), u64::max);
            let is_intact = faults_end <= now && replica.past.image.is_none();
            for node in 0..ENGINES {
                let reachable = self.is_running(r) && self.links.works(node, r, now);
                self.health.reachable[node][r].set(reachable, now);
                self.health.sound[node][r].set(reachable && is_intact, now);
            }
            self.health.slow[r].set(now < replica.slow_until, now);
        }
        let is_prompt = (0..ENGINES).all(|node| self.reaches_store(node)) && self.links.store_slow_until <= now;
        self.health.control_plane.set(is_prompt && self.manager.away_until <= now, now);
    }
}
