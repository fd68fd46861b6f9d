//! The parts of a run in which data sectors are unreadable or corrupt (rule 35).
//! Each begins and ends with three replicas in sync.
//!
//! The random faults can leave a single replica in sync, so bad data sectors are combined with only one fault.

use std::ops::Range;
use std::rc::Rc;

use engine_bdev::IoOp;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S};
use mirror_sim::Rng;
use nvme_wire::Status;
use serde_json::{Value, json};

use super::{REPLICAS, Run, draw};
use crate::atlas;
use crate::disk::{BLOCK_BYTES, Damage};
use crate::pattern::Owner;
use crate::replica::{data, name};
use crate::site::Order;
use crate::volume::{MIRROR, RECOVERY_TIMEOUT_NS};

/// Blocks that the hosts do not write.
const SPARE: Range<u64> = 32..40;

impl Run {
    /// Flips bits on every replica while hosts work. The earlier faults must have left no checksum unknown, so no host
    /// may read such a bit, and a scrub repairs the rest.
    pub(super) async fn survive_flipped_bits(&self, rng: &mut Rng) -> Result<(), String> {
        if !self.volume.replicas.values().all(|replica| replica.has_checksums) {
            return Ok(());
        }
        self.volume.expects_corruption.set(true);
        atlas::damage_volume(&self.site, Damage::FlippedBit, rng);
        self.core.sleep(rng.below(50 * NANOS_PER_MS)).await;
        self.scrub().await?;
        self.wait_until_in_sync().await
    }

    /// Damages every replica while hosts work, and injects one more fault. No read may fail, and a scrub repairs the rest.
    pub(super) async fn survive_bad_sectors(self: &Rc<Self>, rng: &mut Rng) -> Result<(), String> {
        let has_snapshots = rng.percent(50);
        for machine in REPLICAS.filter(|_| has_snapshots) {
            self.take_snapshot(machine).await?;
        }
        self.core.sleep(rng.below(100 * NANOS_PER_MS)).await;
        let fault = draw(rng);
        self.volume.expects_corruption.set(true);
        atlas::damage_volume(&self.site, Damage::Unreadable, rng);
        if let Some(machine) = fault.victim() {
            atlas::damage_metadata_area(&self.site, machine, rng);
        }
        self.core.sleep(rng.below(20 * NANOS_PER_MS)).await;
        Rc::clone(self).inject(fault, rng.range(NANOS_PER_MS, 3 * NANOS_PER_S / 2)).await;
        self.core.sleep(NANOS_PER_S / 2).await;
        self.wait_until_in_sync().await?;
        self.stop_hosts().await;
        for machine in REPLICAS.filter(|_| has_snapshots) {
            self.delete_snapshot(machine).await?;
        }
        self.scrub().await
    }

    /// Checks that a host's read alone gets a bad sector reported and repaired.
    pub(super) async fn repair_on_read(&self, rng: &mut Rng) -> Result<(), String> {
        let block = rng.range(SPARE.start, SPARE.end);
        let engine = self.engine()?;
        self.write(SPARE, 1).await?;
        atlas::damage_blocks(&self.site, engine, Damage::Unreadable, |found| found == block);
        let failed_reads = self.site.disk_image(engine).counts().failed_reads;
        while self.site.disk_image(engine).counts().failed_reads == failed_reads {
            self.expect_spare((engine, MIRROR), 1, None).await?;
        }
        self.core.sleep(NANOS_PER_S).await;
        self.expect_spare((engine, &data(engine)), 1, None).await.map_err(|error| format!("not repaired: {error}"))?;
        let reports = self.integrity().await?["corruptions"].take();
        let offset = block * BLOCK_BYTES as u64;
        let report = json!({ "replica": name(engine), "offset": offset, "length": BLOCK_BYTES, "outcome": "repaired" });
        if !reports.as_array().is_some_and(|reports| reports.contains(&report)) {
            return Err(format!("not reported: {report} is missing from {reports}"));
        }
        Ok(())
    }

    /// Goes beyond the atlas: a block is unreadable on both in-sync replicas, and outdated on the third. It must stay an
    /// error everywhere until a host writes it, and the rebuild must copy the rest.
    pub(super) async fn lose_block(&self, rng: &mut Rng) -> Result<(), String> {
        let lost = rng.range(SPARE.start, SPARE.end);
        let engine = self.engine()?;
        let stale = engine % 3 + 1;
        self.site.order(stale, Order::Kill);
        self.core.sleep(NANOS_PER_MS).await;
        self.write(SPARE, 2).await?;
        // The deletion of this snapshot has to copy the lost block into the cluster that the head gets here.
        self.take_snapshot(engine).await?;
        self.write(SPARE.end..SPARE.end + 20, 2).await?;
        for machine in REPLICAS.filter(|machine| *machine != stale) {
            atlas::damage_blocks(&self.site, machine, Damage::Unreadable, |found| found == lost);
        }
        self.delete_snapshot(engine).await?;
        self.core.sleep(NANOS_PER_S / 2).await;
        self.site.order(stale, Order::Start);
        let limit = self.core.now() + RECOVERY_TIMEOUT_NS / 4;
        while self.volume.membership_store.record().in_sync.len() < REPLICAS.count() {
            if self.core.now() > limit {
                return Err(format!("the lost block {lost} stops the rebuild"));
            }
            if !self.volume.membership_store.record().rebuilding.is_empty() {
                self.expect_spare((engine, MIRROR), 2, Some(lost)).await?;
            }
            self.core.sleep(2 * NANOS_PER_MS).await;
        }
        self.wait_until_in_sync().await?;
        for (machine, bdev) in REPLICAS.map(|machine| (machine, data(machine))).chain([(engine, MIRROR.to_owned())]) {
            self.expect_spare((machine, &bdev), 2, Some(lost)).await?;
        }
        self.write(SPARE, 3).await?;
        self.expect_spare((engine, MIRROR), 3, None).await
    }

    fn engine(&self) -> Result<usize, String> {
        Ok(self.serving_engine()?.machine)
    }

    /// Moves a replica's data into a snapshot. The mirror does not need to know.
    async fn take_snapshot(&self, machine: usize) -> Result<Value, String> {
        self.volume
            .call(machine, "bdev_lvol_snapshot", json!({ "lvol_name": data(machine), "snapshot_name": "parent" }))
            .await
    }

    /// Like an agent that finds no other holder, this accepts the loss of each bad sector that stops the merge.
    async fn delete_snapshot(&self, machine: usize) -> Result<Value, String> {
        let delete = || self.volume.call(machine, "bdev_lvol_delete", json!({ "name": "store/parent" }));
        for _ in 0..64 {
            if let Ok(deleted) = delete().await {
                return Ok(deleted);
            }
            let everything = json!({ "lvol_name": "store/parent", "offset": 0, "length": u64::MAX });
            self.volume.call(machine, "addax_lvol_accept_loss", everything).await?;
        }
        delete().await
    }

    async fn integrity(&self) -> Result<Value, String> {
        Ok(self.volume.call(self.engine()?, "addax_mirror_get", json!({ "name": MIRROR })).await?[0]["integrity"]
            .take())
    }

    async fn scrub(&self) -> Result<(), String> {
        self.volume.call(self.engine()?, "addax_mirror_scrub_begin", json!({ "name": MIRROR })).await?;
        loop {
            let integrity = self.integrity().await?;
            if integrity["corrupted"] == true {
                return Err(format!("the mirror reports a loss although every block has an intact copy: {integrity}"));
            }
            if integrity["finished"] == true {
                return Ok(());
            }
            self.core.sleep(50 * NANOS_PER_MS).await;
        }
    }

    async fn write(&self, blocks: Range<u64>, value: u64) -> Result<(), String> {
        let data = Owner::Volume.fill(blocks.clone(), value);
        let written = self.site.io((self.engine()?, MIRROR), IoOp::Write { fua: true }, blocks.clone(), &data).await;
        written.map(drop).map_err(|status| format!("the write of blocks {blocks:?} failed: {status:?}"))
    }

    /// Checks that the spare blocks have `value`, except that reads of `lost` fail.
    async fn expect_spare(&self, device: (usize, &str), value: u64, lost: Option<u64>) -> Result<(), String> {
        for block in SPARE {
            let is_lost = lost == Some(block);
            match self.site.io(device, IoOp::Read, block..block + 1, &[]).await {
                Ok(bytes) if !is_lost && bytes == Owner::Volume.fill(block..block + 1, value) => {}
                Err(status) if is_lost && status.is(Status::UNRECOVERED_READ_ERROR) => {}
                other => {
                    let found = other.map(|bytes| Owner::Volume.values(block, &bytes));
                    let kind = if is_lost { "lost" } else { "intact" };
                    return Err(format!("the {kind} block {block} of {device:?} reads as {found:?}"));
                }
            }
        }
        Ok(())
    }
}
