//! Corrects `status.restore` when the facts on the replicas contradict it (irreversible facts, rule 30).
//!
//! A status contradicts the facts after it was lost or rolled back. The agent refuses whatever such a status asks for,
//! so the data is safe without this module, which makes the volume usable again. The exception is a forced open, after
//! which the status may name a backup that the remaining replica has missed. Only this module prevents its activation,
//! and keeps the volume's own backups from recording that backup as their ancestor.
//!
//! *Invariants.* `status.facts` may be behind the replicas. That a volume is sealed or a request is void stays true, so
//! any copy proves it. What the volume holds is taken only from facts that are newer than the last outcome.

use addax_api::contents::ContentsVersion;
use addax_api::facts::{Binding, DataState, Loading, PartialRestore, Refusal, VolumeFacts};
use addax_api::history::{BackupIdentity, sequence};
use addax_api::recovery::RecoveryHistoryEntry;
use addax_api::restore::{RestorePhase, RestoreStatus};
use addax_plan::model::action::Severity;

use super::Pass;
use crate::injected::Bug;
use crate::plan::signed;

impl Pass<'_, '_> {
    /// Determines what a standby volume or an unfinished new volume holds after a recovery that may have lost writes.
    /// Returns false if there was no such recovery, or if the status already reflects it.
    pub(super) fn follow_recovery(&mut self) -> bool {
        let old = self.old;
        let recovered = ContentsVersion::of(old).recovery_epoch;
        if recovered == 0 || self.status.settled_epoch > recovered {
            return false;
        }
        let awaits_backup = old.spec.from_backup.is_some()
            && !old.loads_source()
            && !self.status.initialized
            && matches!(self.status.phase, RestorePhase::Restoring | RestorePhase::Standby);
        if !awaits_backup || old.check_binding(&self.status.binding()).is_err() {
            return false;
        }
        let Some(config) = self.config() else { return false };
        if self.rollback_request().is_some() {
            // The remaining replica may need another restore point, or none.
            self.new.spec.revert = None;
            return true;
        }
        // Until an engine has opened the volume, `status.facts` may describe the replicas that were lost.
        let current = old.facts().filter(|facts| facts.lineage == config.lineage && facts.epoch == config.epoch);
        let Some(facts) = current.filter(|_| config.epoch > recovered && !self.is_reverting()) else {
            self.status.phase = RestorePhase::Restoring;
            let _ = self.attach();
            return true;
        };
        self.settle();
        if facts.backup.is_empty() {
            self.forget_restored();
        }
        match facts.data_state() {
            DataState::Restored { .. } => self.accept(facts),
            DataState::Restoring(partial) => self.resume(facts, partial),
            DataState::Unwritten | DataState::Modified => {
                // The replica may have lost its facts, so the next job must compare the contents.
                self.status.phase = RestorePhase::Restoring;
                self.status.incomplete = true;
                self.status.snapshot.clear();
            }
        }
        true
    }

    /// Forgets a completed restore that a forced open has undone. Returns false if there is none. The restore is not
    /// repeated, because hosts may have written to the volume since (irreversible facts, rule 30).
    pub(super) fn follow_forced_open(&mut self) -> bool {
        let old = self.old;
        let has_begun_to_serve = self.status.initialized || !old.has_restore_source();
        let mut entries = old.status.iter().flat_map(|status| &status.recoveries);
        if !has_begun_to_serve || !entries.any(|entry| undoes(entry, &self.status)) {
            return false;
        }
        let what = match self.status.restored_backup.as_str() {
            "" => "its source".to_owned(),
            backup => format!("backup {backup}"),
        };
        self.forget_restored();
        if self.status.phase == RestorePhase::Restored {
            self.status.progress = 0;
            self.fail(format!(
                "the volume was forced open from a replica that missed the data of {what}; restore that data again if \
                 it is needed"
            ));
        }
        true
    }

    fn forget_restored(&mut self) {
        self.status.restored_backup.clear();
        self.status.restored = None;
        self.status.restored_at = None;
        self.status.restored_sequence = 0;
        self.status.restored_head = None;
    }

    /// Makes one correction. Returns false if the status agrees with the facts.
    pub(super) fn follow_facts(&mut self) -> bool {
        if Bug::IgnoreFacts.is_enabled() {
            return false;
        }
        let old = self.old;
        if let Some(loading) = old.facts_after_restore().and_then(|facts| facts.loading.as_ref()) {
            return self.resume_load(loading);
        }
        let has_begun_load =
            old.is_loading() || (old.loads_source() && !self.status.initialized && self.status.incomplete);
        if let Some(loaded) =
            old.facts_after_restore().and_then(|facts| facts.loaded.as_ref()).filter(|_| has_begun_load)
        {
            self.set_source(&loaded.backup, &loaded.source_id);
            self.finish_load(loaded.missing_bytes);
            return true;
        }
        let awaits_source = (old.has_restore_source() || old.is_loading()) && !self.status.initialized;
        // The draft has the phase `Restoring` even if the volume was never restored.
        let stored = old.status.as_ref().and_then(|status| status.restore.as_deref());
        let is_active =
            awaits_source || stored.is_some_and(|status| status.incomplete || status.phase == RestorePhase::Restoring);
        if is_active && let Err(refusal) = old.check_binding(&self.status.binding()) {
            self.abandon(&refusal);
            return true;
        }
        let Some(facts) = old.facts_after_restore() else { return false };
        match facts.data_state() {
            DataState::Restoring(partial) if !self.status.incomplete => self.resume(facts, partial),
            DataState::Restored { .. } if awaits_source && self.has_missed(facts) => self.accept(facts),
            _ => return false,
        }
        true
    }

    /// Ends a restore that may no longer write.
    fn abandon(&mut self, refusal: &Refusal) {
        if self.rollback_request().is_some() {
            // Remove the request first. Without the restore, it would count as a new request of the user.
            self.new.spec.revert = None;
            return;
        }
        let initialized = self.old.has_restore_source();
        let settled_epoch = self.status.settled_epoch;
        if *refusal != Refusal::Sealed {
            self.status.incomplete = false;
            self.status.initialized = initialized;
            return self.fail(refusal.to_string());
        }
        self.status =
            RestoreStatus { phase: RestorePhase::Restored, initialized, settled_epoch, ..RestoreStatus::default() };
        let loaded = self.old.facts().and_then(|facts| facts.loaded.as_ref());
        self.status.abandoned_bytes = loaded.map_or(0, |loaded| signed(loaded.missing_bytes));
        let message =
            "the replicas show that the volume has been in use, so it keeps its data and is not restored again";
        self.events.push((Severity::Warning, "RestoreSkipped", message.to_owned()));
        if let Some(request) = &self.old.spec.restore {
            // Nothing shows any longer whether this request was rejected, or which writes have followed it.
            self.status.id.clone_from(&request.id);
            self.fail(Refusal::OtherLineage(self.status.binding().request).to_string());
        }
    }

    /// Makes the status describe the load that the replicas record. Returns false if it does so already.
    fn resume_load(&mut self, loading: &Loading) -> bool {
        let is_known = self.status.backup == loading.backup
            && (loading.backup.is_empty() || self.status.backup_id == loading.source_id);
        if is_known && self.old.is_loading() {
            return false;
        }
        if !is_known || self.status.initialized {
            self.status = RestoreStatus { settled_epoch: self.status.settled_epoch, ..RestoreStatus::default() };
            self.set_source(&loading.backup, &loading.source_id);
        }
        self.admit_hosts(loading.size_bytes);
        // Without its ticket and its job, the engine would be closed and opened again.
        self.keep_load();
        true
    }

    /// Records the backup that the volume loads or has loaded. `backup` is empty for an import.
    fn set_source(&mut self, backup: &str, id: &str) {
        if backup.is_empty() {
            return;
        }
        backup.clone_into(&mut self.status.backup);
        id.clone_into(&mut self.status.backup_id);
        if self.status.restored.as_ref().is_none_or(|restored| restored.id != id) {
            self.set_identity(id);
        }
    }

    /// Takes over a restore that has begun to write, so that it is completed or undone.
    fn resume(&mut self, facts: &VolumeFacts, partial: &PartialRestore) {
        // After a forced open, only lost replicas may have completed the restore.
        let was_completed = self.status.restored.as_ref().is_some_and(|restored| restored.id == partial.backup_id);
        if was_completed && ContentsVersion::of(self.old).recovery_epoch > 0 {
            self.forget_restored();
        }
        let id = partial.request.strip_prefix(Binding::RESTORE).unwrap_or_default();
        let binding = Binding { request: partial.request.clone(), lineage: facts.lineage.clone(), epoch: facts.epoch };
        id.clone_into(&mut self.status.id);
        self.status.accepted = (!id.is_empty()).then_some(binding);
        self.status.initialized = !id.is_empty() && self.old.has_restore_source();
        self.status.phase = RestorePhase::Restoring;
        self.status.incomplete = true;
        self.status.backup.clone_from(&partial.backup);
        self.status.backup_id.clone_from(&partial.backup_id);
        self.status.snapshot.clone_from(&partial.snapshot);
        self.set_restored_backup(facts);
        let message = format!("the replicas hold a partial restore of backup {}; hosts wait for it", partial.backup);
        self.events.push((Severity::Warning, "RestoreDelayed", message));
    }

    /// Whether the volume holds a backup that the status does not name, and that no step of the restore will record.
    fn has_missed(&self, facts: &VolumeFacts) -> bool {
        let has_lost_point = !self.status.restored_backup.is_empty() && self.point().is_none();
        let is_idle = !self.status.incomplete || self.status.phase == RestorePhase::Failed || has_lost_point;
        is_idle && self.names_other_backup(facts)
    }

    /// Records the backup that the replicas hold, which the store need not have any longer.
    fn accept(&mut self, facts: &VolumeFacts) {
        self.set_restored_backup(facts);
        self.status.snapshot.clear();
        self.status.error.clear();
        self.status.progress = 100;
        self.settle();
        match self.old.spec.standby {
            Some(_) => self.status.phase = RestorePhase::Standby,
            None => self.finish(),
        }
    }

    /// Whether the facts name a restored backup, and the status names another one.
    fn names_other_backup(&self, facts: &VolumeFacts) -> bool {
        let id = self.status.restored.as_ref().map_or("", |restored| &restored.id);
        !facts.backup.is_empty() && (facts.backup != self.status.restored_backup || facts.backup_id != id)
    }

    fn set_restored_backup(&mut self, facts: &VolumeFacts) {
        if !self.names_other_backup(facts) {
            return;
        }
        self.set_identity(&facts.backup_id);
        self.status.restored_backup.clone_from(&facts.backup);
    }

    /// Records the identity of the restored backup. The facts have only its ID, and the rest is known while the backup has
    /// an object.
    fn set_identity(&mut self, id: &str) {
        let mut statuses = self.plan.observed.backups.iter().filter_map(|backup| backup.status.as_ref());
        let known = statuses
            .find(|status| status.identity.as_ref().is_some_and(|found| !found.id.is_empty() && found.id == id));
        let identity = known.and_then(|status| status.identity.clone()).unwrap_or_default();
        self.status.restored = Some(BackupIdentity { id: id.to_owned(), ..identity });
        self.status.restored_at = known.and_then(|status| status.snapshot_created_at.clone());
    }

    /// Records that the volume's contents are complete, which older facts cannot contradict.
    pub(super) fn settle(&mut self) {
        self.status.incomplete = false;
        self.status.settled_epoch = self.config().map_or(0, |config| config.epoch);
    }
}

/// Whether a forced open has returned the volume to a point before the last completed restore or load. A replica that
/// holds a part of it does not count, because its facts make the restore or load continue.
fn undoes(entry: &RecoveryHistoryEntry, status: &RestoreStatus) -> bool {
    let Some((point, to)) = entry.point.as_ref().zip(entry.to.as_ref()) else { return false };
    let has_source = match &status.restored {
        Some(restored) => restored.id == point.source_id,
        None => !point.source_id.is_empty(),
    };
    let completed = match status.restored_sequence {
        // A status that was recovered from the facts has no sequence number.
        0 if status.restored.is_some() => sequence(status.settled_epoch, 0),
        completed => completed,
    };
    let missed = sequence(point.epoch, 0)..sequence(to.epoch.saturating_add(1), 0);
    !has_source && status.settled_epoch <= to.epoch && missed.contains(&completed)
}
