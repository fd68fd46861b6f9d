//! The acknowledgement gate, which determines the legs that must have a write before it is acknowledged (rules 1, 6, 7,
//! 10).
//!
//! The gate holds the committed record and at most one pending membership update. A leg is *required* while its replica
//! is in `S` of the committed record **or** of a proposed record whose outcome is unknown. No other state determines
//! whether a leg is required. As a result:
//! - A replica that fails a write stays required until the update that removes it has succeeded, so the
//!   acknowledgements of that write and of all later writes wait (rule 6).
//! - A rebuild target is required before the update that adds it is sent (rule 10), and for as long as the outcome is
//!   unknown (rule 7).
//!
//! *Membership updates.* Only one runs at a time. An update with an unknown outcome is resent unchanged until the
//! membership store commits it or returns a record. All attempts expect the same version, so at most one can take
//! effect, and any request that is still queued then fails. Re-reading the record would give no such guarantee.
//!
//! *Failures.* If the stored record is neither the one that the update expects nor the one that it proposes, another
//! engine owns the volume or the record was rewritten. The caller then stops permanently.

use crate::events::{Nanos, UpdateId, UpdateOutcome, UpdateReason};
use crate::membership::record::Config;

#[derive(Debug)]
pub(crate) struct PendingUpdate {
    pub(crate) id: UpdateId,
    pub(crate) next: Config,
    pub(crate) reason: UpdateReason,
    /// Time of the next retry, or `None` while a request is in flight.
    pub(crate) retry_at: Option<Nanos>,
}

/// Interpretation of a response from the membership store.
#[derive(Debug)]
pub(crate) enum UpdateResult {
    /// The proposed record is committed.
    Committed(UpdateReason),
    /// The update must be retried later.
    Unsettled { unknown: bool },
    /// Another writer has replaced the record.
    Superseded(Box<Config>),
    /// The response matches no pending request.
    Ignored,
}

#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) config: Config,
    pub(crate) pending: Option<PendingUpdate>,
    next_update: u64,
}

/// Whether two records have the same version and the same sets.
fn is_same_record(a: &Config, b: &Config) -> bool {
    a.version() == b.version() && a.in_sync == b.in_sync && a.rebuilding == b.rebuilding
}

impl Gate {
    pub(crate) fn new(config: Config) -> Self {
        Self { config, pending: None, next_update: 0 }
    }

    /// Whether an acknowledgement must wait for this replica.
    pub(crate) fn requires(&self, replica: &crate::ReplicaId) -> bool {
        self.config.in_sync.contains(replica)
            || self.pending.as_ref().is_some_and(|update| update.next.in_sync.contains(replica))
    }

    fn fresh_id(&mut self) -> UpdateId {
        let id = UpdateId(self.next_update);
        self.next_update += 1;
        id
    }

    /// Starts a membership update. No other update may be pending.
    pub(crate) fn propose(&mut self, next: Config, reason: UpdateReason) -> UpdateId {
        let id = self.fresh_id();
        self.pending = Some(PendingUpdate { id, next, reason, retry_at: None });
        id
    }

    /// Returns the pending update with a new ID if its retry is due.
    pub(crate) fn retry(&mut self, now: Nanos) -> Option<(UpdateId, Config, UpdateReason)> {
        if self.pending.as_ref().is_none_or(|s| s.retry_at.is_none_or(|at| at > now)) {
            return None;
        }
        let id = self.fresh_id();
        let pending = self.pending.as_mut()?;
        // Each attempt has its own ID, so that a late response to an earlier attempt cannot schedule a second retry.
        pending.id = id;
        pending.retry_at = None;
        Some((id, pending.next.clone(), pending.reason))
    }

    /// Processes a response from the membership store.
    pub(crate) fn answer(&mut self, id: UpdateId, outcome: UpdateOutcome, retry_at: Nanos) -> UpdateResult {
        let Some(pending) = self.pending.as_mut().filter(|s| s.id == id && s.retry_at.is_none()) else {
            return UpdateResult::Ignored;
        };
        match outcome {
            UpdateOutcome::Committed => self.commit(),
            // An earlier attempt has committed. This arm must come first, or the next one would treat that record as
            // foreign.
            UpdateOutcome::Refused { current } if is_same_record(&current, &pending.next) => self.commit(),
            UpdateOutcome::Refused { current } if current.version() != self.config.version() => {
                UpdateResult::Superseded(Box::new(current))
            }
            UpdateOutcome::Refused { .. } => {
                pending.retry_at = Some(retry_at);
                UpdateResult::Unsettled { unknown: false }
            }
            UpdateOutcome::Unknown => {
                pending.retry_at = Some(retry_at);
                UpdateResult::Unsettled { unknown: true }
            }
        }
    }

    pub(crate) fn commit(&mut self) -> UpdateResult {
        match self.pending.take() {
            Some(pending) => {
                self.config = pending.next;
                UpdateResult::Committed(pending.reason)
            }
            None => UpdateResult::Ignored,
        }
    }
}
