//! Reads the data that a replica's lvols store, to compute unknown checksums or to verify snapshots.
//!
//! *Invariants.*
//! - A scan costs what is allocated (hosts wait for what they touch, rule 36). All scans of a disk together keep it
//!   busy for at most half of the time.
//! - A scan reads each lvol before its children, because the deletion of a snapshot moves its clusters to its child.
//! - A scan repairs only snapshots. The monitor reports the failed reads of the head (ADR 77).
//!
//! *Failures.* A failed batch is retried after [`RETRY`]. An lvol that is deleted meanwhile is skipped.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use addax_owner::replica::{belongs_to, parents_first};
use addax_proto::engine_v1 as pb;
use engine_rpc::checksums::Pass;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::replica::commands::{Command, call_owner};
use crate::replica::driver::AgentDriver;
use crate::replica::registry::{Replicas, locked};
use crate::rpc::Lvol;
use crate::state::{BLOCK_SIZE, is_meta_lvol, is_snapshot_lvol, snapshot_of_lvol};

/// Amount of data that one call reads.
const BATCH_BYTES: u64 = 16 << 20;
/// Maximum number of rounds in which checksums are computed.
const ROUNDS_MAX: usize = 8;
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(5);
/// Minimum interval between reports of progress, each of which the manager writes to the API.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// A scan of one replica.
pub(super) struct Scan {
    replicas: Replicas,
    replica: String,
    permit: Arc<Semaphore>,
    /// Rate limit, or 0 for none.
    bytes_per_second: u64,
    /// The byte offset that the scan has reached in the current lvol.
    offset: u64,
    /// The ID is empty for a scan that computes checksums, which reports no progress.
    progress: pb::SnapshotVerification,
    reported: Instant,
}

impl Scan {
    pub(super) fn new(driver: &AgentDriver, bytes_per_second: u64) -> Self {
        let mut permits = locked(&driver.replicas.scan_permits);
        Self {
            replicas: driver.replicas.clone(),
            replica: driver.name.clone(),
            permit: permits.entry(driver.disk.clone()).or_insert_with(|| Arc::new(Semaphore::new(1))).clone(),
            bytes_per_second,
            offset: 0,
            progress: pb::SnapshotVerification::default(),
            reported: Instant::now(),
        }
    }

    /// Computes all unknown checksums of the replica.
    pub(super) async fn compute(mut self) {
        while let Err(error) = self.enable_checksums().await {
            self.pause(&error).await;
        }
        // The creation or deletion of a snapshot moves clusters between lvols, and a round can miss them. A round reads only
        // the data without checksums, so two rounds read the same amount if only unreadable blocks are left.
        let mut previous = None;
        for _ in 0..ROUNDS_MAX {
            let before = self.progress.read_bytes;
            self.read_all(|_| true).await;
            let read = Some(self.progress.read_bytes - before);
            if std::mem::replace(&mut previous, read) == read {
                break;
            }
        }
        tracing::info!(
            replica = self.replica,
            bytes = self.progress.read_bytes,
            "computed the checksums of existing data"
        );
    }

    /// Verifies and repairs all snapshots of the replica.
    pub(super) async fn verify(mut self, id: String) {
        self.progress.id = id;
        // Data can be verified only when it has checksums.
        while self.state() == Some(pb::ChecksumState::Computing) {
            self.pause(&AgentError::Unavailable("the checksums of existing data are being computed".to_owned())).await;
        }
        self.read_all(|lvol| is_snapshot_lvol(&lvol.name)).await;
        self.progress.finished = true;
        while self.report(String::new()).await.is_err() {
            sleep(RETRY).await;
        }
    }

    fn state(&self) -> Option<pb::ChecksumState> {
        Some(self.replicas.context.hub.replica(&self.replica)?.integrity?.checksums())
    }

    async fn disk(&self) -> Result<Arc<ReadyDisk>, AgentError> {
        Ok(call_owner(&self.replicas.owner(&self.replica)?, |reply| Command::LocateHead { reply }).await?.disk)
    }

    /// Returns the lvols with data.
    async fn lvols(&self) -> Result<Vec<Lvol>, AgentError> {
        let disk = self.disk().await?;
        let is_own = belongs_to(&self.replica);
        let mut lvols = disk.plane.client.lvols_of(&disk.store).await?;
        lvols.retain(|lvol| is_own(&lvol.name) && !is_meta_lvol(&lvol.name));
        // The data plane omits an lvstore that it is reloading, which must not look like the deletion of the snapshots.
        if lvols.is_empty() {
            return Err(AgentError::Unavailable(format!("the disk of replica '{}' is being reloaded", self.replica)));
        }
        lvols.sort_by_key(|lvol| !is_snapshot_lvol(&lvol.name));
        Ok(lvols)
    }

    async fn enable_checksums(&self) -> Result<(), AgentError> {
        let disk = self.disk().await?;
        for lvol in self.lvols().await? {
            disk.plane.client.addax_lvol_set_checksums(&lvol.uuid, true).await?;
        }
        Ok(())
    }

    async fn read_all(&mut self, is_selected: impl FnMut(&Lvol) -> bool) {
        let mut lvols = loop {
            match async { parents_first(&*self.disk().await?, self.lvols().await?).await }.await {
                Ok(lvols) => break lvols,
                Err(error) => self.pause(&error).await,
            }
        };
        lvols.retain(is_selected);
        for lvol in lvols {
            self.offset = 0;
            while let Err(error) = self.read(&lvol).await {
                if self.lvols().await.is_ok_and(|all| all.iter().all(|other| other.uuid != lvol.uuid)) {
                    break;
                }
                self.pause(&error).await;
            }
        }
    }

    /// Reads an lvol from the current offset to its end.
    async fn read(&mut self, lvol: &Lvol) -> Result<(), AgentError> {
        let disk = self.disk().await?;
        loop {
            let pass = match self.state() {
                _ if self.progress.id.is_empty() => Pass::Compute,
                Some(pb::ChecksumState::Active) => Pass::VerifyAndCompute,
                _ => Pass::Verify,
            };
            let permit = self.permit.clone().acquire_owned().await;
            let began = Instant::now();
            let batch = disk.plane.client.addax_lvol_verify(&lvol.uuid, self.offset, BATCH_BYTES, pass).await?;
            sleep(began.elapsed().min(RETRY)).await;
            drop(permit);
            if batch.failed_blocks > 0 {
                self.replicas.disks.look(&self.replicas.owner(&self.replica)?.disk);
                if !self.progress.id.is_empty() {
                    self.repair(&disk, lvol, self.offset..batch.next_offset.unwrap_or(u64::MAX), batch.failed_blocks)
                        .await?;
                }
            }
            self.progress.read_bytes += batch.read_bytes;
            if self.reported.elapsed() >= REPORT_INTERVAL {
                let _ = self.report(String::new()).await;
            }
            let millis = batch.read_bytes.saturating_mul(1000).checked_div(self.bytes_per_second);
            sleep_until(began + Duration::from_millis(millis.unwrap_or(0))).await;
            let Some(next) = batch.next_offset else { return Ok(()) };
            self.offset = next;
        }
    }

    /// Repairs a batch in which `failed` blocks were unreadable, and counts the results.
    async fn repair(
        &mut self,
        disk: &ReadyDisk,
        lvol: &Lvol,
        batch: Range<u64>,
        mut failed: u64,
    ) -> Result<(), AgentError> {
        let listed = self.replicas.snapshots(&self.replica).await?;
        let listed: BTreeSet<Uuid> = listed.iter().filter_map(|found| found.snapshot.parse().ok()).collect();
        let id_of = |lvol: &Lvol| snapshot_of_lvol(&self.replica, &lvol.name).filter(|id| listed.contains(id));
        // The data plane lists only the first failed ranges of an lvol, so a repair can reveal more.
        while failed > 0 {
            let mut is_needed = id_of(lvol).is_some();
            // A deleted snapshot has no holders, and is repaired through the snapshots that share its blocks.
            for other in self.lvols().await?.iter().filter(|other| other.uuid == lvol.uuid || id_of(lvol).is_none()) {
                let Some(snapshot) = id_of(other) else { continue };
                for range in other.suspected.iter().filter(|range| range.start < batch.end && batch.start < range.end) {
                    is_needed = true;
                    let part = range.start.max(batch.start)..range.end.min(batch.end);
                    self.replicas.repairer(&self.replica, snapshot).repair_range(part).await?;
                }
            }
            let left = disk
                .plane
                .client
                .addax_lvol_verify(&lvol.uuid, batch.start, BATCH_BYTES, Pass::Verify)
                .await?
                .failed_blocks;
            if left >= failed {
                self.progress.lost_bytes += if is_needed { left * u64::from(BLOCK_SIZE) } else { 0 };
                break;
            }
            self.progress.repaired_bytes += (failed - left) * u64::from(BLOCK_SIZE);
            failed = left;
        }
        Ok(())
    }

    async fn pause(&mut self, error: &AgentError) {
        let message = error.to_string();
        if message != self.progress.message {
            tracing::warn!(replica = self.replica, %error, "cannot scan the replica yet");
            let _ = self.report(message).await;
        }
        sleep(RETRY).await;
    }

    async fn report(&mut self, message: String) -> Result<(), AgentError> {
        self.reported = Instant::now();
        self.progress.message = message;
        let progress = self.progress.clone();
        call_owner(&self.replicas.owner(&self.replica)?, |reply| Command::ReportVerification { progress, reply }).await
    }
}
