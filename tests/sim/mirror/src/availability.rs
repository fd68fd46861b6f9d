//! Fault schedules for rules 33 and 34: outages of the API server, one-sided link faults and slow replicas.
//!
//! Most runs mix these faults with all the others, which tests safety. A *focused* run has the faults of one class only,
//! on a network without latency spikes. Every delay and every ejection in it has a known cause, so the checks of
//! [`crate::progress`] and [`crate::planner`] can be strict.

use crate::Rng;
use crate::faults::{Fault, FaultKind, LinkFault, MS, Restore, Shutdown};
use crate::health::Set;
use crate::world::REPLICAS;

/// The class of faults in a focused run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Focus {
    /// The API server is down for a long time. Meanwhile a replica may fail, another may restart, and so may the engine.
    Outage,
    /// The storage link of the engine's node fails.
    EngineLink,
    /// Two replicas fail, while the API server is available.
    TwoReplicas,
    /// One or two replicas are slow.
    SomeSlow,
    /// All replicas are slow.
    AllSlow,
}

impl Focus {
    /// Returns the focus of a seed. One seed in five has one.
    pub(crate) fn of(seed: u64) -> Option<Self> {
        match Rng::salted(seed ^ 0xf0c5_f0c5).range(0, 100) {
            0..8 => Some(Self::Outage),
            8..14 => Some(Self::EngineLink),
            14..16 => Some(Self::TwoReplicas),
            16..19 => Some(Self::SomeSlow),
            19 => Some(Self::AllSlow),
            _ => None,
        }
    }
}

/// A fault schedule under construction. All times are in milliseconds.
struct Schedule {
    rng: Rng,
    faults: Vec<Fault>,
}

/// Draws the faults of a seed. They have a generator of their own, so that they do not change its other faults.
pub(crate) fn draw(seed: u64, focus: Option<Focus>, until_ns: u64) -> Vec<Fault> {
    let mut schedule = Schedule { rng: Rng::salted(seed ^ 0x33_34_33_34), faults: Vec::new() };
    match focus {
        Some(focus) => schedule.focus_on(focus),
        None => schedule.mix(until_ns / MS),
    }
    schedule.faults.retain(|fault| fault.at < until_ns);
    schedule.faults
}

impl Schedule {
    fn add(&mut self, at: u64, duration: u64, kind: FaultKind) {
        self.faults.push(Fault { at: at * MS, for_ns: duration * MS, kind });
    }

    /// Adds a fault with the given probability in thousandths, at a random time in `starts`, until the time `end`.
    fn maybe(&mut self, permille: u64, starts: std::ops::Range<u64>, end: u64, kind: FaultKind) {
        if self.rng.permille(permille) {
            let at = self.rng.range(starts.start, starts.end);
            self.add(at, end.saturating_sub(at).max(1), kind);
        }
    }

    fn outage(&mut self) -> FaultKind {
        FaultKind::ApiOutage { hangs: self.rng.permille(500) }
    }

    fn link_fault(&mut self) -> FaultKind {
        let all = [LinkFault::Down, LinkFault::CannotSend, LinkFault::CannotReceive, LinkFault::Flapping];
        FaultKind::EngineLink(all[self.rng.index(all.len())])
    }

    fn replica_fault(&mut self, replica: usize) -> FaultKind {
        match self.rng.range(0, 8) {
            0..3 => FaultKind::MachineLoss(replica),
            3..5 => FaultKind::ReplicaCrash(replica),
            5 => FaultKind::CutActive(replica),
            6 => FaultKind::DiskHang(replica),
            _ => FaultKind::WriteErrors(replica),
        }
    }

    fn focus_on(&mut self, focus: Focus) {
        let start = self.rng.range(100, 500);
        let end = self.rng.range(1900, 2500);
        let replica = self.rng.index(REPLICAS);
        match focus {
            Focus::Outage => {
                let outage = self.outage();
                self.add(start, end - start, outage);
                let fault = self.replica_fault(replica);
                let latest = if self.rng.permille(500) { start + 1 } else { start + 600 };
                self.maybe(850, start..latest, end, fault);
                self.maybe(500, start..start + 900, 0, FaultKind::EngineCrash);
                self.maybe(200, start..start + 900, 0, FaultKind::EngineCrash);
                self.maybe(100, start..end, 0, FaultKind::EngineReboot);
                let at = self.rng.range(start + 300, start + 900);
                let returns = at + self.rng.range(50, 700);
                self.maybe(300, at..at + 1, returns, FaultKind::ReplicaCrash((replica + 1) % REPLICAS));
            }
            Focus::EngineLink => {
                let fault = self.link_fault();
                self.add(start, end - start, fault);
                let idle_end = self.rng.range(start + 700, end);
                self.maybe(400, start - 60..start - 30, idle_end, FaultKind::HostsIdle);
            }
            Focus::TwoReplicas => {
                self.add(start, end - start, FaultKind::MachineLoss(replica));
                let latest = if self.rng.permille(500) { start + 1 } else { start + 600 };
                self.maybe(1000, start..latest, end, FaultKind::MachineLoss((replica + 1) % REPLICAS));
                self.maybe(400, start - 60..start - 30, end, FaultKind::HostsIdle);
            }
            Focus::SomeSlow => {
                self.add(start, end - start, FaultKind::Slow { replicas: 1 << replica });
                self.maybe(300, start..start + 900, end, FaultKind::Slow { replicas: 1 << ((replica + 1) % REPLICAS) });
                let outage = self.outage();
                self.maybe(200, start..start + 300, end, outage);
            }
            Focus::AllSlow => self.add(start, end - start, FaultKind::Slow { replicas: Set::ALL.0 }),
        }
    }

    fn mix(&mut self, until: u64) {
        let count = if self.rng.permille(500) { self.rng.range(1, 3) } else { 0 };
        for _ in 0..count {
            // Hosts are busiest in the first half of a run.
            let latest = if self.rng.permille(700) { until / 2 } else { until };
            let start = self.rng.range(20, latest.max(21));
            let end = start + self.rng.range(50, 1000);
            let replicas = u8::try_from(self.rng.range(1, 1 << REPLICAS)).unwrap_or(1);
            let kind = match self.rng.range(0, 11) {
                0..4 => {
                    self.outage_with_failures(start, end + 200);
                    continue;
                }
                4..7 => {
                    self.split(start, end + 400);
                    continue;
                }
                7 => {
                    self.shrink_before_outage(start, end);
                    continue;
                }
                8..10 => self.link_fault(),
                _ => FaultKind::Slow { replicas },
            };
            self.add(start, end - start, kind);
        }
    }

    /// The engine ejects a replica during an outage, and restarts or fails. When the API server returns, the record may
    /// be behind, the ejected replica may be back, and the others may be gone.
    fn outage_with_failures(&mut self, start: u64, end: u64) {
        let outage = self.outage();
        self.add(start, end - start, outage);
        let first = self.rng.index(REPLICAS);
        let fault = self.replica_fault(first);
        let returns = self.rng.range(start + 150, end + 100);
        // A replica that fails before the outage may be rejoining when it starts.
        self.maybe(900, start.saturating_sub(150)..start + 50, returns, fault);
        self.maybe(500, start..end, 0, FaultKind::EngineCrash);
        self.maybe(300, start + 100..start + 250, 0, FaultKind::EngineCrash);
        self.maybe(400, start..end, 0, FaultKind::EngineReboot);
        self.maybe(100, start.saturating_sub(15)..start, 0, FaultKind::CleanSwitch);
        let restore = Restore { replicas: 1 << ((first + 1) % REPLICAS), reboots: false, shutdown: Shutdown::Crash };
        self.maybe(200, start.saturating_sub(200)..start + 100, end - 20, FaultKind::Restore(restore));
        for other in (0..REPLICAS).filter(|other| *other != first) {
            let returns = end + self.rng.range(0, 600);
            self.maybe(400, start + 100..end, returns, FaultKind::ReplicaCrash(other));
        }
    }

    /// The membership store shrinks the in-sync set to one replica. In the outage that follows, the ejected replicas are a
    /// majority that knows nothing of that.
    fn shrink_before_outage(&mut self, start: u64, end: u64) {
        let last = self.rng.index(REPLICAS);
        let shrunk = start + self.rng.range(150, 500);
        for other in (0..REPLICAS).filter(|other| *other != last) {
            self.add(start, shrunk + 10 - start, FaultKind::ReplicaCrash(other));
        }
        let outage = self.outage();
        self.add(shrunk, end - start, outage);
        self.maybe(700, shrunk..shrunk + 50, shrunk + end - start, FaultKind::ReplicaCrash(last));
        let kind = if self.rng.permille(500) { FaultKind::EngineCrash } else { FaultKind::EngineReboot };
        self.maybe(1000, shrunk..shrunk + 100, 0, kind);
    }

    /// The engine loses the membership store and one replica, and continues with the others. Another engine opens the
    /// volume meanwhile, and reaches those others late or never.
    fn split(&mut self, start: u64, end: u64) {
        let lost = self.rng.index(REPLICAS);
        self.add(start, end - start, FaultKind::CutActiveFromStore);
        self.add(start, end - start, FaultKind::CutActive(lost));
        for kept in (0..REPLICAS).filter(|kept| *kept != lost) {
            let until = if self.rng.permille(500) { end } else { self.rng.range(start, end) };
            self.maybe(800, start..start + 1, until, FaultKind::CutStandby(kept));
            // The engine then does not notice that the replica is fenced, and reads from another one.
            self.maybe(600, until.saturating_sub(20)..until, end + 300, FaultKind::CutActive(kept));
        }
        self.maybe(1000, start..start + 300, 0, FaultKind::Takeover);
        self.maybe(300, start..end, 0, FaultKind::EngineCrash);
    }
}
