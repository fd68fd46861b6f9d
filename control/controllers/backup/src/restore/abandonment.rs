//! Decides when the request in `spec.abandonSource` takes effect.
//!
//! *Invariants.* The ordinary load continues until it has been unable to read any remaining data for a grace period, so
//! only unreadable data is lost. A failure of the replicas, of the engine or of the connection to the agent says nothing
//! about the source. Neither does anything that keeps the job from running, such as missing credentials, except for the
//! removal of the source's node. `spec.forceAbandon` ends every such wait (a way out, rule 37).

use addax_api::Time;
use addax_api::restore::Abandonment;
use addax_proto::backup_v1::SourceState;
use jiff::Timestamp;

use super::Pass;
use crate::job::{Job, JobState};
use crate::plan::after;

/// Shortest grace period in seconds. It exceeds the interval at which an agent retries a missing or corrupt block.
const GRACE_SECONDS: i64 = 15;
/// Longest extension of the grace period, in seconds.
const EXTENSION_MAX_SECONDS: i64 = 3600;

/// What the job of a load shows about its source, or `None` while an attempt has not reported yet.
pub(super) fn source_state(job: &Job) -> Option<SourceState> {
    if job.state != JobState::Running {
        return Some(SourceState::Readable);
    }
    let update = &job.update;
    update.serving.then(|| match update.source_state() {
        SourceState::Unspecified => SourceState::Readable,
        state => state,
    })
}

impl Pass<'_, '_> {
    /// Advances `status.restore.abandonment`. `has_copied` is whether the load has progressed since the previous plan.
    pub(super) fn advance_abandonment(&mut self, state: Option<SourceState>, has_copied: bool) {
        // The API stores whole seconds.
        let now = Timestamp::from_second(self.plan.now.as_second()).unwrap_or(self.plan.now);
        let new = Abandonment { requested_at: Time(now), copied_at: None, stalled_since: None, confirmed: false };
        let request = self.status.abandonment.get_or_insert(new);
        if has_copied {
            request.copied_at = Some(Time(now));
        }
        let is_readable = state == Some(SourceState::Readable);
        request.stalled_since.take_if(|since| has_copied || is_readable || since.0 > now);
        let extension = match (state, &request.copied_at) {
            (None | Some(SourceState::Readable), _) => return,
            // An outage that begins long after the request is not the loss that the operator has accepted.
            (Some(SourceState::Unreachable), Some(copied)) => copied.0.as_second() - request.requested_at.0.as_second(),
            _ => 0,
        };
        let since = request.stalled_since.get_or_insert(Time(now)).0;
        let due = after(since, GRACE_SECONDS + extension.clamp(0, EXTENSION_MAX_SECONDS));
        request.confirmed = due <= now;
        self.plan.wake_at(due);
    }
}
