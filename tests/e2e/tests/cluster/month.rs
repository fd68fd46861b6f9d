//! A month of writes, nightly backups and disk changes on four nodes whose disks are almost fully promised (rule 41).
//!
//! Twenty volumes with three replicas are 70 % written, and 3 % of their data changes each day. On the way, two requests are
//! refused, two volumes are rewritten, one disk is added and one is replaced. `ADDAX_TEST_DAYS` shortens the month to no fewer
//! than six days, and `ADDAX_TEST_SEED` repeats its writes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use addax_api::backup::BackupState;
use addax_api::node::{CONDITION_LOW_SPACE, DiskStatus};
use addax_api::recurring_job::LABEL_TAKEN_BY;
use addax_api::{Backup, Replica, ResourceExt, Snapshot, condition};
use addax_backup_store::Store;
use e2e::cluster::Random;
use e2e::disks::{MIB, connect};
use e2e::nvme_tcp::Namespace;
use e2e::objects::{wait, wait_longer};
use serde_json::json;

use crate::space::Rig;

/// The sizes of the volumes in MiB. They are placed in this order, which fills the disks evenly.
const SIZES: [u64; 20] = [40, 40, 30, 30, 30, 30, 20, 20, 20, 20, 20, 20, 20, 20, 20, 20, 10, 10, 10, 10];
/// The volumes reserve 97 % of the limit of four default disks of this size.
const DISK_MIB: u64 = 384;
const ADDED_DISK_MIB: u64 = 96;
const REPLICAS: u64 = 3;
const WRITTEN_PERCENT: u64 = 70;
const CHANGED_PERCENT: u64 = 3;
/// The number of volumes that are rewritten. They are the largest ones.
const REWRITTEN: usize = 2;
const RETAINED_SNAPSHOTS: u64 = 7;
const BLOCK_BYTES: usize = 4096;
/// Additional time for the operations that a night starts on all volumes.
const NIGHT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    BackupsOnly,
    DailySnapshots,
    /// Like `DailySnapshots`, with changes of 4 KiB. Each one allocates a cluster, so the disks have to drop snapshots.
    ScatteredChanges,
}

/// The contents of a volume: the number that each block repeats. An unwritten block repeats 0.
#[derive(Clone)]
struct Contents(Vec<u64>);

impl Contents {
    fn bytes(&self, blocks: Range<usize>) -> Vec<u8> {
        let blocks: Vec<_> = self.0[blocks].iter().map(|stamp| stamp.to_le_bytes().repeat(BLOCK_BYTES / 8)).collect();
        blocks.concat()
    }

    #[track_caller]
    fn check(&self, found: &[u8], what: &str) {
        assert_eq!(found.len(), self.0.len() * BLOCK_BYTES, "{what} has the wrong size");
        let differs =
            |(block, stamp): (&[u8], &u64)| block[..8] != stamp.to_le_bytes() || block[8..] != block[..BLOCK_BYTES - 8];
        let wrong = found.chunks(BLOCK_BYTES).zip(&self.0).position(differs);
        assert_eq!(wrong, None, "a block of {what} has wrong data");
    }
}

/// A volume with its host.
struct Tenant {
    name: String,
    host: Namespace,
    random: Random,
    contents: Contents,
    /// The number of blocks that have been written. They are at the start of the volume.
    written: u64,
    /// The contents that each backup must have, by the backup's name.
    backups: BTreeMap<String, Contents>,
}

impl Tenant {
    fn create(rig: &Rig, name: String, mib: u64, random: Random) -> Self {
        rig.run(&format!("volume create {name} --size {mib}MiB --replicas {REPLICAS}"));
        let host = connect(&rig.cluster, &name);
        let contents = Contents(vec![0; (mib * MIB) as usize]);
        Self { name, host, random, contents, written: 0, backups: BTreeMap::new() }
    }

    fn write(&mut self, first: u64, count: u64) {
        let blocks = first as usize..(first + count) as usize;
        self.contents.0[blocks.clone()].fill_with(|| self.random.below(u64::MAX));
        let result = self.host.write(first, &self.contents.bytes(blocks));
        result.unwrap_or_else(|error| panic!("a write to block {first} of {} failed: {error:#}", self.name));
    }

    fn fill(&mut self, percent: u64) {
        self.written = self.host.blocks() * percent / 100;
        (0..self.written / MIB).for_each(|mib| self.write(mib * MIB, MIB));
    }

    /// Overwrites each written extent of `extent` blocks with a probability of [`CHANGED_PERCENT`].
    fn change(&mut self, extent: u64) {
        for index in 0..self.written / extent {
            if self.random.below(100) < CHANGED_PERCENT {
                self.write(index * extent, extent);
            }
        }
    }

    fn request_backup(&mut self, rig: &Rig, day: u64) {
        self.host.flush().unwrap();
        let name = backup_name(&self.name, day);
        let backup = json!({"metadata": {"labels": {"day": day.to_string()}}, "spec": {"volume": self.name}});
        rig.api.create(&format!("backups/{name}"), backup);
        self.backups.insert(name, self.contents.clone());
    }
}

fn backup_name(volume: &str, day: u64) -> String {
    format!("{volume}-day-{day}")
}

/// Calls `work` for each tenant, on four threads.
fn for_all(tenants: &mut [Tenant], work: impl Fn(&mut Tenant) + Sync) {
    let queue = std::sync::Mutex::new(tenants.iter_mut());
    let next = || queue.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| std::iter::from_fn(next).for_each(&work));
        }
    });
}

/// Prints the live data of all replicas as a share of the capacity of all disks, which must be at least 60 %.
fn check_live_data(rig: &Rig, tenants: &[Tenant], when: &str) {
    let live = tenants.iter().map(|tenant| tenant.written).sum::<u64>() * REPLICAS * BLOCK_BYTES as u64;
    let capacity: i64 = rig.disks().values().map(|disk| disk.storage_maximum).sum();
    let percent = 100.0 * live as f64 / capacity as f64;
    println!("{when}: {} MiB of live data on disks of {} MiB ({percent:.1} %)", live >> 20, capacity >> 20);
    assert!(percent >= 60.0, "the disks are too large for the volumes");
}

/// Makes two requests that exceed the limit. The disks must have warned before.
fn check_refusals(rig: &Rig) {
    let all_warn = |disks: &BTreeMap<String, DiskStatus>| {
        disks.values().all(|disk| condition::is_true(&disk.conditions, CONDITION_LOW_SPACE))
    };
    wait(|| rig.disks(), all_warn);
    rig.check_status_warns("disk-1");
    let volume = rig.refused("volume create excess --size 40MiB");
    assert!(volume.contains("of the limit of"), "{volume}");
    let snapshot = rig.refused("snapshot create v00 --name guaranteed");
    assert!(snapshot.contains("of the limit of") && snapshot.contains("droppable"), "{snapshot}");
    rig.api.delete("snapshots/guaranteed");
}

/// What the nights have cost.
#[derive(Debug, Default)]
struct Losses {
    /// Daily snapshots that some disk has dropped.
    dropped_snapshots: BTreeSet<String>,
    /// Daily snapshots that all disks have dropped.
    lost_snapshots: BTreeSet<String>,
    /// Daily snapshots that were deleted because only the evicted disk had them.
    discarded_snapshots: BTreeSet<String>,
    /// Backups that were repeated because their snapshot was dropped.
    repeated_backups: usize,
    /// Backups after the first night that had no base.
    full_backups: usize,
}

impl Losses {
    fn await_backups(&mut self, rig: &Rig, day: u64) {
        let list = || -> Vec<Backup> { rig.list(&format!("backups?labelSelector=day%3D{day}")) };
        let unfinished = || {
            let mut backups = list();
            assert_eq!(backups.len(), SIZES.len());
            assert!(backups.iter().all(|backup| backup.state() != BackupState::Failed), "{backups:#?}");
            backups.retain(|backup| backup.state() != BackupState::Completed);
            backups
        };
        wait_longer(NIGHT_TIMEOUT, unfinished, Vec::is_empty);
        let backups = list();
        self.repeated_backups += backups.iter().filter(|backup| !backup.dropped_snapshots().is_empty()).count();
        if day > 1 {
            self.full_backups += backups.iter().filter(|backup| !backup.status.as_ref().unwrap().incremental).count();
        }
    }

    /// Ends the eviction of a disk as its message advises if no other disk has room for the snapshots that only it has.
    fn discard_last_copies(&mut self, rig: &Rig, node: &str, disk: &str) {
        let discarded = RefCell::new(&mut self.discarded_snapshots);
        let discard = || {
            let mut replicas: Vec<Replica> = rig.list("replicas");
            replicas.retain(|replica| replica.spec.node_id == node && replica.spec.disk_id == disk);
            let evicted: BTreeSet<_> = replicas.iter().map(ResourceExt::name_any).collect();
            for snapshot in rig.list::<Snapshot>("snapshots") {
                let name = snapshot.name_any();
                let holders = snapshot.status.unwrap_or_default().replicas;
                let is_last = !holders.is_empty() && holders.keys().all(|holder| evicted.contains(holder));
                if is_last && discarded.borrow_mut().insert(name.clone()) {
                    rig.api.delete(&format!("snapshots/{name}"));
                }
            }
            evicted
        };
        wait_longer(NIGHT_TIMEOUT, discard, BTreeSet::is_empty);
    }

    /// Waits until each of the `tenants` has `count` daily snapshots, and records the drops on all volumes.
    fn await_snapshots(&mut self, rig: &Rig, tenants: &[Tenant], count: u64) {
        let list = || {
            let mut snapshots: Vec<Snapshot> = rig.list("snapshots");
            snapshots
                .retain(|one| one.labels().contains_key(LABEL_TAKEN_BY) && one.metadata.deletion_timestamp.is_none());
            snapshots
        };
        let is_ready = |snapshot: &&Snapshot| snapshot.status.as_ref().is_some_and(|status| status.ready);
        let wrong_counts = || {
            let snapshots = list();
            let ready =
                |volume: &str| snapshots.iter().filter(is_ready).filter(|one| one.spec.volume == volume).count();
            let counts = tenants.iter().map(|tenant| (tenant.name.clone(), ready(&tenant.name) as u64));
            counts.filter(|(_, found)| *found != count).collect::<Vec<_>>()
        };
        wait(wrong_counts, Vec::is_empty);
        for snapshot in list() {
            let Some(status) = snapshot.status.as_ref().filter(|status| !status.dropped_by.is_empty()) else {
                continue;
            };
            self.dropped_snapshots.insert(snapshot.name_any());
            if status.replicas.is_empty() {
                self.lost_snapshots.insert(snapshot.name_any());
            }
        }
    }
}

fn take_daily_snapshots(rig: &Rig, day: u64) {
    rig.api.edit("recurringjobs/daily", json!({"runNow": day.to_string()}));
    let unfinished = || {
        let volumes = rig.api.list("volumes", &json!({}));
        let mut runs: Vec<_> =
            volumes.iter().map(|volume| volume["status"]["recurringJobs"]["daily"].clone()).collect();
        assert!(runs.iter().all(|run| run["phase"] != "failed"), "{runs:#?}");
        runs.retain(|run| run["run"] != day || run["phase"] != "done");
        runs
    };
    wait_longer(NIGHT_TIMEOUT, unfinished, Vec::is_empty);
}

/// Reads every backup from the store, and every volume through its host.
fn check_data(rig: &Rig, url: &str, tenants: &mut [Tenant]) {
    let store = Store::open(url, &BTreeMap::new()).unwrap();
    for_all(tenants, |tenant| {
        let blocks = tenant.host.blocks();
        let mut data = tenant.host.read(0, blocks).unwrap();
        tenant.contents.check(&data, &tenant.name);
        for (backup, contents) in &tenant.backups {
            let image = rig.api.runtime.block_on(store.image(&tenant.name, backup)).unwrap();
            assert_eq!(image.size(), data.len() as u64, "{backup}");
            rig.api.runtime.block_on(image.read_at(0, &mut data)).unwrap();
            contents.check(&data, backup);
        }
    });
}

/// Restores a backup through the cluster, into a volume with one replica.
fn check_restore(rig: &Rig, tenant: &Tenant, day: u64) {
    let backup = backup_name(&tenant.name, day);
    let volume = format!("of-{backup}");
    rig.run(&format!("volume create {volume} --from-backup {backup} --replicas 1"));
    let data = connect(&rig.cluster, &volume).read(0, tenant.host.blocks()).unwrap();
    tenant.backups[&backup].check(&data, &volume);
}

fn run_month(variant: Variant) {
    let days: u64 = std::env::var("ADDAX_TEST_DAYS").map_or(30, |days| days.parse().unwrap());
    assert!(days >= 6, "ADDAX_TEST_DAYS must be at least 6, so that each event has its own day");
    let [refusal_day, rewrite_day, addition_day, eviction_day, removal_day] = [1, 2, 3, 4, 5].map(|n| days * n / 6);
    let has_snapshots = variant != Variant::BackupsOnly;
    let extent = if variant == Variant::ScatteredChanges { 1 } else { MIB };
    let mut random = Random::seeded();
    let rig = Rig::start(4, DISK_MIB);
    let url = rig.create_target("");
    let create = |(index, mib): (usize, u64)| {
        Tenant::create(&rig, format!("v{index:02}"), mib, Random::new(random.below(u64::MAX)))
    };
    let mut tenants: Vec<Tenant> = SIZES.into_iter().enumerate().map(create).collect();
    for_all(&mut tenants, |tenant| tenant.fill(WRITTEN_PERCENT));
    check_live_data(&rig, &tenants, "at the start");
    if has_snapshots {
        let spec = json!({
            "task": "snapshot", "schedule": "@yearly", "groups": ["default"], "retain": RETAINED_SNAPSHOTS,
            "concurrency": SIZES.len(), "droppable": true,
        });
        rig.api.create("recurringjobs/daily", json!({"spec": spec}));
        rig.api.status("recurringjobs/daily", json!({}));
    }

    let mut losses = Losses::default();
    // The index of the first volume that must have all its snapshots on a day.
    let first_protected = |day: u64| match variant {
        Variant::ScatteredChanges => SIZES.len(),
        _ if (rewrite_day..rewrite_day + RETAINED_SNAPSHOTS).contains(&day) => REWRITTEN,
        _ => 0,
    };
    for day in 1..=days {
        println!("day {day}");
        if day == refusal_day {
            check_refusals(&rig);
        } else if day == rewrite_day {
            for_all(&mut tenants[..REWRITTEN], |tenant| tenant.fill(100));
        } else if day == addition_day {
            rig.add_disk("node-1", "added", ADDED_DISK_MIB);
        } else if day == eviction_day {
            rig.add_disk("node-2", "replacement", DISK_MIB);
            rig.run("disk evict node-2 disk-1 --no-wait");
        } else if day == removal_day {
            if variant == Variant::ScatteredChanges {
                losses.discard_last_copies(&rig, "node-2", "disk-1");
            }
            rig.run("disk evict node-2 disk-1 --timeout 300");
            rig.run("disk remove node-2 disk-1");
        }
        for_all(&mut tenants, |tenant| {
            tenant.change(extent);
            tenant.request_backup(&rig, day);
        });
        if has_snapshots {
            take_daily_snapshots(&rig, day);
            losses.await_snapshots(&rig, &tenants[first_protected(day)..], day.min(RETAINED_SNAPSHOTS));
        }
        losses.await_backups(&rig, day);
    }

    check_live_data(&rig, &tenants, "at the end");
    check_data(&rig, &url, &mut tenants);
    if has_snapshots {
        // A drop is reported with a delay.
        losses.await_snapshots(&rig, &tenants[first_protected(days)..], days.min(RETAINED_SNAPSHOTS));
    }
    println!(
        "{} backups: {} repeated, {} without a base; daily snapshots: {} dropped by a disk, {} of them lost, \
         {} deleted for the eviction",
        days * SIZES.len() as u64,
        losses.repeated_backups,
        losses.full_backups,
        losses.dropped_snapshots.len(),
        losses.lost_snapshots.len(),
        losses.discarded_snapshots.len(),
    );
    rig.add_disk("node-3", "restores", DISK_MIB);
    for (index, day) in [(0, rewrite_day - 1), (0, rewrite_day), (SIZES.len() - 1, days)] {
        check_restore(&rig, &tenants[index], day);
    }
}

#[test]
#[ignore = "needs the whole machine"]
fn with_default_settings() {
    run_month(Variant::BackupsOnly);
}

#[test]
#[ignore = "needs the whole machine"]
fn with_seven_droppable_snapshots() {
    run_month(Variant::DailySnapshots);
}

#[test]
#[ignore = "needs the whole machine"]
fn with_scattered_changes() {
    run_month(Variant::ScatteredChanges);
}
