//! Makes a change to the facts of an open volume durable (irreversible facts, rule 30).
//!
//! *States.* `Idle ─▶ Storing ─▶ Writing ─▶ Idle`. The driver performs the actions in order, and only the last action of
//! a step has a response. A change has succeeded unless it ends with [`Action::Fail`].
//!
//! *Invariants.*
//! - A change succeeds only when every replica that has a leg has confirmed it. The driver gives the facts to any other
//!   replica before it adds a leg.
//! - A change is in the `engines` table before any replica has it, and is never taken back. After a failure or a
//!   restart, the next change completes it.
//!
//! *Failures.* A replica whose agent has not confirmed a change for 3 s is removed from the mirror if the in-sync set
//! may shrink, as it would be during an open. The progress of a load is exempt while no host waits for it: the loader
//! retries it, and the gate holds the writes to its units until then.
//!
//! # Example: a replica whose agent is down
//!
//! 1. A change that a host awaits leads to [`Action::Store`], and then to [`Action::Write`].
//! 2. In-sync replica `a` confirms the facts, but `b` fails. The recorder schedules a retry, and reports a failure.
//! 3. The retries skip the store, because the table has the facts. After 3 s, the failure also leads to
//!    [`Action::Eject`] for `b`.
//! 4. Replica `b` no longer has a leg, so the next retry ends with [`Action::Confirm`].

use addax_facts::VolumeFacts;
use mirror_core::Nanos;

use crate::{Violation, ensure};

/// Time for which a replica may fail to store the facts before the volume continues without it.
const EJECT_AFTER_NS: Nanos = 3_000_000_000;

/// Whether a change to the facts justifies the removal of a replica that does not store it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Urgency {
    /// A host or a request waits for the change, so the owner retries it and may remove the replica.
    #[default]
    Awaited,
    /// Only the background copy of a load waits, and it retries the change itself.
    Background,
}

/// The outcome of writing the facts to one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The facts are durable.
    Confirmed,
    /// The replica has admitted a newer engine.
    Superseded,
    /// The request has failed or timed out.
    Failed,
}

/// The response of a replica that has a leg.
#[derive(Clone, Debug)]
pub struct Response {
    /// The replica.
    pub replica: String,
    /// Whether its leg is connected and in sync.
    pub is_in_sync: bool,
    /// The outcome.
    pub outcome: Outcome,
}

/// Input to a [`Recorder`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Changes the facts in the `engines` table from `kept` to `next`. `is_recorded` tells whether the replicas have
    /// confirmed `kept`.
    Change { kept: Box<VolumeFacts>, is_recorded: bool, next: Box<VolumeFacts>, urgency: Urgency },
    /// Response to [`Action::Store`].
    Stored,
    /// Response to [`Action::Write`].
    Written(Vec<Response>),
    /// [`Action::Store`] has failed, or [`Action::Write`] could not list the legs.
    Failed,
}

/// Request from a [`Recorder`] to its driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write these facts to the `engines` table, as unconfirmed. Keep the earlier ones if that fails.
    Store(Box<VolumeFacts>),
    /// Write the facts of the `engines` table to every replica that has a leg.
    Write,
    /// Mark those facts as confirmed. If that cannot be stored, a restarted agent writes them again.
    Confirm,
    /// Remove this replica from the mirror.
    Eject(String),
    /// Repeat the change later.
    ScheduleRetry,
    /// Report that the change is not durable.
    Fail,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RecorderState {
    #[default]
    Idle,
    Storing,
    Writing,
}

/// Records the facts of one mirror.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    state: RecorderState,
    /// The urgency of the facts that the replicas have not confirmed.
    urgency: Urgency,
    /// Since when a replica has failed to store awaited facts.
    failing_since: Option<Nanos>,
    had_unexpected_input: bool,
}

impl Recorder {
    /// Whether a host or a request waits for the facts, given whether the replicas have confirmed them.
    pub fn is_awaited(&self, is_recorded: bool) -> bool {
        !is_recorded && self.urgency == Urgency::Awaited
    }

    /// Applies one input, and appends the resulting actions.
    pub fn apply(&mut self, now: Nanos, input: Input, actions: &mut Vec<Action>) {
        match (std::mem::take(&mut self.state), input) {
            // The driver may have abandoned an earlier change, which this one then completes.
            (_, Input::Change { kept, is_recorded, mut next, urgency }) => {
                if !self.is_awaited(is_recorded) {
                    self.urgency = urgency;
                }
                if next != kept {
                    let is_visible = VolumeFacts::clone(&next).summary() != kept.summary();
                    next.sequence += u64::from(is_visible);
                    self.state = RecorderState::Storing;
                    actions.push(Action::Store(next));
                } else if !is_recorded {
                    self.write(actions);
                }
            }
            (RecorderState::Storing, Input::Stored) => self.write(actions),
            (RecorderState::Storing, Input::Failed) => actions.push(Action::Fail),
            (RecorderState::Writing, Input::Written(responses)) => self.written(now, &responses, actions),
            (RecorderState::Writing, Input::Failed) => self.fail(actions),
            _ => {
                self.had_unexpected_input = true;
                actions.push(Action::Fail);
            }
        }
    }

    /// Checks the state between two inputs.
    ///
    /// # Errors
    /// The first invariant that is violated.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        ensure(!self.had_unexpected_input, "every response belongs to the outstanding action")?;
        ensure(self.failing_since.is_none() || self.urgency == Urgency::Awaited, "only awaited facts eject a replica")
    }

    fn write(&mut self, actions: &mut Vec<Action>) {
        self.state = RecorderState::Writing;
        actions.push(Action::Write);
    }

    fn written(&mut self, now: Nanos, responses: &[Response], actions: &mut Vec<Action>) {
        let is_on_in_sync_replica =
            responses.iter().any(|response| response.is_in_sync && response.outcome == Outcome::Confirmed);
        let ignores_failures = is_on_in_sync_replica && injected!(FactsOnOneReplica);
        let failed = responses.iter().find(|response| response.outcome != Outcome::Confirmed && !ignores_failures);
        let Some(failed) = failed else {
            self.failing_since = None;
            actions.push(Action::Confirm);
            return;
        };
        let is_overdue = self.urgency == Urgency::Awaited
            && now.saturating_sub(*self.failing_since.get_or_insert(now)) >= EJECT_AFTER_NS;
        if is_on_in_sync_replica && is_overdue && failed.outcome != Outcome::Superseded {
            actions.push(Action::Eject(failed.replica.clone()));
        }
        self.fail(actions);
    }

    fn fail(&self, actions: &mut Vec<Action>) {
        if self.urgency == Urgency::Awaited {
            actions.push(Action::ScheduleRetry);
        }
        actions.push(Action::Fail);
    }
}
