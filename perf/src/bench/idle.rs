//! Measurements outside the matrix: the cost of an idle engine, and its RPC latency at full load.
//!
//! *Many connected volumes, no I/O*: CPU time over [`WINDOW`] with and without keep-alives; latency of the first I/O
//! after such a window compared with the busy latency and with the cost of waking a bare thread; memory per volume.
//! *Full load*: RPC latency while the engine, confined to one CPU, serves I/O at depth 128.
//!
//! *Hosts* are plain sockets of this process and generate no load. The host that times an I/O polls on the load CPU,
//! both before the I/O ([`AWAKE`]) and while it waits, so that the result shows the engine's wake-up time and not this
//! process's. SPDK never sleeps, so its result shows the remaining overhead of this process.
//!
//! *Failures.* Measurements that could not be taken are omitted, and a note gives the reason.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use nvme_test_host::{Host, Names, Queue, Wait, WireError};
use serde_json::json;

use super::ab_test::BenchContext;
use super::baseline;
use super::generator::Length;
use super::matrix::{Cell, Device, Pattern};
use super::results::{BenchResults, Extra};
use super::setup;
use super::stats::quantile;
use super::target::{Memory, Side, Subject, apply, free_port, version};
use crate::plane::process::{DataPlane, pin_thread};
use crate::plane::procfs;
use crate::plane::rpc::Connection;
use crate::run::Failure;

/// Length of an idle window.
const WINDOW: Duration = Duration::from_secs(10);
/// The host busy-polls for this long at the end of a window, so that its CPU is fully awake when the I/O starts.
const AWAKE: Duration = Duration::from_millis(200);
/// Number of windows without keep-alives. Each yields one first-I/O sample.
const WINDOWS: usize = 5;
/// Keep-alive timeout of the hosts, in milliseconds. It is long because one thread serves all hosts.
const KEEP_ALIVE_MS: u32 = 120_000;
/// Keep-alive interval of each host in the measurement with keep-alives.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(10);
/// Number of I/Os used to measure the busy latency.
const BUSY_IOS: usize = 2000;
/// Duration of the load during which RPCs are timed, in seconds.
const LOAD_SECONDS: u32 = 4;
/// Pause between calls.
const CALL_PAUSE: Duration = Duration::from_millis(5);

/// Limit on the total CPU use with all volumes connected and idle, in percent of one CPU.
const CPU_LIMIT: f64 = 1.0;
/// Limit on the extra latency of the first I/O, in microseconds.
const FIRST_LIMIT: f64 = 100.0;
/// Limit on memory with one volume, in MiB.
const ONE_LIMIT: f64 = 64.0;
/// Limit on memory per additional volume, in MiB.
const MORE_LIMIT: f64 = 2.0;
/// Limit on RPC latency at full load, in milliseconds.
const CALL_LIMIT: f64 = 10.0;

/// Named measurements of one data plane.
type Metrics = Vec<(&'static str, f64)>;

/// The metrics: name, unit, limit and method.
const KINDS: [(&str, &str, Option<f64>, &str); 9] = [
    ("idle processor", "% of a core", Some(CPU_LIMIT), "connected volumes without I/O or keep-alives, over 10 s"),
    (
        "idle processor with keep-alives",
        "% of a core",
        Some(CPU_LIMIT),
        "as above, with a keep-alive from each host every 10 s",
    ),
    (
        "first I/O after idle, above busy",
        "µs",
        Some(FIRST_LIMIT),
        "median 4 KiB read after 10 s without I/O, minus the median at depth 1",
    ),
    (
        "bare sockets after idle, above busy",
        "µs",
        None,
        "as above, from a thread that blocks in the kernel: the wake-up cost of this machine",
    ),
    ("4 KiB read at depth 1, busy", "µs", None, "median, measured by a polling host"),
    ("memory with one volume", "MiB", Some(ONE_LIMIT), "resident, one connected volume, default memory options"),
    ("memory for each further volume", "MiB", Some(MORE_LIMIT), "resident, connected and idle"),
    (
        "RPC at full load, p99",
        "ms",
        Some(CALL_LIMIT),
        "bdev_get_bdevs, with the whole data plane on one CPU serving 4 KiB reads at depth 128",
    ),
    ("RPC at full load, p50", "ms", None, "as above"),
];

/// Measures both sides and adds the results.
///
/// # Errors
/// The benchmark was interrupted.
pub fn measure(course: &BenchContext<'_>, race: &mut BenchResults) -> Result<(), Failure> {
    let mut found: Vec<(Metrics, Metrics)> = Vec::new();
    for (side, of_addax) in [(Some(&course.addax), true), (course.spdk.as_ref(), false)] {
        let Some(side) = side else { continue };
        course.printer.line(&format!("idle: {} with {} volumes", side.name(), course.args.idle_volumes));
        let mut figures = Metrics::new();
        for part in [when_idle, under_load] {
            course.check()?;
            if let Err(why) = part(course, side, race, &mut figures) {
                course.check()?;
                race.notes.push(format!("{}: the idle and RPC measurements are incomplete: {why}", side.name()));
            }
        }
        found.push(if of_addax { (figures, Metrics::new()) } else { (Metrics::new(), figures) });
    }
    let (addax, spdk): (Vec<Metrics>, Vec<Metrics>) = found.into_iter().unzip();
    let addax = addax.concat();
    let spdk = spdk.concat();
    for (name, unit, limit, how) in KINDS {
        let of = |figures: &Metrics| figures.iter().find(|(found, _)| *found == name).map(|(_, value)| *value);
        let ours = of(&addax);
        let upstream = of(&spdk);
        if ours.is_some() || upstream.is_some() {
            let name = name.to_owned();
            let unit = unit.to_owned();
            let how = format!("{how}; {} volumes", course.args.idle_volumes);
            race.extras.push(Extra { name, unit, addax: ours, spdk: upstream, limit, how });
        }
    }
    Ok(())
}

fn when_idle(
    course: &BenchContext<'_>,
    side: &Side,
    race: &mut BenchResults,
    figures: &mut Metrics,
) -> Result<(), String> {
    let count = usize::from(course.args.idle_volumes);
    let plane = side.start(course.directory, course.args.target_cpu, Memory::Least)?;
    remember_version(side, &plane, race)?;
    let port = free_port()?;
    apply(&plane, &setup::many_volumes(count, port))?;
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let fail = |e: WireError| e.to_string();
    let mut hosts = vec![Idle::connect(address, 0).map_err(fail)?];
    hosts[0].queue.read(0, 1, 4096).map_err(fail)?;
    let one = rss_mib(&plane)?;
    figures.push(("memory with one volume", one));
    for index in 1..count {
        hosts.push(Idle::connect(address, index).map_err(fail)?);
    }
    figures.push(("memory for each further volume", (rss_mib(&plane)? - one) / (count - 1) as f64));
    let load_cpu = course.args.load_cpu;
    let busy = on_cpu(load_cpu, || busy_us(&mut hosts[0].queue).map_err(fail))?;
    figures.push(("4 KiB read at depth 1, busy", busy));

    let cpu = |from: Duration| Ok::<_, String>(percent(from, cpu_time(&plane)?, WINDOW));
    let began = cpu_time(&plane)?;
    keep_alive_for(&mut hosts, WINDOW).map_err(fail)?;
    figures.push(("idle processor with keep-alives", cpu(began)?));
    let mut shares = Vec::new();
    let mut firsts = Vec::new();
    for _ in 0..WINDOWS {
        if course.check().is_err() {
            return Err("interrupted".to_owned());
        }
        let began = cpu_time(&plane)?;
        let first = on_cpu(load_cpu, || {
            pass(WINDOW);
            timed_read(&mut hosts[0].queue, 0).map_err(fail)
        })?;
        shares.push(cpu(began)?);
        firsts.push(first);
        hosts.iter_mut().try_for_each(|host| host.host.keep_alive()).map_err(fail)?;
    }
    figures.push(("idle processor", median(&mut shares)));
    figures.push(("first I/O after idle, above busy", median(&mut firsts) - busy));
    let target_cpu = course.args.target_cpu;
    let bare = || baseline::after_idle(|| pass(WINDOW), WINDOWS, 4096, target_cpu).map_err(|e| e.to_string());
    figures.push(("bare sockets after idle, above busy", median(&mut on_cpu(load_cpu, bare)?) - busy));
    Ok(())
}

/// Waits for `time`, busy-polling at the end.
fn pass(time: Duration) {
    let began = Instant::now();
    thread::sleep(time.saturating_sub(AWAKE));
    while began.elapsed() < time {
        std::hint::spin_loop();
    }
}

/// Runs `what` in a thread pinned to `cpu`. The calling thread, and the processes that it starts, stay unpinned.
fn on_cpu<T: Send>(cpu: u32, what: impl FnOnce() -> Result<T, String> + Send) -> Result<T, String> {
    thread::scope(|scope| {
        let pinned = scope.spawn(move || {
            pin_thread(cpu).map_err(|e| format!("cannot pin a thread to CPU {cpu}: {e}")).and_then(|()| what())
        });
        pinned.join().unwrap_or_else(|_| Err("a measuring thread has panicked".to_owned()))
    })
}

fn remember_version(side: &Side, plane: &DataPlane, race: &mut BenchResults) -> Result<(), String> {
    let version = version(plane)?;
    match side {
        Side::Addax(_) => race.addax = version,
        Side::Spdk(_) => race.spdk = Some(version),
    }
    Ok(())
}

/// An idle connected host with an admin queue and one I/O queue.
#[derive(Debug)]
struct Idle {
    host: Host,
    queue: Queue,
}

impl Idle {
    fn connect(address: SocketAddr, index: usize) -> Result<Self, WireError> {
        let names = Names::new(&setup::many_nqn(index), &format!("nqn.2026-11.io.addax:host:idle-{index}"));
        let host = Host::connect(address, names, KEEP_ALIVE_MS)?;
        let mut queue = host.io_queue(1, 32)?;
        queue.set_wait(Wait::Spin)?;
        Ok(Self { host, queue })
    }
}

/// Sends a keep-alive from each host every [`KEEP_ALIVE_EVERY`], staggered as with real hosts.
fn keep_alive_for(hosts: &mut [Idle], time: Duration) -> Result<(), WireError> {
    let step = KEEP_ALIVE_EVERY / u32::try_from(hosts.len()).unwrap_or(u32::MAX).max(1);
    let began = Instant::now();
    let count = hosts.len();
    for turn in 0.. {
        if began.elapsed() >= time {
            break;
        }
        hosts[turn % count].host.keep_alive()?;
        thread::sleep(step);
    }
    Ok(())
}

fn timed_read(queue: &mut Queue, lba: u64) -> Result<f64, WireError> {
    let began = Instant::now();
    queue.read(lba, 1, 4096)?;
    Ok(began.elapsed().as_secs_f64() * 1e6)
}

fn busy_us(queue: &mut Queue) -> Result<f64, WireError> {
    let mut all = Vec::with_capacity(BUSY_IOS);
    for lba in 0..BUSY_IOS as u64 {
        all.push(timed_read(queue, lba)?);
    }
    Ok(median(&mut all))
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    quantile(values, 0.5).unwrap_or(f64::NAN)
}

fn percent(before: Duration, after: Duration, period: Duration) -> f64 {
    after.saturating_sub(before).as_secs_f64() / period.as_secs_f64() * 100.0
}

fn cpu_time(plane: &DataPlane) -> Result<Duration, String> {
    procfs::cpu_time(plane.pid()).ok_or_else(|| "cannot read the CPU time of the data plane".to_owned())
}

fn rss_mib(plane: &DataPlane) -> Result<f64, String> {
    let bytes = procfs::rss_bytes(plane.pid()).ok_or("cannot read the memory use of the data plane")?;
    Ok(bytes as f64 / 1_048_576.0)
}

fn under_load(
    course: &BenchContext<'_>,
    side: &Side,
    _: &mut BenchResults,
    figures: &mut Metrics,
) -> Result<(), String> {
    let cell = Cell { device: Device::Null, pattern: Pattern::Read, block: 4096, depth: 128, connections: 1 };
    let target_cpu = course.args.target_cpu;
    let load_cpu = course.args.load_cpu;
    let contestant = Subject::prepare(side, cell.device, cell.lba(), course.directory, target_cpu);
    let contestant = contestant.map_err(|e| e.to_string())?;
    let calls = contestant.while_loaded(|address, socket| {
        let mut running = course.generator.start(&cell, address, Length::Seconds(LOAD_SECONDS), load_cpu)?;
        // Wait for the generator to start. It exits by itself.
        thread::sleep(Duration::from_secs(1));
        let mut connection = Connection::open(socket).map_err(|e| e.to_string())?;
        let mut calls = Vec::new();
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(u64::from(LOAD_SECONDS) - 2) && !running.has_ended() {
            let began = Instant::now();
            connection.call("bdev_get_bdevs", &json!({})).map_err(|e| e.to_string())?;
            calls.push(began.elapsed().as_secs_f64() * 1e3);
            thread::sleep(CALL_PAUSE);
        }
        running.finish()?;
        Ok(calls)
    });
    let mut calls = calls?;
    calls.sort_by(f64::total_cmp);
    for (name, part) in [("RPC at full load, p99", 0.99), ("RPC at full load, p50", 0.5)] {
        figures.extend(quantile(&calls, part).map(|ms| (name, ms)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_of_one_cpu() {
        let seconds = Duration::from_secs_f64;
        assert_eq!(percent(seconds(1.0), seconds(1.5), seconds(10.0)), 5.0);
        assert_eq!(percent(seconds(2.0), seconds(1.0), seconds(10.0)), 0.0);
        assert_eq!(median(&mut [3.0, 1.0, 2.0]), 2.0);
    }

    #[test]
    fn every_figure_has_a_kind() {
        let names: std::collections::BTreeSet<_> = KINDS.iter().map(|kind| kind.0).collect();
        assert_eq!(names.len(), KINDS.len());
    }
}
