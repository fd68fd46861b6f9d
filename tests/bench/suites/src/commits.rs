//! The I/O that a database waits for: commits, alone and beside a busy volume, and their change between two builds.
//!
//! *Method.* The volumes are small and fully written, so no run allocates or misses a cache of metadata.

use crate::report::{Goal, Metric};
use crate::runner::{Runner, Side};
use crate::testbed::{REFERENCE_BYTES, Testbed, Volume};
use crate::{Error, Result};

const COMMITS: (&str, &str) = ("Commits of 4 KiB", "--rw randwrite --qd 1 --flush");
const READS: (&str, &str) = ("Reads of 4 KiB at depth 1", "--rw randread --qd 1");

fn iops(volume: &Volume, workload: &str) -> Result<f64> {
    volume.while_healthy(|host| host.measure(volume.testbed.runner, workload)?.iops())
}

/// Compares the commits of a volume with those of the reference volume, which has no checksums.
pub fn alone(runner: &Runner) -> Result<()> {
    let testbed = Testbed::start(runner, REFERENCE_BYTES)?;
    let reference = testbed.reference()?;
    let volume = testbed.small("data")?;
    let (name, workload) = COMMITS;
    let metric = Metric::new(format!("{name}, relative to no checksums"), "IOPS", Goal::None);
    runner.compare(&metric, |side| iops(if side == Side::Subject { &volume } else { &reference }, workload))
}

/// Measures the shares of their own rates that a light and a heavy volume keep on the same disks.
pub fn neighbors(runner: &Runner) -> Result<()> {
    let testbed = Testbed::start(runner, REFERENCE_BYTES)?;
    let light = testbed.small("light")?;
    let heavy = testbed.small("heavy")?;
    let share = |name: String, goal: f64, (volume, workload): (&Volume, &str), (other, load): (&Volume, &str)| {
        runner.compare(&Metric::new(name, "IOPS", Goal::AtLeast(goal)), |side| {
            let running = (side == Side::Subject).then(|| other.host.start(load)).transpose()?;
            let result = iops(volume, workload)?;
            running.map(|running| running.stop()).transpose().map(|_| result)
        })
    };
    // 128 KiB is the largest command, so a host splits 16 writes of 1 MiB into this load.
    for (size, load) in [("128 KiB", "--rw randwrite --bs 128k --qd 128"), ("4 KiB", "--rw randwrite --qd 128")] {
        for (name, workload) in [COMMITS, READS] {
            share(format!("{name}, beside {size} writes"), 0.25, (&light, workload), (&heavy, load))?;
        }
        share(format!("Writes of {size} at depth 128, beside commits"), 0.5, (&heavy, load), (&light, COMMITS.1))?;
    }
    Ok(())
}

/// Compares this build with the one in `--baseline`. Each run has a new cluster, because both builds use the same ports.
pub fn builds(runner: &Runner) -> Result<()> {
    let baseline = runner.args.baseline.as_deref().ok_or(Error::Missing("another build in --baseline"))?;
    for (name, workload) in [
        COMMITS,
        READS,
        ("Writes of 16 KiB at depth 1", "--rw randwrite --bs 16k --qd 1"),
        ("Reads of 4 KiB at depth 32", "--rw randread --qd 32"),
        ("Writes of 4 KiB at depth 32", "--rw randwrite --qd 32"),
        ("Writes of 128 KiB at depth 16", "--rw randwrite --bs 128k --qd 16"),
    ] {
        runner.compare(
            &Metric::new(format!("{name}, relative to the baseline"), "IOPS", Goal::AtLeast(0.9)),
            |side| {
                let testbed =
                    Testbed::start_build(runner, 3, REFERENCE_BYTES, (side == Side::Reference).then_some(baseline))?;
                iops(&testbed.small("data")?, workload)
            },
        )?;
    }
    Ok(())
}
