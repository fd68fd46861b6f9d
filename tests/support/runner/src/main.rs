//! Runs tiers of tests from binaries that are already built. `make test` builds them and starts this runner.
//!
//! The selected tests are grouped into jobs: one for each module of an end-to-end binary, and one for each other binary.
//! Jobs run in parallel, each in its own network namespace (`tests/support/scripts/apart.sh`), and write to `target/test-logs/`.
//!
//! The runner fails if a job fails, if a job runs fewer tests than were selected, if nothing was selected, or if any test of
//! the workspace belongs to no tier (see [`tiers`]).

mod discover;
mod tiers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;

use discover::Binary;
use tiers::{ALONE, KUBELETS, LATEST_KERNEL, LONGEST, ON_LATEST_KERNEL, ON_SPDK, Tier, classify, is_repeated_on_spdk};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");

/// After this long without a finished job, the runner prints which jobs are running.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(120);

/// The job that tests the web UI.
const BROWSER: &str = "ui::browser";

/// Run tiers of tests
#[derive(Parser)]
#[command(after_help = "Example: make test TIER='cluster guest' FILTER=snapshot")]
struct Args {
    /// Output of `cargo build --bins --tests --message-format json`, stored in the target directory.
    messages: PathBuf,
    /// Tiers to run.
    #[arg(required_unless_present = "all")]
    tiers: Vec<Tier>,
    /// Run every tier except `manual`.
    #[arg(long)]
    all: bool,
    /// Run only tests whose path (BINARY::MODULE::NAME) or reason (with hyphens for spaces) contains one of these strings.
    #[arg(long)]
    filter: Vec<String>,
    /// Exclude tests whose path or reason contains one of these strings.
    #[arg(long)]
    skip: Vec<String>,
    /// Number of jobs that run concurrently, in addition to one simulation.
    #[arg(long, default_value = "3")]
    jobs: NonZeroUsize,
    /// Configuration file with which Cargo has built the tests, so that the documentation tests reuse that build.
    #[arg(long)]
    cargo_config: Option<String>,
    /// Print the Make targets that build what the selected tests need, instead of running the tests.
    #[arg(long)]
    print_builds: bool,
}

impl Args {
    fn matches(&self, path: &str, reason: &str) -> bool {
        // Make splits its variables at spaces.
        let text = format!("{path} {}", reason.replace(' ', "-"));
        let contains_any = |parts: &[String]| parts.iter().any(|part| text.contains(part));
        (self.filter.is_empty() || contains_any(&self.filter)) && !contains_any(&self.skip)
    }
}

/// One process that runs tests.
struct Job {
    name: String,
    tier: Tier,
    command: Command,
    /// Number of tests that must pass, if it is known.
    tests: Option<usize>,
}

impl Job {
    fn new(name: &str, tier: Tier, program: &Path, target: &Path) -> Self {
        let mut command = Command::new(Path::new(ROOT).join("tests/support/scripts/apart.sh"));
        if tier.is_background() {
            command.args(["nice", "-n", "19"]);
        }
        command.arg(program).current_dir(ROOT).stdin(Stdio::null());
        if tier != Tier::Fast && std::env::var_os("ADDAX_BIN_DIR").is_none() {
            let profile = if tier.uses_release_binaries(name) { "release" } else { "debug" };
            command.env("ADDAX_BIN_DIR", target.join(profile));
        }
        if name.ends_with(ON_LATEST_KERNEL) {
            command.env("ADDAX_LATEST_KERNEL", "1");
        }
        Self { name: name.to_owned(), tier, command, tests: None }
    }

    /// Runs the job and returns its summary. The error contains the job's output.
    fn run(&mut self, logs: &Path) -> Result<String> {
        let log = logs.join(format!("{}.{}.log", self.tier, self.name.replace("::", ".")));
        // A file rather than a pipe, which a process that outlives a failed test would keep open.
        let file = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        let status = self.command.stdout(file.try_clone()?).stderr(file).status()?;
        let output = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
        let results = output.lines().filter(|line| line.starts_with("test result:"));
        // Child processes and documentation tests print such lines too. The last one that counts a test is the job's own.
        let summary = results
            .rev()
            .find(|line| !line.contains("ok. 0 passed"))
            .or(output.lines().rfind(|line| !line.is_empty()))
            .unwrap_or("");
        let ran_all = self.tests.is_none_or(|count| summary.contains(&format!("ok. {count} passed")));
        let shown: Vec<_> = output.lines().filter(|line| !line.ends_with(" ... ok")).collect();
        ensure!(status.success() && ran_all, "{status}; full output in {}\n{}", log.display(), shown.join("\n"));
        Ok(summary.to_owned())
    }
}

/// The jobs of all tiers that match the filters, in the order in which they should start.
fn plan(args: &Args, binaries: &[Binary], target: &Path) -> Result<Vec<Job>> {
    let mut jobs = Vec::new();
    for binary in binaries {
        let mut groups: BTreeMap<(Tier, String), BTreeSet<&str>> = BTreeMap::new();
        for (test, ignored) in &binary.tests {
            let path = format!("{}::{test}", binary.name);
            let tier = classify(&path, ignored.as_deref(), binary.is_end_to_end)?;
            let Some(tier) = tier else { continue };
            let reason = ignored.as_deref().unwrap_or_default();
            // The embedded API server starts quickly, so each module of the controller suite can have its own.
            let depth =
                if path.starts_with("controllers::embedded::") { 3 } else { 1 + usize::from(binary.is_end_to_end) };
            let name: Vec<_> = path.split("::").take(depth).collect();
            if args.matches(&path, reason) {
                let suffix = if reason == LATEST_KERNEL { ON_LATEST_KERNEL } else { "" };
                groups.entry((tier, name.join("::") + suffix)).or_default().insert(test);
            }
            if is_repeated_on_spdk(&path, reason) && args.matches(&path, "needs SPDK_DIR") {
                groups.entry((Tier::Spdk, name.join("::") + ON_SPDK)).or_default().insert(test);
            }
        }
        for ((tier, name), tests) in groups {
            let mut job = Job::new(&name, tier, &binary.executable, target);
            job.command.current_dir(&binary.package).arg("--include-ignored");
            job.command.envs(name.ends_with(ON_SPDK).then_some(("ADDAX_DATA_PLANE", "spdk")));
            job.command.args(binary.select(|test| tests.contains(test)));
            // The clusters of one module would use the same addresses.
            job.command.args(binary.is_end_to_end.then_some("--test-threads=1"));
            jobs.push(Job { tests: Some(tests.len()), ..job });
        }
    }
    let cargo = std::env::var_os("CARGO").map_or_else(|| "cargo".into(), PathBuf::from);
    let mut doctests = vec!["test", "--offline", "--workspace", "--doc"];
    doctests.extend(args.cargo_config.iter().flat_map(|file| ["--config", file]));
    for (name, tier, program, arguments) in [
        ("doctests", Tier::Fast, cargo, &doctests[..]),
        (BROWSER, Tier::Cluster, "npm".into(), &["--prefix", "control/ui", "test"]),
        ("sim::more_seeds", Tier::Simulation, target.join("release/mirror-sim"), &["--seeds", "0..2000"]),
    ] {
        let mut job = Job::new(name, tier, &program, target);
        job.command.args(arguments);
        jobs.extend(args.matches(name, "").then_some(job));
    }
    let rank = |job: &Job| LONGEST.iter().position(|start| job.name.starts_with(start)).unwrap_or(usize::MAX);
    jobs.sort_by_key(|job| (rank(job), std::cmp::Reverse(job.tests), job.name.clone()));
    Ok(jobs)
}

enum Event {
    Started(String),
    Finished(String, Duration, Result<String>),
}

/// Runs the jobs, prints a line for each, and returns the failures.
fn run(jobs: Vec<Job>, workers: usize, logs: &Path) -> Vec<(String, anyhow::Error)> {
    let total = jobs.len();
    let (background, foreground): (VecDeque<_>, _) = jobs.into_iter().partition(|job| job.tier.is_background());
    let queues = [Mutex::new(foreground), Mutex::new(background)];
    let (events, received) = mpsc::channel();
    std::thread::scope(|scope| {
        // The extra worker takes only background jobs. The others help it when their own queue is empty.
        for queues in std::iter::repeat_n(&queues[..], workers).chain([&queues[1..]]) {
            let events = events.clone();
            let next =
                || queues.iter().find_map(|jobs| jobs.lock().unwrap_or_else(PoisonError::into_inner).pop_front());
            scope.spawn(move || {
                while let Some(mut job) = next() {
                    let name = format!("{} {}", job.tier, job.name);
                    let start = Instant::now();
                    // The receiver outlives every sender.
                    let _ = events.send(Event::Started(name.clone()));
                    let result = job.run(logs);
                    let _ = events.send(Event::Finished(name, start.elapsed(), result));
                }
            });
        }
        drop(events);
        let mut running = BTreeSet::new();
        let mut finished = 0;
        let mut failures = Vec::new();
        loop {
            match received.recv_timeout(PROGRESS_INTERVAL) {
                Ok(Event::Started(name)) => drop(running.insert(name)),
                Ok(Event::Finished(name, took, result)) => {
                    running.remove(&name);
                    finished += 1;
                    let summary = result.as_deref().unwrap_or("FAILED");
                    println!("[{finished}/{total}] {name}: {} s\n    {summary}", took.as_secs());
                    failures.extend(result.err().map(|error| (name, error)));
                }
                Err(mpsc::RecvTimeoutError::Timeout) => println!("still running: {running:?}"),
                Err(mpsc::RecvTimeoutError::Disconnected) => return failures,
            }
        }
    })
}

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    let start = Instant::now();
    let messages =
        fs::read_to_string(&args.messages).with_context(|| format!("cannot read {}", args.messages.display()))?;
    let target = std::path::absolute(&args.messages)?.with_file_name("");
    let mut jobs = plan(&args, &discover::binaries(&messages)?, &target)?;
    let matching: BTreeSet<_> = jobs.iter().map(|job| job.tier.to_string()).collect();

    let mut skipped: BTreeSet<_> =
        args.skip.iter().map(|part| format!("tests that match {part}: excluded by SKIP")).collect();
    jobs.retain(|job| args.tiers.contains(&job.tier) || (args.all && job.tier != Tier::Manual));
    jobs.retain(|job| {
        let missing = job.tier.required_variable(&job.name).filter(|variable| std::env::var_os(variable).is_none());
        skipped.extend(missing.map(|variable| format!("tests that need {variable}: the variable is not set")));
        missing.is_none()
    });
    if args.print_builds {
        if jobs.iter().any(|job| job.tier.uses_release_binaries(&job.name)) {
            println!("static");
        }
        if jobs.iter().any(|job| job.name == BROWSER || KUBELETS.contains(&job.name.as_str())) {
            println!("ui");
        }
        return Ok(ExitCode::SUCCESS);
    }

    let total = jobs.len();
    let logs = target.join("test-logs");
    fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    let (alone, shared) =
        jobs.into_iter().partition(|job| ALONE.contains(&job.name.trim_end_matches(ON_LATEST_KERNEL)));
    let mut failures = run(alone, 1, &logs);
    failures.extend(run(shared, args.jobs.get(), &logs));
    for (name, error) in &failures {
        println!("\n==== {name}: {error:#}");
    }
    println!("\n{} of {total} jobs passed in {} s", total - failures.len(), start.elapsed().as_secs());
    skipped.iter().for_each(|reason| println!("SKIPPED {reason}"));
    failures.iter().for_each(|(name, _)| println!("FAILED {name}"));
    ensure!(total > 0, "no test was run; the tiers that have matching tests are {matching:?}");
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sorted names of the jobs that a command line plans.
    fn planned(line: &str) -> Result<Vec<String>> {
        let binary = |name: &str, test: &str, reason: Option<&str>| Binary {
            name: name.into(),
            executable: name.into(),
            package: ROOT.into(),
            is_end_to_end: reason.is_some(),
            tests: [(test.to_owned(), reason.map(str::to_owned))].into(),
        };
        let binaries = [binary("unit", "a", None), binary("guest", "guest_standby::a", Some("needs minutes in QEMU"))];
        let args = Args::try_parse_from(format!("test-runner messages --skip ui:: --skip sim:: {line}").split(' '))?;
        let mut names: Vec<_> = plan(&args, &binaries, Path::new("target"))?.into_iter().map(|job| job.name).collect();
        names.sort();
        Ok(names)
    }

    #[test]
    fn filters_match_reasons() -> Result<()> {
        assert_eq!(planned("--all --filter needs-minutes")?, ["guest::guest_standby"]);
        assert_eq!(planned("--all --skip needs-minutes")?, ["doctests", "guest::guest_standby@addax-spdk", "unit"]);
        Ok(())
    }
}
