//! Which path the next I/O takes: a pure function of what the paths are like now.
//!
//! *Invariants.* A path that is not optimized is taken only while no optimized one can be; one that cannot be used, never.

use serde::{Deserialize, Serialize};

/// SPDK's `multipath_opts`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    pub policy: Mode,
    pub selector: Selector,
    /// I/Os that a path takes in a row, with round robin; 0 counts as 1.
    pub min_io: u32,
}

/// How many paths are used at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// The first of the best.
    #[default]
    ActivePassive,
    /// All of the best.
    ActiveActive,
}

/// How I/O is spread over several.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selector {
    #[default]
    RoundRobin,
    QueueDepth,
}

/// How good a path is; the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    Optimized,
    NonOptimized,
    Unusable,
}

/// A path, now.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    pub rank: Rank,
    /// I/Os that are on it.
    pub load: usize,
}

/// The path that was taken last, and how often in a row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Turn {
    pub path: usize,
    taken: u32,
}

impl Turn {
    /// Before any I/O has taken `path`.
    #[must_use]
    pub fn at(path: usize) -> Self {
        Self { path, taken: 0 }
    }
}

impl Policy {
    /// The turn after `last`; none when no path can be used. With `fails_back` an earlier path that is as good takes over.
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

    /// The paths of six I/Os that stay under way, after one on the last path.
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
    fn the_best_paths_are_taken_as_the_policy_says() {
        let (passive, ranks) = (Policy::default(), [Optimized, NonOptimized, Unusable, Optimized]);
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
