//! Load generators: starts one for a cell and collects its results.
//!
//! *Selection.* If a built SPDK tree is available, its `spdk_nvme_perf` drives both data planes. Otherwise `addax-perf`
//! does. A report uses a single generator, because results from different generators are not comparable.
//!
//! *Failures.* A run fails if the generator exits with an error or its output cannot be parsed. The error includes the
//! end of the output.

use std::io::Read;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::matrix::{Cell, MIX, Pattern};
use super::parse::{self, Run};
use super::setup::{HOST_NQN, NQN};
use crate::plane::process::spawn_on;

/// Time that a run may take beyond its requested duration.
const GRACE: Duration = Duration::from_secs(120);
/// Memory of `spdk_nvme_perf`, in MiB: 128 I/Os of 1 MiB, plus its own needs.
const MEMORY_MIB: u32 = 512;
/// Memory of `spdk_nvme_perf` if at most [`SMALL_LOAD_BYTES`] are in flight. It starts faster with less memory.
const SMALL_MEMORY_MIB: u32 = 64;
const SMALL_LOAD_BYTES: u32 = 4 << 20;
/// The last line that `spdk_nvme_perf` prints before it connects its I/O queues and starts its clock.
const SPDK_STARTED: &str = "Launching workers.";
/// Maximum duration, in seconds, of a run that is limited by I/O count.
const LONGEST_S: u32 = 60;
/// Bytes of output included in an error.
const TAIL: usize = 600;

/// A load generator.
#[derive(Debug, Clone)]
pub enum Generator {
    /// Path of `addax-perf`.
    Addax(PathBuf),
    /// Path of `spdk_nvme_perf`.
    Spdk(PathBuf),
}

/// Length of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// Duration in seconds.
    Seconds(u32),
    /// Number of I/Os.
    Ios(u64),
    /// Number of I/Os to distinct, scattered blocks. With `spdk_nvme_perf`, blocks may repeat.
    DistinctIos(u64),
    /// A duration that need not be whole seconds. [`Generator::start`] returns when the load begins, and the caller
    /// calls [`Running::stop`] after this time.
    Timed(Duration),
}

impl Generator {
    /// Selects the generator, given the optional path of a built SPDK tree.
    ///
    /// # Errors
    /// The path of this executable is unknown.
    pub(crate) fn select(spdk: Option<&Path>) -> Result<Self, String> {
        match spdk {
            Some(tree) => Ok(Self::Spdk(tree.join("build/bin/spdk_nvme_perf"))),
            None => std::env::current_exe()
                .map(Self::Addax)
                .map_err(|e| format!("cannot locate the addax-perf executable: {e}")),
        }
    }

    /// Name used in reports.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Addax(_) => "addax-perf run",
            Self::Spdk(_) => "spdk_nvme_perf",
        }
    }

    /// The reason why the generator cannot run a cell, if any.
    #[must_use]
    pub fn refuses(&self, cell: &Cell) -> Option<&'static str> {
        match self {
            Self::Addax(_) if cell.block > 128 << 10 => {
                Some("addax-perf does not split I/Os beyond the target's 128 KiB; SPDK's generator (SPDK_DIR) does")
            }
            _ => None,
        }
    }

    /// The arguments for a run.
    #[must_use]
    pub fn args(&self, cell: &Cell, target: SocketAddr, length: Length, cpu: u32) -> Vec<String> {
        let pairs = match self {
            Self::Addax(_) => addax_args(cell, target, length, cpu),
            Self::Spdk(_) => spdk_args(cell, target, length, cpu),
        };
        let first = match self {
            Self::Addax(_) if matches!(length, Length::DistinctIos(_)) => {
                ["run", "--quiet", "--no-repeat"].map(str::to_owned).to_vec()
            }
            Self::Addax(_) => vec!["run".to_owned(), "--quiet".to_owned()],
            Self::Spdk(_) => vec!["--no-huge".to_owned(), "-L".to_owned()],
        };
        first.into_iter().chain(pairs.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value])).collect()
    }

    /// Starts a run on a CPU.
    ///
    /// # Errors
    /// The process cannot be started.
    pub(crate) fn start(&self, cell: &Cell, target: SocketAddr, length: Length, cpu: u32) -> Result<Running, String> {
        let (Self::Addax(program) | Self::Spdk(program)) = self;
        // The start-up time of `spdk_nvme_perf` varies. Only line-buffered output shows when it is over.
        let is_watched = matches!((self, length), (Self::Spdk(_), Length::Timed(_)));
        let mut command = Command::new(if is_watched { Path::new("stdbuf") } else { program });
        if is_watched {
            command.arg("-oL").arg(program);
        }
        let name = command.get_program().display().to_string();
        command.args(self.args(cell, target, length, cpu));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = spawn_on(Some(cpu), command).map_err(|e| format!("cannot start {name}: {e}"))?;
        let wanted = match length {
            Length::Seconds(seconds) => Duration::from_secs(u64::from(seconds)),
            Length::Ios(_) | Length::DistinctIos(_) => Duration::from_secs(u64::from(LONGEST_S)),
            Length::Timed(time) => time,
        };
        let mut running =
            Running { child: Some(child), deadline: Instant::now() + wanted + GRACE, generator: self.clone() };
        if is_watched && running.wait_for_output(SPDK_STARTED).is_none() {
            return running.finish().and(Err(format!("{} did not print {SPDK_STARTED:?}", self.name())));
        }
        Ok(running)
    }

    fn read(&self, output: &Output) -> Result<Run, String> {
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        let parsed = match self {
            _ if !output.status.success() => Err(output.status.to_string()),
            Self::Addax(_) => parse::addax_perf(&out),
            Self::Spdk(_) => parse::spdk_nvme_perf(&out),
        };
        parsed.map_err(|why| format!("{}: {why}\n{}", self.name(), tail(&format!("{out}{err}"))))
    }
}

fn addax_args(cell: &Cell, target: SocketAddr, length: Length, cpu: u32) -> Vec<(&'static str, String)> {
    vec![
        ("--target", target.to_string()),
        ("--nqn", NQN.to_owned()),
        ("--host-nqn", HOST_NQN.to_owned()),
        ("--rw", cell.pattern.rw().to_owned()),
        ("--mix", MIX.to_string()),
        ("--bs", cell.block.to_string()),
        ("--qd", (cell.depth / cell.connections).to_string()),
        ("--connections", cell.connections.to_string()),
        ("--cores", format!("[{cpu}]")),
        ("--output", "json".to_owned()),
        match length {
            Length::Seconds(seconds) => ("--time", format!("{seconds}s")),
            Length::Timed(time) => ("--time", format!("{}ms", time.as_millis())),
            Length::Ios(ios) | Length::DistinctIos(ios) => ("--size", (ios * u64::from(cell.block)).to_string()),
        },
    ]
}

fn spdk_args(cell: &Cell, target: SocketAddr, length: Length, cpu: u32) -> Vec<(&'static str, String)> {
    let family = if target.is_ipv4() { "IPv4" } else { "IPv6" };
    let ip = target.ip();
    let port = target.port();
    let memory_mib = if cell.block * u32::from(cell.depth) <= SMALL_LOAD_BYTES && cell.connections == 1 {
        SMALL_MEMORY_MIB
    } else {
        MEMORY_MIB
    };
    let mut args = vec![
        ("-s", memory_mib.to_string()),
        ("-c", format!("{:#x}", 1_u64 << cpu)),
        ("-q", cell.depth.to_string()),
        ("-P", cell.connections.to_string()),
        ("-o", cell.block.to_string()),
        ("-w", cell.pattern.rw().to_owned()),
        ("-r", format!("trtype:TCP adrfam:{family} traddr:{ip} trsvcid:{port} subnqn:{NQN} hostnqn:{HOST_NQN}")),
    ];
    if cell.pattern == Pattern::Mixed {
        args.push(("-M", MIX.to_string()));
    }
    match length {
        Length::Seconds(seconds) => args.push(("-t", seconds.to_string())),
        // `spdk_nvme_perf` always requires a time limit, so pass one that is never reached.
        Length::Ios(ios) | Length::DistinctIos(ios) => {
            args.extend([("-d", ios.to_string()), ("-t", LONGEST_S.to_string())])
        }
        Length::Timed(time) => args.push(("-t", (time.as_secs() + 2).to_string())),
    }
    args
}

fn tail(text: &str) -> &str {
    let start = text.len().saturating_sub(TAIL);
    (start..text.len()).find(|at| text.is_char_boundary(*at)).map_or("", |at| &text[at..])
}

/// A running generator. It is killed when dropped.
#[derive(Debug)]
pub struct Running {
    child: Option<Child>,
    deadline: Instant,
    generator: Generator,
}

fn send_signal(pid: u32, signal: Signal) {
    // This fails only for a process that has already exited.
    let _ = kill(Pid::from_raw(i32::try_from(pid).unwrap_or(i32::MAX)), signal);
}

impl Running {
    /// Consumes standard output until it contains `text`. Returns `None` at the end of the output or at the deadline.
    fn wait_for_output(&mut self, text: &str) -> Option<()> {
        let stdout = self.child.as_mut()?.stdout.as_mut()?;
        let mut seen = String::new();
        let mut buffer = [0; 1024];
        while !seen.contains(text) {
            let timeout = PollTimeout::try_from(self.deadline.checked_duration_since(Instant::now())?).ok()?;
            poll(&mut [PollFd::new(stdout.as_fd(), PollFlags::POLLIN)], timeout).ok().filter(|ready| *ready > 0)?;
            let length = stdout.read(&mut buffer).ok().filter(|length| *length > 0)?;
            seen.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
        Some(())
    }

    /// Ends a run of [`Length::Timed`] and returns its results.
    ///
    /// # Errors
    /// See [`Self::finish`].
    pub(crate) fn stop(self) -> Result<Run, String> {
        // `spdk_nvme_perf` computes its rates from the time until the signal. `addax-perf` stops by itself.
        if let (Generator::Spdk(_), Some(child)) = (&self.generator, &self.child) {
            send_signal(child.id(), Signal::SIGINT);
        }
        self.finish()
    }

    /// Whether it has ended.
    #[must_use]
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.as_mut().map(Child::try_wait), Some(Ok(None)))
    }

    /// Waits for the generator to exit and returns its results.
    ///
    /// # Errors
    /// The generator failed, timed out or printed invalid output.
    pub(crate) fn finish(mut self) -> Result<Run, String> {
        let Some(child) = self.child.take() else { return Err("the run has already finished".to_owned()) };
        let pid = child.id();
        // Read the output concurrently, because a full pipe would block the process.
        let reader = thread::spawn(move || child.wait_with_output());
        while !reader.is_finished() {
            if Instant::now() > self.deadline {
                send_signal(pid, Signal::SIGKILL);
                let _ = reader.join();
                return Err(format!("{} timed out", self.generator.name()));
            }
            thread::sleep(Duration::from_millis(10));
        }
        match reader.join() {
            Ok(Ok(output)) => self.generator.read(&output),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the output reader thread panicked".to_owned()),
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Fails only for a process that has ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(generator: &Generator, cell: &str, length: Length) -> String {
        let target = SocketAddr::from(([127, 0, 0, 1], 4420));
        generator.args(&cell.parse().unwrap(), target, length, 1).join(" ")
    }

    #[test]
    fn both_generators_are_asked_for_the_same_load() {
        let ours = Generator::Addax("p".into());
        let upstream = Generator::Spdk("p".into());
        let text = args(&ours, "malloc/mixed/4k/qd32/c4", Length::Seconds(2));
        for part in ["--rw randrw --mix 70", "--bs 4096", "--qd 8 --connections 4", "--cores [1]", "--time 2s"] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let text = args(&upstream, "malloc/mixed/4k/qd32/c4", Length::Seconds(2));
        for part in ["-w randrw", "-M 70", "-o 4096", "-q 32 -P 4", "-c 0x2", "-t 2", "--no-huge -L"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn our_arguments_are_ones_this_program_takes() {
        use clap::Parser;
        let generator = Generator::Addax("p".into());
        for length in
            [Length::Seconds(1), Length::Ios(2048), Length::DistinctIos(64), Length::Timed(Duration::from_millis(500))]
        {
            let text = args(&generator, "lvol-thin/write/4k/qd32/c1", length);
            let parsed = crate::cli::Cli::try_parse_from(std::iter::once("addax-perf").chain(text.split(' ')));
            assert!(parsed.is_ok(), "{text}: {parsed:?}");
        }
    }

    #[test]
    fn a_number_of_ios_bounds_a_run() {
        let ours = Generator::Addax("p".into());
        let upstream = Generator::Spdk("p".into());
        assert!(args(&ours, "lvol-cow/write/4k/qd32/c1", Length::Ios(10)).contains("--size 40960"));
        assert!(args(&upstream, "lvol-cow/write/4k/qd32/c1", Length::Ios(10)).contains("-d 10 -t 60"));
        let large: Cell = "null/read/1m/qd8/c1".parse().unwrap();
        assert!(ours.refuses(&large).is_some() && upstream.refuses(&large).is_none());
    }

    #[test]
    fn a_failed_run_reports_its_output() {
        let target = SocketAddr::from(([127, 0, 0, 1], 1));
        let cell = "null/read/4k/qd8/c1".parse().unwrap();
        let error = Generator::Spdk("/bin/false".into()).start(&cell, target, Length::Seconds(1), 0).unwrap().finish();
        assert!(error.unwrap_err().contains("spdk_nvme_perf: exit status: 1"));
        assert!(Generator::Addax("/nowhere".into()).start(&cell, target, Length::Seconds(1), 0).is_err());
    }
}
