//! Commits and PostgreSQL in a mounted volume, beside the same work on the file system that stores the cluster's disks.
//!
//! *Method.* The loads are `fio` and `pgbench`, so the results include the kernel's file system and the node's initiator.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::report::{Goal, Metric};
use crate::runner::{Runner, Side};
use crate::testbed::Testbed;
use crate::{Error, GIB, Result};

const COMMITS: &str = "--rw=randwrite --bs=4k --fdatasync=1";
const READS: &str = "--rw=randread --bs=4k";
const NEIGHBORS: [(&str, &str); 2] = [
    ("1 MiB writes at depth 16", "--rw=randwrite --bs=1m --iodepth=16"),
    ("4 KiB writes at depth 128", "--rw=randwrite --bs=4k --iodepth=128"),
];

/// A mounted volume, and a directory beside the cluster's disks.
struct Directories<'a> {
    testbed: &'a Testbed<'a>,
    name: &'static str,
    parent: tempfile::TempDir,
}

impl<'a> Directories<'a> {
    fn new(testbed: &'a Testbed<'a>, name: &'static str) -> Result<Self> {
        let directories = Self { testbed, name, parent: tempfile::tempdir()? };
        testbed.cli(&format!("volume create {name} --size 2GiB {}", testbed.runner.args.volume_options))?;
        testbed.cli(&format!("mount {name} {}", directories.of(Side::Subject).display()))?;
        std::fs::create_dir(directories.of(Side::Reference))?;
        // PostgreSQL does not run as root.
        output(Command::new("chmod").args(["-R", "a+rwx"]).arg(directories.parent.path()))?;
        for side in [Side::Subject, Side::Reference] {
            output(&mut fio(&directories.of(side), "--rw=write --bs=1m --end_fsync=1"))?;
        }
        Ok(directories)
    }

    fn of(&self, side: Side) -> PathBuf {
        self.parent.path().join(if side == Side::Subject { "volume" } else { "plain" })
    }
}

impl Drop for Directories<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.testbed.cli(&format!("unmount {}", self.name)) {
            eprintln!("bench: {error}");
        }
    }
}

/// A process that is interrupted when this value is dropped.
struct Background(Child);

impl Background {
    fn start(command: &mut Command) -> Result<Self> {
        Ok(Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGINT);
        let _ = self.0.wait();
    }
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let done = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(done.status.success(), "{command:?} has failed: {}", String::from_utf8_lossy(&done.stderr));
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

fn fio(directory: &Path, options: &str) -> Command {
    let mut command = Command::new("fio");
    let common = "--name=data --size=128m --direct=1 --ioengine=libaio --thread --output-format=json";
    command.current_dir(directory).args(common.split(' ')).args(options.split(' '));
    command
}

fn iops(runner: &Runner, directory: &Path, workload: &str) -> Result<f64> {
    let options = format!("{workload} --time_based --runtime={} --ramp_time=1", runner.args.time.as_secs());
    let report: serde_json::Value = serde_json::from_str(&output(&mut fio(directory, &options))?)?;
    let rates: Option<f64> = ["read", "write"].iter().map(|kind| report["jobs"][0][kind]["iops"].as_f64()).sum();
    rates.ok_or(Error::Missing("the rate of fio"))
}

/// Measures commits and reads in a file, alone and beside a neighbor.
pub fn files(runner: &Runner) -> Result<()> {
    let testbed = Testbed::start(runner, 4 * GIB)?;
    let light = Directories::new(&testbed, "light")?;
    let heavy = Directories::new(&testbed, "heavy")?;
    for (name, workload) in [("Commits of 4 KiB", COMMITS), ("Reads of 4 KiB at depth 1", READS)] {
        let metric = |when: &str| {
            Metric::new(format!("{name} in a file{when}, relative to the plain device"), "IOPS", Goal::None)
        };
        runner.compare(&metric(""), |side| iops(runner, &light.of(side), workload))?;
        for (neighbor, load) in NEIGHBORS {
            runner.compare(&metric(&format!(" beside {neighbor}")), |side| {
                let _neighbor =
                    Background::start(&mut fio(&heavy.of(side), &format!("{load} --time_based --runtime=24h")))?;
                iops(runner, &light.of(side), workload)
            })?;
        }
    }
    Ok(())
}

/// Returns a command for a program of Debian's PostgreSQL, whose data and socket are in `directory`.
fn postgres(directory: &Path, line: &str) -> Result<Command> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest = versions.map(|version| version.path()).max().ok_or(Error::Missing("Debian's package postgresql"))?;
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups", "env"]).args(line.split(' '));
    command.env("PATH", format!("{}/bin:/usr/bin:/bin", newest.display()));
    command.current_dir(directory).env("PGHOST", directory).env("PGDATA", directory.join("database"));
    Ok(command)
}

/// Measures the transactions of `pgbench` with the default settings of PostgreSQL.
pub fn pgbench(runner: &Runner) -> Result<()> {
    let testbed = Testbed::start(runner, 2 * GIB)?;
    let directories = Directories::new(&testbed, "data")?;
    let mut servers = Vec::new();
    for directory in [Side::Subject, Side::Reference].map(|side| directories.of(side)) {
        output(&mut postgres(&directory, "initdb")?)?;
        servers.push(Background::start(postgres(&directory, "postgres -c listen_addresses= -k")?.arg(&directory))?);
        runner.wait("PostgreSQL to start", || Ok(output(&mut postgres(&directory, "pg_isready")?).is_ok()))?;
        output(&mut postgres(&directory, "pgbench --initialize --scale=10")?)?;
    }
    for clients in [1, 8] {
        let name = format!("`pgbench --client={clients}`, relative to the plain device");
        let line = format!("pgbench --client={clients} --time={}", runner.args.time.as_secs());
        runner.compare(&Metric::new(name, "transactions per second", Goal::None), |side| {
            let report = output(&mut postgres(&directories.of(side), &line)?)?;
            let rate = report.split_once("tps = ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
            rate.ok_or(Error::Missing("the rate of pgbench"))
        })?;
    }
    Ok(())
}
