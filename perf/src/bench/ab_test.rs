//! Runs the A/B benchmark: groups the cells by device and measures pairs of runs in each cell.
//!
//! *Flow.* Group by device and block size → prepare both sides → for each cell, measure pairs (baseline, Addax,
//! upstream SPDK) → measure the idle engine. The order alternates from pair to pair, so that neither side always
//! benefits from the other's warm-up. A device and the plain device that it is compared with are recreated for each
//! pair: memory placement makes a process a few percent faster or slower for its lifetime, which is more than the
//! difference being measured.
//!
//! *Failures.* If a side cannot be prepared, its cells fail with the reason. If it only lacks the device type, it is
//! skipped with a note. SIGINT and SIGTERM end the benchmark before the next run and kill its processes, including
//! frozen ones.

use std::io::{IsTerminal, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};

use super::generator::Generator;
use super::matrix::{Cell, Device};
use super::parse::Run;
use super::results::{BenchResults, CellResult, FORMAT, Machine, Settings};
use super::target::{PrepareError, Side, Subject};
use super::{BenchArgs, RestChoice, baseline, idle};
use crate::run::Failure;

/// Duration of a baseline measurement as a fraction of a run's duration.
const FLOOR_PART: f64 = 0.25;

/// Prints progress to standard error.
#[derive(Debug)]
pub struct ProgressPrinter {
    quiet: bool,
    terminal: bool,
}

impl ProgressPrinter {
    pub(super) fn new(quiet: bool) -> Self {
        Self { quiet, terminal: std::io::stderr().is_terminal() }
    }

    /// Prints a line that the next one overwrites. Prints nothing unless standard error is a terminal.
    pub(super) fn passing(&self, text: &str) {
        if !self.quiet && self.terminal {
            // Progress output is best effort, so a closed standard error is ignored.
            let _ = write!(std::io::stderr(), "\r\x1b[K{text}");
        }
    }

    /// Prints a permanent line.
    pub fn line(&self, text: &str) {
        if !self.quiet {
            let clear = if self.terminal { "\r\x1b[K" } else { "" };
            let _ = writeln!(std::io::stderr(), "{clear}{text}");
        }
    }
}

/// State shared by all steps of a benchmark.
#[derive(Debug)]
pub struct BenchContext<'a> {
    pub args: &'a BenchArgs,
    pub generator: Generator,
    pub addax: Side,
    pub spdk: Option<Side>,
    /// Directory for sockets, logs and files.
    pub directory: &'a Path,
    pub printer: ProgressPrinter,
    stop: Arc<AtomicBool>,
}

impl BenchContext<'_> {
    /// Checks whether a signal has requested a stop.
    ///
    /// # Errors
    /// The benchmark was interrupted.
    pub fn check(&self) -> Result<(), Failure> {
        match self.stop.load(Ordering::Relaxed) {
            true => Err(Failure::Io("interrupted".to_owned())),
            false => Ok(()),
        }
    }
}

/// Groups cells by device and block size.
#[must_use]
pub fn groups(cells: &[Cell]) -> Vec<(Device, u32, Vec<Cell>)> {
    let mut groups: Vec<(Device, u32, Vec<Cell>)> = Vec::new();
    for cell in cells {
        match groups.iter_mut().find(|(device, lba, _)| (*device, *lba) == (cell.device, cell.lba())) {
            Some((_, _, members)) => members.push(*cell),
            None => groups.push((cell.device, cell.lba(), vec![*cell])),
        }
    }
    groups
}

/// Runs the benchmark.
///
/// # Errors
/// It was interrupted, or a required binary is missing.
pub fn run(args: &BenchArgs, cells: &[Cell]) -> Result<BenchResults, Failure> {
    check_args(args.target_cpu, args.load_cpu, &args.engine, args.spdk.as_deref())?;
    let stop = stop_on_signals()?;
    let directory = args.out.join(format!("run-{}", std::process::id()));
    let directory = RunDirectory::new(&directory)?;
    let generator = Generator::select(args.spdk.as_deref()).map_err(Failure::Io)?;
    let course = BenchContext {
        args,
        generator,
        addax: Side::Addax(args.engine.clone()),
        spdk: args.spdk.clone().map(Side::Spdk),
        directory: &directory.0,
        printer: ProgressPrinter::new(args.quiet),
        stop,
    };
    let mut race = empty_results(&course);
    let total = cells.len();
    let began = Instant::now();
    for (device, lba, members) in groups(cells) {
        group(&course, &mut race, (device, lba), &members, (total, began))?;
    }
    if args.rest != RestChoice::No {
        idle::measure(&course, &mut race)?;
    }
    Ok(race)
}

/// The working directory of a benchmark. It is removed when dropped.
#[derive(Debug)]
pub(super) struct RunDirectory(pub(super) std::path::PathBuf);

impl RunDirectory {
    pub(super) fn new(path: &Path) -> Result<Self, Failure> {
        std::fs::create_dir_all(path).map_err(|e| Failure::Io(format!("{}: {e}", path.display())))?;
        // Paths below it are passed to child processes, so it must be absolute.
        let absolute = path.canonicalize().map_err(|e| Failure::Io(format!("{}: {e}", path.display())))?;
        Ok(Self(absolute))
    }
}

impl Drop for RunDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

pub(super) fn check_args(target_cpu: u32, load_cpu: u32, binary: &Path, spdk: Option<&Path>) -> Result<(), Failure> {
    if target_cpu == load_cpu {
        return Err(Failure::Usage(format!(
            "--target-cpu and --load-cpu are both {load_cpu}: they must be different CPUs"
        )));
    }
    if target_cpu.max(load_cpu) >= 64 {
        return Err(Failure::Usage("--target-cpu and --load-cpu must be between 0 and 63".to_owned()));
    }
    let mut programs = vec![binary.to_owned()];
    if let Some(tree) = spdk {
        programs.extend(["nvmf_tgt", "spdk_nvme_perf"].map(|name| tree.join("build/bin").join(name)));
    }
    match programs.iter().find(|program| !program.is_file()) {
        Some(missing) => Err(Failure::Usage(format!("{} does not exist: build it first", missing.display()))),
        None => Ok(()),
    }
}

pub(super) fn stop_on_signals() -> Result<Arc<AtomicBool>, Failure> {
    let failed = |e: &dyn std::fmt::Display| Failure::Io(format!("cannot set up signal handling: {e}"));
    let mut set = SigSet::empty();
    set.add(Signal::SIGINT);
    set.add(Signal::SIGTERM);
    // Block the signals before any thread starts, so that all threads inherit the mask. `spawn_on` clears it for
    // child processes.
    set.thread_block().map_err(|e| failed(&e))?;
    let stop = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&stop);
    let listen = move || {
        while set.wait().is_ok() {
            seen.store(true, Ordering::Relaxed);
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(listen).map_err(|e| failed(&e))?;
    Ok(stop)
}

fn empty_results(course: &BenchContext<'_>) -> BenchResults {
    let BenchArgs { pairs, seconds, target_cpu, load_cpu, .. } = *course.args;
    let generator = course.generator.name().to_owned();
    BenchResults {
        format: FORMAT,
        began: format!("{:.0}", jiff::Timestamp::now()),
        machine: machine(),
        settings: Settings { pairs, seconds, generator, target_cpu, load_cpu },
        addax: String::new(),
        spdk: None,
        cells: Vec::new(),
        extras: Vec::new(),
        notes: Vec::new(),
    }
}

pub(super) fn machine() -> Machine {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    Machine {
        processor: model.map_or_else(|| std::env::consts::ARCH.to_owned(), |(_, name)| name.trim().to_owned()),
        processors: std::thread::available_parallelism().map_or(1, usize::from),
        kernel: kernel.trim().to_owned(),
    }
}

fn group(
    course: &BenchContext<'_>,
    race: &mut BenchResults,
    (device, lba): (Device, u32),
    cells: &[Cell],
    (total, began): (usize, Instant),
) -> Result<(), Failure> {
    course.check()?;
    course.printer.passing(&format!("preparing: {}", device.title()));
    let prepare = |side: &Side| Subject::prepare(side, device, lba, course.directory, course.args.target_cpu);
    let addax = prepare(&course.addax);
    let spdk = course.spdk.as_ref().map(prepare);
    for (side, found) in [("Addax", Some(&addax)), ("SPDK", spdk.as_ref())] {
        let note = found.and_then(|found| note(side, device, found));
        race.notes.extend(note.filter(|note| !race.notes.contains(note)));
    }
    // Addax is measured even if upstream SPDK lacks the device.
    let spdk = spdk.and_then(Result::ok);
    match &addax {
        Ok(contestant) => contestant.version().clone_into(&mut race.addax),
        Err(PrepareError::Unable) => return Ok(()),
        Err(PrepareError::Failed(_)) => {}
    }
    if let Some(contestant) = &spdk {
        race.spdk = Some(contestant.version().to_owned());
    }
    let plain = plain_device(course, device, lba);
    if let Some(Err(why)) = &plain {
        race.notes.push(format!("{}: not compared with its plain device: {why}", device.name()));
    }
    let mut sides = Sides { addax, spdk, plain: plain.and_then(Result::ok) };
    for cell in cells {
        if let Some(why) = course.generator.refuses(cell) {
            race.notes.push(format!("{cell}: skipped: {why}"));
            continue;
        }
        let done = race.cells.len();
        let result = pairs(course, cell, &mut sides, &progress(done, total, began))?;
        course.printer.line(&format!("[{:>3}/{total}] {}", done + 1, short(&result)));
        race.cells.push(result);
    }
    Ok(())
}

/// The data planes that are measured for one device.
struct Sides {
    addax: Result<Subject, PrepareError>,
    spdk: Option<Subject>,
    plain: Option<Subject>,
}

/// Starts a second process of the same engine with the plain device that `device` is compared with.
fn plain_device(course: &BenchContext<'_>, device: Device, lba: u32) -> Option<Result<Subject, PrepareError>> {
    let (plain, _) = device.plain()?;
    let directory = course.directory.join("plain");
    let made =
        std::fs::create_dir_all(&directory).map_err(|e| PrepareError::Failed(format!("{}: {e}", directory.display())));
    Some(made.and_then(|()| Subject::prepare(&course.addax, plain, lba, &directory, course.args.target_cpu)))
}

/// Restarts the processes of a device and of its plain device. They alternate in allocating their memory first.
fn renew(course: &BenchContext<'_>, cell: &Cell, sides: &mut Sides, plain_first: bool) {
    // Stop the old processes first, because they use the same socket paths.
    sides.addax = Err(PrepareError::Unable);
    sides.plain = None;
    let plain = || plain_device(course, cell.device, cell.lba());
    let early = plain_first.then(plain);
    sides.addax = Subject::prepare(&course.addax, cell.device, cell.lba(), course.directory, course.args.target_cpu);
    match early.unwrap_or_else(plain).transpose() {
        Ok(plain) => sides.plain = plain,
        Err(why) => sides.addax = Err(PrepareError::Failed(format!("its plain device: {why}"))),
    }
}

pub(super) fn progress(done: usize, total: usize, began: Instant) -> String {
    let left = match done {
        0 => String::new(),
        done => {
            let seconds = began.elapsed().as_secs_f64() / done as f64 * (total - done) as f64;
            format!(", {:.0} min left", (seconds / 60.0).ceil())
        }
    };
    format!("[{:>3}/{total}{left}]", done + 1)
}

fn pairs(course: &BenchContext<'_>, cell: &Cell, sides: &mut Sides, progress: &str) -> Result<CellResult, Failure> {
    let mut result = CellResult {
        cell: cell.to_string(),
        addax: Vec::new(),
        spdk: Vec::new(),
        floor: Vec::new(),
        plain: Vec::new(),
        failures: Vec::new(),
    };
    for pair in 0..course.args.pairs {
        course.check()?;
        course.printer.passing(&format!("{progress} {cell} pair {} of {}", pair + 1, course.args.pairs));
        if pair > 0 && sides.plain.is_some() {
            renew(course, cell, sides, pair % 2 == 1);
        }
        let Sides { addax, spdk, plain } = sides;
        let ready = addax.as_mut().map_err(|why| format!("addax: {why}"));
        match ready.and_then(|addax| self::pair(course, cell, addax, (spdk.as_mut(), plain.as_mut()), pair % 2 == 0)) {
            // Only complete pairs are recorded, so that the lists stay aligned.
            Ok(found) => {
                result.floor.push(found.floor);
                result.addax.push(found.ours);
                result.spdk.extend(found.upstream);
                result.plain.extend(found.plain);
            }
            Err(why) => {
                course.check()?;
                // Skip the remaining pairs: they would probably fail too, and each may take minutes.
                result.failures.push(why);
                break;
            }
        }
    }
    Ok(result)
}

/// The runs of one pair.
struct Pair {
    floor: Run,
    ours: Run,
    upstream: Option<Run>,
    plain: Option<Run>,
}

/// Measures the baseline, then the sides in the requested order. Addax runs between the other two.
fn pair(
    course: &BenchContext<'_>,
    cell: &Cell,
    addax: &mut Subject,
    (spdk, plain): (Option<&mut Subject>, Option<&mut Subject>),
    plain_first: bool,
) -> Result<Pair, String> {
    let BenchArgs { seconds, target_cpu, load_cpu, .. } = *course.args;
    let floor_time = Duration::from_secs_f64(f64::from(seconds) * FLOOR_PART);
    let floor = baseline::measure(cell, floor_time, target_cpu, load_cpu).map_err(|e| format!("floor: {e}"))?;
    let measure = |side: &mut Subject, name: &str| {
        side.measure(cell, &course.generator, seconds, load_cpu).map_err(|e| format!("{name}: {e}"))
    };
    let mut upstream = None;
    let mut beside = None;
    let mut others = [(spdk, "spdk", &mut upstream), (plain, "plain device", &mut beside)];
    if plain_first {
        others.reverse();
    }
    let [(first, first_name, first_run), (last, last_name, last_run)] = others;
    *first_run = first.map(|side| measure(side, first_name)).transpose()?;
    let ours = measure(addax, "addax")?;
    *last_run = last.map(|side| measure(side, last_name)).transpose()?;
    Ok(Pair { floor, ours, upstream, plain: beside })
}

/// The report note about one side's device, if one is needed.
fn note(side: &str, device: Device, found: &Result<Subject, PrepareError>) -> Option<String> {
    let name = device.name();
    match found {
        Ok(contestant) => contestant.substitute().map(|what| format!("{name}: {side} uses {what} instead")),
        Err(PrepareError::Unable) => Some(format!("{side} does not support {name}: skipped")),
        Err(PrepareError::Failed(why)) => Some(format!("{side} could not be prepared with {name}: {why}")),
    }
}

/// Summarizes a cell on one line.
fn short(result: &CellResult) -> String {
    use super::results::{IOPS, P50, summary};
    let CellResult { cell, addax, spdk, .. } = result;
    if let Some(why) = result.failures.first() {
        return format!("{cell:<30} FAILED: {}", why.lines().next().unwrap_or_default());
    }
    let side = |runs: &[Run]| {
        let (Some(iops), Some(p50)) = (summary(runs, IOPS), summary(runs, P50)) else { return "-".to_owned() };
        format!("{:>9.0} IOPS {:>8.1} us", iops.median, p50.median)
    };
    let ratio = result.iops_ratio().map(|r| format!("  spdk {}  ratio {:.3}", side(spdk), r.median));
    let floor = result.floor_iops_ratio().map(|r| format!("  of floor {:.3}", r.median));
    let plain = result.plain_iops_ratio().map(|r| format!("  of plain device {:.3}", r.median));
    let [ratio, plain, floor] = [ratio, plain, floor].map(Option::unwrap_or_default);
    format!("{cell:<30} addax {}{ratio}{plain}{floor}", side(addax))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_of_a_device_are_measured_together() {
        let cells: Vec<Cell> =
            ["null/read/4k/qd1/c1", "malloc/read/4k/qd1/c1", "null/read/512/qd1/c1", "null/write/1m/qd1/c1"]
                .iter()
                .map(|name| name.parse().unwrap())
                .collect();
        let groups = groups(&cells);
        let sizes: Vec<_> = groups.iter().map(|(device, lba, cells)| (*device, *lba, cells.len())).collect();
        assert_eq!(sizes, [(Device::Null, 4096, 2), (Device::Malloc, 4096, 1), (Device::Null, 512, 1)]);
    }

    #[test]
    fn this_machine_has_a_name() {
        let machine = machine();
        assert!(machine.processors > 0 && !machine.processor.is_empty() && !machine.kernel.is_empty());
    }
}
