//! Convenient draws from the seeded generator.

use std::time::Duration;

use e2e::cluster::Random;

pub trait Draw {
    /// Returns a number below `end`, or 0.
    fn index(&mut self, end: usize) -> usize;

    /// Returns `true` with this probability.
    fn percent(&mut self, percent: usize) -> bool {
        self.index(100) < percent
    }

    /// Returns one of the items, of which there must be at least one.
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())].clone()
    }

    /// Returns a duration between two numbers of milliseconds. Short durations are more likely.
    fn millis(&mut self, minimum: usize, maximum: usize) -> Duration {
        let limit = self.index(maximum - minimum) + 1;
        Duration::from_millis((minimum + self.index(limit)) as u64)
    }

    /// Returns an independent generator, for another thread.
    fn fork(&mut self) -> Random {
        Random::new(self.index(usize::MAX) as u64)
    }
}

impl Draw for Random {
    fn index(&mut self, end: usize) -> usize {
        self.below(end as u64) as usize
    }
}
