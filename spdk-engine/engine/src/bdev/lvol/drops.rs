//! Drops droppable volumes when an lvstore is short of space (one account for each disk, rule 41; ADR 105).
//!
//! *Flow.* One task on the owner core lets lvol-core choose a volume, has the control core remove its bdev, and then merges it in
//! batches. A write that finds no free cluster waits, and is repeated after each batch.
//!
//! *Invariants.*
//! - A volume's readers are closed before its content changes.
//! - A waiting write does not count as being served, because the merge has to quiesce its volume.
//!
//! *Failures.* A write fails if no drop would help, or after [`WRITE_DEADLINE_NS`]. The next shortage or load resumes a failed drop.

use std::cell::Cell;
use std::rc::Rc;

use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::wait::Waiters;
use engine_reactor::{CONTROL, Core};
use lvol_core::injected::{self, Bug};
use lvol_core::{CopyPart, Error, Lvol, Shortage};

use super::owner::{self, Owned};
use super::stores;

/// Maximum time for which a write waits for space.
pub(super) const WRITE_DEADLINE_NS: Nanos = 30 * NANOS_PER_S;
/// Maximum time for which an operation waits for the batches of a drop.
const OPERATION_DEADLINE_NS: Nanos = 5 * NANOS_PER_S;
/// Pause before a step is repeated on a busy volume.
const BUSY_PAUSE_NS: Nanos = 10 * NANOS_PER_MS;
/// Time after a search without a result in which only a failure causes another one.
const IDLE_NS: Nanos = NANOS_PER_S;
/// Number of clusters that one batch of a merge copies.
const BATCH_CLUSTERS: u64 = 64;

/// The state of the drops of one lvstore.
#[derive(Default)]
pub(super) struct Drops {
    is_running: Cell<bool>,
    /// The failure that the next choice must answer.
    failure: Cell<Option<Shortage>>,
    /// Counts the steps that may have freed space.
    steps: Cell<u64>,
    /// Counts the times that the task has ended.
    ends: Cell<u64>,
    /// Whether another operation waits for the volumes that the current batch has locked.
    is_in_the_way: Cell<bool>,
    idle_until: Cell<Nanos>,
    changed: Waiters,
}

impl Drops {
    /// Returns a value that changes whenever space may have been freed.
    pub(super) fn steps(&self) -> u64 {
        self.steps.get()
    }

    /// Lets the waiting writes try again. Those that still fail report it again.
    pub(super) fn count_step(&self) {
        self.failure.set(None);
        self.steps.set(self.steps.get() + 1);
        self.changed.wake();
    }
}

/// Starts to drop volumes if the lvstore is short of space.
#[inline]
pub(super) fn check(core: &Core, owned: &Rc<Owned>) {
    if owned.store.is_short_of_space() && core.now() >= owned.drops.idle_until.get() {
        start(core, owned, Shortage::Expected);
    }
}

/// Starts the task, unless it is running.
pub(super) fn start(core: &Core, owned: &Rc<Owned>, shortage: Shortage) {
    let drops = &owned.drops;
    if shortage != Shortage::Expected && !matches!(drops.failure.get(), Some(Shortage::Write(_))) {
        drops.failure.set(Some(shortage));
    }
    if !drops.is_running.replace(true) {
        core.spawn(run(core.clone(), Rc::clone(owned)));
    }
}

/// Waits until a write that has failed for lack of space is worth repeating. `steps` is the value of [`Drops::steps`] before that write.
pub(super) async fn wait(core: &Core, owned: &Rc<Owned>, writer: &Lvol, steps: u64, deadline: Nanos) -> bool {
    let drops = &owned.drops;
    // Droppable data never displaces anything.
    if writer.info().drop_rank.is_some() || core.now() >= deadline || injected::is(Bug::NoWaitForDrop) {
        return false;
    }
    if drops.steps() == steps && owned.store.may_free_space() {
        let ends = drops.ends.get();
        start(core, owned, Shortage::Write(writer.id()));
        let changed = drops.changed.until(|| drops.steps() != steps || drops.ends.get() != ends);
        core.timeout(deadline.saturating_sub(core.now()), changed).await;
    }
    drops.steps() != steps
}

/// Runs an operation between the batches of a drop, which lock the dropped volume and its clone.
pub(super) async fn between<T>(
    core: &Core,
    owned: &Owned,
    operation: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    let drops = &owned.drops;
    let deadline = core.now() + OPERATION_DEADLINE_NS;
    loop {
        match operation().await {
            Err(Error::Busy(_)) if drops.is_running.get() && core.now() < deadline => {
                drops.is_in_the_way.set(true);
                let steps = drops.steps();
                let changed = drops.changed.until(|| drops.steps() != steps || !drops.is_running.get());
                core.timeout(deadline.saturating_sub(core.now()), changed).await;
            }
            result => return result,
        }
    }
}

async fn run(core: Core, owned: Rc<Owned>) {
    let drops = &owned.drops;
    let mut stuck = Vec::new();
    loop {
        let failure = drops.failure.get();
        let mut chosen = None;
        let dropped = match owned.store.choose_drop(failure.unwrap_or(Shortage::Expected), &stuck).await {
            Ok(Some(lvol)) => drop_volume(&core, &owned, chosen.insert(lvol)).await,
            Ok(None) if drops.failure.get() == failure => break,
            Ok(None) => continue,
            Err(error) => Err(error),
        };
        match dropped {
            // The agent can delete the volume at the same time.
            Ok(()) | Err(Error::NotFound(_)) => drops.count_step(),
            Err(Error::Busy(_)) => {
                core.sleep(BUSY_PAUSE_NS).await;
                drops.count_step();
            }
            Err(error) => {
                owned.propagate_failure();
                tracing::warn!(store = %owned.shared.uuid, %error, "cannot drop a snapshot to free space");
                // A merge can fail on one unreadable cluster, which must not fail the writes that other drops can serve.
                match (chosen, drops.failure.get()) {
                    (Some(lvol), Some(Shortage::Write(_))) => stuck.push(lvol.id()),
                    _ => break,
                }
            }
        }
    }
    drops.failure.set(None);
    drops.idle_until.set(core.now() + IDLE_NS);
    drops.is_running.set(false);
    drops.ends.set(drops.ends.get() + 1);
    drops.changed.wake();
}

async fn drop_volume(core: &Core, owned: &Rc<Owned>, lvol: &Lvol) -> Result<(), Error> {
    let id = owned.shared.id;
    let volume = owned.describe(lvol);
    let closed = core.call_async(CONTROL, move |core| stores::withdraw(core.clone(), id, volume));
    closed.await.unwrap_or(Err(Error::Unloaded))?;
    if !lvol.info().clones.is_empty() {
        // The ordinary merge works too, and needs no free metadata page.
        match changing(owned, lvol.abandon()).await {
            Ok(()) | Err(Error::NoSpace(_)) => {}
            Err(error) => return Err(error),
        }
        let mut next = Some(0);
        while let Some(first) = next {
            next = changing(owned, lvol.prepare_delete(CopyPart { first, most: BATCH_CLUSTERS })).await?;
            owner::maintain_checksums(core, &owned.shared);
            owned.drops.count_step();
            if owned.drops.is_in_the_way.take() {
                core.sleep(BUSY_PAUSE_NS).await;
            }
        }
    }
    let info = lvol.info();
    changing(owned, lvol.delete()).await?;
    tracing::warn!(store = %owned.shared.uuid, lvol = info.name, "dropped an lvol, because the disk is short of space");
    let relatives = info.clones.iter().chain(&info.parent).filter_map(|blob| owned.store.lvol(*blob));
    let relatives = relatives.map(|lvol| owned.describe(&lvol)).collect();
    core.post(CONTROL, move |core| stores::forget_dropped(core, id, info.id, relatives));
    Ok(())
}

/// Runs a step that changes maps.
async fn changing<T>(owned: &Owned, step: impl Future<Output = T>) -> T {
    let _change = owned.shared.durability.change();
    step.await
}
