//! The engine log, from which an agent reopens its volume without the API server (a majority keeps serving, rule 33).
//!
//! In addition to the membership updates, the log holds everything else that an open would read from the Volume's
//! status. `P` identifies a data-plane process.
//!
//! *Invariants.* The file contains every update that the engine has sent, or it is invalid. The driver therefore sends
//! an update only after it has saved the change that [`Log::unsaved`] returns. Deleting the file counts as saving it,
//! because the old log can then never authorize a reopen (one control plane, rule 39).
//!
//! *Failures.* Without a log, the engine still ejects replicas without the API server, and only a reopen waits for it.

use mirror_core::{Config, ConfigNumber, ConfigVersion, UpdateLog};

use crate::attempt::Plan;

/// The contents of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Logged<P> {
    /// The membership updates.
    pub updates: UpdateLog,
    /// The process that ran the mirror last, if the agent can tell whether it is alive.
    pub process: Option<P>,
    /// The mirror's record with the latest checkpoints that the agent has seen (rollback detection, rule 24).
    pub checkpoints: Option<Config>,
}

impl<P> Logged<P> {
    /// Returns a log without checkpoints.
    pub fn new(updates: UpdateLog, process: Option<P>) -> Self {
        Self { updates, process, checkpoints: None }
    }

    /// Returns the incarnation ID of the engine.
    pub fn instance(&self) -> &str {
        self.updates.recorded.engine_incarnation.as_str()
    }
}

/// The log of one volume in memory.
#[derive(Debug)]
pub struct Log<P> {
    logged: Option<Logged<P>>,
    /// Number of changes so far.
    changes: u64,
    /// Number of changes that the file is known to contain.
    saved: u64,
}

impl<P: Copy + Eq> Log<P> {
    /// Starts with the contents of the file, if it is valid.
    pub fn new(logged: Option<Logged<P>>) -> Self {
        // A file that cannot be read now must not become valid again after the next update.
        Self { changes: u64::from(logged.is_none()), saved: 0, logged }
    }

    /// Returns the contents.
    pub fn get(&self) -> Option<&Logged<P>> {
        self.logged.as_ref()
    }

    /// Replaces the log, or deletes it if `logged` is `None`.
    pub fn replace(&mut self, logged: Option<Logged<P>>) {
        self.changes += u64::from(self.logged != logged);
        self.logged = logged;
    }

    /// Adds an update that is about to be sent.
    pub fn append(&mut self, expect: &ConfigVersion, committed: ConfigNumber, next: &Config) {
        self.change(next.engine_incarnation.as_str(), |logged| {
            logged.updates.append(expect, committed, next);
        });
        if injected!(UpdateNotSaved) {
            self.saved = self.changes;
        }
    }

    /// Notes that the membership store has applied an update, so that a reopen needs no replica of an earlier set.
    pub fn settle(&mut self, recorded: &Config) {
        self.change(recorded.engine_incarnation.as_str(), |logged| {
            // A close and a revert end the epoch, and stay in the log to prevent a reopen.
            if !recorded.clean && recorded.tree.head == logged.updates.recorded.tree.head {
                logged.updates.note_recorded(&recorded.version());
            }
        });
    }

    /// Counts a reopen and names its process. The driver saves this change before it creates the mirror.
    pub fn reopen(&mut self, plan: &Plan<P>) {
        let Some(updates) = &plan.reopen else { return };
        self.change(&plan.instance, |logged| {
            logged.updates.clone_from(updates);
            logged.process = plan.process;
        });
    }

    /// Merges the checkpoints of the engine's record `of` into the log.
    pub fn add_checkpoints(&mut self, of: &Config) {
        self.change(of.engine_incarnation.as_str(), |logged| {
            let mut merged = of.clone();
            merged.keep_checkpoints(logged.checkpoints.as_ref().unwrap_or(of));
            logged.checkpoints = Some(merged);
        });
    }

    /// Changes the log if it belongs to the engine `instance`.
    fn change(&mut self, instance: &str, change: impl FnOnce(&mut Logged<P>)) {
        let Some(logged) = self.logged.as_mut().filter(|logged| logged.instance() == instance) else { return };
        let before = logged.clone();
        change(logged);
        self.changes += u64::from(*logged != before);
    }

    /// Returns the number of the latest change if the file may lack it.
    pub fn unsaved(&self) -> Option<u64> {
        (self.saved < self.changes).then_some(self.changes)
    }

    /// Notes that the file contains the change with this number, or was deleted instead.
    pub fn note_saved(&mut self, change: u64) {
        self.saved = self.saved.max(change);
    }
}
