//! Shares the node's turns among its transfers: backups, restores and verifications.
//!
//! *Invariants.*
//! - Targets get turns in rotation, so the queue of one target does not delay another target.
//! - A stalled transfer gives up its turn, but keeps running, because a listing or a wait for a lock shows no progress
//!   either. When it advances, it queues for a turn again. It is not paused meanwhile, because its requests would expire.
//! - At most [`TURNS`] + [`SPARES`] transfers run, which bounds memory.
//!
//! *Failures.* A stalled transfer that finds no spare place fails if others wait. The controller repeats it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use addax_backup_store::Progress;
use addax_proto::backup_v1::JobUpdate;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::locked;

/// Maximum numbers of transfers that run with a turn, and without one.
const TURNS: usize = 2;
const SPARES: usize = 4;
/// Time without progress after which a transfer is stalled.
const STALL_TIME: Duration = Duration::from_secs(20);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The turns of one node.
pub(super) struct Turns {
    turns: Semaphore,
    spares: Semaphore,
    /// For each target, the queue from which one transfer at a time waits for a turn. Each waiter holds a reference.
    queues: Mutex<HashMap<String, Arc<Semaphore>>>,
}

/// The right of a transfer to run. The semaphores are never closed, so the permit is always present.
struct Place<'a> {
    _permit: Option<SemaphorePermit<'a>>,
    is_turn: bool,
}

impl Default for Turns {
    fn default() -> Self {
        Self { turns: Semaphore::new(TURNS), spares: Semaphore::new(SPARES), queues: Mutex::default() }
    }
}

impl Turns {
    /// Waits for a turn, and runs a transfer that updates `progress`. Maintains `stalled` in `current`.
    pub(super) async fn run(
        &self,
        target: &str,
        progress: &Progress,
        current: &watch::Sender<JobUpdate>,
        transfer: impl Future<Output = Result<JobUpdate, Status>>,
    ) -> Result<JobUpdate, Status> {
        let place = self.take(target).await;
        tokio::select! {
            outcome = transfer => outcome,
            status = self.follow(place, target, progress, current) => Err(status),
        }
    }

    async fn take(&self, target: &str) -> Place<'_> {
        let queue = self.queue(target);
        let _first = queue.acquire().await;
        Place { _permit: self.turns.acquire().await.ok(), is_turn: true }
    }

    fn queue(&self, target: &str) -> Arc<Semaphore> {
        let mut queues = locked(&self.queues);
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        queues.entry(target.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(1))).clone()
    }

    fn has_waiters(&self) -> bool {
        locked(&self.queues).values().any(|queue| Arc::strong_count(queue) > 1)
    }

    /// Moves a transfer between a turn and a spare place. Returns only if the transfer has to end.
    async fn follow<'a>(
        &'a self,
        mut place: Place<'a>,
        target: &str,
        progress: &Progress,
        current: &watch::Sender<JobUpdate>,
    ) -> Status {
        loop {
            tokio::select! {
                turn = self.take(target), if !place.is_turn => {
                    place = turn;
                    continue;
                }
                () = until_stalled(progress) => {}
            }
            current.send_modify(|update| update.stalled = true);
            let seen = counters(progress);
            let since = Instant::now();
            while counters(progress) == seen {
                if place.is_turn
                    && let Ok(spare) = self.spares.try_acquire()
                {
                    place = Place { _permit: Some(spare), is_turn: false };
                }
                if place.is_turn && since.elapsed() >= STALL_TIME && self.has_waiters() {
                    return Status::aborted(format!(
                        "the transfer made no progress while others were waiting, and will be repeated; check backup \
                         target {target} and the disks of the node"
                    ));
                }
                sleep(CHECK_INTERVAL).await;
            }
            current.send_modify(|update| update.stalled = false);
        }
    }
}

fn counters(progress: &Progress) -> [u64; 3] {
    [progress.done(), progress.total(), progress.transferred()]
}

async fn until_stalled(progress: &Progress) {
    let mut advanced = Instant::now();
    let mut seen = counters(progress);
    while advanced.elapsed() < STALL_TIME {
        sleep(CHECK_INTERVAL).await;
        let latest = counters(progress);
        if latest != seen {
            seen = latest;
            advanced = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// Runs a transfer that stalls and then advances, each for a number of seconds. Returns the seconds for which it
    /// waited and whether its stall was reported, or `None` if it was ended.
    async fn transfer(turns: &Turns, (target, stalled, advancing): (&str, u64, u64)) -> Option<(u64, bool)> {
        let queued = Instant::now();
        let progress = Progress::default();
        let (current, latest) = watch::channel(JobUpdate::default());
        let mut result = None;
        let work = async {
            let waited = queued.elapsed().as_secs();
            sleep(Duration::from_secs(stalled)).await;
            result = Some((waited, latest.borrow().stalled));
            for second in 0..advancing {
                progress.set(second, advancing);
                sleep(Duration::from_secs(1)).await;
            }
            Ok(JobUpdate::default())
        };
        turns.run(target, &progress, &current, work).await.ok()?;
        assert!(!latest.borrow().stalled);
        result
    }

    async fn run_all(transfers: &[(&str, u64, u64)]) -> Vec<Option<(u64, bool)>> {
        let turns = Turns::default();
        join_all(transfers.iter().map(|entry| transfer(&turns, *entry))).await
    }

    #[tokio::test(start_paused = true)]
    async fn only_transfers_that_advance_keep_their_turns() {
        let slow = run_all(&[("a", 0, 100); 3]).await;
        assert!(matches!(slow[..], [Some((0, false)), Some((0, false)), Some((100.., false))]), "{slow:?}");
        let stalled = run_all(&[("a", 100, 5), ("a", 100, 5), ("a", 0, 5)]).await;
        assert!(matches!(stalled[..], [Some((0, true)), Some((0, true)), Some((20..30, false))]), "{stalled:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_advances_again_counts_toward_the_limit() {
        let turns = Turns::default();
        let late = async {
            sleep(Duration::from_secs(50)).await;
            transfer(&turns, ("a", 0, 5)).await
        };
        let outcomes = tokio::join!(transfer(&turns, ("a", 30, 100)), transfer(&turns, ("a", 30, 100)), late);
        assert!(matches!(outcomes.2, Some((70.., false))), "{outcomes:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn many_stalled_transfers_are_bounded_and_block_neither_their_own_target_nor_another() {
        let mut transfers = vec![("a", 1000, 5); 12];
        transfers.extend([("a", 0, 5), ("b", 0, 5)]);
        let outcomes = run_all(&transfers).await;
        assert!(outcomes[..12].iter().flatten().count() <= TURNS + SPARES, "{outcomes:?}");
        assert!(matches!(outcomes[12..], [Some((0..300, false)), Some((0..50, false))]), "{outcomes:?}");
    }
}
