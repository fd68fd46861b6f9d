//! The loader of one volume, which carries out the [`Schedule`] until the volume is loaded or its engine is stopped.
//!
//! One part keeps the source open, and the other fills the mirror. Each recovers without the other, and without a job.
//!
//! *Invariants.* Only a source with the identity in the facts is read. A fill write is never cancelled while the mirror
//! is in use, so it cannot overtake a later one. Demands are subject to neither the bandwidth limit nor [`BACKGROUND`].

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use addax_agent::engine::{Engines, Fill, Gate, LoadChange};
use addax_agent::error::AgentError;
use addax_agent::steps;
use addax_api::facts::{Loading, Refusal, VolumeFacts};
use addax_api::restore::FAILED_RANGES_MAX;
use addax_backup_store::{LoadLock, write_block};
use addax_proto::backup_v1 as pb;
use engine_rpc::gate::Demands;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, MissedTickBehavior, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::BLOCK_BYTES;
use super::ranges::Ranges;
use super::schedule::{Action, BlockFill, Class, Outcome, Schedule};
use super::source::{Location, Origin, Presence, ReadError, salvage};
use crate::restore::VolumeSink;

/// Interval of the schedule's timers, of reports, and of the attempts to open the source or the mirror.
const TICK: Duration = Duration::from_secs(1);
/// Number of failed writes after which the error is reported. Every close of an engine can cause fewer.
const WRITE_FAILURES_MIN: u32 = 3;
/// Time without a failed write after which the earlier ones are forgotten.
const WRITE_FAILURES_EXPIRY: Duration = Duration::from_secs(120);
/// Time after which a fill stops counting against [`BACKGROUND`], so that a hung source does not stop other loads.
const TURN_MAX: Duration = Duration::from_secs(5);
/// Longest time for which a check of the whole source is valid.
const PRESENCE_MAX: Duration = Duration::from_secs(60);

/// Limits the background fills of all volumes on the node, and thereby their memory.
static BACKGROUND: Semaphore = Semaphore::const_new(8);

/// The state that a loader shares with the jobs that attach to it.
pub(super) struct Loader {
    pub volume: String,
    pub source_id: String,
    pub engines: Engines,
    /// Where the source is, with the latest credentials. It is absent while the load is paused, or if the
    /// loader has only abandoned the source.
    pub location: watch::Sender<Option<Arc<Location>>>,
    /// Cancelled once the facts record that the source is abandoned.
    pub abandoned: CancellationToken,
    pub report: watch::Sender<pb::JobUpdate>,
    source: watch::Sender<Option<Arc<OpenSource>>>,
    /// Whether the latest attempt to open the source found nothing that may be readable.
    is_absent: AtomicBool,
    /// The number of recent failures to write or to record data, and the time of the latest one.
    write_failures: std::sync::Mutex<(u32, Instant)>,
    /// The facts with which the loader began, and the latest evidence, which the next commit records.
    identity: std::sync::Mutex<Loading>,
}

/// An origin whose identity was checked.
struct OpenSource {
    origin: Origin,
    /// The result of a listing that took too long for `origin`.
    late_extents: std::sync::OnceLock<Vec<Range<u64>>>,
    /// The time until which bad blocks cause no further check of the whole source, which can be expensive.
    present_until: std::sync::Mutex<Instant>,
    /// Cancelled when the origin must be opened again, or is no longer used.
    lost: CancellationToken,
}

/// The completion of something that the loader has started.
enum Event {
    Demands(Demands),
    /// The background copy may start a fill.
    Turn(Option<SemaphorePermit<'static>>),
    Filled(BlockFill, Outcome, u64),
    /// A fill has failed, but has made these sectors durable.
    Salvaged(BlockFill, Ranges),
    Flushed,
    Recorded(Option<Box<VolumeFacts>>),
    Announced,
}

/// The result of reading a block.
enum Fetched {
    /// The data, and the number of bytes that were transferred for it.
    Whole(Vec<u8>, u64),
    /// The data, and the sectors in which it is valid.
    Partial(Vec<u8>, Ranges),
    Failed(Outcome),
}

type Pending<'a> = BoxFuture<'a, Result<Event, AgentError>>;

impl Loader {
    pub fn new(volume: &str, loading: &Loading, engines: Engines) -> Self {
        let done_bytes = loading.loaded_ranges().iter().map(|range| range.end - range.start).sum();
        let report = pb::JobUpdate {
            serving: true,
            total_bytes: loading.size_bytes,
            done_bytes,
            source_state: pb::SourceState::Readable.into(),
            ..Default::default()
        };
        Self {
            volume: volume.to_owned(),
            source_id: loading.source_id.clone(),
            engines,
            location: watch::Sender::new(None),
            abandoned: CancellationToken::new(),
            report: watch::Sender::new(report),
            source: watch::Sender::new(None),
            is_absent: AtomicBool::new(false),
            write_failures: std::sync::Mutex::new((0, Instant::now())),
            identity: std::sync::Mutex::new(loading.clone()),
        }
    }

    /// Runs until the facts no longer have this load, or the engine is gone. `origin` is the source if it is open already.
    /// Returns whether the load has completed.
    pub async fn run(&self, origin: Option<Origin>) -> bool {
        let keep_open = async {
            self.abandoned.run_until_cancelled(self.keep_open(origin)).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = keep_open => false,
            is_loaded = self.keep_filling() => is_loaded,
        }
    }

    /// Returns the lock on the source, unless the source has none or the load is paused.
    pub fn lock(&self) -> Option<LoadLock> {
        self.location.borrow().as_ref().and_then(|location| location.lock())
    }

    /// Refreshes the lock with the latest credentials until `ended` is cancelled, even if the source cannot be opened.
    pub async fn keep_locked(&self, ended: &CancellationToken) {
        let mut locations = self.location.subscribe();
        while !ended.is_cancelled() {
            let changed = async {
                let _ = ended.run_until_cancelled(locations.changed()).await;
            };
            match self.lock() {
                Some(lock) => lock.hold(changed, |error| self.set_lock_error(error)).await,
                None => changed.await,
            }
        }
    }

    /// Reports a missing lock as an omission. It is no error of the source, because the load continues without it.
    fn set_lock_error(&self, error: Option<addax_backup_store::Error>) {
        let text = error.map(|error| crate::store_error(error).message().to_owned());
        self.report.send_modify(|report| report.omissions = text.into_iter().collect());
    }

    async fn keep_open(&self, mut origin: Option<Origin>) {
        let mut locations = self.location.subscribe();
        loop {
            let location = locations.borrow_and_update().clone();
            let Some(location) = location else {
                let _ = locations.changed().await;
                continue;
            };
            let serve = async {
                let opened = match origin.take() {
                    Some(origin) => Ok(origin),
                    None => self.reopen(&location).await,
                };
                match opened {
                    Ok(origin) => self.serve(&location, origin).await,
                    Err(status) => {
                        let is_refused =
                            matches!(status.code(), tonic::Code::FailedPrecondition | tonic::Code::InvalidArgument);
                        self.set_error(status.message().to_owned());
                        self.note_interruption();
                        self.record_evidence().await;
                        // Each comparison with the wrong disk reads megabytes from it.
                        if is_refused {
                            sleep(4 * TICK).await;
                        }
                    }
                }
                sleep(TICK).await;
            };
            let is_replaced = |new: &Option<Arc<Location>>| new.as_ref().is_none_or(|new| !new.equals(&location));
            tokio::select! {
                () = serve => {}
                () = locations.wait_for(is_replaced).map(drop) => {
                    self.is_absent.store(false, Ordering::Relaxed);
                    self.set_error(String::new());
                }
            }
        }
    }

    /// Takes note that the address of an import may lead to another disk from now on.
    fn note_interruption(&self) {
        if let Some(evidence) = &mut crate::locked(&self.identity).progress.evidence {
            evidence.interrupted = true;
        }
    }

    /// Records the evidence without a commit, so that the next loader does not trust a source that this one doubts.
    async fn record_evidence(&self) {
        let evidence = crate::locked(&self.identity).progress.evidence.clone();
        if evidence.is_some() {
            let change = LoadChange::Evidence { source_id: self.source_id.clone(), evidence };
            // The next attempt to open the source repeats the change.
            let _ = self.engines.change_load(&self.volume, change).await;
        }
    }

    /// Opens the source, and fails unless it is the one with which the load began.
    async fn reopen(&self, location: &Location) -> Result<Origin, tonic::Status> {
        let opened = match location {
            Location::Import(import) => import.open_and_notify(|| self.is_absent.store(false, Ordering::Relaxed)).await,
            _ => location.open().await,
        };
        let is_absent = match (location, opened.as_ref().err()) {
            (Location::Import(import), Some(status)) => !import.is_withheld(status).await,
            (_, Some(status)) => {
                self.set_error(status.message().to_owned());
                location.presence(None).boxed().await == Presence::Absent
            }
            (_, None) => false,
        };
        self.is_absent.store(is_absent, Ordering::Relaxed);
        let origin = opened?;
        let known = crate::locked(&self.identity).clone();
        match location {
            Location::Import(import) if known.backup.is_empty() => {
                let evidence = import.resume(&self.volume, &known, &origin).await?;
                crate::locked(&self.identity).progress.evidence = Some(evidence);
            }
            _ if origin.id == self.source_id => {}
            _ => return Err(tonic::Status::failed_precondition(Refusal::OtherSource.to_string())),
        }
        Ok(origin)
    }

    /// Provides an origin to the fills until it is lost.
    async fn serve(&self, location: &Location, origin: Origin) {
        let source = Arc::new(OpenSource {
            origin,
            late_extents: Default::default(),
            present_until: Instant::now().into(),
            lost: CancellationToken::new(),
        });
        // The connection must be closed before the next one, because a server may accept only one.
        let _withdraw = Withdrawal(&self.source);
        self.source.send_replace(Some(source.clone()));
        self.set_error(String::new());
        let work = async {
            if matches!(location, Location::Import(_))
                && source.origin.extents.is_none()
                && let Ok(Some(extents)) = source.origin.reader.extents(None).await
            {
                source.late_extents.get_or_init(|| extents);
                self.source.send_modify(|_| {});
            }
            std::future::pending::<()>().await;
        };
        source.lost.run_until_cancelled(work).await;
    }

    async fn keep_filling(&self) -> bool {
        loop {
            let outcome = match self.engines.fill(&self.volume, &self.source_id).await {
                Ok(Some(fill)) => fill.gate.ended.clone().run_until_cancelled_owned(self.fill_mirror(fill)).await,
                Ok(None) => return true,
                Err(AgentError::NotFound { .. } | AgentError::Refused(_)) => return false,
                Err(error) => Some(Err(error)),
            };
            match outcome {
                Some(Ok(())) => return true,
                Some(Err(error)) => self.note_write_failure(&error),
                None => {}
            }
            sleep(TICK).await;
        }
    }

    /// Fills one mirror until the volume is loaded.
    async fn fill_mirror(&self, Fill { loading, export, gate }: Fill) -> Result<(), AgentError> {
        let connection = export.connect().await?;
        steps::before("load_started");
        let mut schedule = Schedule::new(&loading, BLOCK_BYTES);
        let mut is_abandoned = loading.abandoned;
        let mut sources = self.source.subscribe();
        sources.mark_changed();
        let mut ticks = tokio::time::interval_at(Instant::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let poll = |after| gate.demands(after).map(|found| found.map(Event::Demands)).boxed();
        let mut pending: FuturesUnordered<Pending<'_>> = FuturesUnordered::new();
        pending.push(poll(0));
        let mut awaits_turn = false;
        let mut next_turn = Instant::now();
        let mut rate = self.rate();
        let mut source: Option<Arc<OpenSource>> = None;
        let mut has_failed_read = false;
        // A backup has no handle that can become stale.
        let is_import = loading.backup.is_empty();
        loop {
            // The order applies the holes of a source before any block of it is read.
            tokio::select! {
                biased;
                Ok(()) = sources.changed() => {
                    let current = sources.borrow_and_update().clone();
                    if let Some(open) = &current {
                        if let Some(extents) = open.origin.extents.as_ref().or(open.late_extents.get()) {
                            schedule.limit_to(extents);
                            if let Some(evidence) = &mut crate::locked(&self.identity).progress.evidence {
                                super::evidence::add_holes(evidence, extents, loading.size_bytes);
                            }
                        }
                        schedule.retry();
                        if is_import && source.as_ref().is_none_or(|old| !Arc::ptr_eq(old, open)) {
                            schedule.reconnected();
                        }
                    }
                    has_failed_read = false;
                    source = current;
                }
                () = self.abandoned.cancelled(), if !is_abandoned => {
                    // The token may stem from a deleted volume that had the same name and source.
                    let facts = self.engines.change_load(&self.volume, LoadChange::None).await?;
                    if !facts.loading.is_some_and(|loading| loading.abandoned) {
                        return Ok(());
                    }
                    is_abandoned = true;
                    schedule.abandon();
                }
                _ = ticks.tick() => {
                    schedule.tick();
                    let may_be_stale = is_import && schedule.needs_reconnection();
                    if may_be_stale && let Some(open) = &source {
                        open.lost.cancel();
                    }
                    let is_refused = source.is_some() && schedule.is_refused();
                    self.publish(&schedule, has_failed_read || is_refused, may_be_stale);
                    if std::mem::replace(&mut rate, self.rate()) != rate {
                        next_turn = Instant::now();
                    }
                }
                Some(event) = pending.next() => match event? {
                    Event::Demands(Demands { demands, next, .. }) => {
                        demands.iter().for_each(|demand| schedule.demand(demand));
                        pending.push(poll(next));
                    }
                    Event::Turn(permit) => {
                        awaits_turn = false;
                        if Instant::now() >= next_turn && let Some(fill) = schedule.next_background() {
                            let salvages = schedule.needs_salvage(&fill);
                            let filled = self.fill_block(&connection, source.clone(), fill, salvages);
                            pending.push(hold(permit, TURN_MAX, filled.boxed()).boxed());
                        }
                    }
                    Event::Filled(fill, outcome, transferred) => {
                        schedule.filled(&fill, outcome);
                        if source.is_some() && !fill.is_zeroes && outcome != Outcome::Bad {
                            has_failed_read = outcome == Outcome::Unreachable;
                        }
                        self.report.send_modify(|report| report.transferred_bytes += transferred);
                        if rate > 0 && fill.class == Class::Background {
                            let delay = Duration::from_secs_f64(transferred as f64 / rate as f64);
                            next_turn = next_turn.max(Instant::now()) + delay;
                        }
                    }
                    Event::Salvaged(fill, sectors) => {
                        schedule.salvaged(&sectors);
                        schedule.filled(&fill, Outcome::Bad);
                    }
                    Event::Flushed => schedule.flushed(),
                    Event::Recorded(Some(facts)) if facts.loading.is_none() => return Ok(()),
                    Event::Recorded(facts) => schedule.recorded(facts.is_some()),
                    Event::Announced => schedule.announced(),
                },
            }
            while let Some(action) = schedule.next_action() {
                let salvages = match &action {
                    // An import has no backing image, so the block has zeroes wherever it has no salvaged data.
                    Action::Fill(fill) if is_import && is_abandoned => {
                        schedule.filled(fill, Outcome::Written);
                        continue;
                    }
                    Action::Fill(fill) => schedule.needs_salvage(fill),
                    _ => false,
                };
                pending.push(self.perform(action, &connection, &gate, source.clone(), salvages).boxed());
            }
            if !awaits_turn && schedule.has_background() {
                awaits_turn = true;
                pending.push(turn(next_turn).boxed());
            }
        }
    }

    async fn perform(
        &self,
        action: Action,
        connection: &addax_nbd::Client,
        gate: &Gate,
        source: Option<Arc<OpenSource>>,
        salvages: bool,
    ) -> Result<Event, AgentError> {
        match action {
            Action::Fill(fill) => self.fill_block(connection, source, fill, salvages).await,
            Action::Flush => {
                steps::before("load_flush");
                connection.flush().await.map(|()| Event::Flushed).map_err(write_error)
            }
            Action::Record { ranges, missing_bytes, is_last, is_awaited } => {
                steps::before("load_commit");
                if is_last {
                    steps::before("load_finish");
                }
                // The last commit releases the source, which a replica without it would need after a failover.
                let is_awaited = is_awaited || is_last;
                let evidence = crate::locked(&self.identity).progress.evidence.clone();
                let change =
                    LoadChange::Commit { ranges, missing_bytes, is_awaited, ended: gate.ended.clone(), evidence };
                let facts = self
                    .engines
                    .change_load(&self.volume, change)
                    .await
                    .inspect_err(|error| self.note_write_failure(error));
                if facts.is_ok() {
                    self.report.send_modify(|report| report.write_error.clear());
                }
                Ok(Event::Recorded(facts.ok().map(Box::new)))
            }
            Action::Announce { readable, writable, failed } => {
                if !writable.is_empty() {
                    steps::before("load_open");
                }
                gate.update(&readable, &writable, &failed).await.map(|()| Event::Announced)
            }
        }
    }

    async fn fill_block(
        &self,
        connection: &addax_nbd::Client,
        source: Option<Arc<OpenSource>>,
        fill: BlockFill,
        salvages: bool,
    ) -> Result<Event, AgentError> {
        let Range { start, end } = fill.range;
        if fill.is_zeroes {
            steps::before("load_write");
            connection.write_zeroes(start, end - start).await.map_err(write_error)?;
            return Ok(Event::Filled(fill, Outcome::Written, 0));
        }
        let Some(source) = source else { return Ok(Event::Filled(fill, Outcome::Unreachable, 0)) };
        let read = source.lost.run_until_cancelled(self.read_block(&source, start..end, salvages).boxed()).await;
        let (data, transferred) = match read.filter(|_| !source.lost.is_cancelled()) {
            Some(Fetched::Whole(data, transferred)) => (data, transferred),
            Some(Fetched::Partial(data, sectors)) => {
                // The block stays failed, so hosts see these sectors only after an abandonment.
                write_block(&VolumeSink::new(connection, "load"), start, data.into(), true)
                    .await
                    .map_err(write_error)?;
                connection.flush().await.map_err(write_error)?;
                return Ok(Event::Salvaged(fill, sectors));
            }
            Some(Fetched::Failed(outcome)) => return Ok(Event::Filled(fill, outcome, 0)),
            None => return Ok(Event::Filled(fill, Outcome::Unreachable, 0)),
        };
        if let Some(evidence) = &mut crate::locked(&self.identity).progress.evidence {
            super::evidence::add_block(evidence, start, &data);
        }
        if self.report.borrow().failed_ranges.is_empty() {
            self.set_error(String::new());
        }
        // An earlier attempt can have left only the same data or zeroes.
        let is_blank = start >= source.origin.blank_from;
        write_block(&VolumeSink::new(connection, "load"), start, data.into(), is_blank).await.map_err(write_error)?;
        Ok(Event::Filled(fill, Outcome::Written, transferred))
    }

    /// Reads a block. After a failure, it finds out whether only the block or the whole source is affected.
    async fn read_block(&self, source: &OpenSource, block: Range<u64>, salvages: bool) -> Fetched {
        let mut error = match source.origin.reader.fetch(block.clone()).await {
            Ok((data, transferred)) => return Fetched::Whole(data, transferred),
            Err(error) => ReadError::new(block.start, error),
        };
        let mut bad = Fetched::Failed(Outcome::Bad);
        if salvages && matches!(error, ReadError::Bad(_)) {
            match salvage(&*source.origin.reader, block.clone()).await {
                Ok((data, sectors)) if sectors.gaps(&block).is_empty() => return Fetched::Whole(data, sectors.bytes()),
                Ok((data, sectors)) => bad = Fetched::Partial(data, sectors),
                Err(other) => error = ReadError::new(block.start, other),
            }
        }
        match error {
            ReadError::Bad(text) => {
                let presence = self.presence(source).await;
                if presence == Presence::Present {
                    self.set_error(text);
                    return bad;
                }
                let backup = crate::locked(&self.identity).backup.clone();
                // The image stays open, because it may have the last copy of the block map.
                if presence == Presence::Absent && !backup.is_empty() {
                    self.set_error(addax_backup_store::Error::NotFound(format!("backup {backup}")).to_string());
                    return Fetched::Failed(Outcome::Unreachable);
                }
                self.set_error("the whole source has become unreadable".to_owned());
            }
            ReadError::Unreachable(text) => {
                self.set_error(text);
                match self.presence(source).await {
                    Presence::Present => return Fetched::Failed(Outcome::Refused),
                    Presence::Absent => return Fetched::Failed(Outcome::Unreachable),
                    Presence::Withheld => {}
                }
            }
            ReadError::Lost(text) => self.set_error(text),
        }
        self.note_interruption();
        source.lost.cancel();
        Fetched::Failed(Outcome::Unreachable)
    }

    async fn presence(&self, source: &OpenSource) -> Presence {
        let started = Instant::now();
        if started < *crate::locked(&source.present_until) {
            return Presence::Present;
        }
        let location = self.location.borrow().clone();
        let Some(location) = location else { return Presence::Withheld };
        let presence = location.presence(Some(&source.origin)).boxed().await;
        if presence == Presence::Present {
            // A check that has waited for the end of an outage says little about the cost of the next one.
            *crate::locked(&source.present_until) = started + PRESENCE_MAX.min(10 * started.elapsed());
        }
        presence
    }

    /// Returns the current limit on the background copy in bytes per second, or 0.
    fn rate(&self) -> u64 {
        self.location.borrow().as_ref().map_or(0, |location| location.bytes_per_second())
    }

    fn note_write_failure(&self, error: &AgentError) {
        tracing::warn!(volume = self.volume, %error, "cannot load the volume at present");
        let mut failures = crate::locked(&self.write_failures);
        let earlier = if failures.1.elapsed() < WRITE_FAILURES_EXPIRY { failures.0 } else { 0 };
        *failures = (earlier.saturating_add(1), Instant::now());
        if failures.0 >= WRITE_FAILURES_MIN {
            self.report.send_modify(|report| report.write_error = error.to_string());
        }
    }

    /// `has_failed_read` is whether the open source has stopped responding, or refuses all remaining blocks.
    fn publish(&self, schedule: &Schedule, has_failed_read: bool, may_be_stale: bool) {
        let cannot_open = self.is_absent.load(Ordering::Relaxed);
        let state = if schedule.is_exhausted() && !may_be_stale {
            pb::SourceState::Exhausted
        } else if cannot_open || has_failed_read {
            pb::SourceState::Unreachable
        } else {
            pb::SourceState::Readable
        };
        let has_recovered = crate::locked(&self.write_failures).1.elapsed() >= WRITE_FAILURES_EXPIRY;
        let failed = schedule.failed().take(FAILED_RANGES_MAX);
        let failed = failed.map(|range| pb::ByteRange { offset: range.start, length: range.end - range.start });
        self.report.send_modify(|report| {
            report.done_bytes = report.total_bytes.saturating_sub(schedule.remaining_bytes());
            report.failed_ranges = failed.collect();
            report.source_state = state.into();
            if has_recovered {
                report.write_error.clear();
            }
        });
    }

    fn set_error(&self, text: String) {
        self.report.send_modify(|report| {
            if report.source_error.is_empty() && !text.is_empty() {
                tracing::warn!(volume = self.volume, error = text, "cannot read the source of the volume");
            }
            report.source_error = text;
        });
    }
}

/// Withdraws the open source when it is dropped, which also ends the reads from it.
struct Withdrawal<'a>(&'a watch::Sender<Option<Arc<OpenSource>>>);

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        if let Some(source) = self.0.send_replace(None) {
            source.lost.cancel();
        }
    }
}

/// Waits until the background copy may start a fill, but ends a long delay early, because the limit may change.
async fn turn(at: Instant) -> Result<Event, AgentError> {
    sleep_until(at.min(Instant::now() + TICK)).await;
    Ok(Event::Turn(BACKGROUND.acquire().await.ok()))
}

/// Runs `work` to its end, and holds `permit` meanwhile, but for no longer than `limit`.
async fn hold<T>(permit: Option<SemaphorePermit<'static>>, limit: Duration, mut work: BoxFuture<'_, T>) -> T {
    if let Ok(done) = tokio::time::timeout(limit, &mut work).await {
        return done;
    }
    drop(permit);
    work.await
}

fn write_error(error: std::io::Error) -> AgentError {
    AgentError::Unavailable(format!("cannot write to the mirror: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_fill_releases_its_turn_and_continues() {
        static TURNS: Semaphore = Semaphore::const_new(1);
        let permit = TURNS.acquire().await.ok();
        assert!(hold(permit, Duration::ZERO, TURNS.acquire().boxed()).await.is_ok());
    }
}
