//! The membership store, which holds and updates each volume's membership record (record before acknowledgement,
//! rule 6; unknown outcomes, rule 7; missing record, rule 21; direct updates, rule 23).
//!
//! The trait uses the types of the mirror state machine. [`KubeStore`] stores the record in the Volume object's
//! `status.config`. The `testing` module has an in-memory store that can inject faults.
//!
//! *Invariants.* `Committed` is returned only if this proposal, or an earlier attempt of it, wrote the record.
//! `Refused` is returned only with the record that was read, and only if no request sent for this call can still
//! commit. Every other outcome is `Unknown`. No call takes longer than [`UPDATE_DEADLINE`].
//!
//! *Checkpoints* (rollback detection, rule 24) advance without changing the record's version. Only a recovery can lower
//! the checkpoint of a replica that stays in sync.
//!
//! *Recoveries.* [`MembershipStore::conclude`] lets a recovery create a missing record, or replace a
//! record with one of a new lineage. It writes the record, the history entry and the list of quarantined replicas
//! atomically.
//!
//! *Failures.* An unreachable store yields `Unavailable` or `Unknown`. Callers wait and retry, and no write is
//! acknowledged in the meantime.

mod kube;
mod record;

pub use self::kube::KubeStore;
pub(crate) use addax_owner::stores::{UpdateDecision, decide_checkpoints, decide_update};
pub use record::{
    RecordParseError, block_size, checkpoint_from_api, checkpoint_to_api, config_to_mirror, config_to_record,
    describe_rollback, mirror_to_config, record_to_config,
};

use std::time::Duration;

use addax_api::recovery::{QuarantinedReplica, RecoveryHistoryEntry};
use futures::future::BoxFuture;
use mirror_core::{Config, ConfigVersion, RecordError, UpdateOutcome};

/// Overall deadline of a membership update. After it, the outcome is unknown.
pub const UPDATE_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline of a read.
pub const READ_DEADLINE: Duration = Duration::from_secs(5);

/// Storage for membership records.
pub trait MembershipStore: Send + Sync + std::fmt::Debug {
    /// Reads a volume's record.
    fn read<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<Config, RecordError>>;

    /// Reads the node and disk of a Replica object. Returns `NotFound` if the object does not exist.
    fn placement<'a>(&'a self, replica: &'a str) -> BoxFuture<'a, Result<(String, String), RecordError>>;

    /// Replaces a volume's record by `next` if it has the version `expect`.
    fn swap<'a>(&'a self, volume: &'a str, expect: &'a ConfigVersion, next: &'a Config)
    -> BoxFuture<'a, UpdateOutcome>;

    /// Merges the checkpoints of the engine's record `of` into the stored record. Returns `Refused` if the stored
    /// record belongs to another engine.
    fn record_checkpoints<'a>(&'a self, volume: &'a str, of: &'a Config) -> BoxFuture<'a, WriteOutcome>;

    /// Reads a volume's record, if any, and its recovery history. Returns `NotFound` if the volume does not exist.
    fn read_history<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<History, RecordError>>;

    /// Commits the result of a recovery if the record has version `expect` (`None` if no record is expected). An
    /// existing history entry is not written again.
    fn conclude<'a>(
        &'a self,
        volume: &'a str,
        expect: Option<&'a ConfigVersion>,
        conclusion: &'a Conclusion,
    ) -> BoxFuture<'a, WriteOutcome>;
}

/// A volume's membership record and recovery history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    /// The record.
    pub record: Option<Config>,
    /// History of operator actions, oldest first.
    pub accounts: Vec<RecoveryHistoryEntry>,
    /// Quarantined replicas.
    pub quarantined: Vec<QuarantinedReplica>,
    /// The copy of the facts in the Volume's status.
    pub facts: Option<Box<addax_api::facts::VolumeFacts>>,
    /// The load that the Volume requests or shows, unless it has ended.
    pub load: Option<addax_api::facts::ExpectedLoad>,
    /// Whether the volume is in recovery hold, for another reason than its adoption.
    pub is_held: bool,
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conclusion {
    /// The new membership record.
    pub config: Config,
    /// The history entry.
    pub account: RecoveryHistoryEntry,
    /// Generation of the recovery hold that this result releases. The hold blocks opening the volume until its record
    /// has been checked.
    pub generation: u32,
}

/// Outcome of writing a recovery result or checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write is committed.
    Done,
    /// Nothing was written, because the record has changed or the request was already completed.
    Refused,
    /// The outcome is not known yet. The same request may be retried.
    Unknown,
}

impl Conclusion {
    /// Returns the replicas that are quarantined after this recovery: previous and new ones, except those in the new
    /// record.
    pub(crate) fn quarantined_after(&self, before: &[QuarantinedReplica]) -> Vec<QuarantinedReplica> {
        let named = |replica: &str| {
            let sets = self.config.in_sync.iter().chain(&self.config.rebuilding);
            sets.into_iter().any(|name| name.as_str() == replica)
        };
        let mut all: Vec<QuarantinedReplica> = before.iter().filter(|old| !named(&old.replica)).cloned().collect();
        for replica in self.account.quarantined.iter().filter(|replica| !named(replica)) {
            if !all.iter().any(|old| old.replica == *replica) {
                let at = self.account.at.clone();
                let by = self.account.id.clone();
                all.push(QuarantinedReplica { replica: replica.clone(), at, by, purging: false });
            }
        }
        all
    }
}
