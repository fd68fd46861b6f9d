//! Random operation sequences that simulate a user or a mirror.
//!
//! Operations select lvols and offsets by random numbers rather than by identity, so any subsequence is also valid.
//! [`shrink`] uses this to remove operations while the run still fails. [`Op::resolve`] converts an operation into a
//! [`Call`] for a given state.

use super::model::{Call, Model, Prediction, VolId};
use super::pattern::Tag;
use sim_rng::Rng;

/// One operation; the numbers are drawn, see [`Op::resolve`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// What is done.
    pub kind: Kind,
    /// Selects the lvol.
    pub vol: u64,
    /// Selects an offset, a size or a second lvol.
    pub place: u64,
    /// Selects a length.
    pub len: u64,
    /// I/O that runs at the same time.
    pub beside: Vec<Self>,
}

/// What an operation does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Kind {
    CreateThin,
    CreateThick,
    Write,
    WriteCluster,
    Zero,
    ZeroCluster,
    Unmap,
    UnmapCluster,
    Flush,
    Read,
    Snapshot,
    Clone,
    Delete,
    Resize,
    Rename,
    ReadOnly,
    Rebase,
    Attribute,
    ReopenClean,
    ReopenDirty,
    WriteSubclusters,
    UnmapSubclusters,
    Flatten,
    PrepareDelete,
    Deduplicate,
    Maintain,
}

use Kind::*;

/// How often each kind is drawn.
const WEIGHTS: [(Kind, u64); 21] = [
    (CreateThin, 4),
    (CreateThick, 2),
    (Write, 22),
    (WriteCluster, 6),
    (Zero, 3),
    (ZeroCluster, 3),
    (Unmap, 3),
    (UnmapCluster, 5),
    (Flush, 5),
    (Read, 3),
    (Snapshot, 12),
    (Clone, 6),
    (Delete, 7),
    (Resize, 6),
    (Rename, 3),
    (ReadOnly, 1),
    (Flatten, 4),
    (Rebase, 4),
    (Attribute, 3),
    (ReopenClean, 3),
    (ReopenDirty, 3),
];

/// Weights of the I/O that runs concurrently with other operations.
const CONCURRENT_WEIGHTS: [(Kind, u64); 7] =
    [(Write, 10), (WriteCluster, 3), (Zero, 1), (UnmapCluster, 2), (ZeroCluster, 1), (Flush, 2), (Read, 4)];

/// Weights that [`Workload::Mixed`] adds.
const JOURNAL_WEIGHTS: [(Kind, u64); 7] = [
    (WriteSubclusters, 30),
    (UnmapSubclusters, 8),
    (Flush, 8),
    (Delete, 3),
    (PrepareDelete, 4),
    (Deduplicate, 4),
    (Maintain, 2),
];

/// Weights that [`Workload::Mixed`] adds to the concurrent I/O.
const JOURNAL_CONCURRENT_WEIGHTS: [(Kind, u64); 4] =
    [(WriteSubclusters, 16), (UnmapSubclusters, 4), (Flush, 1), (Maintain, 3)];

/// Weights of [`Workload::FirstWrites`], and of its concurrent I/O.
const FIRST_WRITE_WEIGHTS: [(Kind, u64); 5] =
    [(WriteSubclusters, 40), (UnmapSubclusters, 4), (UnmapCluster, 3), (Flush, 1), (Read, 2)];

fn draw(rng: &mut Rng, weights: &[(Kind, u64)]) -> Kind {
    let mut at = rng.below(weights.iter().map(|(_, weight)| weight).sum());
    for (kind, weight) in weights {
        if at < *weight {
            return *kind;
        }
        at -= weight;
    }
    Flush
}

impl Kind {
    fn changes_blocks(self) -> bool {
        matches!(
            self,
            Write | WriteCluster | WriteSubclusters | Zero | ZeroCluster | Unmap | UnmapCluster | UnmapSubclusters
        )
    }
}

impl Op {
    fn drawn(rng: &mut Rng, weights: &[(Kind, u64)]) -> Self {
        let kind = draw(rng, weights);
        Self { kind, vol: rng.draw(), place: rng.draw(), len: rng.draw(), beside: Vec::new() }
    }
}

/// The mix of operations in a sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Mostly operations on lvols, and I/O that is not aligned to subclusters.
    Lvols,
    /// All operations, with many first writes and trims of subclusters.
    Mixed,
    /// Mostly first writes to a clone, without operations that make a checkpoint, so that the journal fills and wraps.
    FirstWrites,
}

/// Parameters for generating operation sequences.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// Number of operations.
    pub ops: usize,
    /// Maximum number of concurrent I/Os per operation.
    pub beside: usize,
    /// Maximum number of clusters per lvol.
    pub clusters: u64,
    /// The mix of operations.
    pub workload: Workload,
}

impl Default for Shape {
    fn default() -> Self {
        Self { ops: 60, beside: 4, clusters: 24, workload: Workload::Lvols }
    }
}

/// Generates the operation sequence for a seed.
pub fn generate(seed: u64, shape: Shape) -> Vec<Op> {
    let mut rng = Rng::new(seed);
    let mut program = vec![Op { kind: CreateThin, ..Op::drawn(&mut rng, &WEIGHTS) }];
    let (weights, concurrent) = match shape.workload {
        Workload::Lvols => (WEIGHTS.to_vec(), CONCURRENT_WEIGHTS.to_vec()),
        Workload::Mixed => {
            ([&WEIGHTS[..], &JOURNAL_WEIGHTS].concat(), [&CONCURRENT_WEIGHTS[..], &JOURNAL_CONCURRENT_WEIGHTS].concat())
        }
        Workload::FirstWrites => {
            let op = |kind, place| Op { kind, vol: 0, place, len: 2, beside: Vec::new() };
            program = vec![op(CreateThin, shape.clusters - 1), op(WriteCluster, 0), op(Snapshot, 0)];
            (FIRST_WRITE_WEIGHTS.to_vec(), FIRST_WRITE_WEIGHTS.to_vec())
        }
    };
    while program.len() < shape.ops {
        let mut op = Op::drawn(&mut rng, &weights);
        if shape.workload == Workload::FirstWrites || rng.percent(50) {
            let beside = rng.below(shape.beside as u64 + 1);
            op.beside = (0..beside).map(|_| Op::drawn(&mut rng, &concurrent)).collect();
        }
        // Return to a recent write, whose record is probably not settled.
        if op.kind.changes_blocks()
            && rng.percent(30)
            && let Some(recent) = program.iter().rfind(|op| op.kind == WriteSubclusters)
        {
            op.vol = recent.vol;
            op.place = recent.place;
        }
        program.push(op);
    }
    program
}

/// Generates unique lvol IDs and write tags.
#[derive(Debug, Clone, Default)]
pub struct Numbers {
    vols: VolId,
    tags: Tag,
}

impl Numbers {
    fn vol(&mut self) -> (VolId, String) {
        self.vols += 1;
        (self.vols, format!("v{}", self.vols))
    }

    fn tag(&mut self) -> Tag {
        self.tags += 1;
        self.tags
    }

    /// Skips ahead, to avoid collisions with another run.
    pub fn skip(&mut self) {
        self.vols += 100;
        self.tags += 10_000;
    }
}

impl Op {
    /// Resolves the operation to a call in this state. Returns `None` if it does not apply (a delete without lvols) or
    /// is not a call (a reload).
    ///
    /// Occasionally returns a call that must be rejected.
    pub fn resolve(&self, model: &Model, numbers: &mut Numbers, shape: Shape) -> Option<Call> {
        let clusters = 1 + self.place % shape.clusters;
        match self.kind {
            CreateThin | CreateThick if model.volumes.len() >= 14 => None,
            CreateThin | CreateThick => {
                let (id, fresh) = numbers.vol();
                let name = self.taken_name(model).unwrap_or(fresh);
                let thin = self.kind == CreateThin;
                Some(Call::Create { id, name, clusters: if thin { clusters } else { clusters.min(8) }, thin })
            }
            ReopenClean | ReopenDirty | Read => None,
            _ => self.resolve_at(model, numbers, shape, self.picked(model)?),
        }
    }

    /// The selected lvol. Writable ones are twice as likely.
    pub fn picked(&self, model: &Model) -> Option<VolId> {
        let writable = model.volumes.iter().filter(|(_, v)| !v.read_only).map(|(id, _)| *id);
        let all: Vec<VolId> = model.volumes.keys().copied().chain(writable.clone()).chain(writable).collect();
        pick(&all, self.vol)
    }

    fn taken_name(&self, model: &Model) -> Option<String> {
        if !self.len.is_multiple_of(16) {
            return None;
        }
        let ids: Vec<VolId> = model.volumes.keys().copied().collect();
        model.volumes.get(&pick(&ids, self.vol)?).map(|volume| volume.name.clone())
    }

    fn resolve_at(&self, model: &Model, numbers: &mut Numbers, shape: Shape, vol: VolId) -> Option<Call> {
        let volume = model.volumes.get(&vol)?;
        let (first, count) = self.range(model, volume.clusters);
        match self.kind {
            _ if self.kind.changes_blocks() && count == 0 => None,
            Write | WriteCluster | WriteSubclusters => Some(Call::Write { vol, first, count, tag: numbers.tag() }),
            Zero | ZeroCluster => Some(Call::Zero { vol, first, count }),
            Unmap | UnmapCluster | UnmapSubclusters => Some(Call::Unmap { vol, first, count }),
            Flush => Some(Call::Flush { vol }),
            Snapshot | Clone if model.volumes.len() >= 16 => None,
            Snapshot => {
                let (id, fresh) = numbers.vol();
                Some(Call::Snapshot { vol, id, name: self.taken_name(model).unwrap_or(fresh) })
            }
            Clone => {
                let vol = self.snapshot_mostly(model, vol);
                let (id, name) = numbers.vol();
                Some(Call::Clone { vol, id, name })
            }
            Delete => Some(Call::Delete { vol }),
            Resize => {
                let most = if volume.thin { shape.clusters } else { shape.clusters.min(10) };
                Some(Call::Resize { vol, clusters: 1 + self.place % most })
            }
            Flatten => Some(Call::Flatten { vol }),
            Rename => {
                let (_, fresh) = numbers.vol();
                Some(Call::Rename { vol, name: self.taken_name(model).unwrap_or(fresh) })
            }
            ReadOnly => Some(Call::ReadOnly { vol }),
            Rebase => {
                let calls = model.volumes.keys().map(|parent| Call::Rebase { vol, parent: *parent });
                // Occasionally choose a call that must be rejected.
                let drawn = |call: &Call| self.len.is_multiple_of(8) || model.predict(call) == Prediction::Succeeds;
                let calls: Vec<Call> = calls.filter(drawn).collect();
                let index = usize::try_from(self.place % calls.len().max(1) as u64).ok()?;
                calls.get(index).cloned()
            }
            Attribute => {
                let name = format!("attribute-{}", self.place % 3);
                Some(Call::Attribute { vol, name, number: self.len })
            }
            _ => None,
        }
    }

    /// Selects a read-only lvol. Occasionally returns `otherwise`.
    pub fn snapshot_mostly(&self, model: &Model, otherwise: VolId) -> VolId {
        let snapshots: Vec<VolId> = model.volumes.iter().filter(|(_, v)| v.read_only).map(|(id, _)| *id).collect();
        if self.len.is_multiple_of(12) { otherwise } else { pick(&snapshots, self.vol).unwrap_or(otherwise) }
    }

    /// First block and number of blocks: whole clusters for the `...Cluster` kinds, whole units for the
    /// `...Subclusters` kinds, else up to three clusters long.
    pub fn range(&self, model: &Model, clusters: u64) -> (u64, u64) {
        let size = model.blocks_per_cluster;
        let blocks = clusters * size;
        if blocks == 0 {
            return (0, 0);
        }
        if matches!(self.kind, WriteCluster | ZeroCluster | UnmapCluster) {
            let first = self.place % clusters;
            let count = 1 + self.len % 3.min(clusters - first);
            return (first * size, count * size);
        }
        let first = self.place % blocks;
        let most = if self.len.is_multiple_of(5) { size * 3 } else { 6 };
        let count = 1 + (self.len >> 8) % most;
        let unit = if matches!(self.kind, WriteSubclusters | UnmapSubclusters) { model.blocks_per_unit() } else { 1 };
        let first = first / unit * unit;
        (first, count.next_multiple_of(unit).min(blocks - first))
    }
}

fn pick(ids: &[VolId], number: u64) -> Option<VolId> {
    let index = usize::try_from(number % (ids.len().max(1)) as u64).ok()?;
    ids.get(index).copied()
}

/// Shrinks a failing sequence by removing operations, then their concurrent I/O, while `fails` returns true. `budget`
/// limits the number of runs.
pub fn shrink(program: &[Op], mut budget: usize, mut fails: impl FnMut(&[Op]) -> bool) -> Vec<Op> {
    let mut smallest = program.to_vec();
    let mut chunk = smallest.len().div_ceil(2);
    while chunk > 0 && budget > 0 {
        let mut at = 0;
        let mut removed = false;
        while at < smallest.len() && budget > 0 {
            let mut candidate = smallest.clone();
            candidate.drain(at..(at + chunk).min(candidate.len()));
            budget -= 1;
            if fails(&candidate) {
                smallest = candidate;
                removed = true;
            } else {
                at += chunk;
            }
        }
        if chunk > 1 {
            chunk = chunk.div_ceil(2);
        } else if !removed {
            break;
        }
    }
    for at in 0..smallest.len() {
        while !smallest[at].beside.is_empty() && budget > 0 {
            let mut candidate = smallest.clone();
            candidate[at].beside.pop();
            budget -= 1;
            if !fails(&candidate) {
                break;
            }
            smallest = candidate;
        }
    }
    smallest
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::model::{CloneUnmap, Rules};
    use super::*;

    #[test]
    fn a_seed_always_draws_the_same_program_and_every_kind_comes_up() {
        let shape = Shape::default();
        assert_eq!(generate(5, shape), generate(5, shape));
        let mut kinds: Vec<Kind> = (0..20).flat_map(|seed| generate(seed, shape)).map(|op| op.kind).collect();
        kinds.dedup();
        for (kind, _) in WEIGHTS {
            assert!(kinds.contains(&kind), "{kind:?} never comes up");
        }
    }

    #[test]
    fn programs_reach_deep_trees_and_refusals() {
        let shape = Shape::default();
        let mut deepest = 0;
        let mut refused = 0;
        let mut succeeded = 0;
        for seed in 0..20 {
            let mut model = Model::new(4, Rules { clone_unmap: CloneUnmap::Zeroes });
            let mut numbers = Numbers::default();
            for op in generate(seed, shape) {
                let Some(call) = op.resolve(&model, &mut numbers, shape) else { continue };
                match model.predict(&call) {
                    Prediction::Refused(_) => refused += 1,
                    _ => {
                        succeeded += 1;
                        model.apply(&call);
                    }
                }
                let depth = |id: &VolId| model.volumes.keys().filter(|above| model.is_above(**above, *id)).count();
                deepest = deepest.max(model.volumes.keys().map(depth).max().unwrap_or(0));
            }
        }
        assert!(deepest >= 4, "no chain is deeper than {deepest}");
        assert!(refused * 40 > succeeded && refused * 3 < succeeded, "{refused} of {succeeded} calls are refused");
    }

    #[test]
    fn shrinking_finds_the_operation_that_matters() {
        let program = generate(3, Shape::default());
        let matters = program.iter().position(|op| op.kind == Snapshot).unwrap();
        let seen = program[matters].clone();
        let found = shrink(&program, 500, |candidate| candidate.iter().any(|op| op.vol == seen.vol));
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].vol, seen.vol);
        assert!(found[0].beside.is_empty());
    }
}
