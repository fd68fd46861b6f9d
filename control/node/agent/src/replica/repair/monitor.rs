//! The task that repairs a replica's snapshots in the background.
//!
//! The data plane lists the ranges of each lvol that are marked as lost or in which a read has failed. The task examines
//! them whenever that list changes. Hosts change the head, so only the mirror can repair it. The task reports the head's
//! unreadable ranges, and the manager then starts a verification of the volume.
//!
//! Merges, rebases and flattening fail on an unreadable block until the task has repaired it or accepted its loss. The task
//! accepts it once every holder has answered, or after [`HOLDER_TIMEOUT`].
//!
//! *Invariant.* A range of a snapshot is reported as [`Unrepaired`] from its discovery until it has been rewritten, or every
//! other holder has failed to read it too. The manager keeps the replicas that could provide it. The ranges are stored in the
//! replica record, and are read again after a restart.
//!
//! *Failures.* While ranges remain, the task repeats its pass at growing intervals.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use addax_nbd::ranges::{normalize, subtract};
use addax_owner::replica::belongs_to;
use addax_proto::engine_v1::CorruptionOutcome;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{BLOCK, HOLDER_TIMEOUT, Repairer, find_unreadable};
use crate::disk::Usage;
use crate::error::AgentError;
use crate::extents::CHUNK_BYTES;
use crate::replica::commands::{Command, call_owner};
use crate::replica::registry::Replicas;
use crate::state::{Unrepaired, snapshot_of_lvol};

/// The shortest and the longest interval between passes over the same ranges.
const RETRY_MIN: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(6 * 3600);
/// The longest interval while a snapshot awaits its repair, which may delay the removal of another replica.
const RETRY_UNREPAIRED: Duration = Duration::from_secs(30);
/// Ratio of the pause after a pass to its duration. A drive serves little else while it retries a bad sector.
const PAUSE_FACTOR: u32 = 4;

/// Byte ranges by lvol name.
type Suspected = BTreeMap<String, Vec<Range<u64>>>;

/// Runs until the disk is removed, or the task is aborted.
pub(in crate::replica) async fn run(replicas: Replicas, replica: String, mut usage: watch::Receiver<Arc<Usage>>) {
    let is_own = belongs_to(&replica);
    let own = |usage: &Usage| -> Suspected {
        let own = usage.suspected.iter().filter(|(lvol, _)| is_own(lvol));
        own.map(|(lvol, ranges)| (lvol.clone(), ranges.clone())).collect()
    };
    let mut suspected = Suspected::new();
    // The first pass examines the ranges in the replica record.
    let mut retry = RETRY_MIN;
    let mut since = Instant::now();
    loop {
        let changed = async { usage.wait_for(|usage| own(usage) != suspected).await.map(|usage| own(&usage)) };
        let mut has_new_ranges = false;
        match timeout(retry, changed).await {
            Ok(Ok(now)) => {
                // A new snapshot lists the known ranges again, which must not extend the wait.
                let known = normalize(suspected.values().flatten().cloned().collect());
                has_new_ranges = now.values().any(|ranges| !subtract(ranges, &known).is_empty());
                if has_new_ranges {
                    since = Instant::now();
                }
                suspected = now;
                retry = RETRY_MIN;
            }
            Ok(Err(_)) => return,
            Err(_) => retry = RETRY_MAX.min(retry * 2),
        }
        let began = Instant::now();
        let recorded = async { call_owner(&replicas.owner(&replica)?, |reply| Command::Unrepaired { reply }).await };
        let Ok(mut unrepaired) = recorded.await else { continue };
        if suspected.is_empty() && unrepaired == Unrepaired::default() {
            retry = RETRY_MAX;
            continue;
        }
        for (snapshot, ranges) in
            suspected.iter().filter_map(|(lvol, ranges)| Some((snapshot_of_lvol(&replica, lvol)?, ranges)))
        {
            let known = unrepaired.snapshots.entry(snapshot).or_default();
            *known = normalize([known.as_slice(), ranges].concat());
        }
        // A pass over many bad sectors takes minutes.
        if has_new_ranges {
            report(&replicas, &replica, unrepaired.clone()).await;
        }
        let mut is_decided = true;
        for (snapshot, ranges) in &mut unrepaired.snapshots {
            if let Err(error) = repair_snapshot(replicas.repairer(&replica, *snapshot), ranges).await {
                tracing::warn!(replica, %snapshot, %error, "cannot repair the unreadable blocks of a snapshot yet");
                is_decided = false;
            }
        }
        if !suspected.is_empty()
            && (is_decided || began >= since + HOLDER_TIMEOUT)
            && let Err(error) = accept_losses(&replicas, &replica, &suspected).await
        {
            tracing::debug!(replica, %error, "cannot accept the loss of unreadable blocks yet");
        }
        match examine_head(&replicas, &replica, &unrepaired.head).await {
            Ok(ranges) => unrepaired.head = ranges,
            Err(error) => tracing::debug!(replica, %error, "cannot examine the unreadable blocks of the head yet"),
        }
        report(&replicas, &replica, unrepaired).await;
        if !is_decided {
            retry = retry.min(RETRY_UNREPAIRED);
        }
        sleep(RETRY_MAX.min(began.elapsed() * PAUSE_FACTOR)).await;
    }
}

async fn report(replicas: &Replicas, replica: &str, unrepaired: Unrepaired) {
    let command = |reply| Command::ReportUnrepaired { unrepaired, reply };
    if let Err(error) = async { call_owner(&replicas.owner(replica)?, command).await }.await {
        tracing::warn!(replica, %error, "cannot record the unreadable blocks");
    }
}

/// Repairs ranges of a snapshot, and leaves those in `ranges` that a later attempt may repair.
async fn repair_snapshot(repairer: Repairer<'_>, ranges: &mut Vec<Range<u64>>) -> Result<(), AgentError> {
    let mut failure = None;
    let mut lost = Vec::new();
    let mut left = Vec::new();
    for range in ranges.iter() {
        for start in range.clone().step_by(CHUNK_BYTES as usize) {
            let attempt = repairer.attempt(start..range.end.min(start + CHUNK_BYTES)).await?;
            if attempt.unwritten.is_some() {
                left.extend(attempt.fetched.iter().map(|(offset, _)| *offset..offset + BLOCK));
            }
            if attempt.unanswered.is_none() {
                lost.extend(attempt.missing)
            } else {
                left.extend(attempt.missing)
            }
            failure = failure.or(attempt.unanswered).or(attempt.unwritten);
        }
    }
    *ranges = normalize(left);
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

/// Returns the unreadable ranges of the head, among the `known` ones and those that the data plane suspects.
async fn examine_head(replicas: &Replicas, replica: &str, known: &[Range<u64>]) -> Result<Vec<Range<u64>>, AgentError> {
    let handle = replicas.owner(replica)?;
    let head = call_owner(&handle, |reply| Command::LocateHead { reply }).await?;
    let lvols = head.disk.plane.client.lvols_of(&head.disk.store).await?;
    let suspected = lvols.into_iter().find(|lvol| lvol.uuid.to_string() == head.lvol).map(|lvol| lvol.suspected);
    let mut ranges = Vec::new();
    for range in normalize([&suspected.unwrap_or_default(), known].concat()) {
        ranges.extend(find_unreadable(&head, range).await?);
    }
    // The data plane lists only the first ranges of an lvol, so a repair can reveal more.
    replicas.disks.look(&handle.disk);
    Ok(ranges)
}
