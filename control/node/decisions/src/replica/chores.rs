//! The steps that an owner takes without a request, and when they are due.

use std::time::Duration;

use super::driver::{DiskState, Driver};
use super::fallback::FALLBACK_CHECK_INTERVAL;
use super::heads::HEAD_CLEANUP_INTERVAL;
use super::owner::Owner;
use super::retained::RETAINED_CHECK_INTERVAL;
use super::state::ExportState;

/// Pause before a failed step is repeated.
pub const RETRY: Duration = Duration::from_secs(1);

/// A step that the driver performs once [`Owner::delay`] has requested it for that long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chore {
    /// Repeat a failed export, removal, listing or label write.
    Settle,
    /// Delete the heads that no record can name any more.
    DeleteObsoleteHeads,
    /// Delete the retained snapshots that no longer have several children.
    FreeRetained,
    /// Release the fallback snapshot after a rebuild, or notice that it has been dropped.
    CheckFallback,
    /// Continue the oldest snapshot deletion.
    Merge,
}

impl Chore {
    /// All chores.
    pub const ALL: [Self; 5] =
        [Self::Settle, Self::DeleteObsoleteHeads, Self::FreeRetained, Self::CheckFallback, Self::Merge];
}

impl<D: Driver> Owner<D> {
    /// Ends the session of a revoked node, and forgets a replica that is gone. The driver calls this after every event.
    pub async fn finish_event(&mut self) {
        self.shut_out_revoked().await;
        self.end_if_gone().await;
    }

    /// Returns the delay before a chore, or `None` if it is not needed.
    pub fn delay(&self, chore: Chore) -> Option<Duration> {
        let state = &self.state;
        let is_ready = matches!(self.driver.disk_state(), DiskState::Ready(_));
        match chore {
            Chore::Settle => {
                let is_waiting = matches!(state.export, ExportState::Waiting(_));
                let lingers = state.may_linger && state.is_unwanted();
                let is_unsettled =
                    is_waiting || lingers || state.is_deleted() || self.must_list() || self.lacks_label();
                ((is_ready && is_unsettled) || self.is_released() || self.admits_revoked()).then_some(RETRY)
            }
            Chore::DeleteObsoleteHeads => {
                let has_spares = state.record().is_some_and(|record| !record.heads.is_empty());
                (is_ready && has_spares).then_some(HEAD_CLEANUP_INTERVAL)
            }
            Chore::FreeRetained => (is_ready && self.has_retained()).then_some(RETAINED_CHECK_INTERVAL),
            Chore::CheckFallback => (is_ready && state.fallback().is_some()).then_some(FALLBACK_CHECK_INTERVAL),
            Chore::Merge => state.merges.front().map(|merge| merge.pause),
        }
    }

    /// Performs a chore. After a failure, [`Self::delay`] requests it again.
    pub async fn perform(&mut self, chore: Chore) {
        match chore {
            Chore::Settle => self.settle().await,
            Chore::DeleteObsoleteHeads => {
                self.delete_obsolete_heads().await;
                self.free_retained().await;
            }
            Chore::FreeRetained => self.free_retained().await,
            Chore::CheckFallback => self.check_fallback().await,
            Chore::Merge => self.merge_step().await,
        }
    }
}
