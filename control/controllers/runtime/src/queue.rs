//! A level-triggered work queue. It yields the next key to reconcile and does not record why the key was added.
//!
//! *States.* A key is idle (absent), waiting for a timer, ready, or running. Adding a ready key has no effect. Adding a
//! running key makes it ready again when its reconcile finishes. There is therefore at most one concurrent reconcile
//! per key, and no change is lost.
//!
//! *Invariants.* The size is bounded by the number of keys. One consumer waits in [`Queue::next`], and any number of
//! producers add keys. A key is removed only after a successful reconcile. Failures are retried indefinitely with
//! exponential backoff ([`FIRST_DELAY`] to [`LONGEST_DELAY`]). Adding a key bypasses its backoff, and a reconcile that
//! made progress before it failed resets the backoff.
//!
//! *In steady state* there are no wakeups: a timer exists only while a key waits for one.
//!
//! # Example: changes during a reconcile
//!
//! 1. A watch adds key `v`, and [`Queue::next`] returns it. The key is running.
//! 2. Two more changes add `v`. The key is not returned again while it runs.
//! 3. The reconcile fails. [`Queue::done`] makes the key ready without a backoff, and one reconcile handles both
//!    changes.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Delay after the first failure.
pub const FIRST_DELAY: Duration = Duration::from_millis(5);
/// Maximum backoff.
pub const LONGEST_DELAY: Duration = Duration::from_secs(60);
/// Number of consecutive conflicts that are retried immediately. Further conflicts back off like failures.
const IMMEDIATE_CONFLICT_RETRIES: u32 = 5;

/// The outcome of a reconcile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Success. Reconcile again at the given time, if any.
    Done(Option<Instant>),
    /// The cache was stale. Retry immediately.
    Conflict,
    /// Failure. Retry with backoff.
    Failed,
}

/// The queue.
#[derive(Debug)]
pub struct Queue<K> {
    state: Mutex<Schedule<K>>,
    wake: Notify,
}

#[derive(Debug)]
struct Schedule<K> {
    ready: VecDeque<K>,
    timers: BTreeSet<(Instant, K)>,
    entries: HashMap<K, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    phase: Phase,
    due: Option<Instant>,
    failures: u32,
    conflicts: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Ready,
    Running,
    /// Running, and added again since the reconcile started.
    Dirty,
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        let state = Schedule { ready: VecDeque::new(), timers: BTreeSet::new(), entries: HashMap::new() };
        Self { state: Mutex::new(state), wake: Notify::new() }
    }
}

impl<K: Clone + Ord + Hash> Queue<K> {
    /// Queues the key for a reconcile.
    pub fn add(&self, key: K) {
        if self.lock().make_ready(key) {
            self.wake.notify_one();
        }
    }

    /// Returns the next key, which counts as running until [`Self::done`] is called for it. This method is cancel safe.
    pub async fn next(&self) -> K {
        loop {
            let timer = {
                let mut state = self.lock();
                state.promote(Instant::now());
                if let Some(key) = state.take() {
                    return key;
                }
                // The initial list queues every object. Release that capacity, which is not needed again.
                let room = 2 * state.entries.len() + 64;
                state.entries.shrink_to(room);
                state.ready.shrink_to(room);
                state.timers.first().map(|(due, _)| *due)
            };
            match timer {
                None => self.wake.notified().await,
                Some(due) => tokio::select! {
                    () = self.wake.notified() => {}
                    () = tokio::time::sleep_until(due) => {}
                },
            }
        }
    }

    /// Resets the key's backoff because its reconcile has changed something. Otherwise an operation with many steps,
    /// each needing a retry, would end up waiting [`LONGEST_DELAY`] per step.
    pub fn progressed(&self, key: &K) {
        if let Some(entry) = self.lock().entries.get_mut(key) {
            entry.failures = 0;
            entry.conflicts = 0;
        }
    }

    /// Finishes the reconcile of a key.
    pub fn done(&self, key: &K, outcome: Outcome) {
        self.lock().finish(key, outcome, Instant::now());
        self.wake.notify_one();
    }

    /// The number of ready keys, and the number of keys that wait for a timer.
    pub fn depth(&self) -> (usize, usize) {
        let state = self.lock();
        (state.ready.len(), state.timers.len())
    }

    /// Whether there is nothing to do and nothing to wait for.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.lock().entries.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, Schedule<K>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Clone + Ord + Hash> Schedule<K> {
    /// Returns whether the consumer must be woken.
    fn make_ready(&mut self, key: K) -> bool {
        let entry = self.entries.entry(key.clone()).or_default();
        match entry.phase {
            Phase::Idle => {
                if let Some(due) = entry.due.take() {
                    self.timers.remove(&(due, key.clone()));
                }
                entry.phase = Phase::Ready;
                self.ready.push_back(key);
                true
            }
            Phase::Running => {
                entry.phase = Phase::Dirty;
                false
            }
            Phase::Ready | Phase::Dirty => false,
        }
    }

    fn promote(&mut self, now: Instant) {
        while let Some((due, key)) = self.timers.pop_first() {
            if due > now {
                self.timers.insert((due, key));
                return;
            }
            if let Some(entry) = self.entries.get_mut(&key) {
                entry.due = None;
            }
            self.make_ready(key);
        }
    }

    fn take(&mut self) -> Option<K> {
        let key = self.ready.pop_front()?;
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.phase = Phase::Running;
        }
        Some(key)
    }

    fn finish(&mut self, key: &K, outcome: Outcome, now: Instant) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        let dirty = entry.phase == Phase::Dirty;
        entry.phase = Phase::Idle;
        let due = match outcome {
            Outcome::Done(due) => {
                entry.failures = 0;
                entry.conflicts = 0;
                due
            }
            Outcome::Conflict if entry.conflicts < IMMEDIATE_CONFLICT_RETRIES => {
                entry.conflicts += 1;
                Some(now)
            }
            Outcome::Conflict | Outcome::Failed => {
                let delay = delay(entry.failures);
                entry.failures = entry.failures.saturating_add(1);
                Some(now + delay)
            }
        };
        if dirty || due.is_some_and(|due| due <= now) {
            self.make_ready(key.clone());
        } else if let Some(due) = due {
            entry.due = Some(due);
            self.timers.insert((due, key.clone()));
        } else {
            self.entries.remove(key);
        }
    }
}

/// The backoff after the given number of earlier failures.
pub fn delay(failures: u32) -> Duration {
    let factor = 1_u32.checked_shl(failures).unwrap_or(u32::MAX);
    FIRST_DELAY.saturating_mul(factor).min(LONGEST_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use proptest::prelude::*;

    /// The next key if there is one now.
    fn poll(queue: &Queue<u32>) -> Option<u32> {
        queue.next().now_or_never()
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_is_added_twice_is_reconciled_once() {
        let queue = Queue::default();
        [1, 2, 1].into_iter().for_each(|key| queue.add(key));
        assert_eq!([poll(&queue), poll(&queue), poll(&queue)], [Some(1), Some(2), None]);
        queue.done(&1, Outcome::Done(None));
        queue.done(&2, Outcome::Done(None));
        assert!(queue.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_changes_while_it_runs_is_reconciled_again_afterwards() {
        let queue = Queue::default();
        queue.add(1);
        assert_eq!(poll(&queue), Some(1));
        queue.add(1);
        assert_eq!(poll(&queue), None);
        queue.done(&1, Outcome::Done(None));
        assert_eq!(poll(&queue), Some(1));
        queue.done(&1, Outcome::Done(None));
        assert_eq!(poll(&queue), None);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_back_off_and_are_retried_indefinitely() {
        let queue = Queue::default();
        queue.add(1);
        assert_eq!(queue.next().await, 1);
        for failures in 0..40 {
            let start = Instant::now();
            queue.done(&1, Outcome::Failed);
            assert_eq!(queue.next().await, 1);
            let waited = start.elapsed();
            assert!(waited >= delay(failures) && waited < delay(failures) + Duration::from_millis(2), "{waited:?}");
        }
        assert_eq!(delay(40), LONGEST_DELAY);
        queue.done(&1, Outcome::Done(None));
        queue.add(1);
        assert_eq!(queue.next().await, 1);
        let start = Instant::now();
        queue.done(&1, Outcome::Failed);
        assert_eq!(queue.next().await, 1);
        assert!(start.elapsed() < Duration::from_millis(10), "a success forgets the failures");
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_does_not_wait_for_the_delay() {
        let queue = Queue::default();
        queue.add(1);
        assert_eq!(poll(&queue), Some(1));
        queue.done(&1, Outcome::Done(Some(Instant::now() + Duration::from_secs(30))));
        assert_eq!(poll(&queue), None);
        queue.add(1);
        assert_eq!(poll(&queue), Some(1));
        queue.done(&1, Outcome::Done(None));
        assert!(queue.is_empty(), "the old timer went with the new reason");
    }

    #[tokio::test(start_paused = true)]
    async fn conflicts_are_retried_immediately_up_to_a_limit() {
        let queue = Queue::default();
        queue.add(1);
        assert_eq!(poll(&queue), Some(1));
        for _ in 0..IMMEDIATE_CONFLICT_RETRIES {
            queue.done(&1, Outcome::Conflict);
            assert_eq!(poll(&queue), Some(1));
        }
        queue.done(&1, Outcome::Conflict);
        assert_eq!(poll(&queue), None);
        assert_eq!(queue.next().await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_earliest_timer_comes_first() {
        let queue = Queue::default();
        for (key, seconds) in [(1, 20), (2, 10)] {
            queue.add(key);
            assert_eq!(poll(&queue), Some(key));
            queue.done(&key, Outcome::Done(Some(Instant::now() + Duration::from_secs(seconds))));
        }
        assert_eq!((queue.next().await, queue.next().await), (2, 1));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// In any order of operations, no two reconciles of a key overlap and no change is lost.
        #[test]
        fn every_change_is_followed_by_a_pass(steps in proptest::collection::vec((0..4_u8, 0..3_u32), 1..60)) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
            runtime.block_on(async {
                let queue = Queue::default();
                let mut owed = BTreeSet::new();
                let mut running = BTreeSet::new();
                for (step, key) in steps {
                    match step {
                        0 => { queue.add(key); owed.insert(key); }
                        1 => if let Some(key) = poll(&queue) {
                            assert!(running.insert(key));
                            owed.remove(&key);
                        },
                        2 => if running.remove(&key) { queue.done(&key, Outcome::Done(None)); },
                        _ => if running.remove(&key) { queue.done(&key, Outcome::Failed); owed.insert(key); },
                    }
                }
                running.iter().for_each(|key| queue.done(key, Outcome::Done(None)));
                while !owed.is_empty() {
                    let key = queue.next().await;
                    owed.remove(&key);
                    queue.done(&key, Outcome::Done(None));
                }
                while let Some(key) = poll(&queue) {
                    queue.done(&key, Outcome::Done(None));
                }
                assert!(queue.is_empty());
            });
        }
    }
}
