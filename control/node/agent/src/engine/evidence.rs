//! Keeps the evidence of a rollback until the membership record has it (rollback detection, rule 24; a majority keeps
//! serving, rule 33; ADR 60).
//!
//! The checkpoint that reveals a rollback may exist only in a mirror or in the superblock of one peer. An opener that
//! reaches neither would trust the rolled-back replica. The agent therefore stores such checkpoints as soon as it finds
//! them, and one task per node merges them into the record, whichever engine the record names by then.
//!
//! *Invariants.*
//! - Evidence outlives the volume's engine, the agent and a reboot. It is deleted once the record has it or cannot use
//!   it. An opener on this node therefore reads the evidence first and the record afterward.
//! - Old evidence cannot exclude a healthy replica. It applies only to its own lineage, in which neither a rebuild nor a
//!   revert lowers a replica's checkpoint.
//!
//! *Failures.* Evidence that cannot be stored stays in memory. Both writes are retried after [`RETRY_PAUSE`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use addax_owner::stores::record_with;
use futures::future::join_all;
use mirror_core::rollback::merge_evidence;
use mirror_core::{Config, RecordError};
use tokio::sync::watch;

use super::log::EngineLog;
use crate::error::{AgentError, blocking};
use crate::membership_store::{MembershipStore, WriteOutcome, config_to_mirror, mirror_to_config};
use crate::state::{EvidenceStore, StoredEvidence};

/// Pause between attempts to record evidence. It is short, because another node may be about to open the volume.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The evidence that the membership records may lack; cheap to clone.
#[derive(Clone, Debug)]
pub struct Evidence {
    by_volume: watch::Sender<BTreeMap<String, Config>>,
    store: Arc<Mutex<EvidenceStore>>,
}

impl Evidence {
    /// Restores the evidence that an earlier agent has stored.
    pub fn new(store: EvidenceStore) -> Self {
        let parse = |row: &StoredEvidence| Some((row.volume.clone(), mirror_to_config(&row.record).ok()?));
        let by_volume = watch::Sender::new(store.all().filter_map(parse).collect());
        Self { by_volume, store: Arc::new(Mutex::new(store)) }
    }

    pub(super) fn get(&self, volume: &str) -> Option<Config> {
        self.by_volume.borrow().get(volume).cloned()
    }

    /// Stores the checkpoints of `found`. The engine's log gets them too, because a reopen does not read the record.
    pub(super) async fn keep(&self, volume: &str, found: &Config, log: &EngineLog) {
        log.add_checkpoints(found);
        self.by_volume.send_modify(|all| {
            let merged = merge_evidence(Some(found.clone()), all.remove(volume));
            all.extend(merged.map(|merged| (volume.to_owned(), merged)));
        });
        self.save(volume).await;
        if let Err(error) = log.save().await {
            tracing::warn!(volume, %error, "cannot log the evidence of a rollback");
        }
    }

    /// Merges all evidence into the membership records, until the future is dropped.
    pub(super) async fn keep_recorded(self, membership_store: Arc<dyn MembershipStore>) {
        let mut changes = self.by_volume.subscribe();
        while changes.wait_for(|all| !all.is_empty()).await.is_ok() {
            let all = self.by_volume.borrow().clone();
            let mut attempts = Vec::new();
            for (volume, evidence) in &all {
                attempts.push(self.settle(volume, evidence, &*membership_store));
            }
            join_all(attempts).await;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes one attempt to record a volume's evidence, and deletes the evidence if that succeeds.
    async fn settle(&self, volume: &str, evidence: &Config, membership_store: &dyn MembershipStore) {
        let is_settled = match membership_store.read(volume).await {
            Ok(record) => match record_with(&record, evidence) {
                Some(next) => membership_store.record_checkpoints(volume, &next).await == WriteOutcome::Done,
                None => true,
            },
            // The volume was deleted, or needs a recovery, which reads all of its replicas (missing record, rule 21).
            Err(RecordError::NotFound) => true,
            Err(RecordError::Unavailable) => false,
        };
        if is_settled {
            // Evidence that was added in the meantime needs another attempt.
            self.by_volume.send_modify(|all| all.retain(|name, kept| name != volume || *kept != *evidence));
        }
        self.save(volume).await;
    }

    /// Writes a volume's current evidence, unless the file already has it.
    async fn save(&self, volume: &str) {
        let this = self.clone();
        let name = volume.to_owned();
        let write = move || {
            // The evidence is read under the lock, so that a delayed write cannot store an older value.
            let mut store = this.store.lock().unwrap_or_else(PoisonError::into_inner);
            match this.get(&name) {
                Some(record) => store.put(&StoredEvidence { volume: name, record: config_to_mirror(&record) }),
                None => store.remove(&name),
            }
        };
        if let Err(error) = blocking(write).await.and_then(|written| written.map_err(AgentError::from)) {
            tracing::error!(volume, %error, "cannot store the evidence of a rollback; check the agent's state directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeConfig;
    use addax_api::volume::Checkpoint;

    use super::*;
    use crate::membership_store::{RecordParseError, record_to_config};

    /// Returns a record in which `replica` is in sync, and confirmed at the checkpoint `epoch.sequence`.
    fn record(lineage: &str, replica: &str, epoch: u64, sequence: u64) -> Result<Config, RecordParseError> {
        record_to_config(&VolumeConfig {
            lineage: lineage.to_owned(),
            epoch,
            engine_incarnation: String::new(),
            config_number: 1,
            in_sync: vec![replica.to_owned()],
            rebuilding: Vec::new(),
            min_in_sync: 1,
            size: 1 << 20,
            clean: false,
            snapshots: Default::default(),
            checkpoints: [(replica.to_owned(), Checkpoint { epoch, sequence })].into(),
        })
    }

    #[test]
    fn rule_24_outdated_evidence_does_not_change_the_record() -> Result<(), RecordParseError> {
        let evidence = record("l", "a", 5, 15)?;
        assert_eq!(record_with(&record("l", "a", 5, 1)?, &evidence), Some(evidence.clone()));
        for (why, current) in [
            ("the name was reused, or the volume was forced open", record("other", "a", 5, 1)?),
            ("the replica has left the in-sync set", record("l", "b", 5, 1)?),
            ("the replica was rebuilt", record("l", "a", 6, 0)?),
            ("the record was restored", record("l", "a", 4, 1)?),
        ] {
            assert_eq!(record_with(&current, &evidence), None, "{why}");
        }
        Ok(())
    }
}
