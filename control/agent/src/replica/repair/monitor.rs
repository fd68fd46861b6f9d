//! The task that repairs a replica's snapshots in the background, and the findings that the replica reports.
//!
//! The data plane lists the ranges of each lvol that are marked as lost or in which a read has failed. The task examines
//! them whenever that list changes. Hosts change the head, so only the mirror can repair it. The task reports the head's
//! unreadable ranges, and the manager then starts a verification of the volume.
//!
//! Merges, rebases and flattening fail on an unreadable block until the task has repaired it or accepted its loss. The task
//! accepts it once every holder has answered, or after [`HOLDER_TIMEOUT`].
//!
//! *Failures.* While ranges remain, the task repeats its pass at growing intervals.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use addax_api::integrity::DAMAGED_RANGES_MAX;
use addax_backup_store::ranges::{normalize, subtract};
use addax_proto::engine_v1::{Corruption, CorruptionOutcome};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{HOLDER_TIMEOUT, Repairer};
use crate::disk::Usage;
use crate::error::AgentError;
use crate::extents::CHUNK_BYTES;
use crate::replica::owner::Command;
use crate::replica::restore::belongs_to;
use crate::replica::{Replicas, call_owner};
use crate::state::snapshot_of_lvol;

/// The shortest and the longest interval between passes over the same ranges.
const RETRY_MIN: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(6 * 3600);
/// Ratio of the pause after a pass to its duration. A drive serves little else while it retries a bad sector.
const PAUSE_FACTOR: u32 = 4;
/// Maximum number of ranges that are reported for the head, and for the snapshots.
const REPORTED_MAX: usize = DAMAGED_RANGES_MAX / 2;

/// Byte ranges by lvol name.
type Suspected = BTreeMap<String, Vec<Range<u64>>>;

/// The unreadable ranges that a replica reports.
#[derive(Debug, Default)]
pub(in crate::replica) struct Findings {
    snapshots: Vec<Corruption>,
    head: Vec<Corruption>,
}

impl Findings {
    /// Adds ranges of a snapshot. With the outcome `Undecided`, replaces the ranges of the head instead.
    pub(in crate::replica) fn record(&mut self, replica: &str, outcome: CorruptionOutcome, ranges: &[Range<u64>]) {
        let found = ranges.iter().take(REPORTED_MAX).map(|range| Corruption {
            replica: replica.to_owned(),
            offset: range.start,
            length: range.end - range.start,
            outcome: outcome.into(),
        });
        if outcome == CorruptionOutcome::Undecided {
            self.head = found.collect();
            return;
        }
        for new in found {
            match self.snapshots.iter_mut().find(|old| old.offset == new.offset) {
                Some(old) => *old = new,
                None => self.snapshots.push(new),
            }
        }
        self.snapshots.drain(..self.snapshots.len().saturating_sub(REPORTED_MAX));
    }

    pub(in crate::replica) fn list(&self) -> Vec<Corruption> {
        self.snapshots.iter().chain(&self.head).cloned().collect()
    }
}

/// Runs until the disk is removed, or the task is aborted.
pub(in crate::replica) async fn run(replicas: Replicas, replica: String, mut usage: watch::Receiver<Arc<Usage>>) {
    let is_own = belongs_to(&replica);
    let own = |usage: &Usage| -> Suspected {
        let own = usage.suspected.iter().filter(|(lvol, _)| is_own(lvol));
        own.map(|(lvol, ranges)| (lvol.clone(), ranges.clone())).collect()
    };
    let mut suspected = Suspected::new();
    let mut retry = RETRY_MAX;
    let mut since = Instant::now();
    loop {
        let changed = async { usage.wait_for(|usage| own(usage) != suspected).await.map(|usage| own(&usage)) };
        match timeout(retry, changed).await {
            Ok(Ok(now)) => {
                // A new snapshot lists the known ranges again, which must not extend the wait.
                let known = normalize(suspected.values().flatten().cloned().collect());
                if now.values().any(|ranges| !subtract(ranges, &known).is_empty()) {
                    since = Instant::now();
                }
                suspected = now;
                retry = RETRY_MIN;
            }
            Ok(Err(_)) => return,
            Err(_) => retry = RETRY_MAX.min(retry * 2),
        }
        let began = Instant::now();
        let mut is_decided = true;
        for (lvol, ranges) in &suspected {
            if let Some(snapshot) = snapshot_of_lvol(&replica, lvol)
                && let Err(error) = repair_snapshot(replicas.repairer(&replica, snapshot), ranges).await
            {
                tracing::warn!(replica, %snapshot, %error, "cannot repair the unreadable blocks of a snapshot yet");
                is_decided = false;
            }
        }
        if (is_decided || began >= since + HOLDER_TIMEOUT)
            && let Err(error) = accept_losses(&replicas, &replica, &suspected).await
        {
            tracing::debug!(replica, %error, "cannot accept the loss of unreadable blocks yet");
        }
        if let Err(error) = report_head(&replicas, &replica).await {
            tracing::debug!(replica, %error, "cannot examine the unreadable blocks of the head yet");
        }
        sleep(RETRY_MAX.min(began.elapsed() * PAUSE_FACTOR)).await;
    }
}

async fn repair_snapshot(repairer: Repairer<'_>, ranges: &[Range<u64>]) -> Result<(), AgentError> {
    let mut failure = None;
    let mut lost = Vec::new();
    for range in ranges {
        for start in range.clone().step_by(CHUNK_BYTES as usize) {
            let attempt = repairer.attempt(start..range.end.min(start + CHUNK_BYTES)).await?;
            if attempt.unanswered.is_none() {
                lost.extend(attempt.missing);
            }
            failure = failure.or(attempt.unanswered).or(attempt.unwritten);
        }
    }
    repairer.report(CorruptionOutcome::Lost, normalize(lost)).await?;
    failure.map_or(Ok(()), Err)
}

async fn accept_losses(replicas: &Replicas, replica: &str, suspected: &Suspected) -> Result<(), AgentError> {
    let disk = call_owner(&replicas.owner(replica)?, |reply| Command::LocateHead { reply }).await?.disk;
    for (lvol, ranges) in suspected {
        for range in ranges {
            disk.plane.client.addax_lvol_accept_loss(&disk.lvol_alias(lvol), range).await?;
        }
    }
    Ok(())
}

async fn report_head(replicas: &Replicas, replica: &str) -> Result<(), AgentError> {
    let handle = replicas.owner(replica)?;
    let head = call_owner(&handle, |reply| Command::LocateHead { reply }).await?;
    let lvols = head.disk.plane.client.lvols_of(&head.disk.store).await?;
    let suspected = lvols.into_iter().find(|lvol| lvol.uuid.to_string() == head.lvol).map(|lvol| lvol.suspected);
    let mut ranges = Vec::new();
    for range in suspected.unwrap_or_default() {
        ranges.extend(head.find_unreadable(range).await?);
    }
    // The data plane lists only the first ranges of an lvol, so a repair can reveal more.
    replicas.disks.look(&handle.disk);
    let outcome = CorruptionOutcome::Undecided;
    call_owner(&handle, |reply| Command::ReportUnreadable { outcome, ranges, reply }).await
}
