//! The command-line options that select the seeds of `mirror-sim` and `dataplane-sim`.
//!
//! A fixed range finds nothing new once it passes, so a run starts at a random seed unless `--seeds` names the seeds.
//! When the environment variable `CI` is set, the run starts at 0 instead, so that a commit always has the same result.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

/// Possible first seeds outside CI. They lie above the fixed ranges of the tests, and two runs practically never overlap.
const RANDOM_STARTS: Range<u64> = 1_000_000_000_000..1_000_000_000_000_000;

/// Maximum number of seeds per run. A larger number is most likely a seed that was mistaken for a count.
const COUNT_MAX: u64 = 1_000_000_000;

/// Selection of the seeds to run.
#[derive(Debug, clap::Args)]
pub struct SeedOptions {
    /// Seeds to run: a single seed, or a range `A..B` that excludes B.
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Number of seeds to run, from a random seed, or from 0 if the environment variable CI is set.
    #[arg(long, conflicts_with = "seeds", value_parser = parse_count)]
    count: Option<u64>,
}

impl SeedOptions {
    /// Chooses the seeds, and prints them before the first one runs, so that a run that crashes or hangs can be repeated.
    /// `default_count` applies if neither option is given.
    #[must_use]
    pub fn choose(&self, default_count: u64) -> Range<u64> {
        let is_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
        // The standard library takes the keys of a hasher from the operating system's random numbers.
        let random = (!is_ci).then(|| RandomState::new().hash_one(()));
        let seeds = self.range(default_count, random);
        println!("running seeds {seeds:?}");
        seeds
    }

    fn range(&self, default_count: u64, random: Option<u64>) -> Range<u64> {
        let start = random.map_or(0, |random| RANDOM_STARTS.start + random % (RANDOM_STARTS.end - RANDOM_STARTS.start));
        self.seeds.clone().unwrap_or(start..start + self.count.unwrap_or(default_count))
    }
}

fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?} is not a seed: {error}"));
    let range = match text.split_once("..") {
        Some((from, to)) => number(from)?..number(to)?,
        None => number(text)?..number(text)?.checked_add(1).ok_or("the seed is too large")?,
    };
    if range.is_empty() { Err("the range is empty; use A..B with A < B".to_owned()) } else { Ok(range) }
}

fn parse_count(text: &str) -> Result<u64, String> {
    let count = text.parse().ok().filter(|count| (1..=COUNT_MAX).contains(count));
    count.ok_or_else(|| {
        format!("the count must be from 1 to {COUNT_MAX}; to run one seed, use `--seeds N` or `make sim SEED=N`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_outside_ci_starts_at_a_random_seed() {
        let default = SeedOptions { seeds: None, count: None };
        assert_eq!(default.range(20, None), 0..20);
        assert_eq!(default.range(20, Some(7)), RANDOM_STARTS.start + 7..RANDOM_STARTS.start + 27);
        let counted = SeedOptions { seeds: None, count: Some(COUNT_MAX) };
        assert_eq!(counted.range(20, None), 0..COUNT_MAX);
        assert!(RANDOM_STARTS.contains(&counted.range(20, Some(u64::MAX)).start));
        let fixed = SeedOptions { seeds: Some(5..9), count: None };
        assert_eq!(fixed.range(20, Some(7)), 5..9);
    }

    #[test]
    fn a_selection_without_seeds_and_a_seed_as_a_count_are_rejected() {
        assert_eq!(parse_seeds("7"), Ok(7..8));
        assert_eq!(parse_seeds("7..9"), Ok(7..9));
        assert!(parse_seeds("7..7").is_err());
        assert!(parse_count("0").is_err());
        assert!(parse_count(&RANDOM_STARTS.start.to_string()).is_err());
    }
}
