//! The history of host operations, and a linearizability checker for it.
//!
//! *What it is.* Each block is a register. Every write has a unique value, so it is known which write each read
//! observed. By the theorem of Gibbons and Korach, such a history is linearizable if and only if the *zones* of its
//! values are compatible. For a value, consider its write and its reads: `f` is their earliest end, and `s` their
//! latest start. If `f < s`, the register must have held the value throughout `[f, s]` (a forward zone). Otherwise it
//! must have held the value at some point in `[s, f]` (a backward zone). Forward zones must therefore not overlap, and
//! no backward zone may lie entirely inside a forward zone. The check takes one sort and one pass, regardless of how
//! many operations overlap.
//!
//! A write that failed has no end: it may take effect at any time after its start, or never. A write whose path the
//! host has left is *abandoned*: it took effect before that point or never will (rule 17). Value 0 is the initial
//! content of the blocks.
//!
//! A *stray* is a write that an engine received after it was superseded. It must never be observed, with one exception:
//! if the membership record was lost and no newer engine has written a superblock, recovery may continue from the old
//! engine's writes. A stray is then a write without an end that took effect before every write that began later and was
//! acknowledged or read.
//!
//! A value is *revived* when a rollback to an image that contains it goes undetected. This counts as a new write of the
//! value, without an end.

use std::collections::{BTreeMap, BTreeSet};

/// A logical timestamp: a counter that increases with every start and end of an operation.
pub type Stamp = u64;

/// The earliest timestamp that an operation may have.
pub const FIRST_STAMP: Stamp = 2;

const NEVER: Stamp = Stamp::MAX;

#[derive(Debug, Clone, Copy)]
struct Value {
    write_start: Stamp,
    write_end: Stamp,
    /// Earliest end of the write and its reads.
    first_end: Stamp,
    /// Latest start of the write and its reads.
    last_start: Stamp,
    reads: u32,
    /// Time at which the host abandoned the write's path.
    abandoned: Stamp,
    stray: bool,
    /// A flush has covered the write.
    durable: bool,
}

/// The history of all blocks.
#[derive(Debug, Default)]
pub struct History {
    blocks: BTreeMap<u64, BTreeMap<u64, Value>>,
    /// The initial contents of the blocks are unknown. The first read of each block determines them.
    restarted: bool,
    /// After a power loss: the possible initial values of each block. A block without an entry may have any value.
    survivors: BTreeMap<u64, BTreeSet<u64>>,
    /// Strays that must not be observed: block, value, send time, and epoch of the receiving engine.
    strays: Vec<(u64, u64, Stamp, u64)>,
    /// Per block and value: the time of the last revival. Later reads are attributed to the value that [`revived_as`]
    /// returns for that time.
    revived: BTreeMap<(u64, u64), Stamp>,
}

/// A linearizability violation in the history of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contradiction {
    /// The affected block.
    pub block: u64,
    /// Description of the violation.
    pub what: String,
}

impl std::fmt::Display for Contradiction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "block {}: {}", self.block, self.what)
    }
}

/// The initial value of a block, written before all operations.
const INITIAL: Value = Value {
    write_start: 0,
    write_end: 1,
    first_end: 1,
    last_start: 0,
    reads: 0,
    abandoned: NEVER,
    stray: false,
    durable: false,
};

/// Returns the value that represents a revival at `at`. No host writes such a value.
fn revived_as(at: Stamp) -> u64 {
    1 << 62 | at
}

impl History {
    /// Resets the history. Each block has a single initial value, which may be anything.
    pub fn restart(&mut self) {
        self.blocks.clear();
        self.survivors.clear();
        self.strays.clear();
        self.revived.clear();
        self.restarted = true;
    }

    /// Resets the history after all replicas have lost their caches. Each block has one of the values that were written
    /// to it and not replaced by a durable write.
    pub fn restart_after_power_loss(&mut self, blocks: u64) {
        let survivors = (0..blocks).filter_map(|block| Some((block, self.survivors_of(block)?))).collect();
        let strays = std::mem::take(&mut self.strays);
        self.restart();
        self.survivors = survivors;
        self.strays = strays;
    }

    fn survivors_of(&mut self, block: u64) -> Option<BTreeSet<u64>> {
        self.value(block, 0);
        let values = self.blocks.get(&block)?;
        let durable = values.values().filter(|v| v.durable).map(|v| v.write_start).max();
        let revived = self.revived.range((block, 0)..=(block, u64::MAX)).map(|((_, value), _)| *value);
        let stands = |v: &Value| durable.is_none_or(|start| v.write_end.min(v.abandoned) > start);
        let mut survivors: BTreeSet<u64> = values.iter().filter(|(_, v)| stands(v)).map(|(value, _)| *value).collect();
        survivors.extend(revived);
        if self.restarted && durable.is_none() {
            survivors.extend(self.survivors.get(&block)?);
        }
        Some(survivors)
    }

    /// Records that a flush that began at `start` was acknowledged.
    pub fn flushed(&mut self, start: Stamp) {
        let values = self.blocks.values_mut().flat_map(BTreeMap::values_mut);
        values.filter(|v| v.write_start > 0 && v.write_end < start).for_each(|v| v.durable = true);
    }

    /// Allows an undetected rollback to bring a value back once, from `at` onwards.
    pub fn revive(&mut self, block: u64, value: u64, at: Stamp) {
        self.revived.insert((block, value), at);
        self.write_begins(block, revived_as(at), at);
    }

    fn value(&mut self, block: u64, value: u64) -> Option<&mut Value> {
        let first = || if self.restarted { BTreeMap::new() } else { BTreeMap::from([(0, INITIAL)]) };
        let values = self.blocks.entry(block).or_insert_with(first);
        values.get_mut(&value)
    }

    /// Records the start of a write with a new value.
    pub fn write_begins(&mut self, block: u64, value: u64, at: Stamp) {
        self.value(block, 0);
        if let Some(values) = self.blocks.get_mut(&block) {
            let fresh = Value { write_start: at, write_end: NEVER, first_end: NEVER, last_start: at, ..INITIAL };
            values.entry(value).or_insert(fresh);
        }
    }

    /// Records a write that is sent to the superseded engine of `epoch`.
    pub fn stray_begins(&mut self, block: u64, value: u64, at: Stamp, epoch: u64) {
        self.strays.push((block, value, at, epoch));
    }

    /// Records that the membership record was lost and recovered from superblocks, the newest of which has `epoch`.
    /// Strays of that engine may now be observed, but those of older engines may not.
    pub fn record_recovered(&mut self, epoch: u64) {
        for (block, value, at, _) in std::mem::take(&mut self.strays).into_iter().filter(|stray| stray.3 >= epoch) {
            self.write_begins(block, value, at);
            if let Some(v) = self.value(block, value) {
                v.stray = true;
            }
        }
    }

    /// Records that the write of a value was acknowledged.
    pub fn write_ends(&mut self, block: u64, value: u64, at: Stamp) {
        if let Some(v) = self.value(block, value) {
            v.write_end = at;
            v.first_end = v.first_end.min(at);
        }
    }

    /// Records that the write's path was abandoned: the write has already taken effect or never will.
    pub fn write_abandoned(&mut self, block: u64, value: u64, at: Stamp) {
        if let Some(v) = self.value(block, value) {
            v.abandoned = v.abandoned.min(at);
        }
    }

    /// Records that a read returned a value.
    ///
    /// # Errors
    /// Fails if no write of that value had begun when the read ended.
    pub fn read(&mut self, block: u64, value: u64, start: Stamp, end: Stamp) -> Result<(), Contradiction> {
        self.value(block, 0);
        let value = match self.revived.get(&(block, value)) {
            Some(at) if *at < start => revived_as(*at),
            Some(at) if *at < end => return Ok(()), // The read may have observed the value before or after its revival.
            _ => value,
        };
        let survived = self.survivors.get(&block).is_none_or(|survivors| survivors.contains(&value));
        if let Some(values) = self.blocks.get_mut(&block).filter(|_| self.restarted && survived) {
            values.entry(value).or_insert(INITIAL);
        }
        match self.value(block, value) {
            Some(v) if v.write_start < end => {
                v.first_end = v.first_end.min(end);
                v.last_start = v.last_start.max(start);
                v.reads += 1;
                Ok(())
            }
            _ if !survived => {
                Err(Contradiction { block, what: format!("a read returned {value}: a write was lost despite a flush") })
            }
            _ => Err(Contradiction { block, what: format!("a read returned {value}, which nobody wrote there") }),
        }
    }

    /// Checks every block.
    ///
    /// # Errors
    /// Returns the first block whose history is not linearizable.
    pub fn check(&self) -> Result<(), Contradiction> {
        self.blocks.iter().try_for_each(|(block, values)| check_block(*block, values))
    }
}

fn check_block(block: u64, values: &BTreeMap<u64, Value>) -> Result<(), Contradiction> {
    let seen = values.iter().filter(|(_, v)| v.write_end != NEVER || v.reads > 0);
    let mut forward = Vec::new();
    let mut backward = Vec::new();
    for (value, v) in seen.clone() {
        let mut first_end = v.first_end.min(v.abandoned);
        if v.stray {
            let later = seen.clone().map(|(_, other)| other.write_start).filter(|start| *start > v.write_start);
            first_end = later.map(|start| start - 1).fold(first_end, Stamp::min);
        }
        if first_end < v.last_start {
            forward.push((first_end, v.last_start, *value));
        } else {
            backward.push((v.last_start, first_end, *value));
        }
    }
    forward.sort_unstable();
    let wrong = |what: String| Err(Contradiction { block, what });
    for pair in forward.windows(2) {
        let (start_a, end_a, a) = pair[0];
        let (start_b, _, b) = pair[1];
        if start_b < end_a {
            return wrong(format!(
                "value {a} must have stood from {start_a} to {end_a}, but value {b} was there at {start_b}: \
                 a write was lost, a read was stale or flipped back"
            ));
        }
    }
    for (start, end, value) in backward {
        let before = forward.partition_point(|zone| zone.0 < start);
        if before > 0 && forward[before - 1].1 > end {
            let (from, to, stood) = forward[before - 1];
            return wrong(format!(
                "value {value} was there between {start} and {end}, but value {stood} stood from {from} to {to}: \
                 a write was lost, a read was stale or flipped back"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn acked(history: &mut History, value: u64, start: Stamp, end: Stamp) {
        history.write_begins(0, value, start);
        history.write_ends(0, value, end);
    }

    #[test]
    fn a_lost_write_is_seen() {
        let mut history = History::default();
        acked(&mut history, 7, 2, 3);
        history.read(0, 0, 4, 5).unwrap();
        assert!(history.check().is_err());
    }

    #[test]
    fn a_read_that_flips_back_is_seen_even_for_a_write_never_acknowledged() {
        let mut history = History::default();
        history.write_begins(0, 7, 2);
        history.read(0, 7, 3, 4).unwrap();
        history.read(0, 0, 5, 6).unwrap();
        assert!(history.check().is_err());
    }

    #[test]
    fn overlapping_operations_may_take_either_order() {
        let mut history = History::default();
        history.write_begins(0, 7, 2);
        history.write_begins(0, 8, 3);
        history.write_ends(0, 7, 6);
        history.write_ends(0, 8, 7);
        history.read(0, 0, 4, 5).unwrap();
        history.read(0, 7, 8, 9).unwrap();
        assert_eq!(history.check(), Ok(()));
        history.read(0, 8, 10, 11).unwrap();
        assert!(history.check().is_err(), "7 was read after both ended, so 8 was overwritten");
    }

    #[test]
    fn an_abandoned_write_may_not_take_effect_later() {
        let mut history = History::default();
        history.write_begins(0, 7, 2);
        history.write_abandoned(0, 7, 3);
        history.read(0, 0, 4, 5).unwrap();
        assert_eq!(history.check(), Ok(()), "it never took effect");
        history.read(0, 7, 6, 7).unwrap();
        assert!(history.check().is_err(), "a ghost");
    }

    #[test]
    fn a_stray_is_seen_only_after_a_recovery_and_only_before_later_writes() {
        let strayed = || {
            let mut history = History::default();
            acked(&mut history, 7, 2, 3);
            history.stray_begins(0, 8, 4, 3);
            history
        };
        let mut history = strayed();
        assert!(history.read(0, 8, 5, 6).is_err(), "the record was not lost");
        let mut history = strayed();
        history.record_recovered(4);
        assert!(history.read(0, 8, 5, 6).is_err(), "a newer engine has written a superblock");
        let mut history = strayed();
        history.record_recovered(3);
        history.read(0, 8, 5, 6).unwrap();
        acked(&mut history, 9, 7, 8);
        history.read(0, 9, 9, 10).unwrap();
        assert_eq!(history.check(), Ok(()));
        let mut history = strayed();
        acked(&mut history, 9, 5, 6);
        history.record_recovered(3);
        assert_eq!(history.check(), Ok(()), "it never took effect");
        history.read(0, 8, 7, 8).unwrap();
        assert!(history.check().is_err(), "an acknowledged write was lost");
    }

    #[test]
    fn a_power_loss_undoes_only_writes_that_were_not_flushed() {
        for (value, survives) in [(0, false), (6, false), (7, true), (8, true), (9, false)] {
            let mut history = History::default();
            acked(&mut history, 6, 2, 3);
            acked(&mut history, 7, 4, 5);
            history.flushed(6);
            acked(&mut history, 8, 7, 8);
            history.restart_after_power_loss(1);
            history.restart_after_power_loss(1);
            assert_eq!(history.read(0, value, 9, 10).is_ok(), survives, "value {value}");
        }
    }

    #[test]
    fn a_revived_value_may_come_back_once() {
        let mut history = History::default();
        acked(&mut history, 7, 2, 3);
        acked(&mut history, 8, 4, 5);
        history.revive(0, 7, 6);
        history.read(0, 8, 7, 8).unwrap();
        history.read(0, 7, 9, 10).unwrap();
        assert_eq!(history.check(), Ok(()));
        history.read(0, 8, 11, 12).unwrap();
        assert!(history.check().is_err(), "the replicas differ");
    }

    #[test]
    fn a_value_from_nowhere_is_refused() {
        assert!(History::default().read(0, 9, 2, 3).is_err());
    }

    #[test]
    fn after_a_restart_a_block_holds_one_unknown_value_until_it_is_written() {
        let restarted = || {
            let mut history = History::default();
            acked(&mut history, 7, 2, 3);
            history.restart();
            history.read(0, 9, 4, 5).unwrap();
            history
        };
        let mut history = restarted();
        history.read(0, 9, 6, 7).unwrap();
        acked(&mut history, 8, 8, 9);
        history.read(0, 8, 10, 11).unwrap();
        assert_eq!(history.check(), Ok(()));
        history.read(0, 9, 12, 13).unwrap();
        assert!(history.check().is_err(), "it was overwritten");
        let mut history = restarted();
        history.read(0, 7, 6, 7).unwrap();
        assert!(history.check().is_err(), "two values at the beginning");
    }

    /// Brute force: is there an order of operations that respects real time and explains all reads?
    fn has_order(ops: &[(bool, u64, Stamp, Stamp)], done: u32, held: u64) -> bool {
        if done == (1 << ops.len()) - 1 {
            return true;
        }
        let left = |i: usize| done & (1 << i) == 0;
        (0..ops.len()).filter(|i| left(*i)).any(|i| {
            let (is_write, value, start, _) = ops[i];
            let first = (0..ops.len()).filter(|j| left(*j) && *j != i).all(|j| ops[j].3 > start);
            let fits = is_write || value == held;
            first && fits && has_order(ops, done | 1 << i, if is_write { value } else { held })
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn zones_agree_with_brute_force(
            shape in proptest::collection::vec((any::<bool>(), 0usize..3, 0u64..1000, 1u64..400), 1..7),
        ) {
            // Scale by the count and add the index, so that all timestamps are distinct.
            let n = shape.len() as u64 * 2;
            let mut ops = Vec::new();
            let mut written = vec![0u64];
            for (i, (is_write, pick, start, len)) in shape.iter().enumerate() {
                let value = if *is_write { i as u64 + 1 } else { written[pick % written.len()] };
                if *is_write {
                    written.push(value);
                }
                let i = i as u64 * 2;
                ops.push((*is_write, value, FIRST_STAMP + start * n + i, FIRST_STAMP + (start + len) * n + i + 1));
            }
            let mut history = History::default();
            for (_, value, start, end) in ops.iter().filter(|o| o.0) {
                acked(&mut history, *value, *start, *end);
            }
            let mut ok = true;
            for (_, value, start, end) in ops.iter().filter(|o| !o.0) {
                ok &= history.read(0, *value, *start, *end).is_ok();
            }
            prop_assert_eq!(ok && history.check().is_ok(), has_order(&ops, 0, 0));
        }
    }
}
