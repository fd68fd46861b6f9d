//! Keeps the engine log ([`addax_owner::log`]) in a [`BootFile`], and shares it among the tasks of an engine.
//!
//! *Failures.* If the file can neither be written nor deleted, the change fails, and the update is not sent.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_owner::attempt::Plan;
use engine_rpc::MirrorConfig;
use mirror_core::{Config, ConfigNumber, ConfigVersion};
use serde::{Deserialize, Serialize};

use crate::error::AgentError;
use crate::membership_store::{block_size, config_to_mirror, mirror_to_config};
use crate::state::{BootFile, BootFiles};
use crate::supervise::process::ProcessId;

/// The contents of a log.
pub(super) type Logged = addax_owner::log::Logged<ProcessId>;
type State = addax_owner::log::Log<ProcessId>;

/// The form of [`Logged`] in the file.
#[derive(Serialize, Deserialize)]
struct Stored {
    updates: engine_rpc::UpdateLog,
    process: Option<ProcessId>,
    checkpoints: Option<MirrorConfig>,
}

impl Stored {
    fn of(logged: &Logged) -> Self {
        Self {
            updates: engine_rpc::UpdateLog::of(&logged.updates, block_size()),
            process: logged.process,
            checkpoints: logged.checkpoints.as_ref().map(config_to_mirror),
        }
    }

    fn parse(self) -> Option<Logged> {
        Some(Logged {
            updates: self.updates.parse(block_size()).ok()?,
            process: self.process,
            checkpoints: self.checkpoints.as_ref().map(mirror_to_config).transpose().ok()?,
        })
    }
}

/// The log of one volume; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct EngineLog {
    file: BootFile,
    state: Arc<Mutex<State>>,
}

impl EngineLog {
    pub(super) fn new(files: &BootFiles, volume: &str) -> Self {
        Self { file: files.file(&format!("log-{volume}")), state: Arc::new(Mutex::new(State::new(None))) }
    }

    /// Reads the file that an earlier agent has left.
    pub(super) async fn load(&self) {
        let logged = self.file.read().await.and_then(Stored::parse);
        *self.lock() = State::new(logged);
    }

    pub(super) fn get(&self) -> Option<Logged> {
        self.lock().get().cloned()
    }

    /// Replaces the log, or deletes it if `logged` is `None`.
    pub(super) async fn replace(&self, logged: Option<Logged>) -> Result<(), AgentError> {
        self.lock().replace(logged);
        self.save().await
    }

    /// Adds an update. It may be sent once this returns `Ok`.
    pub(super) async fn append(
        &self,
        expect: &ConfigVersion,
        committed: ConfigNumber,
        next: &Config,
    ) -> Result<(), AgentError> {
        self.lock().append(expect, committed, next);
        self.save().await
    }

    /// Notes that the membership store has applied an update, so that a reopen needs no replica of an earlier set.
    pub(super) async fn settle(&self, recorded: &Config) -> Result<(), AgentError> {
        self.lock().settle(recorded);
        self.save().await
    }

    /// Counts a reopen. Its mirror may be created once this returns `Ok`.
    pub(super) async fn reopen(&self, plan: &Plan<ProcessId>) -> Result<(), AgentError> {
        self.lock().reopen(plan);
        self.save().await
    }

    /// Merges the checkpoints of the engine's record `of` into the log in memory.
    pub(super) fn add_checkpoints(&self, of: &Config) {
        self.lock().add_checkpoints(of);
    }

    /// Writes the changes that the file may lack.
    pub(super) async fn save(&self) -> Result<(), AgentError> {
        let (change, write) = {
            let state = self.lock();
            let Some(change) = state.unsaved() else { return Ok(()) };
            (change, self.file.put(state.get().map(Stored::of).as_ref()))
        };
        write.await?;
        self.lock().note_saved(change);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
