//! The decisions of a gate, without I/O. [`engine_rpc::gate`] has the table of what passes, waits and fails.
//!
//! "Change" means a write or a discard of a host. `T` is the caller's handle for a held I/O.
//!
//! *Invariants.*
//! - Writable bytes are readable and not failed.
//! - A change passes only after every earlier change that overlaps it has left the ledger (write ordering, rule 2; host
//!   reconnection, rule 17).
//! - No fill write to a byte is in flight or begins once a change to that byte has passed (irreversible facts,
//!   rule 30).
//!
//! The caller must call [`Ledger::release`] after every update, withdrawal and opening, and when [`Ledger::end_fill`]
//! asks for it.
//!
//! *Bounds.* Beyond [`RANGES_MAX`] separate ranges, only those that adjoin an existing one are accepted. The queue
//! depths of the frontends bound the held I/O and the fill writes.
//!
//! # Example
//! A host writes to a range that is not loaded, and the ledger holds the write. The loader marks the range as writable
//! while one of its fill writes there is still in flight, so the write stays held. When the fill write ends,
//! [`Ledger::release`] passes the host's write. Any later fill write to the range is rejected.

use std::ops::Range;

use engine_rpc::gate::{DEMANDS_MAX, Demand, DemandKind, Demands, GateState, GateStatus};
use slab::Slab;

use super::ranges::RangeSet;

/// Number of separate ranges at which a gate stops accepting more. They take about 30 MiB.
pub(super) const RANGES_MAX: usize = 1 << 20;

/// What happens to an I/O that does not wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Pass,
    Fail,
}

/// What the loader reports about a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mark {
    Readable,
    Writable,
    Failed,
}

/// The ledger has [`RANGES_MAX`] ranges.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Full;

struct Held<T> {
    /// The position in the order of arrival, from 1.
    number: u64,
    kind: DemandKind,
    range: Range<u64>,
    handle: T,
}

/// The state of a gate that has been closed.
pub(super) struct Ledger<T> {
    size: u64,
    is_open: bool,
    readable: RangeSet,
    writable: RangeSet,
    failed: RangeSet,
    /// The fill writes in flight.
    fills: Slab<Range<u64>>,
    /// The held I/O, oldest first.
    held: Vec<Held<T>>,
    /// The bytes of the held changes.
    reserved: RangeSet,
    last_number: u64,
}

impl<T> Ledger<T> {
    /// Returns a ledger whose first `size` bytes are closed.
    pub(super) fn new(size: u64) -> Self {
        Self {
            size,
            is_open: false,
            readable: RangeSet::default(),
            writable: RangeSet::default(),
            failed: RangeSet::default(),
            fills: Slab::new(),
            held: Vec::new(),
            reserved: RangeSet::default(),
            last_number: 0,
        }
    }

    pub(super) fn status(&self) -> GateStatus {
        GateStatus {
            state: if self.is_open { GateState::Open } else { GateState::Closed },
            size_bytes: self.size,
            readable_bytes: self.readable.bytes(),
            writable_bytes: self.writable.bytes(),
            failed_bytes: self.failed.bytes(),
            held: self.held.len() as u64,
        }
    }

    /// Whether all future I/O of hosts passes.
    pub(super) fn is_finished(&self) -> bool {
        self.is_open && self.fills.is_empty() && self.held.is_empty()
    }

    /// Returns the part of a range that the gate covers.
    fn covered(&self, range: &Range<u64>) -> Range<u64> {
        range.start.min(self.size)..range.end.min(self.size)
    }

    /// Decides about an I/O that follows all held I/O. `None` means that the caller must [`hold`](Self::hold) or drop it.
    pub(super) fn decide(&self, kind: DemandKind, range: &Range<u64>) -> Option<Admission> {
        let covered = self.covered(range);
        let fails = match kind {
            DemandKind::Read => self.failed.within(&covered).any(|part| !self.readable.contains(&part)),
            DemandKind::Write => self.failed.overlaps(&covered),
            DemandKind::Discard => false,
        };
        if fails {
            return Some(Admission::Fail);
        }
        let is_filling = || self.fills.iter().any(|(_, fill)| fill.start.max(range.start) < fill.end.min(range.end));
        let waits =
            !self.is_loaded(kind, range) || kind != DemandKind::Read && (self.reserved.overlaps(range) || is_filling());
        (!waits).then_some(Admission::Pass)
    }

    fn is_loaded(&self, kind: DemandKind, range: &Range<u64>) -> bool {
        let needed = if kind == DemandKind::Read { &self.readable } else { &self.writable };
        needed.contains(&self.covered(range))
    }

    pub(super) fn hold(&mut self, kind: DemandKind, range: Range<u64>, handle: T) {
        self.last_number += 1;
        self.keep(Held { number: self.last_number, kind, range, handle });
    }

    fn keep(&mut self, held: Held<T>) {
        if held.kind != DemandKind::Read {
            self.reserved.insert(&held.range);
        }
        self.held.push(held);
    }

    /// Removes the held I/O that no longer waits. The caller must act on it in this order, before any new I/O.
    pub(super) fn release(&mut self) -> Vec<(T, Admission)> {
        self.reserved = RangeSet::default();
        let mut released = Vec::new();
        for held in std::mem::take(&mut self.held) {
            match self.decide(held.kind, &held.range) {
                Some(admission) => released.push((held.handle, admission)),
                None => self.keep(held),
            }
        }
        released
    }

    /// Removes the selected I/O, which then never passes.
    pub(super) fn withdraw(&mut self, is_selected: impl Fn(&T) -> bool) -> Vec<T> {
        self.held.extract_if(.., |held| is_selected(&held.handle)).map(|held| held.handle).collect()
    }

    /// Records a report of the loader.
    pub(super) fn mark(&mut self, mark: Mark, range: &Range<u64>) -> Result<(), Full> {
        let range = self.covered(range);
        let set = match mark {
            Mark::Readable => &self.readable,
            Mark::Writable => &self.writable,
            Mark::Failed => &self.failed,
        };
        let is_full = self.readable.count() + self.writable.count() + self.failed.count() >= RANGES_MAX;
        if is_full && !range.is_empty() && set.touching(&range).is_none() {
            return Err(Full);
        }
        if mark == Mark::Failed {
            self.failed.insert(&range);
            self.writable.within(&range).for_each(|part| self.failed.remove(&part));
            return Ok(());
        }
        self.readable.insert(&range);
        self.failed.remove(&range);
        if mark == Mark::Writable {
            self.writable.insert(&range);
        }
        Ok(())
    }

    /// Makes everything writable.
    pub(super) fn open(&mut self) {
        self.is_open = true;
        self.readable.insert(&(0..self.size));
        self.writable.insert(&(0..self.size));
        self.failed = RangeSet::default();
    }

    /// Registers a fill write and returns its key, or `None` if a host may have written to its range.
    pub(super) fn begin_fill(&mut self, range: Range<u64>) -> Option<usize> {
        (!self.is_open && range.end <= self.size && !self.writable.overlaps(&range)).then(|| self.fills.insert(range))
    }

    /// Records the completion of a fill write. Returns whether held I/O may have waited for it.
    pub(super) fn end_fill(&mut self, key: usize) -> bool {
        self.fills.try_remove(key).is_some_and(|range| self.writable.overlaps(&range))
    }

    /// Returns the number of the latest I/O that was held.
    pub(super) fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Returns the held I/O after the number `after` that waits for the loader.
    pub(super) fn demands(&self, after: u64) -> Demands {
        let later = &self.held[self.held.partition_point(|held| held.number <= after)..];
        let mut waiting = later.iter().filter(|held| !self.is_loaded(held.kind, &held.range));
        let demand = |held: &Held<T>| {
            let Range { start, end } = self.covered(&held.range);
            Demand { offset: start, length: end - start, kind: held.kind }
        };
        let demands = waiting.by_ref().take(DEMANDS_MAX).map(demand).collect();
        let next = waiting.next().map_or(self.last_number, |held| held.number - 1);
        Demands { state: self.status().state, demands, next }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// The gate covers `SIZE` bytes of a volume that is a little larger.
    const SIZE: u64 = 16;

    #[derive(Debug, Clone)]
    enum Step {
        Submit(DemandKind, Range<u64>),
        Mark(Mark, Range<u64>),
        BeginFill(Range<u64>),
        EndFill(usize),
        Withdraw(usize),
        Open,
    }

    fn step() -> impl Strategy<Value = Step> {
        let range = || (0..SIZE + 2, 0..6_u64).prop_map(|(start, length)| start..start + length);
        let kind = prop::sample::select(vec![DemandKind::Read, DemandKind::Write, DemandKind::Discard]);
        let mark = prop::sample::select(vec![Mark::Readable, Mark::Writable, Mark::Failed]);
        prop_oneof![
            30 => (kind, range()).prop_map(|(kind, range)| Step::Submit(kind, range)),
            20 => (mark, range()).prop_map(|(mark, range)| Step::Mark(mark, range)),
            12 => range().prop_map(Step::BeginFill),
            8 => (0..8_usize).prop_map(Step::EndFill),
            4 => (0..3_usize).prop_map(Step::Withdraw),
            1 => Just(Step::Open),
        ]
    }

    #[derive(Clone, Copy, Default)]
    struct Byte {
        readable: bool,
        writable: bool,
        failed: bool,
        /// Whether a host's change has passed.
        changed: bool,
    }

    const LOADED: Byte = Byte { readable: true, writable: true, failed: false, changed: false };

    /// A gate that decides byte by byte.
    struct Model {
        bytes: Vec<Byte>,
        fills: Vec<(usize, Range<u64>)>,
        held: Vec<(usize, DemandKind, Range<u64>)>,
    }

    impl Model {
        fn at(&mut self, range: &Range<u64>) -> &mut [Byte] {
            &mut self.bytes[range.start as usize..range.end as usize]
        }

        fn lacks(&self, kind: DemandKind, at: u64) -> bool {
            let byte = self.bytes[at as usize];
            if kind == DemandKind::Read { !byte.readable } else { !byte.writable }
        }

        fn mark(&mut self, mark: Mark, range: &Range<u64>) {
            for byte in self.at(range) {
                byte.readable |= mark != Mark::Failed;
                byte.writable |= mark == Mark::Writable;
                byte.failed = mark == Mark::Failed && !byte.writable;
            }
        }

        fn release(&mut self) -> Vec<(usize, Admission)> {
            let mut released = Vec::new();
            for (id, kind, range) in std::mem::take(&mut self.held) {
                let fails = |at| kind != DemandKind::Discard && self.lacks(kind, at) && self.bytes[at as usize].failed;
                let is_busy = |at| {
                    self.fills.iter().any(|(_, fill)| fill.contains(&at))
                        || self.held.iter().any(|(_, kind, held)| *kind != DemandKind::Read && held.contains(&at))
                };
                if range.clone().any(fails) {
                    released.push((id, Admission::Fail));
                } else if range.clone().any(|at| self.lacks(kind, at) || kind != DemandKind::Read && is_busy(at)) {
                    self.held.push((id, kind, range));
                } else {
                    self.at(&range).iter_mut().for_each(|byte| byte.changed |= kind != DemandKind::Read);
                    released.push((id, Admission::Pass));
                }
            }
            released
        }

        fn demands(&self) -> Vec<Demand> {
            let waiting = self.held.iter().filter(|(_, kind, range)| range.clone().any(|at| self.lacks(*kind, at)));
            let demand = |(_, kind, range): &(usize, DemandKind, Range<u64>)| Demand {
                offset: range.start,
                length: range.end.min(SIZE) - range.start,
                kind: *kind,
            };
            waiting.map(demand).collect()
        }

        fn count(&self, has: impl Fn(&Byte) -> bool) -> u64 {
            self.bytes[..SIZE as usize].iter().filter(|byte| has(byte)).count() as u64
        }
    }

    /// Applies a step to both, and returns what the ledger has let go.
    fn apply(ledger: &mut Ledger<usize>, model: &mut Model, id: usize, step: Step) -> Vec<(usize, Admission)> {
        match step {
            Step::Submit(kind, range) => {
                model.held.push((id, kind, range.clone()));
                let admission = ledger.decide(kind, &range);
                if admission.is_none() {
                    ledger.hold(kind, range, id);
                }
                return admission.map(|admission| (id, admission)).into_iter().collect();
            }
            Step::Mark(mark, range) => {
                model.mark(mark, &range);
                ledger.mark(mark, &range).unwrap();
            }
            Step::BeginFill(range) => {
                let key = ledger.begin_fill(range.clone());
                assert!(range.is_empty() || key.is_some() == model.at(&range).iter().all(|byte| !byte.writable));
                model.fills.extend(key.map(|key| (key, range)));
                return Vec::new();
            }
            Step::EndFill(index) => {
                if model.fills.is_empty() {
                    return Vec::new();
                }
                let (key, range) = model.fills.remove(index % model.fills.len());
                assert!(model.at(&range).iter().all(|byte| !byte.changed), "a fill write overwrites a host's data");
                if !ledger.end_fill(key) {
                    return Vec::new();
                }
            }
            Step::Withdraw(host) => {
                let expected: Vec<_> =
                    model.held.extract_if(.., |held| held.0 % 3 == host).map(|held| held.0).collect();
                assert_eq!(ledger.withdraw(|id| id % 3 == host), expected);
            }
            Step::Open => {
                model.mark(Mark::Writable, &(0..SIZE));
                ledger.open();
            }
        }
        ledger.release()
    }

    proptest! {
        #[test]
        fn rule_30_the_ledger_decides_like_a_gate_for_each_byte(steps in vec(step(), 0..80)) {
            let mut ledger = Ledger::new(SIZE);
            let bytes = (0..SIZE + 8).map(|at| if at < SIZE { Byte::default() } else { LOADED }).collect();
            let mut model = Model { bytes, fills: Vec::new(), held: Vec::new() };
            let end = std::iter::once(Step::Open).chain(vec![Step::EndFill(0); 80]);
            for (id, step) in steps.into_iter().chain(end).enumerate() {
                let released = apply(&mut ledger, &mut model, id, step);
                prop_assert_eq!(released, model.release());
                prop_assert_eq!(ledger.demands(0).demands, model.demands());
                let status = ledger.status();
                prop_assert_eq!(status.readable_bytes, model.count(|byte| byte.readable));
                prop_assert_eq!(status.writable_bytes, model.count(|byte| byte.writable));
                prop_assert_eq!(status.failed_bytes, model.count(|byte| byte.failed));
            }
            prop_assert!(ledger.is_finished());
        }
    }

    #[test]
    fn each_demand_is_reported_once_in_bounded_batches() {
        let count = DEMANDS_MAX as u64 + 3;
        let mut ledger = Ledger::new(count);
        (0..count).for_each(|at| ledger.hold(DemandKind::Read, at..at + 1, ()));
        let first = ledger.demands(0);
        let second = ledger.demands(first.next);
        assert_eq!(first.demands.len(), DEMANDS_MAX);
        assert!(first.demands.iter().chain(&second.demands).map(|demand| demand.offset).eq(0..count));
        assert!(ledger.demands(second.next).demands.is_empty());
    }
}
