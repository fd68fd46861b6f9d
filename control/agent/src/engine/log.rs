//! The update log of a volume's engine, from which its agent reopens the volume without the API server (rule 33).
//!
//! The log is a [`BootFile`]. Beside the membership updates, it holds everything else that an open would read from the
//! Volume's status.
//!
//! *Invariants.* The file contains every update that the engine has sent, or it is invalid. An engine that has no log
//! gets one only while the record is known to contain all of its updates.
//!
//! *Failures.* If the file can neither be written nor deleted, the update is not sent. Without a log, the engine still
//! ejects replicas without the API server, and only a reopen waits for it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_api::access::Reservations;
use engine_rpc::MirrorConfig;
use mirror_core::{Config, ConfigNumber, ConfigVersion, UpdateLog};
use serde::{Deserialize, Serialize};

use crate::error::AgentError;
use crate::membership_store::{block_size, config_to_mirror, mirror_to_config};
use crate::state::{BootFile, BootFiles};
use crate::supervise::process::ProcessId;

/// The contents of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Logged {
    pub(super) updates: UpdateLog,
    /// The process that ran the mirror last, if the agent can tell whether it is alive.
    pub(super) process: Option<ProcessId>,
    /// The mirror's record with the latest checkpoints that the agent has seen (rule 24).
    pub(super) checkpoints: Option<Config>,
    /// The reservations that are in effect, once they have been read.
    pub(super) reservations: Option<Reservations>,
}

impl Logged {
    /// Returns the log of an engine whose updates are all in `record`.
    pub(super) fn new(record: Config, process: Option<ProcessId>) -> Self {
        Self { updates: UpdateLog::new(record), process, checkpoints: None, reservations: None }
    }

    /// Returns the incarnation ID of the engine.
    pub(super) fn instance(&self) -> &str {
        self.updates.recorded.engine_incarnation.as_str()
    }
}

/// The form of [`Logged`] in the file.
#[derive(Serialize, Deserialize)]
struct Stored {
    updates: engine_rpc::UpdateLog,
    process: Option<ProcessId>,
    checkpoints: Option<MirrorConfig>,
    reservations: Option<Reservations>,
}

impl Stored {
    fn of(logged: &Logged) -> Self {
        Self {
            updates: engine_rpc::UpdateLog::of(&logged.updates, block_size()),
            process: logged.process,
            checkpoints: logged.checkpoints.as_ref().map(config_to_mirror),
            reservations: logged.reservations.clone(),
        }
    }

    fn parse(self) -> Option<Logged> {
        Some(Logged {
            updates: self.updates.parse(block_size()).ok()?,
            process: self.process,
            checkpoints: self.checkpoints.as_ref().map(mirror_to_config).transpose().ok()?,
            reservations: self.reservations,
        })
    }
}

/// The log of one volume; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct EngineLog {
    file: BootFile,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    logged: Option<Logged>,
    /// Number of changes so far.
    changes: u64,
    /// Number of changes that the file is known to contain.
    saved: u64,
}

impl EngineLog {
    pub(super) fn new(files: &BootFiles, volume: &str) -> Self {
        Self { file: files.file(&format!("log-{volume}")), state: Arc::default() }
    }

    /// Reads the file that an earlier agent has left.
    pub(super) async fn load(&self) {
        let logged = self.file.read().await.and_then(Stored::parse);
        // A file that cannot be read now must not become valid again after the next update.
        let changes = u64::from(logged.is_none());
        *self.lock() = State { logged, changes, saved: 0 };
    }

    pub(super) fn get(&self) -> Option<Logged> {
        self.lock().logged.clone()
    }

    /// Replaces the log, or deletes it if `logged` is `None`.
    pub(super) async fn replace(&self, logged: Option<Logged>) -> Result<(), AgentError> {
        {
            let mut state = self.lock();
            state.changes += u64::from(state.logged != logged);
            state.logged = logged;
        }
        self.save().await
    }

    /// Adds an update. It may be sent once this returns `Ok`.
    pub(super) async fn append(
        &self,
        expect: &ConfigVersion,
        committed: ConfigNumber,
        next: &Config,
    ) -> Result<(), AgentError> {
        self.change(next.engine_incarnation.as_str(), |logged| {
            logged.updates.append(expect, committed, next);
        });
        self.save().await
    }

    /// Notes that the membership store has applied an update, so that a reopen needs no replica of an earlier set.
    pub(super) async fn settle(&self, recorded: &Config) -> Result<(), AgentError> {
        self.change(recorded.engine_incarnation.as_str(), |logged| {
            // A close and a revert end the epoch, and stay in the log to prevent a reopen.
            if !recorded.clean && recorded.tree.head == logged.updates.recorded.tree.head {
                logged.updates.note_recorded(&recorded.version());
            }
        });
        self.save().await
    }

    /// Merges the checkpoints of the engine's record `of` into the log in memory.
    pub(super) fn add_checkpoints(&self, of: &Config) {
        self.change(of.engine_incarnation.as_str(), |logged| {
            let mut merged = of.clone();
            merged.keep_checkpoints(logged.checkpoints.as_ref().unwrap_or(of));
            logged.checkpoints = Some(merged);
        });
    }

    /// Changes the log in memory if it belongs to the engine `instance`. The next [`Self::save`] writes the change.
    pub(super) fn change(&self, instance: &str, change: impl FnOnce(&mut Logged)) {
        let mut state = self.lock();
        let Some(logged) = state.logged.as_mut().filter(|logged| logged.instance() == instance) else { return };
        let before = logged.clone();
        change(logged);
        let has_changed = *logged != before;
        state.changes += u64::from(has_changed);
    }

    /// Writes the changes that the file may lack.
    pub(super) async fn save(&self) -> Result<(), AgentError> {
        let (changes, write) = {
            let state = self.lock();
            if state.saved == state.changes {
                return Ok(());
            }
            (state.changes, self.file.put(state.logged.as_ref().map(Stored::of).as_ref()))
        };
        write.await?;
        let mut state = self.lock();
        state.saved = state.saved.max(changes);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
