//! The acknowledgement gate, which determines the legs that must have a write before its acknowledgement (rule 1). It
//! also implements record before acknowledgement (rule 6), unknown outcomes (rule 7) and the safe join (rule 10), and
//! lets a majority keep serving (rule 33).
//!
//! The gate holds the updates that were sent since the last one that is known to be in the membership store:
//! ```text
//! recorded ── committed on the superblocks ── sent, outcome unknown
//!                                  └─────── unsettled sets ───────┘
//! ```
//! A leg is *required* while its replica is in any unsettled set. No other state determines whether a leg is required.
//! As a result:
//! - A replica that fails a write stays required until the update that removes it is committed, so the
//!   acknowledgements of that write and of all later writes wait (record before acknowledgement, rule 6).
//! - A rebuild target is required before the update that adds it is sent (safe join, rule 10), and for as long as the
//!   outcome is unknown (rule 7).
//!
//! *Membership updates.* An ejection may follow updates that the store has not confirmed. Any other update waits until
//! the record has *caught up*. Each request replaces the last known record with the latest entry, and is repeated until
//! the store has that entry. If the store has applied an earlier request instead, the next one starts from there. Every
//! request that is still queued then fails. Re-reading the record would give no such guarantee.
//!
//! A commit on the superblocks ([`crate::membership::majority`]) changes only the sets. Whatever else an earlier entry
//! changes, such as the size or the snapshots, takes effect when the store has it.
//!
//! *Failures.* If the stored record is none of the entries, another engine owns the volume or the record was rewritten.
//! The caller then stops permanently.
//!
//! # Example
//! `S` is {A, B}, and B fails a write. The mirror sends an update to {A}. The unsettled sets are now {A, B} and {A}, so
//! B is still required and the write waits. The response is lost, which changes nothing, and the request is repeated.
//! When the store confirms it, {A} is the only unsettled set, and the write no longer waits for B.

use std::collections::BTreeSet;

use crate::events::{Action, Nanos, UpdateId, UpdateOutcome, UpdateReason};
use crate::membership::log::UpdateLog;
use crate::membership::record::{Config, ReplicaId};

/// An update that the store has not confirmed.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) next: Config,
    pub(crate) reason: UpdateReason,
    /// The driver has logged the update.
    pub(crate) is_logged: bool,
    /// The first superblock version that contains this ejection, once it may be written to the replicas.
    pub(crate) superblock: Option<u64>,
    /// ID of the first request for this update.
    first_request: UpdateId,
}

/// State of the request for the latest entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    None,
    Due(Nanos),
    /// Each attempt has its own ID, so that a late response to an earlier attempt cannot schedule a second retry.
    InFlight(UpdateId),
}

/// Interpretation of a response from the membership store.
#[derive(Debug)]
pub(crate) enum UpdateResult {
    /// The store has applied one or more entries. Contains the reason of the first; the others are ejections.
    Recorded(UpdateReason),
    /// The store has responded to a request without changes, and still has the record.
    Confirmed,
    /// The update must be retried later.
    Unsettled { unknown: bool },
    /// Another writer has replaced the record.
    Superseded(Box<Config>),
    /// The response matches no pending request.
    Ignored,
}

#[derive(Debug)]
pub(crate) struct Gate {
    /// The committed configuration: the record, with the ejections that are committed on the superblocks.
    pub(crate) config: Config,
    /// The latest record that is known to be in the store.
    pub(crate) recorded: Config,
    sent: Vec<Entry>,
    /// Number of leading entries of `sent` that are committed on the superblocks.
    committed: usize,
    request: Request,
    /// Time since which the record is behind the latest entry.
    behind_since: Option<Nanos>,
    next_update: u64,
}

/// Whether two records have the same version and the same sets.
fn is_same_record(a: &Config, b: &Config) -> bool {
    a.version() == b.version() && a.in_sync == b.in_sync && a.rebuilding == b.rebuilding
}

/// Infers the reason of a logged update. A snapshot is the only one that keeps the sets and their minimum, because
/// the owner does not reopen a volume after it has sent a revert, an expansion or a close.
fn reason_of(before: &Config, next: &Config) -> UpdateReason {
    // An ejection can also add a replica, if it replaced a join before the driver had logged that.
    if !before.in_sync.is_subset(&next.in_sync) {
        UpdateReason::Leave
    } else if next.in_sync != before.in_sync {
        UpdateReason::Join
    } else if !next.rebuilding.is_subset(&before.rebuilding) {
        UpdateReason::StartRebuild
    } else if next.rebuilding != before.rebuilding {
        UpdateReason::AbandonRebuild
    } else if next.min_in_sync != before.min_in_sync {
        UpdateReason::MinInSync
    } else {
        UpdateReason::Snapshot
    }
}

impl Gate {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            recorded: config.clone(),
            config,
            sent: Vec::new(),
            committed: 0,
            request: Request::None,
            behind_since: None,
            next_update: 0,
        }
    }

    /// Continues the log of an earlier process of the same engine.
    pub(crate) fn reopen(log: &UpdateLog) -> Self {
        let mut gate = Self::new(log.recorded.clone());
        for next in &log.sent {
            let reason = reason_of(gate.latest(), next);
            // Any logged ejection may have been committed on the superblocks, so none may be removed from them.
            let superblock = (reason == UpdateReason::Leave).then_some(1);
            gate.sent.push(Entry {
                next: next.clone(),
                reason,
                is_logged: true,
                superblock,
                first_request: UpdateId(0),
            });
            gate.request = Request::Due(0);
        }
        gate.commit(log.sent.iter().take_while(|entry| entry.config_number <= log.committed).count());
        gate
    }

    /// Returns the configuration that was sent last.
    pub(crate) fn latest(&self) -> &Config {
        self.sent.last().map_or(&self.config, |entry| &entry.next)
    }

    /// Returns the minimum size of the in-sync set. While it is being changed, the store may have either value.
    pub(crate) fn members_min(&self) -> usize {
        self.config.members_min().max(self.latest().members_min())
    }

    /// Returns the updates that the store has not confirmed, oldest first.
    pub(crate) fn sent(&self) -> &[Entry] {
        &self.sent
    }

    /// Returns the updates that are not committed yet, oldest first.
    pub(crate) fn uncommitted(&self) -> &[Entry] {
        self.sent.get(self.committed..).unwrap_or_default()
    }

    /// Returns the in-sync sets on which another engine might still open the volume, oldest first.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = &BTreeSet<ReplicaId>> {
        std::iter::once(&self.config.in_sync).chain(self.uncommitted().iter().map(|entry| &entry.next.in_sync))
    }

    /// Whether an acknowledgement must wait for this replica.
    pub(crate) fn requires(&self, replica: &ReplicaId) -> bool {
        self.unsettled().any(|set| set.contains(replica))
    }

    /// Whether an update that adds an in-sync replica may still commit.
    pub(crate) fn is_join_unsettled(&self) -> bool {
        self.unsettled().any(|set| !set.is_subset(&self.config.in_sync))
    }

    /// Whether the store has confirmed every update.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.sent.is_empty()
    }

    /// Whether every update is committed, by the store or on the superblocks.
    pub(crate) fn is_settled(&self) -> bool {
        self.committed == self.sent.len()
    }

    /// Whether an ejection is committed that the store has not confirmed.
    pub(crate) fn is_ahead_of_record(&self) -> bool {
        self.committed > 0
    }

    /// Whether an update with this reason was sent and the store has not confirmed it.
    pub(crate) fn is_pending(&self, reason: UpdateReason) -> bool {
        self.sent.iter().any(|entry| entry.reason == reason)
    }

    pub(crate) fn behind_since(&self) -> Option<Nanos> {
        self.behind_since
    }

    pub(crate) fn retry_at(&self) -> Option<Nanos> {
        if let Request::Due(at) = self.request { Some(at) } else { None }
    }

    /// Adds an update. The next call of [`Self::request`] sends it, even if an earlier request is in flight.
    pub(crate) fn propose(&mut self, next: Config, reason: UpdateReason) {
        let first_request = UpdateId(self.next_update);
        self.sent.push(Entry { next, reason, is_logged: false, superblock: None, first_request });
        self.request = Request::Due(0);
    }

    /// Starts or ends requests that change nothing, and only show whether the store responds.
    pub(crate) fn want_confirmation(&mut self, is_wanted: bool) {
        match self.request {
            Request::None if is_wanted => self.request = Request::Due(0),
            Request::Due(_) if !is_wanted && self.sent.is_empty() => self.request = Request::None,
            _ => {}
        }
    }

    /// Returns the request for the latest entry, or for a confirmation, if it is due.
    pub(crate) fn request(&mut self, now: Nanos) -> Option<Action> {
        self.retry_at().filter(|at| *at <= now)?;
        let update = UpdateId(self.next_update);
        self.next_update += 1;
        self.request = Request::InFlight(update);
        if !self.sent.is_empty() {
            self.behind_since.get_or_insert(now);
        }
        Some(Action::Update {
            update,
            expect: self.recorded.version(),
            committed: self.config.config_number,
            next: Box::new(self.latest().clone()),
            reason: self.sent.last().map_or(UpdateReason::Confirm, |entry| entry.reason),
        })
    }

    /// Notes that the driver has logged the update of this request.
    pub(crate) fn logged(&mut self, id: UpdateId) {
        if let Some(entry) = self.sent.last_mut() {
            entry.is_logged |= (entry.first_request.0..self.next_update).contains(&id.0);
        }
    }

    /// Lets superblocks contain the latest entry from this version on.
    pub(crate) fn store_from(&mut self, version: u64) {
        if let Some(entry) = self.sent.last_mut() {
            entry.superblock = Some(version);
        }
    }

    /// Returns the configuration for the superblock of a replica. Its number never decreases, because an opener relies
    /// on finding an ejection wherever it was stored.
    pub(crate) fn for_superblock(&self, replica: &ReplicaId) -> Config {
        let is_stored = |entry: &&Entry| entry.superblock.is_some() && entry.next.in_sync.contains(replica);
        let newest = self.uncommitted().iter().rfind(is_stored);
        newest.map_or_else(|| self.config.clone(), |entry| self.with_sets_of(&entry.next))
    }

    /// Returns the record with the number and the sets of a later entry. A rebuild starts only once the store has it.
    fn with_sets_of(&self, entry: &Config) -> Config {
        Config {
            config_number: entry.config_number,
            in_sync: entry.in_sync.clone(),
            rebuilding: entry.rebuilding.intersection(&self.recorded.rebuilding).cloned().collect(),
            checkpoints: entry.checkpoints.clone(),
            ..self.recorded.clone()
        }
    }

    /// Makes the first `count` entries the committed ones.
    pub(crate) fn commit(&mut self, count: usize) {
        self.committed = count;
        let last = count.checked_sub(1).and_then(|index| self.sent.get(index));
        self.config = last.map_or_else(|| self.recorded.clone(), |entry| self.with_sets_of(&entry.next));
    }

    /// Processes a response from the membership store. Only the latest request counts, because its response includes
    /// whatever the store did with the earlier ones.
    pub(crate) fn answer(&mut self, id: UpdateId, outcome: UpdateOutcome, retry_at: Nanos) -> UpdateResult {
        if self.request != Request::InFlight(id) {
            return UpdateResult::Ignored;
        }
        self.request = Request::Due(retry_at);
        let current = match outcome {
            UpdateOutcome::Committed => return self.record(self.sent.len()),
            UpdateOutcome::Unknown => return UpdateResult::Unsettled { unknown: true },
            UpdateOutcome::Refused { current } => current,
        };
        match self.sent.iter().rposition(|entry| is_same_record(&current, &entry.next)) {
            Some(index) => self.record(index + 1), // An earlier request has been applied.
            None if current.version() == self.recorded.version() => UpdateResult::Unsettled { unknown: false },
            None => UpdateResult::Superseded(Box::new(current)),
        }
    }

    /// Notes that the store has applied the first `count` entries.
    pub(crate) fn record(&mut self, count: usize) -> UpdateResult {
        let Some(reason) = self.sent.first().map(|entry| entry.reason) else {
            self.request = Request::None;
            return UpdateResult::Confirmed;
        };
        if let Some(entry) = self.sent.drain(..count).next_back() {
            self.recorded = entry.next;
        }
        self.commit(self.committed.saturating_sub(count));
        if self.sent.is_empty() {
            self.request = Request::None;
            self.behind_since = None;
        } else {
            self.request = Request::Due(0);
        }
        UpdateResult::Recorded(reason)
    }
}
