//! The course of a run: the set-up, the rounds, and the evidence that a failure leaves.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use e2e::cluster::{DISK_BYTES, LocalCluster, Random};
use e2e::disks::Tmpfs;
use e2e::faulty_drive::FaultyDrive;
use e2e::netns::HUB;
use e2e::{door, procfs};
use serde_json::Value;

use crate::faults::{self, Storm};
use crate::large::Large;
use crate::mishaps::{self, Mishaps};
use crate::operations::Family;
use crate::random::Draw;
use crate::run::{DISK, DISK_TAG, Failure, NODES, Phase, Result, Run};
use crate::{Args, audit};

const SETTINGS: [&str; 3] = [
    // An emulated drive is permanently slower than a disk file, so only storms enable this.
    "slow-replica-ejection false",
    // The faults make replicas fail repeatedly. With the default, a replica would be held back for minutes (rule 34).
    "hold-back-max-seconds 5",
    // The snapshots of many volumes could exceed the disks in theory, but share most of their data.
    "storage-over-provisioning-percentage 400",
];
/// Total memory growth that is allowed in addition to 25% of the use after the first round.
const MEMORY_SLACK: u64 = 64 << 20;

/// Runs the soak test, and returns its counts. The operations log and the evidence of a failure go to `directory`.
pub fn soak(args: &Args, seed: u64, directory: &Path) -> Result<BTreeMap<String, usize>> {
    // The drives and the file system must outlive the cluster.
    let drives = Vec::from_iter((0..args.drives).map(|_| FaultyDrive::new(DISK_BYTES >> 20)));
    let tmpfs = mishaps::mount_file_system();
    let cluster = LocalCluster::apart_with(NODES.len() as u32, &["--cores", &args.cores])?;
    let log = File::options().create(true).append(true).open(directory.join("operations.log"))?;
    let result = door::within(&cluster.net()?.file(HUB), || {
        let run = Run::new(args, &cluster, &drives, log)?;
        run.log(format_args!("seed {seed}, {args:?}"));
        thread::scope(|scope| run.guard(|| rounds(&run, scope, &tmpfs, Random::new(seed), directory)));
        if run.result().is_err() {
            keep_evidence(&run, directory)
                .unwrap_or_else(|error| eprintln!("cannot save the cluster's state: {error}"));
        }
        run.result().map(|()| run.counts())
    });
    cluster.kill_all(|_| {})?;
    faults::delete_retained_memory(&cluster.dir());
    result?
}

fn prepare_cluster(run: &Run, tmpfs: &Tmpfs) -> Result<()> {
    mishaps::move_to_file_system(run.cluster, tmpfs)?;
    SETTINGS.iter().try_for_each(|setting| run.must(&format!("setting set {setting}")))?;
    for node in NODES {
        // The commands set tags only when they add a disk.
        run.must(&format!("disk remove {node} {DISK}"))?;
        run.must(&match run.drive(node) {
            Some(drive) => format!("disk create {node} {DISK} --tag {DISK_TAG} --block {}", drive.path()),
            None => {
                format!("disk import {node} {DISK} --tag {DISK_TAG} --file {}", run.cluster.disk_file(node).display())
            }
        })?;
    }
    Ok(())
}

/// Runs `work` for each family on a thread of its own, and `meanwhile` on this thread.
fn in_parallel<'a, 'env>(
    run: &Run,
    families: &mut [Family<'a, 'env>],
    work: impl Fn(&mut Family<'a, 'env>) -> Result<()> + Sync,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<()> {
    thread::scope(|scope| {
        run.guard(|| {
            for family in families {
                run.spawn(scope, &family.name.clone(), || work(family))?;
            }
            meanwhile()
        });
    });
    run.result()
}

fn rounds<'a>(
    run: &'a Run<'a>,
    scope: &'a Scope<'a, '_>,
    tmpfs: &Tmpfs,
    mut random: Random,
    directory: &Path,
) -> Result<()> {
    prepare_cluster(run, tmpfs)?;
    let mut large = (run.args.large_gib > 0).then(|| Large::begin(run, directory)).transpose()?;
    let mut families =
        Vec::from_iter((0..run.args.volumes).map(|number| Family::new(run, scope, number, random.fork())));
    in_parallel(run, &mut families, Family::begin, || Ok(()))?;
    run.announce("the volumes are written");

    let began = Instant::now();
    let mut memory = Vec::new();
    let mut suspects = BTreeSet::new();
    // Memory is compared between the first round and the last, so there are two however slow the machine is.
    while memory.len() < 2 || began.elapsed() < Duration::from_secs(60 * run.args.minutes) {
        let calm = round(run, &mut families, tmpfs, &mut random.fork())?;
        large = large.map(|large| large.audit(run)).transpose()?;
        let leftovers = audit::leftover_lvols(run)?;
        for lvol in leftovers.intersection(&suspects) {
            run.announce(format_args!("note: lvol {lvol} has been left over for a whole round"));
        }
        suspects = leftovers;
        let resident =
            run.cluster.processes().into_iter().filter_map(|pid| procfs::rss_bytes(pid.as_raw().cast_unsigned()));
        let bytes: u64 = resident.sum();
        memory.push(bytes);
        run.count("rounds", 1);
        let number = memory.len();
        run.announce(format_args!(
            "round {number} has passed after {} s of calm, with {} MiB of memory",
            calm.as_secs(),
            bytes >> 20
        ));
    }
    large.map_or(Ok(()), |large| large.finish(run))?;
    match memory[..] {
        [first, .., last] if last > first + first / 4 + MEMORY_SLACK => Err(Failure::Leak(format!(
            "the memory of all processes has grown from {} to {} MiB",
            first >> 20,
            last >> 20
        ))),
        _ => Ok(()),
    }
}

/// Runs a mishap, a storm and a calm phase. Returns the duration of the calm phase.
fn round<'a>(
    run: &'a Run<'a>,
    families: &mut [Family<'a, '_>],
    tmpfs: &Tmpfs,
    random: &mut Random,
) -> Result<Duration> {
    let configure = |rebuild_mib: u32, ejects_slow_replicas: bool| {
        run.must(&format!("setting set rebuild-bandwidth-per-node-limit {rebuild_mib} --no-wait"))?;
        run.must(&format!("setting set slow-replica-ejection {ejects_slow_replicas} --no-wait"))
    };
    Mishaps { run, families, tmpfs }.apply_random(random)?;
    // A slow rebuild gives operations and faults the time to overlap with it.
    configure(random.pick(&[0, 1, 1, 4]), true)?;
    let corrupting = faults::draw_corrupting_node(run, random);
    let mut calm_since = Instant::now();
    run.enter(Phase::Storm);
    in_parallel(run, families, Family::operate, || {
        Storm::new(run, random, corrupting)?.rage()?;
        calm_since = Instant::now();
        configure(0, false)?;
        // A disk with errors gets no new replicas until an operator has looked at it.
        for node in NODES {
            if !run.disk(node, DISK)?["errors"].is_null() {
                run.must(&format!("disk clear-errors {node} {DISK}"))?;
            }
        }
        Ok(())
    })?;
    in_parallel(run, families, |family| family.audit(corrupting), || Ok(()))?;
    audit::check_accounting(run)?;
    Ok(calm_since.elapsed())
}

/// Saves the objects, the lvols, the cluster's logs and the disks of the modeled volumes.
fn keep_evidence(run: &Run, directory: &Path) -> Result<()> {
    for kind in ["volumes", "replicas", "engines", "snapshots", "nodes", "orphans", "events"] {
        let objects = run.request("GET", kind).unwrap_or_else(Value::String);
        fs::write(directory.join(format!("{kind}.json")), format!("{objects:#}"))?;
    }
    for node in NODES {
        let bdevs = run.rpc(node, "bdev_get_bdevs", Value::Null).unwrap_or_else(Value::String);
        fs::write(directory.join(format!("{node}-bdevs.json")), format!("{bdevs:#}"))?;
    }
    run.cluster.kill_all(|_| {})?;
    mishaps::copy(&run.cluster.dir().join("log"), &directory.join("log"));
    for node in NODES {
        let image = directory.join(format!("{node}.disk"));
        let file = run.cluster.disk_file(node);
        match run.drive(node) {
            Some(drive) => drive.save(&image, DISK_BYTES)?,
            None if file.exists() => mishaps::copy(&file, &image),
            None => {}
        }
    }
    Ok(())
}
