//! Decides whether a volume is opened with a new epoch or reopened from the engine's log (rule 33).
//!
//! A new epoch is preferred, because it needs fewer replicas and compares them with the record's checkpoints.
//!
//! *Invariants.* The log is used only if the engine that wrote it is the last one that served here, and its process has
//! ended or its mirror is removed first. The log is deleted once the agent knows that its epoch is over.
//!
//! *Failures.* Without a usable log, the open waits for the API server.

use std::time::Duration;

use mirror_core::RecordError;

use super::Owner;
use crate::engine::log::Logged;
use crate::engine::open::Opened;
use crate::supervise::Plane;
use crate::supervise::process::ProcessId;

/// Time for which an open waits for the membership record if it can use the log instead.
const RECORD_DEADLINE: Duration = Duration::from_secs(1);

/// How the next attempt opens the volume.
pub(super) enum Approach {
    NewEpoch,
    /// From the log, which has these contents from then on.
    Reopen(Box<Logged>),
    /// Not at all, because another engine has opened the volume.
    Superseded,
}

impl Owner {
    /// Reads the log that an earlier agent has left.
    pub(super) async fn load_log(&mut self) {
        self.log.load().await;
        self.served_by = self.log_of_last_engine().and_then(|logged| logged.process);
    }

    fn log_of_last_engine(&self) -> Option<Logged> {
        let served = self.desired.served.as_ref()?;
        self.log.get().filter(|logged| logged.instance() == served.instance)
    }

    pub(super) async fn choose_approach(&mut self, plane: &Plane) -> Result<Approach, RecordError> {
        let ours = |is_ours| if is_ours { Approach::NewEpoch } else { Approach::Superseded };
        let is_store_read_only = std::mem::take(&mut self.is_store_read_only);
        let Some(logged) = self.log_for_reopen(plane) else {
            return if self.asked { Ok(Approach::NewEpoch) } else { self.is_record_ours().await.map(ours) };
        };
        match tokio::time::timeout(RECORD_DEADLINE, self.is_record_ours()).await {
            Err(_) | Ok(Err(RecordError::Unavailable)) => Ok(Approach::Reopen(Box::new(logged))),
            Ok(Ok(true)) if is_store_read_only => Ok(Approach::Reopen(Box::new(logged))),
            Ok(_) if self.asked => Ok(Approach::NewEpoch),
            Ok(is_ours) => is_ours.map(ours),
        }
    }

    fn log_for_reopen(&self, plane: &Plane) -> Option<Logged> {
        self.ended_engine(plane)?;
        let mut logged = self.log_of_last_engine()?;
        logged.updates.reopens = logged.updates.reopens.checked_add(1)?;
        logged.process = Some(plane.process).filter(ProcessId::is_alive);
        logged.updates.may_reopen().then_some(logged)
    }

    /// Starts the log of a mirror, unless it continues the existing one.
    pub(super) async fn start_log(&self, opened: &Opened) {
        if self.log.get().is_none_or(|logged| logged.instance() != opened.identity.instance) {
            let is_complete = opened.caught_up && !opened.closing;
            self.replace_log(is_complete.then(|| Logged::new(opened.config.clone(), self.served_by))).await;
        }
    }

    pub(super) async fn replace_log(&self, logged: Option<Logged>) {
        // The next update repeats the write, and is not sent unless it succeeds.
        if let Err(error) = self.log.replace(logged).await {
            tracing::warn!(volume = %self.desired.volume, %error, "cannot replace the engine's log yet");
        }
    }
}
