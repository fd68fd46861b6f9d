//! `addax-perf bench-volumes`: benchmarks the volumes of `addax up` against the stack that Longhorn v2 builds from SPDK.
//!
//! *Method.* For each layout and kind of disk, every data plane gets a volume, which is filled and warmed up. In each
//! cell the data planes then take turns on one CPU, so that one run of upstream SPDK is paired with a run of each Addax
//! data plane. Their order is fixed, which gives all of them the same short pause between runs.
//!
//! *Failures.* If a run fails or a volume loses a replica, that data plane has no result in the cell and is excluded until
//! the next volumes are created. The report is saved after every cell. SIGINT and SIGTERM end the benchmark and stop its
//! processes.

pub(super) mod matrix;
mod report;
mod stack;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use clap::Args;

use self::matrix::{Disk, Layout, Plane, Workload, load, name, select};
use self::report::{CellResult, IdleResult, MachineLoad, Results, Sample};
use self::stack::{BLOCK_BYTES, Stack, VOLUME_BYTES};
use super::ab_test::{self, ProgressPrinter, RunDirectory};
use super::generator::{Generator, Length};
use super::matrix::{Cell, Pattern};
use super::{RestChoice, target};
use crate::plane::process::pin_process;
use crate::plane::procfs;
use crate::run::Failure;
use crate::units::parse_time;

/// Time for the load generator to connect its I/O queue. CPU time is measured from then on.
const CONNECT_TIME: Duration = Duration::from_millis(50);
/// Duration of a warm-up run, and the minimum duration of any run.
const SHORT_RUN: Duration = Duration::from_millis(200);
/// Duration of the unmeasured run that sets the write-intent bits.
const ACTIVATION_RUN: Duration = Duration::from_secs(1);
/// Maximum number of warm-up runs per I/O size.
const WARM_UP_RUNS_MAX: usize = 10;
/// Memory is warm when a warm-up run causes fewer page faults than this.
const WARM_PAGE_FAULTS: u64 = 256;
/// Time for a new cluster to finish its work before it counts as idle.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(2);

/// `addax-perf bench-volumes`.
#[derive(Debug, Clone, Args)]
pub struct VolumeArgs {
    /// Directory with the addax, addax-engine and addax-spdk binaries. Defaults to the directory of this executable.
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Built SPDK tree, which provides the reference and the load generator. Without it, addax-perf generates the load
    /// and the report has no ratios.
    #[arg(long, env = "SPDK_DIR", value_name = "DIR")]
    spdk: Option<PathBuf>,
    /// Comma-separated replica layouts. Defaults to all.
    #[arg(long, value_enum, value_delimiter = ',')]
    layout: Vec<Layout>,
    /// Comma-separated locations of the disk files. Defaults to both.
    #[arg(long, value_enum, value_delimiter = ',')]
    disk: Vec<Disk>,
    /// Comma-separated data planes. Defaults to all that are built.
    #[arg(long, value_enum, value_delimiter = ',')]
    data_plane: Vec<Plane>,
    /// Comma-separated workloads. Defaults to all.
    #[arg(long, value_enum, value_delimiter = ',')]
    cell: Vec<Workload>,
    /// Number of interleaved runs of each data plane per cell.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pairs: u32,
    /// Duration of each run, at least 200ms.
    #[arg(long, default_value = "500ms", value_parser = parse_time)]
    time: Duration,
    /// CPU for all processes that serve a volume.
    #[arg(long, default_value_t = 0)]
    target_cpu: u32,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    load_cpu: u32,
    /// Run addax-spdk in interrupt mode. Otherwise it polls, as upstream SPDK does, unless several nodes share the CPU.
    #[arg(long)]
    interrupt_mode: bool,
    /// Whether to measure the CPU time and iowait that an idle cluster adds.
    #[arg(long, value_enum, default_value = "also")]
    idle: RestChoice,
    /// Duration of each idle measurement, at least 200ms.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    idle_time: Duration,
    /// Directory for the report and for the disk files.
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out: PathBuf,
    /// Do not print progress to standard error.
    #[arg(short, long)]
    quiet: bool,
}

impl VolumeArgs {
    /// The selected data planes. It is an error to request one that is not built.
    fn planes(&self, addax: &Path) -> Result<Vec<Plane>, Failure> {
        let missing = |plane: &Plane| match plane {
            Plane::Upstream => self.spdk.is_none().then(|| "--data-plane upstream needs --spdk or SPDK_DIR".to_owned()),
            Plane::Builtin | Plane::Spdk => {
                let binary = addax.with_file_name(plane.title());
                (!binary.is_file()).then(|| format!("{} does not exist: build it first", binary.display()))
            }
        };
        let required = if self.data_plane.is_empty() { &[Plane::Builtin][..] } else { &self.data_plane };
        match required.iter().find_map(missing) {
            Some(reason) => Err(Failure::Usage(reason)),
            None => Ok(select(&self.data_plane).into_iter().filter(|plane| missing(plane).is_none()).collect()),
        }
    }
}

/// Runs the benchmark and writes the report. Returns the text for the terminal and whether all runs succeeded.
///
/// # Errors
/// The benchmark cannot start or was interrupted, or the report cannot be written.
pub fn bench(args: &VolumeArgs) -> Result<(String, bool), Failure> {
    let addax = match &args.bin_dir {
        Some(directory) => directory.join("addax"),
        None => std::env::current_exe().unwrap_or_default().with_file_name("addax"),
    };
    ab_test::check_args(args.target_cpu, args.load_cpu, &addax, args.spdk.as_deref())?;
    if args.time.min(args.idle_time) < SHORT_RUN {
        return Err(Failure::Usage(format!("--time and --idle-time must be at least {SHORT_RUN:?}")));
    }
    let planes = args.planes(&addax)?;
    fs::create_dir_all(&args.out).map_err(|e| Failure::Io(format!("--out {}: {e}", args.out.display())))?;
    let generator = Generator::select(args.spdk.as_deref()).map_err(Failure::Io)?;
    let results = Results {
        started: format!("{:.0}", jiff::Timestamp::now()),
        machine: ab_test::machine(),
        generator: generator.name(),
        pairs: args.pairs,
        run_s: args.time.as_secs_f64(),
        interrupt_mode: args.interrupt_mode,
        versions: BTreeMap::new(),
        cells: Vec::new(),
        idle: Vec::new(),
        failures: Vec::new(),
    };
    let printer = ProgressPrinter::new(args.quiet);
    let stop = ab_test::stop_on_signals()?;
    let mut benchmark = Benchmark { args, addax, planes, generator, printer, stop, started: Instant::now(), results };
    if args.idle != RestChoice::Only {
        for layout in select(&args.layout) {
            select(&args.disk).into_iter().try_for_each(|disk| benchmark.measure_cells(layout, disk))?;
        }
    }
    if args.idle != RestChoice::No {
        benchmark.measure_idle()?;
    }
    benchmark.save()?;
    let text = format!("{}\nreport: {}\n", benchmark.results.markdown(), args.out.join("volumes.md").display());
    Ok((text, benchmark.results.failures.is_empty()))
}

struct Benchmark<'a> {
    args: &'a VolumeArgs,
    addax: PathBuf,
    planes: Vec<Plane>,
    generator: Generator,
    printer: ProgressPrinter,
    stop: Arc<AtomicBool>,
    started: Instant,
    results: Results,
}

impl Benchmark<'_> {
    /// Sleeps, and fails if a signal has requested a stop.
    fn sleep(&self, time: Duration) -> Result<(), String> {
        let deadline = Instant::now() + time;
        while !self.stop.load(Ordering::Relaxed) {
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { return Ok(()) };
            thread::sleep(left.min(Duration::from_secs(1)));
        }
        Err("interrupted".to_owned())
    }

    /// Records the failure of a step in the results. Only a signal ends the benchmark.
    fn record<T>(&mut self, step: &str, plane: Plane, result: Result<T, String>) -> Result<Option<T>, Failure> {
        self.sleep(Duration::ZERO).map_err(Failure::Io)?;
        if let Err(error) = &result {
            let failure = format!("{step}: {} failed: {error}", plane.title());
            self.printer.line(&failure);
            self.results.failures.push(failure);
        }
        Ok(result.ok())
    }

    fn save(&self) -> Result<(), Failure> {
        let json = serde_json::to_string_pretty(&self.results)
            .map_err(|e| Failure::Io(format!("cannot serialize the results: {e}")))?;
        let mut files =
            vec![("volumes.json".to_owned(), json + "\n"), ("volumes.md".to_owned(), self.results.markdown())];
        files.extend(select(&self.args.layout).into_iter().flat_map(|layout| self.results.plots(layout)));
        files.into_iter().try_for_each(|(file, text)| {
            let path = self.args.out.join(file);
            fs::write(&path, text).map_err(|e| Failure::Io(format!("cannot write {}: {e}", path.display())))
        })
    }

    fn start(&mut self, plane: Plane, layout: Layout, disk: Disk, cpu: Option<u32>) -> Result<Stack, String> {
        let parent = if disk == Disk::Memory { Path::new("/dev/shm") } else { &self.args.out };
        let path = parent.join(format!("addax-{}-{}", std::process::id(), name(plane)));
        // Every user can write to /dev/shm, so an existing path must not be reused.
        fs::create_dir(&path).map_err(|e| format!("cannot create {}: {e}", path.display()))?;
        let directory = RunDirectory::new(&path).map_err(|e| e.to_string())?;
        // Only idle clusters have no CPU of their own.
        let is_polled = plane == Plane::Spdk && layout.nodes() == 1 && cpu.is_some() && !self.args.interrupt_mode;
        let stack = match (plane, &self.args.spdk) {
            (Plane::Upstream, Some(tree)) => Stack::upstream(tree, layout, directory, self.args.target_cpu),
            _ => Stack::addax(&self.addax, plane, layout, directory, cpu, is_polled),
        }?;
        self.results.versions.insert(plane, stack.version.clone());
        Ok(stack)
    }

    /// Fills the volume and touches the buffer pools, which are allocated by page faults unless they use hugepages.
    fn warm_up(&self, stack: Stack) -> Result<Stack, String> {
        stack.while_running(|| target::fill(stack.address, VOLUME_BYTES, BLOCK_BYTES).map(drop))?;
        for cell in [load(Pattern::Mixed, 128, 16), load(Pattern::Mixed, 4, 32)] {
            for _ in 0..WARM_UP_RUNS_MAX {
                if self.run(&stack, &[], &cell, SHORT_RUN)?.page_faults < WARM_PAGE_FAULTS {
                    break;
                }
            }
        }
        Ok(stack)
    }

    /// Measures one run of `stack`, and the CPU time that the other stacks in `all` use meanwhile.
    fn run(&self, stack: &Stack, all: &[Stack], cell: &Cell, time: Duration) -> Result<Sample, String> {
        let others =
            || all.iter().filter(|other| other.plane != stack.plane).flat_map(Stack::cpu_time).sum::<Duration>();
        // io_uring workers and the auxiliary threads of SPDK do not keep the affinity of the thread that creates them.
        let pin = || stack.pids.iter().for_each(|pid| pin_process(*pid, self.args.target_cpu));
        stack.while_running(|| {
            pin();
            let running = self.generator.start(cell, stack.address, Length::Timed(time), self.args.load_cpu)?;
            self.sleep(CONNECT_TIME)?;
            pin();
            let faults = stack.page_faults();
            let background = others();
            let cpu = stack.cpu_time()?;
            let start = Instant::now();
            self.sleep(time.saturating_sub(CONNECT_TIME))?;
            let cpu = stack.cpu_time()?.saturating_sub(cpu);
            let elapsed = start.elapsed();
            let background_cpu_percent = 100.0 * others().saturating_sub(background).div_duration_f64(elapsed);
            let page_faults = stack.page_faults().saturating_sub(faults);
            let run = running.stop()?;
            let cpu_us_per_io = 1e6 * cpu.div_duration_f64(elapsed) / run.iops;
            Ok(Sample { run, cpu_us_per_io, background_cpu_percent, page_faults })
        })
    }

    /// Runs a step on every stack in turn, and removes the stacks on which it fails.
    fn round(
        &mut self,
        label: &str,
        stacks: &mut Vec<Stack>,
        mut step: impl FnMut(&Self, &Stack, &[Stack]) -> Result<(), String>,
    ) -> Result<(), Failure> {
        let mut index = 0;
        while let Some(stack) = stacks.get(index) {
            let result = step(self, stack, stacks);
            match self.record(label, stack.plane, result)? {
                Some(()) => index += 1,
                None => drop(stacks.remove(index)),
            }
        }
        Ok(())
    }

    fn measure_cells(&mut self, layout: Layout, disk: Disk) -> Result<(), Failure> {
        let args = self.args;
        let label = format!("{} {}", name(layout), name(disk));
        let mut stacks = Vec::new();
        for plane in self.planes.clone() {
            self.printer.passing(&format!("{label}: starting {}", plane.title()));
            let stack = self.start(plane, layout, disk, Some(args.target_cpu)).and_then(|stack| self.warm_up(stack));
            if let Some(stack) = self.record(&label, plane, stack)? {
                self.printer.line(&format!("{label}: {} is ready (PID {})", plane.title(), stack.pids[0]));
                stacks.push(stack);
            }
        }
        let workloads = select(&args.cell);
        let total = select(&args.layout).len() * select(&args.disk).len() * workloads.len();
        let first_write = workloads.iter().find(|workload| workload.cell.pattern == Pattern::Write);
        for workload in &workloads {
            let mut result = CellResult { layout, disk, cell: workload.name, runs: BTreeMap::new() };
            let label = result.label();
            let progress = ab_test::progress(self.results.cells.len(), total, self.started);
            if Some(workload) == first_write {
                // Setting the write-intent bits after a pause is a one-time cost that a short run would overstate.
                let writes = load(Pattern::Write, 4, 32);
                self.round(&label, &mut stacks, |this, stack, _| {
                    this.run(stack, &[], &writes, ACTIVATION_RUN).map(drop)
                })?;
            }
            for pair in 1..=args.pairs {
                self.printer.passing(&format!("{progress} {label}: pair {pair} of {}", args.pairs));
                self.round(&label, &mut stacks, |this, stack, all| {
                    result.runs.entry(stack.plane).or_default().push(this.run(
                        stack,
                        all,
                        &workload.cell,
                        args.time,
                    )?);
                    Ok(())
                })?;
            }
            self.round(&label, &mut stacks, |_, stack, _| stack.check_replicas())?;
            result.runs.retain(|plane, _| stacks.iter().any(|stack| stack.plane == *plane));
            self.printer.line(&format!("{progress} {}", result.line()));
            self.results.cells.push(result);
            self.save()?;
        }
        Ok(())
    }

    fn machine_load(&self) -> Result<MachineLoad, String> {
        let read = || procfs::parse_machine_ticks(&fs::read_to_string("/proc/stat").ok()?);
        let before = read();
        self.sleep(self.args.idle_time)?;
        let (before, after) = before.zip(read()).ok_or("cannot read the CPU times from /proc/stat")?;
        Ok(MachineLoad::between(before, after))
    }

    /// Measures one idle cluster for each Addax data plane and number of nodes.
    fn measure_idle(&mut self) -> Result<(), Failure> {
        self.printer.line("idle: measuring the machine without a cluster");
        let baseline = self.sleep(IDLE_SETTLE_TIME).and_then(|()| self.machine_load()).map_err(Failure::Io)?;
        let mut layouts = select(&self.args.layout);
        layouts.dedup_by_key(|layout| layout.nodes());
        for plane in self.planes.clone().into_iter().filter(|plane| *plane != Plane::Upstream) {
            for &layout in &layouts {
                let nodes = layout.nodes();
                self.printer.line(&format!("idle: measuring a {nodes}-node cluster with {}", plane.title()));
                let result = self.start(plane, layout, select(&self.args.disk)[0], None).and_then(|stack| {
                    let _host = target::fill(stack.address, 1 << 20, BLOCK_BYTES)?;
                    self.sleep(IDLE_SETTLE_TIME)?;
                    let before = stack.cpu_time()?;
                    let cluster = self.machine_load()?;
                    let after = stack.cpu_time()?;
                    let process_cpu_percent =
                        100.0 * after.saturating_sub(before).div_duration_f64(self.args.idle_time);
                    Ok(IdleResult { plane, nodes, baseline, cluster, process_cpu_percent })
                });
                let result = self.record("idle", plane, result)?;
                self.results.idle.extend(result);
                self.save()?;
            }
        }
        Ok(())
    }
}
