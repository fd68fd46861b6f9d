//! Simulates a power loss after each write or flush of an operation sequence and verifies the recovery.
//!
//! A single run covers all crash points: the disk provides the post-crash image, the ledger provides the allowed
//! states, and the sequence continues. For each tested crash point:
//! 1. The store opens, and no lvol is corrupt.
//! 2. Its tree is the one before or after the in-flight call, and each block has an allowed value.
//! 3. Clusters are counted correctly, have one owner and are not leaked. The image passes the caller's check.
//! 4. Another random sequence runs on it, and the result survives a clean unload and load.
//!
//! At some crash points only the process crashes. Every acknowledged write must then survive, and the disk's cache stays
//! volatile. Some crashes are followed by a power loss, during the recovery or the second sequence.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;

use super::exec::Exec;
use super::image::{Fill, Image};
use super::ledger::{AtCut, Ledger};
use super::model::{self, Model, Parent, VolId};
use super::pattern::{Found, Tag};
use super::power::{DiskOp, PowerDisk, PowerOptions, Tear, Unmapped};
use super::program::{Numbers, Op, Shape, Workload, generate};
use super::world::{Layout, World, check_tree, defined_units, take_allocation};
use crate::{Device, Store};
use sim_rng::{Rng, mix};

/// Configuration of a disk and of the store on it.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The disk.
    pub disk: PowerOptions,
    /// The store and its operation sequences.
    pub layout: Layout,
}

/// Generates a random setup: block, cluster and page sizes, unmap behavior, initial content and write cache. The store has
/// the smallest journal, and subclusters of one to three blocks. Its metadata is torn between any two sectors.
///
/// Some stores are too small, some outgrow their metadata region, and some are large enough for lvols with several extent
/// pages. Some operation sequences fill the journal.
pub fn setup(seed: u64) -> Setup {
    let mut rng = Rng::new(mix(seed ^ 0x5E7));
    let workload = if rng.percent(30) { Workload::Lvols } else { Workload::Mixed };
    let usual = Shape { clusters: 8, workload, ..Shape::default() };
    let any_size = [16384, 32768, 32768, 49152][rng.index(4)];
    let (shape, clusters, cluster_size): (Shape, u64, u32) = match rng.below(20) {
        0..2 => (Shape { ops: 24, clusters: 1100, ..usual }, 1616, 16384),
        2..5 => (Shape { ops: 40, beside: 40, clusters: 60, workload: Workload::FirstWrites }, 166, 16384),
        5 => (Shape { clusters: 3, ..usual }, 116, 128 << 10),
        6..10 => (usual, 48, any_size),
        _ => (usual, 216, any_size),
    };
    let md_page_size = if rng.percent(15) { 8192 } else { 0 };
    let block_size = if cluster_size == 128 << 10 { 4096 } else { 512 };
    let disk = PowerOptions {
        // An odd tail belongs to no cluster.
        size: clusters * u64::from(cluster_size) + 4096 * rng.below(2),
        block_size,
        write_cache: rng.percent(85),
        unmapped: [Unmapped::Zeroes, Unmapped::Old, Unmapped::Junk, Unmapped::Unsupported][rng.index(4)],
        fill: if rng.percent(50) { Fill::Zeroes } else { Fill::Junk(seed) },
        tear: Tear { coarse: 4096, coarse_until: 0, fine: u64::from(block_size) },
        seed,
    };
    let layout = Layout {
        cluster_size,
        md_page_size,
        md_pages_per_cluster_ratio: if shape.clusters > 100 || rng.percent(40) { 5 } else { 50 },
        is_maintained: rng.percent(50),
        shape,
    };
    Setup { disk, layout }
}

/// Statistics of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cuts {
    /// Writes and flushes after which power could have been cut.
    pub possible: u64,
    /// Power cuts that were tested, including second ones.
    pub made: u64,
}

/// Checks an image after a clean shutdown.
pub type ImageCheck<'a> = &'a dyn Fn(&Image) -> Result<(), String>;

/// One series of cuts.
pub struct Crash<'a> {
    /// Seed of the run.
    pub seed: u64,
    /// Disk and store.
    pub setup: Setup,
    /// Number of operations between power cuts.
    pub every: u64,
    /// Index of the first power cut.
    pub first: u64,
    /// Checks each image after a clean shutdown.
    pub check: ImageCheck<'a>,
}

impl std::fmt::Debug for Crash<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Crash").field("seed", &self.seed).finish_non_exhaustive()
    }
}

/// Whether this operation creates a new crash point.
fn counts(op: &DiskOp) -> bool {
    !matches!(op, DiskOp::Read { .. })
}

/// Runs a program without cuts and compares after every operation; contents at the end and after a clean load.
///
/// # Errors
/// The first difference.
pub fn run_whole(seed: u64, setup: &Setup, program: &[Op], check: ImageCheck<'_>) -> Result<(), String> {
    let disk = PowerDisk::new(setup.disk.clone());
    let world = World::new(setup.layout.clone(), disk.clone());
    let main = async {
        world.format().await?;
        for op in program {
            world.run(std::slice::from_ref(op)).await.map_err(|error| format!("{:?}: {error}", op.kind))?;
            world.check_contents().await.map_err(|error| format!("after {op:?}: {error}"))?;
        }
        reopened(&world, &disk, check).await
    };
    Exec::new(seed, &[&disk]).run(main).map_err(|error| error.to_string())?
}

/// Unloads the store cleanly, checks the image, reloads it and compares it with the model.
async fn reopened(world: &Rc<World>, disk: &PowerDisk, check: ImageCheck<'_>) -> Result<(), String> {
    world.unload().await?;
    check(&disk.current()).map_err(|error| format!("after an orderly end: {error}"))?;
    let report = world.load().await.map_err(|error| format!("load after an orderly end: {error}"))?;
    if report.recovered || !report.damaged.is_empty() || !report.repaired.is_empty() {
        return Err(format!("load after an orderly end: {report:?}"));
    }
    world.check_tree().map_err(|error| format!("after an orderly end: {error}"))?;
    world.check_contents().await.map_err(|error| format!("after an orderly end: {error}"))?;
    world.unload().await
}

impl Crash<'_> {
    /// Runs the operation sequence and simulates the power cuts.
    ///
    /// # Errors
    /// The first violation, with the number of the power cut.
    pub fn run(&self, program: &[Op]) -> Result<Cuts, String> {
        let disk = PowerDisk::new(self.setup.disk.clone());
        let world = World::new(self.setup.layout.clone(), disk.clone());
        let ready = Cell::new(false);
        let main = async {
            // There is nothing to verify before the store is formatted.
            world.format().await?;
            ready.set(true);
            world.run(program).await?;
            world.check_contents().await?;
            reopened(&world, &disk, self.check).await
        };
        let mut cuts = Cuts::default();
        let mut failed = None;
        let mut exec = Exec::new(self.seed, &[&disk]);
        let end = exec.run_with(main, |_, op| {
            if !counts(op) || !ready.get() {
                return ControlFlow::Continue(());
            }
            cuts.possible += 1;
            if cuts.possible % self.every != self.first % self.every {
                return ControlFlow::Continue(());
            }
            let at_cut = world.ledger().borrow().at_cut();
            let seed = mix(self.seed ^ cuts.possible << 20);
            let keeps_power = mix(seed).is_multiple_of(5);
            let numbers = world.numbers();
            let cut = Cut { crash: self, keeps_power, at_cut, numbers, seed };
            match cut.look(&disk, true) {
                Ok(made) => cuts.made += made,
                Err(error) => {
                    let what = if keeps_power { "process crash" } else { "cut" };
                    failed = Some(format!("{what} {} (after {}): {error}", cuts.possible, short(op)));
                }
            }
            if failed.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        if let Some(failed) = failed {
            return Err(failed);
        }
        end.map_err(|error| error.to_string())?.unwrap_or(Ok(()))?;
        Ok(cuts)
    }
}

fn short(op: &DiskOp) -> String {
    match op {
        DiskOp::Write { offset, bytes } => format!("a write of {} bytes at {offset}", bytes.len()),
        other => format!("{other:?}"),
    }
}

struct Cut<'a> {
    crash: &'a Crash<'a>,
    /// Whether only the process crashes.
    keeps_power: bool,
    at_cut: AtCut,
    numbers: Numbers,
    seed: u64,
}

impl Cut<'_> {
    /// Verifies what a crash at this moment leaves of a disk. Returns the number of cuts made.
    fn look(&self, live: &PowerDisk, again: bool) -> Result<u64, String> {
        let setup = &self.crash.setup;
        let disk = if self.keeps_power {
            live.after_process_crash(self.seed)
        } else {
            PowerDisk::with_image(PowerOptions { seed: self.seed, ..live.options() }, live.cut(self.seed))
        };
        let mut numbers = self.numbers.clone();
        numbers.skip();
        let first = self.at_cut.candidates[0].clone();
        let world = World::with_model(setup.layout.clone(), disk.clone(), first, numbers);
        let adopted = Cell::new(false);
        let main = self.recover(&world, &disk, &adopted);
        let mut rng = Rng::new(self.seed);
        let second = if again && rng.percent(35) { 1 + rng.below(30) } else { 0 };
        let mut done = 0;
        let mut made = 1;
        let mut failed = None;
        let mut exec = Exec::new(self.seed, &[&disk]);
        let end = exec.run_with(main, |_, op| {
            done += u64::from(counts(op));
            if done != second || !counts(op) {
                return ControlFlow::Continue(());
            }
            let at_cut = if adopted.get() { world.ledger().borrow().at_cut() } else { self.at_cut.clone() };
            let seed = mix(self.seed);
            let cut = Cut { keeps_power: false, at_cut, numbers: world.numbers(), seed, ..*self };
            match cut.look(&disk, false) {
                Ok(more) => made += more,
                Err(error) => failed = Some(format!("second cut {second} (after {}): {error}", short(op))),
            }
            if failed.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        if let Some(failed) = failed {
            return Err(failed);
        }
        end.map_err(|error| error.to_string())?.unwrap_or(Ok(()))?;
        Ok(made)
    }

    async fn recover(&self, world: &Rc<World>, disk: &PowerDisk, adopted: &Cell<bool>) -> Result<(), String> {
        let running = &self.at_cut.running;
        let report = world.load().await.map_err(|error| format!("the store does not open: {error} ({running:?})"))?;
        if !report.damaged.is_empty() {
            return Err(format!("damaged after a cut in {running:?}: {report:?}"));
        }
        let store = world.store()?;
        let model =
            self.matching(&store).map_err(|error| format!("{error}, after a cut in {running:?}: {report:?}"))?;
        let mut model = model.clone();
        if self.keeps_power {
            model.flush_ends(u64::MAX);
        }
        let model = self.adopt(world, model).await.map_err(|error| format!("{error}, after a cut in {running:?}"))?;
        // The adopted content counts as durable. Overwrites leave a store clean, so no recovery may have flushed them.
        if self.keeps_power && !report.recovered {
            disk.flush().await.map_err(|error| error.to_string())?;
        }
        *world.ledger().borrow_mut() = Ledger::new(model);
        adopted.set(true);
        self.run_after_recovery(world, disk)
            .await
            .map_err(|error| format!("going on after a cut in {running:?}: {error}"))
    }

    fn matching(&self, store: &Store) -> Result<&Model, String> {
        let mut reasons = Vec::new();
        for candidate in &self.at_cut.candidates {
            match check_tree(store, candidate) {
                Ok(()) => return Ok(candidate),
                Err(reason) => reasons.push(reason),
            }
        }
        Err(reasons.join("; nor: "))
    }

    /// Checks the recovered content against the allowed values and returns a model of it.
    async fn adopt(&self, world: &World, mut candidate: Model) -> Result<Model, String> {
        let mut found: BTreeMap<VolId, Vec<Tag>> = BTreeMap::new();
        for (vol, volume) in &candidate.volumes {
            let mut tags = Vec::new();
            for (block, seen) in world.contents(*vol, volume.clusters).await?.into_iter().enumerate() {
                match seen {
                    Found::Tag(tag) if self.at_cut.may_be(&candidate, *vol, block as u64, tag) => tags.push(tag),
                    other => {
                        let cell = candidate.cell(*vol, block as u64);
                        return Err(format!("lvol {vol} block {block} holds {other:?} in place of {cell:?}"));
                    }
                }
            }
            found.insert(*vol, tags);
        }
        take_found(&mut candidate, &found, &world.store()?)?;
        Ok(candidate)
    }

    async fn run_after_recovery(&self, world: &Rc<World>, disk: &PowerDisk) -> Result<(), String> {
        let mut shape = Shape { ops: 6, ..self.crash.setup.layout.shape };
        if shape.workload == Workload::FirstWrites {
            shape = Shape { beside: Shape::default().beside, workload: Workload::Mixed, ..shape };
        }
        world.run(&generate(self.seed, shape)).await?;
        world.check_contents().await?;
        reopened(world, disk, self.crash.check).await
    }
}

/// Sets the model's durable content to the recovered content.
fn take_found(model: &mut Model, found: &BTreeMap<VolId, Vec<Tag>>, store: &Store) -> Result<(), String> {
    for volume in model.volumes.values_mut() {
        volume.own.clear();
        volume.given_back.clear();
    }
    for lvol in store.lvols() {
        let vol = lvol.info().uuid.map_or(0, super::world::vol_of);
        for unit in defined_units(&lvol, model) {
            let blocks = model.blocks_of(unit);
            let (Some(tags), Some(volume)) = (found.get(&vol), model.volumes.get_mut(&vol)) else { continue };
            let tag = |block: u64| usize::try_from(block).ok().and_then(|at| tags.get(at)).copied().unwrap_or(0);
            let cells = blocks.map(|block| (block, tag(block))).filter(|(_, tag)| *tag != 0);
            volume.own.insert(unit, cells.map(|(block, tag)| (block, model::Cell::certain(tag))).collect());
        }
    }
    for (vol, tags) in found {
        for (block, tag) in (0..).zip(tags) {
            if model.cell(*vol, block).latest() != *tag {
                let parent = model.volumes.get(vol).map(|volume| volume.parent);
                let behind = if parent == Some(Parent::None) { "nothing" } else { "its parent" };
                return Err(format!("lvol {vol} block {block} holds {tag}, and neither its map nor {behind} has it"));
            }
        }
    }
    take_allocation(store, model)
}

/// Accumulated statistics of several runs.
#[derive(Debug, Default)]
pub struct Total(RefCell<Cuts>);

impl Total {
    /// Adds one.
    pub fn add(&self, cuts: Cuts) {
        let mut total = self.0.borrow_mut();
        total.possible += cuts.possible;
        total.made += cuts.made;
    }

    /// The sums.
    pub fn get(&self) -> Cuts {
        *self.0.borrow()
    }
}
