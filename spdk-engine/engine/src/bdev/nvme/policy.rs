//! Path selection for the next I/O, as a pure function of the current path states.
//!
//! *Invariants.* A non-optimized path is chosen only if no optimized path is usable. An unusable path is never chosen.

use serde::{Deserialize, Serialize};

/// SPDK's `multipath_opts`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    pub policy: Mode,
    pub selector: Selector,
    /// Number of consecutive I/Os per path with round robin. 0 is treated as 1.
    pub min_io: u32,
}

/// Whether one or several paths are used concurrently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Use the first path with the best rank.
    #[default]
    ActivePassive,
    /// Use all paths with the best rank.
    ActiveActive,
}

/// Method of distributing I/O over several paths.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selector {
    #[default]
    RoundRobin,
    QueueDepth,
}

/// Rank of a path, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    Optimized,
    NonOptimized,
    Unusable,
}

/// Current state of a path.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    pub rank: Rank,
    /// Number of I/Os in flight on the path.
    pub load: usize,
}

/// The most recently chosen path and its number of consecutive I/Os.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Turn {
    pub path: usize,
    taken: u32,
}

impl Turn {
    /// Returns the state before any I/O has used `path`.
    #[must_use]
    pub fn at(path: usize) -> Self {
        Self { path, taken: 0 }
    }
}

impl Policy {
    /// Chooses the path that follows `last`, or `None` if no path is usable. In active-passive mode, `fails_back`
    /// selects the first path with the best rank, even if `last` has the same rank.
    #[must_use]
    pub fn choose(&self, paths: &[Candidate], last: Turn, fails_back: bool) -> Option<Turn> {
        let best = paths.iter().map(|path| path.rank).min().filter(|best| *best != Rank::Unusable)?;
        let is_best = |index: &usize| paths.get(*index).is_some_and(|path| path.rank == best);
        let mut in_turn = (last.path + 1..paths.len()).chain(0..=last.path).filter(is_best);
        let stays = Some(last.path).filter(is_best);
        let path = match (self.policy, self.selector) {
            (Mode::ActivePassive, _) => stays.filter(|_| !fails_back).or((0..paths.len()).find(is_best)),
            (_, Selector::RoundRobin) => stays.filter(|_| last.taken < self.min_io.max(1)).or(in_turn.next()),
            (_, Selector::QueueDepth) => in_turn.min_by_key(|index| paths[*index].load),
        }?;
        Some(Turn { path, taken: if path == last.path { last.taken.saturating_add(1) } else { 1 } })
    }
}

#[cfg(test)]
mod tests {
    use super::Rank::{NonOptimized, Optimized, Unusable};
    use super::*;

    /// Returns the paths chosen for six I/Os that stay in flight, following one I/O on the last path.
    fn taken(policy: Policy, ranks: &[Rank], fails_back: bool) -> Vec<usize> {
        let mut paths: Vec<_> = ranks.iter().zip([3, 0, 0, 1]).map(|(&rank, load)| Candidate { rank, load }).collect();
        let mut turn = Turn { path: ranks.len() - 1, taken: 1 };
        let next = |_| {
            turn = policy.choose(&paths, turn, fails_back)?;
            paths[turn.path].load += 1;
            Some(turn.path)
        };
        (0..6).map_while(next).collect()
    }

    #[test]
    fn best_paths_are_chosen_according_to_the_policy() {
        let passive = Policy::default();
        let ranks = [Optimized, NonOptimized, Unusable, Optimized];
        let active = |selector, min_io| Policy { policy: Mode::ActiveActive, selector, min_io };
        assert_eq!(taken(passive, &ranks, true), [0; 6]);
        assert_eq!(taken(passive, &ranks, false), [3; 6]);
        assert_eq!(taken(passive, &ranks[1..3], false), [0; 6]);
        assert_eq!(taken(active(Selector::RoundRobin, 0), &ranks, true), [0, 3, 0, 3, 0, 3]);
        assert_eq!(taken(active(Selector::RoundRobin, 2), &ranks, true), [3, 0, 0, 3, 3, 0]);
        assert_eq!(taken(active(Selector::QueueDepth, 0), &ranks, true), [3, 3, 0, 3, 0, 3]);
        assert!(taken(passive, &[Unusable; 2], true).is_empty());
    }
}
