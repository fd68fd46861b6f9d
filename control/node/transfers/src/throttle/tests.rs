//! Runs the throttle's decisions against a model of a host, in simulated time.

use engine_rpc::bdev::{BdevLatencies, Histogram, Latencies};
use mirror_core::Nanos;

use super::schedule::{Admission, PAUSE_MAX, SAMPLE_INTERVAL, Schedule};

const US: Nanos = 1000;
const MS: Nanos = 1000 * US;
const BLOCK_BYTES: u64 = 2 << 20;
/// The time for which a block loads the node. Without a throttle, one block follows the other.
const BLOCK_TIME: Nanos = 10 * MS;
const FULL_SPEED: u64 = 1000 * MS / BLOCK_TIME;
/// Blocks per second at 16 MiB/s.
const LEAST_SPEED: u64 = 8;
/// The time between the host's commands.
const STEP: Nanos = 250 * US;

/// A backup, and one device with a host.
#[derive(Default)]
struct Model {
    schedule: Schedule,
    now: Nanos,
    busy_until: Nanos,
    counters: [u64; 21],
    commands: u64,
}

fn bounds() -> Vec<Nanos> {
    (14..34).map(|bits| 1 << bits).collect()
}

impl Model {
    /// Runs for some seconds. `host` receives the number of a command and whether a block is in progress, and returns the
    /// command's latency, or `None` to skip it. Returns the blocks per second and the 99th-percentile latency.
    fn run(&mut self, seconds: u64, host: impl Fn(u64, bool) -> Option<Nanos>) -> (u64, Nanos) {
        let bounds = bounds();
        let end = self.now + seconds * 1000 * MS;
        let mut blocks = 0;
        let mut latencies = Vec::new();
        while self.now < end {
            if self.now.is_multiple_of(SAMPLE_INTERVAL) {
                self.sample();
            }
            if self.now >= self.busy_until {
                match self.schedule.admit(self.now, BLOCK_BYTES) {
                    Admission::Started => {
                        self.busy_until = self.now + BLOCK_TIME;
                        blocks += 1;
                    }
                    Admission::RetryAt(at) => {
                        assert!(at > self.now && at <= self.now + PAUSE_MAX, "{at} at {}", self.now)
                    }
                }
            }
            self.commands += 1;
            if let Some(latency) = host(self.commands, self.now < self.busy_until) {
                self.counters[bounds.partition_point(|bound| *bound <= latency)] += 1;
                latencies.push(latency);
            }
            self.now += STEP;
        }
        latencies.sort_unstable();
        (blocks / seconds, latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(0))
    }

    fn sample(&mut self) {
        let histogram = |buckets: [u64; 21]| Histogram { bytes: 0, latency_ns: 0, buckets: buckets.to_vec() };
        let read = histogram(self.counters);
        let device = BdevLatencies {
            name: "v.data".to_owned(),
            aliases: Vec::new(),
            read,
            write: histogram([0; 21]),
            errors: 0,
        };
        self.schedule.observe(self.now, Latencies { bounds_ns: bounds(), bdevs: vec![device] });
    }
}

/// A latency between 200 and 500 µs.
fn usual(command: u64) -> Nanos {
    (200 + command * 7919 % 300) * US
}

/// A host of which every `nth` command is slow while a block is in progress.
fn delayed(nth: u64) -> impl Fn(u64, bool) -> Option<Nanos> {
    move |command, is_busy| Some(if is_busy && command.is_multiple_of(nth) { 4 * MS } else { usual(command) })
}

#[test]
fn a_backup_runs_at_full_speed_while_hosts_are_idle() {
    let mut model = Model::default();
    assert!(model.run(1, |_, _| None).0 >= FULL_SPEED * 3 / 4);
    assert_eq!(model.run(20, |_, _| None).0, FULL_SPEED);
}

#[test]
fn a_backup_that_hosts_do_not_notice_only_pauses_for_the_baseline() {
    // The second host has slow commands of its own.
    for nth in [u64::MAX, 125] {
        let host = |command: u64, _| Some(if command.is_multiple_of(nth) { 20 * MS } else { usual(command) });
        let (speed, _) = Model::default().run(30, host);
        assert!(speed >= FULL_SPEED * 85 / 100, "{speed} with {nth}");
    }
}

#[test]
fn a_backup_that_hosts_notice_slows_down_until_they_do_not() {
    // The host arrives either before the backup or during it.
    for idle_seconds in [None, Some(7)] {
        let mut model = Model::default();
        if let Some(seconds) = idle_seconds {
            model.run(seconds, |_, _| None);
        }
        model.run(5, delayed(41));
        let (speed, p99) = model.run(30, delayed(41));
        assert!(p99 <= 2 * 500 * US, "{p99} at {speed}");
        assert!(speed >= 2 * LEAST_SPEED, "{speed}");
    }
}

#[test]
fn a_backup_that_hosts_always_notice_keeps_the_least_speed_and_recovers() {
    let mut model = Model::default();
    model.run(5, delayed(1));
    let (speed, _) = model.run(30, delayed(1));
    assert!((LEAST_SPEED - 1..=LEAST_SPEED).contains(&speed), "{speed}");
    model.run(1, |_, _| None);
    assert_eq!(model.run(5, |_, _| None).0, FULL_SPEED);
    model.run(5, delayed(u64::MAX));
    assert!(model.run(30, delayed(u64::MAX)).0 >= FULL_SPEED * 85 / 100);
}

#[test]
fn rare_commands_do_not_cause_one_pause_each() {
    let (speed, _) = Model::default().run(30, |command, _| command.is_multiple_of(1600).then_some(300 * US));
    assert!(speed >= FULL_SPEED * 85 / 100, "{speed}");
}

#[test]
fn a_device_that_is_recreated_with_new_counters_is_no_evidence() {
    let mut model = Model::default();
    model.run(2, delayed(u64::MAX));
    model.counters = [0; 21];
    assert!(model.run(2, delayed(u64::MAX)).0 >= FULL_SPEED * 85 / 100);
}

#[test]
fn a_backup_proceeds_without_samples() {
    let mut schedule = Schedule::default();
    assert_eq!(schedule.admit(0, BLOCK_BYTES), Admission::RetryAt(PAUSE_MAX));
    assert_eq!(schedule.admit(PAUSE_MAX, BLOCK_BYTES), Admission::Started);
    assert_eq!(schedule.admit(PAUSE_MAX, BLOCK_BYTES), Admission::Started);
}
