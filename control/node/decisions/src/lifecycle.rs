//! Decides whether a volume's mirror is adopted, opened with a new epoch, or reopened from the engine log (a majority
//! keeps serving, rule 33).
//!
//! A new epoch is preferred to a reopen, because it needs fewer replicas and compares them with the record's
//! checkpoints. The driver performs the actions in order. Only the last action of a step has a response.
//!
//! *States.*
//! ```text
//! Waiting ─▶ Inspecting ─▶ Reading ─▶ Storing ─▶ Opening ─▶ Open ─▶ Waiting
//!    ▲           └─▶ Adopting ─▶ Open                └─▶ Diagnosing ─▶ Lost
//!    └── a step has failed, or a manager requests a volume that is Lost
//! ```
//! *Invariants.*
//! - Without a manager's request, the owner takes a new epoch only if the membership record names one of its engines.
//! - An engine's incarnation ID is stored before the record can contain it, so that the agent recognizes it later.
//! - The log is used only if the engine that wrote it is the last one that served here, and its process has ended or
//!   its mirror is removed first. The log is deleted once the owner knows that its epoch is over.
//! - The serving engine is stored, and its log is started, before its membership updates are performed.
//!
//! *Failures.* A failed step is retried with a backoff, and immediately on a new data plane. If another engine has
//! raised the epoch, retries stop until a manager requests the volume again.
//!
//! # Example: the data plane crashes while the API server is down
//!
//! 1. Engine `a` serves the volume when its process exits. [`Input::Disconnected`] leads to `Waiting`.
//! 2. A tick starts an inspection, which shows that the process has exited and that the log of `a` permits a reopen.
//! 3. The owner prefers a new epoch, so it reads the membership record, with a deadline of one second.
//! 4. The read fails. The owner marks the facts as unconfirmed, stores its incarnation IDs, and reopens the mirror as
//!    `a` in the same epoch. Had the record named another agent's engine, the owner would have deleted the log and
//!    become `Lost`.

use mirror_core::{Config, Nanos, OpenError, RecordError, UpdateLog};

use crate::attempt::Plan;
use crate::{Violation, ensure, stores};

/// Backoff between attempts to open.
const PAUSE_MIN_NS: Nanos = 250_000_000;
const PAUSE_MAX_NS: Nanos = 5_000_000_000;
/// Time for which an open waits for the membership record if it can use the log instead.
const RECORD_DEADLINE_NS: Nanos = 1_000_000_000;
/// Number of incarnation IDs kept per volume. Older ones can no longer be in the membership record.
const INSTANCES_MAX: usize = 8;

/// The state of the node before an attempt. `P` identifies a data-plane process.
#[derive(Clone, Debug, Default)]
pub struct Inspection<P> {
    /// The current data-plane process.
    pub process: P,
    /// Whether the agent can tell when that process exits.
    pub is_process_visible: bool,
    /// Whether the process in [`Action::Inspect`] has exited.
    pub has_exited: bool,
    /// Whether the machine has rebooted since an engine last served the volume here.
    pub has_rebooted: bool,
    /// The record of the volume's mirror, if one is open or closing.
    pub running: Option<Config>,
    /// Why no new mirror can be created now.
    pub obstacle: Option<String>,
    /// The updates in the engine log.
    pub updates: Option<UpdateLog>,
    /// The checkpoints in the engine log.
    pub checkpoints: Option<Config>,
    /// An incarnation ID that has never been used.
    pub unused_instance: String,
}

/// A mirror that was opened or adopted.
#[derive(Clone, Debug)]
pub struct Running<P> {
    /// Its record.
    pub config: Config,
    /// Its process, if the agent can tell when that process exits.
    pub process: Option<P>,
    /// Whether the stored record is known to be `config`, with no update outstanding.
    pub is_caught_up: bool,
    /// How many earlier mirrors may have run in its epoch.
    pub reopens: u8,
    /// Whether it has started to close.
    pub is_closing: bool,
    /// Whether the engine log already belongs to this engine.
    pub has_log: bool,
}

/// A failed attempt to open the volume.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The opener's error, unless the attempt failed for another reason.
    pub error: Option<OpenError>,
    /// The message for the engine's status.
    pub reason: String,
    /// Whether the attempt has raised the epoch, which a reopen never does.
    pub has_raised: bool,
    /// Whether the data plane still runs.
    pub is_plane_up: bool,
}

/// Input to a [`Lifecycle`].
#[derive(Clone, Debug)]
pub enum Input<P> {
    /// An earlier agent has left the log of this engine, which ran in this process.
    LogLoaded { instance: String, process: Option<P> },
    /// A manager has requested the volume.
    Requested,
    /// The data plane has started or stopped.
    PlaneChanged,
    /// The driver has lost its connection to the mirror, which may still run.
    Disconnected,
    /// Time has passed, and the data plane runs.
    Tick,
    /// Response to [`Action::Inspect`].
    Inspected(Box<Inspection<P>>),
    /// Response to [`Action::ReadRecord`]: the incarnation ID that the record names.
    RecordRead(Result<String, RecordError>),
    /// Response to [`Action::StoreInstances`].
    Stored,
    /// [`Action::Inspect`], [`Action::Adopt`] or [`Action::StoreInstances`] has failed for this reason.
    Failed(String),
    /// Response to [`Action::Open`] or [`Action::Adopt`].
    Opened(Box<Running<P>>),
    /// [`Action::Open`] has failed.
    OpenFailed(Box<Failure>),
    /// The mirror with this record has stopped or was superseded.
    Ended { record: Option<Box<Config>>, reason: String },
    /// The driver has closed the volume on a manager's request.
    Closed,
}

/// Request from a [`Lifecycle`] to its driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<P> {
    /// Inspect the node, including the process that served the volume last.
    Inspect { served_by: Option<P> },
    /// Determine the facts of the running mirror.
    Adopt,
    /// Read the membership record. A missed deadline counts as [`RecordError::Unavailable`].
    ReadRecord { deadline_ns: Option<Nanos> },
    /// Mark the facts in the `engines` table as unconfirmed, with its next write.
    UnconfirmFacts,
    /// Write these incarnation IDs to the `engines` table.
    StoreInstances(Vec<String>),
    /// Remove any earlier mirror, and make one attempt to open the volume.
    Open(Box<Plan<P>>),
    /// Write to the `engines` table that this engine serves, together with its facts. If that fails, the next agent
    /// needs the API server, and may wait for a read lease unnecessarily.
    StoreServed(String),
    /// Replace the engine log with one that has these updates.
    StartLog { updates: Box<UpdateLog>, process: Option<P> },
    /// Delete the engine log.
    DeleteLog,
    /// Start to perform the mirror's membership updates, and then export it.
    Serve,
    /// Remove the mirror and its connections.
    RemoveMirror,
    /// Report that the volume is not open for this reason, and will be retried.
    ReportWaiting(String),
    /// Report that the volume is not open for this reason, and needs a manager's request.
    ReportLost(String),
}

#[derive(Clone, Debug)]
enum LifecycleState<P> {
    Waiting { until: Nanos },
    Inspecting,
    Adopting,
    Reading { new_epoch: Box<Plan<P>>, reopen: Option<Box<Plan<P>>> },
    Storing(Box<Plan<P>>),
    Opening(Box<Plan<P>>),
    Diagnosing,
    Open,
    Lost,
}

/// The lifecycle of one volume's engine on one node.
#[derive(Clone, Debug)]
pub struct Lifecycle<P> {
    state: LifecycleState<P>,
    /// Whether a manager has requested an open and no epoch has been raised since.
    is_requested: bool,
    pause_ns: Nanos,
    /// Incarnation IDs of the engines that this agent started, newest last.
    instances: Vec<String>,
    /// The last of these engines that served the volume.
    served: Option<String>,
    /// The process of that engine, if this agent has seen it run.
    served_by: Option<P>,
    /// The record of the last mirror that stopped on its own. It may have checkpoints that the membership store lacks.
    previous: Option<Config>,
    /// Whether the last attempt could read the membership record, but not write it.
    is_store_read_only: bool,
    has_stale_record: bool,
    had_unexpected_input: bool,
}

impl<P: Copy + Eq> Lifecycle<P> {
    /// Starts with the contents of the `engines` table. `is_requested` is false when an agent restores its engines.
    pub fn new(instances: Vec<String>, served: Option<String>, is_requested: bool) -> Self {
        Self {
            state: LifecycleState::Waiting { until: 0 },
            is_requested,
            pause_ns: PAUSE_MIN_NS,
            instances,
            served,
            served_by: None,
            previous: None,
            is_store_read_only: false,
            has_stale_record: false,
            had_unexpected_input: false,
        }
    }

    /// Returns the time at which [`Input::Tick`] starts the next attempt.
    pub fn wake_at(&self) -> Option<Nanos> {
        match self.state {
            LifecycleState::Waiting { until } => Some(until),
            _ => None,
        }
    }

    /// Whether the last attempt found a replica that is newer than the record (missing record, rule 21).
    pub fn has_stale_record(&self) -> bool {
        self.has_stale_record
    }

    /// Applies one input, and appends the resulting actions.
    pub fn apply(&mut self, now: Nanos, input: Input<P>, actions: &mut Vec<Action<P>>) {
        self.state = match (std::mem::replace(&mut self.state, LifecycleState::Lost), input) {
            (state @ LifecycleState::Waiting { .. }, Input::LogLoaded { instance, process }) => {
                self.served_by = process.filter(|_| self.served.as_ref() == Some(&instance));
                state
            }
            (LifecycleState::Waiting { .. } | LifecycleState::Lost, Input::Requested) => {
                self.is_requested = true;
                LifecycleState::Waiting { until: now }
            }
            (LifecycleState::Waiting { .. }, Input::PlaneChanged) => {
                self.pause_ns = PAUSE_MIN_NS;
                LifecycleState::Waiting { until: now }
            }
            (LifecycleState::Waiting { until }, Input::Tick) if until <= now => {
                actions.push(Action::Inspect { served_by: self.served_by });
                LifecycleState::Inspecting
            }
            (state, Input::Requested | Input::PlaneChanged | Input::Tick) => state,
            (_, Input::Closed) | (LifecycleState::Lost, Input::Disconnected) => LifecycleState::Lost,
            (_, Input::Disconnected) => LifecycleState::Waiting { until: now },
            (LifecycleState::Inspecting, Input::Inspected(found)) => self.inspected(now, *found, actions),
            (LifecycleState::Reading { new_epoch, reopen }, Input::RecordRead(named)) => {
                let is_store_read_only = std::mem::take(&mut self.is_store_read_only);
                match (named.map(|named| self.recognize(&named)), reopen) {
                    (Err(RecordError::Unavailable), Some(reopen)) => self.store(reopen, actions),
                    (Ok(true), Some(reopen)) if is_store_read_only => self.store(reopen, actions),
                    (Ok(true), _) => self.store(new_epoch, actions),
                    _ if self.is_requested || injected!(UnrequestedTakeover) => self.store(new_epoch, actions),
                    (Ok(false), _) => {
                        actions.push(Action::DeleteLog);
                        actions.push(Action::ReportLost("another engine has opened the volume since".to_owned()));
                        LifecycleState::Lost
                    }
                    (Err(error), _) => self.retry(now, format!("cannot read the membership record: {error}"), actions),
                }
            }
            (LifecycleState::Storing(plan), Input::Stored) => {
                if plan.reopen.is_some() {
                    self.served_by = plan.process;
                }
                actions.push(Action::Open(plan.clone()));
                LifecycleState::Opening(plan)
            }
            (
                LifecycleState::Inspecting | LifecycleState::Adopting | LifecycleState::Storing(_),
                Input::Failed(reason),
            ) => self.retry(now, reason, actions),
            (LifecycleState::Adopting, Input::Opened(running)) => self.serve(*running, actions),
            (LifecycleState::Opening(_), Input::Opened(running)) => {
                self.has_stale_record = false;
                self.serve(*running, actions)
            }
            (LifecycleState::Opening(plan), Input::OpenFailed(failure)) => {
                self.open_failed(now, plan.reopen.is_some(), *failure, actions)
            }
            (LifecycleState::Diagnosing, Input::RecordRead(named)) => {
                // Engines raise the record's epoch before they fence. If the record still names an engine of this
                // agent, a replica has a higher epoch than the record, so the record is stale.
                self.has_stale_record = named.is_ok_and(|named| self.recognize(&named));
                actions.push(Action::ReportLost(OpenError::Superseded.to_string()));
                LifecycleState::Lost
            }
            (LifecycleState::Open, Input::Ended { record, reason }) => {
                self.previous = record.map(|record| *record);
                actions.extend([Action::DeleteLog, Action::RemoveMirror]);
                self.retry(now, reason, actions)
            }
            (state, _) => {
                self.had_unexpected_input = true;
                state
            }
        };
    }

    /// Checks the state between two inputs.
    ///
    /// # Errors
    /// The first invariant that is violated.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        ensure(!self.had_unexpected_input, "every response belongs to the outstanding action")?;
        ensure((PAUSE_MIN_NS..=PAUSE_MAX_NS).contains(&self.pause_ns), "the backoff is bounded")?;
        ensure(self.served_by.is_none() || self.served.is_some(), "only an engine that has served has a process")?;
        match &self.state {
            LifecycleState::Storing(plan) | LifecycleState::Opening(plan) => {
                ensure(self.instances.len() <= INSTANCES_MAX, "the list of engines is bounded")?;
                ensure(self.instances.contains(&plan.instance), "an engine is listed before it opens the volume")?;
                ensure(plan.ended.is_none() || plan.ended == self.served, "only the last engine is declared ended")?;
                let continues = plan.ended.as_ref() == Some(&plan.instance);
                ensure(plan.reopen.is_some() == continues, "exactly a reopen continues the engine that has ended")?;
                ensure(plan.reopen.as_ref().is_none_or(UpdateLog::may_reopen), "the log permits the reopen")
            }
            LifecycleState::Open => {
                let is_listed = self.served.as_ref().is_some_and(|served| self.instances.contains(served));
                ensure(is_listed, "the serving engine is one of this agent's")?;
                ensure(!self.is_requested, "a request authorizes only one takeover")
            }
            _ => Ok(()),
        }
    }

    fn inspected(&mut self, now: Nanos, found: Inspection<P>, actions: &mut Vec<Action<P>>) -> LifecycleState<P> {
        let running = found.running.as_ref().map(|record| record.engine_incarnation.as_str());
        if running.is_some_and(|instance| self.is_ours(instance)) {
            actions.push(Action::Adopt);
            return LifecycleState::Adopting;
        }
        if let Some(reason) = found.obstacle {
            return self.retry(now, reason, actions);
        }
        // An engine in the current process counts as ended, because the attempt removes it first.
        let has_ended = found.has_rebooted || self.served_by.is_some_and(|by| by == found.process || found.has_exited);
        let new_epoch = Box::new(Plan {
            instance: found.unused_instance,
            process: found.is_process_visible.then_some(found.process),
            ended: self.served.clone().filter(|_| has_ended),
            previous: self.previous.clone(),
            reopen: None,
        });
        let reopen = stores::log_for_reopen(found.updates, new_epoch.ended.as_deref()).map(|updates| {
            Box::new(Plan {
                instance: updates.recorded.engine_incarnation.as_str().to_owned(),
                process: new_epoch.process,
                ended: new_epoch.ended.clone(),
                previous: found.checkpoints,
                reopen: Some(updates),
            })
        });
        if reopen.is_none() && self.is_requested {
            self.is_store_read_only = false;
            return self.store(new_epoch, actions);
        }
        actions.push(Action::ReadRecord { deadline_ns: reopen.is_some().then_some(RECORD_DEADLINE_NS) });
        LifecycleState::Reading { new_epoch, reopen }
    }

    fn store(&mut self, plan: Box<Plan<P>>, actions: &mut Vec<Action<P>>) -> LifecycleState<P> {
        self.remember(&plan.instance);
        if plan.reopen.is_some() {
            // A reopen keeps the facts of its epoch, and may connect a replica that had no leg when they were recorded.
            actions.push(Action::UnconfirmFacts);
        }
        actions.push(Action::StoreInstances(self.instances.clone()));
        LifecycleState::Storing(plan)
    }

    fn serve(&mut self, running: Running<P>, actions: &mut Vec<Action<P>>) -> LifecycleState<P> {
        let instance = running.config.engine_incarnation.as_str().to_owned();
        self.is_requested = false;
        self.pause_ns = PAUSE_MIN_NS;
        self.served = Some(instance.clone());
        self.served_by = running.process;
        actions.push(Action::StoreServed(instance));
        if !running.has_log {
            // A log that starts at an older record would lack updates that the engine has sent.
            actions.push(if running.is_caught_up && !running.is_closing {
                // The count keeps checkpoints and region generations unique, so it must survive the loss of the log.
                let reopens = if injected!(ReopensLostWithLog) { 0 } else { running.reopens };
                let updates = Box::new(UpdateLog { reopens, ..UpdateLog::new(running.config) });
                Action::StartLog { updates, process: running.process }
            } else {
                Action::DeleteLog
            });
        }
        actions.push(Action::Serve);
        LifecycleState::Open
    }

    fn open_failed(
        &mut self,
        now: Nanos,
        is_reopen: bool,
        failure: Failure,
        actions: &mut Vec<Action<P>>,
    ) -> LifecycleState<P> {
        let is_superseded = failure.error == Some(OpenError::Superseded);
        self.is_requested &= !(failure.has_raised || is_reopen);
        self.is_store_read_only = failure.error == Some(OpenError::MembershipStoreTimeout);
        self.has_stale_record = matches!(failure.error, Some(OpenError::StaleRecord { .. }));
        if is_superseded || failure.has_raised {
            actions.push(Action::DeleteLog);
        }
        // After a reopen from the log, the next attempt learns from the record whose epoch the replica has.
        if is_superseded && !is_reopen {
            actions.push(Action::ReadRecord { deadline_ns: None });
            return LifecycleState::Diagnosing;
        }
        let waiting = self.retry(now, failure.reason, actions);
        if !failure.is_plane_up {
            self.pause_ns = PAUSE_MIN_NS;
        }
        waiting
    }

    fn retry(&mut self, now: Nanos, reason: String, actions: &mut Vec<Action<P>>) -> LifecycleState<P> {
        let until = now.saturating_add(self.pause_ns);
        self.pause_ns = (self.pause_ns * 2).min(PAUSE_MAX_NS);
        actions.push(Action::ReportWaiting(reason));
        LifecycleState::Waiting { until }
    }

    fn is_ours(&self, instance: &str) -> bool {
        self.instances.iter().any(|known| known == instance)
    }

    /// Returns whether the engine that the record names is one of this agent's.
    fn recognize(&mut self, named: &str) -> bool {
        let is_ours = self.is_ours(named);
        if is_ours {
            // Attempts that cannot write the record must not evict the engine that it still names.
            self.remember(named);
        }
        is_ours
    }

    fn remember(&mut self, instance: &str) {
        self.instances.retain(|known| known != instance);
        self.instances.push(instance.to_owned());
        let surplus = self.instances.len().saturating_sub(INSTANCES_MAX);
        self.instances.drain(..surplus);
    }
}
