//! Counters that show how often the runs reach the situations of rules 33 and 34.

use std::fmt;

use crate::faults::MS;

/// Statistics of one run, or of several.
#[derive(Debug, Clone, Copy, Default)]
pub struct Coverage {
    /// Ejections that the replicas committed while the engine could not reach the membership store.
    pub commits_on_replicas: u32,
    /// Writes that completed under the bound for a healthy majority, while the engine could not reach the membership
    /// store and a replica in its record was faulty.
    pub writes_without_store: u32,
    /// Times that the record caught up with a committed ejection.
    pub catch_ups: u32,
    /// Times that a new engine found the record behind a committed ejection.
    pub ejections_followed: u32,
    /// Engines that reopened the volume from their log.
    pub reopens: u32,
    /// Reboots of the engine's machine while it could not reach the membership store.
    pub reboots_without_store: u32,
    /// Rounds in which an engine waited for a verdict.
    pub verdict_waits: u32,
    /// Decisions to move the volume.
    pub moves: u32,
    /// Rounds in which the engine was told to eject its lost replicas.
    pub verdicts_to_eject: u32,
    /// Rounds in which the engine was told to eject them only for a host's command.
    pub verdicts_for_hosts: u32,
    /// Decisions that were based on an outdated report.
    pub outdated_reports: u32,
    /// Replicas that left the in-sync set because they were slow.
    pub slow_ejections: u32,
    /// Longest time for which a command waited with a healthy majority, in a focused run.
    pub longest_with_majority_ns: u64,
    /// The same in a run with latency spikes.
    pub longest_with_spikes_ns: u64,
    /// Longest time for which a command waited while the volume could move or eject its lost replicas.
    pub longest_with_verdict_ns: u64,
}

impl Coverage {
    /// Adds the statistics of another run.
    pub fn add(&mut self, other: &Self) {
        self.commits_on_replicas += other.commits_on_replicas;
        self.writes_without_store += other.writes_without_store;
        self.catch_ups += other.catch_ups;
        self.ejections_followed += other.ejections_followed;
        self.reopens += other.reopens;
        self.reboots_without_store += other.reboots_without_store;
        self.verdict_waits += other.verdict_waits;
        self.moves += other.moves;
        self.verdicts_to_eject += other.verdicts_to_eject;
        self.verdicts_for_hosts += other.verdicts_for_hosts;
        self.outdated_reports += other.outdated_reports;
        self.slow_ejections += other.slow_ejections;
        self.longest_with_majority_ns = self.longest_with_majority_ns.max(other.longest_with_majority_ns);
        self.longest_with_spikes_ns = self.longest_with_spikes_ns.max(other.longest_with_spikes_ns);
        self.longest_with_verdict_ns = self.longest_with_verdict_ns.max(other.longest_with_verdict_ns);
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "without the API server: {} ejections, {} writes with a faulty replica, {} reboots; {} restarts from the log, \
             {} catch-ups, {} opens that followed an ejection",
            self.commits_on_replicas,
            self.writes_without_store,
            self.reboots_without_store,
            self.reopens,
            self.catch_ups,
            self.ejections_followed
        )?;
        writeln!(
            f,
            "{} waits for a verdict: {} moves, {} verdicts to eject, {} to eject for a host, {} outdated reports; \
             {} slow replicas ejected",
            self.verdict_waits,
            self.moves,
            self.verdicts_to_eject,
            self.verdicts_for_hosts,
            self.outdated_reports,
            self.slow_ejections
        )?;
        write!(
            f,
            "longest wait of a command: {} ms with a healthy majority, {} ms with latency spikes, {} ms for a verdict",
            self.longest_with_majority_ns / MS,
            self.longest_with_spikes_ns / MS,
            self.longest_with_verdict_ns / MS
        )
    }
}
