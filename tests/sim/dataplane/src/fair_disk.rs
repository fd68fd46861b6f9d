//! A light volume beside each kind of busy neighbor, on a disk with a fixed rate (ADR 106).
//!
//! *Checks.* The 99th percentile of the light volume's latency stays within five times its value alone, 2 ms, or twice the disk's
//! time for the neighbor's largest request, whichever is most. The disk stays busy, and a lone neighbor is not slowed.

use std::cell::Cell;
use std::rc::Rc;

use engine_bdev::IoOp;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use futures::future::{join, join_all, select};
use serde_json::{Value, json};

use crate::disk::BLOCK_BYTES;
use crate::replica::Replica;
use crate::run::Setup;
use crate::site::{Fleet, Order, Site};

const MACHINE: usize = 0;
const WRITE: IoOp = IoOp::Write { fua: false };
const VOLUME_MIB: u64 = 16;
const VOLUME_BLOCKS: u64 = (VOLUME_MIB << 20) / BLOCK_BYTES as u64;
/// Blocks in the largest request that a replica receives.
const LARGE_BLOCKS: u64 = 32;

/// The load of a neighbor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Load {
    LargeWrites,
    SmallWrites,
    /// Reads of a snapshot.
    Backup,
    /// First writes.
    Rebuild,
    /// Copies within the lvstore.
    Merge,
}

struct Rig {
    core: Core,
    site: Rc<Site>,
    /// Bytes per second.
    rate: u64,
}

impl Rig {
    async fn call(&self, method: &str, params: Value) -> Value {
        self.site.call(&self.core, MACHINE, method, params).await.unwrap()
    }

    async fn create(&self, name: &str, mib: u64) {
        let lvol = json!({ "lvol_name": name, "size_in_mib": mib, "thin_provision": true, "lvs_name": "store" });
        self.call("bdev_lvol_create", lvol).await;
    }

    async fn stream(
        &self,
        lvol: &str,
        op: IoOp,
        shape: (u64, usize),
        goes_on: impl Fn(u64) -> bool + 'static,
    ) -> Vec<Nanos> {
        self.site.stream((MACHINE, &format!("store/{lvol}")), op, shape, goes_on).await.unwrap()
    }

    /// Transfers `passes` times [`VOLUME_MIB`].
    async fn pass(&self, lvol: &str, op: IoOp, blocks: u64, passes: u64) {
        self.stream(lvol, op, (blocks, 128), move |number| number < passes * VOLUME_BLOCKS / blocks).await;
    }

    async fn prepare(&self, load: Load) {
        self.site.disk_image(MACHINE).limit_rate(self.rate);
        self.create("light", VOLUME_MIB).await;
        self.stream("light", WRITE, (LARGE_BLOCKS, 1), |number| number < VOLUME_BLOCKS / LARGE_BLOCKS).await;
        self.create("heavy", if load == Load::Rebuild { 2 * VOLUME_MIB } else { VOLUME_MIB }).await;
        if load != Load::Rebuild {
            self.pass("heavy", WRITE, LARGE_BLOCKS, 1).await;
        }
        if matches!(load, Load::Backup | Load::Merge) {
            self.call("bdev_lvol_snapshot", json!({ "lvol_name": "store/heavy", "snapshot_name": "snapshot" })).await;
        }
        self.core.sleep(3 * NANOS_PER_S).await;
    }

    /// Runs the neighbor, and returns the percentage of the time for which the disk was busy. It counts the second half of the
    /// transfers, because a fast disk finishes the first half in the few milliseconds in which the limit is still growing.
    async fn busy_percent(&self, load: Load) -> u64 {
        let sample = || (self.core.now(), self.site.disk_image(MACHINE).busy_ns(self.core.now()));
        let mut samples = Vec::new();
        let sampler = async {
            loop {
                samples.push(sample());
                self.core.sleep(NANOS_PER_MS / 10).await;
            }
        };
        select(Box::pin(self.run(load)), Box::pin(sampler)).await;
        let (end, total) = sample();
        let (middle, half) = samples[samples.partition_point(|(_, busy)| *busy < total.midpoint(samples[0].1))];
        (total - half) * 100 / (end - middle)
    }

    async fn run(&self, load: Load) {
        let passes = if self.rate > 1_000_000_000 { 4 } else { 1 };
        match load {
            Load::LargeWrites => self.pass("heavy", WRITE, LARGE_BLOCKS, passes).await,
            Load::SmallWrites => self.pass("heavy", WRITE, 1, passes).await,
            Load::Backup => self.pass("snapshot", IoOp::Read, LARGE_BLOCKS, passes).await,
            Load::Rebuild => self.pass("heavy", WRITE, LARGE_BLOCKS, 2).await,
            Load::Merge => {
                let all = json!({ "lvol_name": "store/heavy", "first_cluster": 0, "max_clusters": 1024 });
                self.call("addax_lvol_flatten", all).await;
            }
        }
    }

    async fn light_p99(&self, goes_on: impl Fn(u64) -> bool + 'static) -> Nanos {
        let mut latencies = self.stream("light", IoOp::Read, (1, 1), goes_on).await;
        latencies.sort_unstable();
        latencies[latencies.len() * 99 / 100]
    }
}

/// Returns what `work` returns on a prepared disk.
fn on_disk<T: 'static>(rate: u64, load: Load, work: impl AsyncFnOnce(&Rig) -> T + 'static) -> T {
    let setup = Setup::new(rate + load as u64);
    let mut fleet = Fleet::new(1, &setup);
    fleet.disable_preemptions();
    let rig = Rig { core: fleet.agents().clone(), site: Rc::clone(fleet.site()), rate };
    let output = Rc::new(Cell::new(None));
    let result = Rc::clone(&output);
    let task = async move {
        rig.site.order(MACHINE, Order::Start);
        let replica = Replica::new(MACHINE, 1, setup.seed, None);
        let created = async {
            while !replica.is_created() {
                rig.core.sleep(NANOS_PER_MS).await;
            }
        };
        select(Box::pin(created), Box::pin(replica.supervise(&rig.core, &rig.site, None))).await;
        rig.prepare(load).await;
        result.set(Some(work(&rig).await));
        Ok(())
    };
    fleet.drive(task, || false).unwrap();
    fleet.close();
    output.take().unwrap()
}

fn check(rate: u64) {
    let mut report = Vec::new();
    let mut is_fair = true;
    for load in [Load::LargeWrites, Load::SmallWrites, Load::Backup, Load::Rebuild, Load::Merge] {
        let busy_alone = on_disk(rate, load, async move |rig| rig.busy_percent(load).await);
        let (alone, beside, busy) = on_disk(rate, load, async move |rig| {
            let alone = rig.light_p99(|number| number < 200).await;
            let is_done = Rc::new(Cell::new(false));
            let seen = Rc::clone(&is_done);
            let neighbor = async {
                let busy = rig.busy_percent(load).await;
                is_done.set(true);
                busy
            };
            let (beside, busy) = join(rig.light_p99(move |_| !seen.get()), neighbor).await;
            (alone, beside, busy)
        });
        let largest = if load == Load::SmallWrites { 1 } else { LARGE_BLOCKS } * BLOCK_BYTES as u64;
        let bound = (5 * alone).max(2 * NANOS_PER_MS).max(2 * largest * NANOS_PER_S / rate);
        is_fair &= beside <= bound && busy >= 85 && busy_alone >= 85;
        report.push(format!(
            "{load:?}: p99 {alone} ns alone, {beside} ns beside it, at most {bound} ns; disk {busy} % busy, {busy_alone} % with only the neighbor"
        ));
    }
    println!("{report:#?}");
    assert!(is_fair, "{report:#?}");
}

#[test]
fn a_light_volume_stays_fast_on_a_slow_disk() {
    check(100_000_000);
}

#[test]
fn a_light_volume_stays_fast_on_a_fast_disk() {
    check(3_000_000_000);
}

#[test]
fn five_deep_queues_keep_the_queue_of_a_hard_disk_short() {
    const USERS: u64 = 5;
    const REQUEST_NS: Nanos = 6 * NANOS_PER_MS;
    let p90 = on_disk(100_000_000, Load::Rebuild, async |rig| {
        let names: Vec<String> = (0..USERS).map(|number| format!("deep{number}")).collect();
        for name in &names {
            rig.create(name, 1).await;
            rig.stream(name, WRITE, (LARGE_BLOCKS, 1), |number| number < 8).await;
        }
        rig.core.sleep(10 * NANOS_PER_S).await;
        rig.site.disk_image(MACHINE).limit_rate(4 * BLOCK_BYTES as u64 * NANOS_PER_S / REQUEST_NS);
        let until = rig.core.now() + 30 * NANOS_PER_S;
        let goes_on = || {
            let network = rig.site.network.clone();
            move |_| network.now() < until
        };
        let deep = join_all(names.iter().map(|name| rig.stream(name, WRITE, (4, 32), goes_on())));
        let (mut latencies, _) = join(rig.stream("light", IoOp::Read, (1, 1), goes_on()), deep).await;
        latencies.sort_unstable();
        latencies[latencies.len() * 9 / 10]
    });
    assert!(p90 <= 3 * USERS * REQUEST_NS, "{p90} ns");
}
