//! Why replicas left the in-sync set, or why their rebuilds ended.
//!
//! The reasons are part of the mirror's state rather than only events, so that an agent that missed the event, or was restarted,
//! still reports them. An entry lasts until its replica gets a leg again.

use std::collections::VecDeque;

use engine_rpc::{Departure, FailureCause};
use mirror_core::{DropReason, LEGS_MAX, LegError, Nanos};

/// The latest departures, oldest first: replica, cause and message.
#[derive(Default)]
pub(super) struct Departures(VecDeque<Departure>);

impl Departures {
    /// Records why a leg was dropped, unless that was on request. `hung` means that the straggler check had ended its session.
    /// `slow` is the result of [`slowness`], if the leg was slow.
    pub(super) fn record(
        &mut self,
        replica: &str,
        reason: DropReason,
        hung: bool,
        slow: Option<String>,
        block_size: u32,
    ) {
        use DropReason as R;
        let (cause, message) = match reason {
            R::Removed | R::Stopped | R::Refused => return,
            R::WriteFailed(LegError::NoSpace) | R::MetaFailed(LegError::NoSpace) | R::CopyFailed(LegError::NoSpace) => {
                (FailureCause::OutOfSpace, "the replica's disk is out of space".to_owned())
            }
            R::Lost if hung => (
                FailureCause::Unresponsive,
                "the replica did not complete I/O in time, while the others did".to_owned(),
            ),
            R::Lost => (
                FailureCause::ConnectionLost,
                "the engine lost its connection to the replica and could not reconnect in time".to_owned(),
            ),
            R::WriteFailed(error) | R::CopyFailed(error) => {
                (FailureCause::IoError, format!("a write to the replica failed: {error}"))
            }
            R::Unusable(error) => (FailureCause::IoError, format!("a read from the replica failed: {error}")),
            R::MetaFailed(error) => {
                (FailureCause::IoError, format!("I/O on the replica's metadata area failed: {error}"))
            }
            R::CacheLost => (FailureCause::DataLost, "the replica's disk lost writes that were not flushed".to_owned()),
            R::RolledBack => (FailureCause::DataLost, "the replica was rolled back to an earlier image".to_owned()),
            R::NoSource => (FailureCause::NoSource, "no in-sync replica could read the data to be copied".to_owned()),
            R::CannotMarkLost(range) => {
                let offset = range.lba * u64::from(block_size);
                let length = u64::from(range.blocks) * u64::from(block_size);
                let message = format!(
                    "{length} bytes at offset {offset} are unreadable on every in-sync replica, and this replica's disk \
                     cannot record more lost blocks; overwrite the range"
                );
                (FailureCause::NoSource, message)
            }
            R::Slow => (FailureCause::Slow, slow.unwrap_or_default()),
            R::SnapshotMissed => {
                (FailureCause::OperationMissed, "the replica did not take a snapshot that the others took".to_owned())
            }
            R::RevertMissed => {
                (FailureCause::OperationMissed, "the replica could not revert to the snapshot".to_owned())
            }
        };
        if self.0.len() == 2 * LEGS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Departure { replica: replica.to_owned(), cause, message });
    }

    pub(super) fn forget(&mut self, replica: &str) {
        self.0.retain(|departure| departure.replica != replica);
    }

    pub(super) fn describe(&self) -> Vec<Departure> {
        self.0.iter().cloned().collect()
    }
}

/// Describes a slow replica, given its mean latency and that of its peers.
pub(super) fn slowness(latency: Nanos, peers: Nanos) -> String {
    let ms = |nanos: Nanos| std::time::Duration::from_nanos(nanos).as_secs_f64() * 1e3;
    format!(
        "the replica is slow: its I/O takes {:.1} ms on average, and that of its peers {:.1} ms",
        ms(latency),
        ms(peers)
    )
}
