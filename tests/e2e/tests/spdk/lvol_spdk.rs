//! Upstream SPDK runs random sequences of operations, and the reader that imports lvols must find the content of every
//! lvol on its disk, both after a clean shutdown and after a kill (ADR 100).
//!
//! Needs a built SPDK tree at `$SPDK_DIR`. A few sequences run by default. `LVOL_TESTS=full` runs 50, and
//! `LVOL_SEEDS=17` or `LVOL_SEEDS=0..9` selects seeds.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use blobstore_format::check::{Severity, check};
use blobstore_format::image::LvolReader;
use blobstore_format::read::ReadFn;
use e2e::lvol_plane::{Disk, Kind, Plane, Uuids};
use e2e::spdk::tree;
use lvol_core::testing::Rng;
use lvol_core::testing::model::{Call, CloneUnmap, Model, Prediction, Refusal, Rules, VolId};
use lvol_core::testing::pattern::{self, Found};
use lvol_core::testing::program::{self, Kind as OpKind, Numbers, Op, Shape};

const SIZE_MIB: u64 = 320;
/// Operations between two comparisons.
const LEG: usize = 12;
/// Operations per sequence.
const OPERATIONS: usize = 60;
/// Number of operations generated. Many are skipped because they have no object to act on.
const DRAWN: usize = 600;

fn seeds() -> Range<u64> {
    let full = std::env::var("LVOL_TESTS").is_ok_and(|value| value == "full");
    let Ok(text) = std::env::var("LVOL_SEEDS") else { return 0..if full { 50 } else { 4 } };
    let number = |text: &str| text.trim().parse::<u64>().unwrap_or_else(|_| panic!("LVOL_SEEDS is {text:?}"));
    match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    }
}

struct Run {
    disk: Disk,
    plane: Option<Plane>,
    model: Model,
    numbers: Numbers,
    uuids: Uuids,
    shape: Shape,
    rng: Rng,
    /// The calls so far.
    calls: Vec<String>,
}

impl Run {
    fn new(tree: &Path, seed: u64) -> Result<Self> {
        let mut rng = Rng::new(seed ^ 0x5EED);
        let block_size = if rng.percent(50) { 512 } else { 4096 };
        let disk = Disk::new(tree, block_size, SIZE_MIB)?;
        let model = Model::new((1 << 20) / block_size as u64, Rules { clone_unmap: CloneUnmap::KeepsParent });
        let shape = Shape { ops: DRAWN, beside: 0, clusters: 10, ..Shape::default() };
        let plane = Plane::open(Kind::Spdk, &disk)?;
        plane.format()?;
        let numbers = Numbers::default();
        let uuids = Uuids::new();
        Ok(Self { disk, plane: Some(plane), model, numbers, uuids, shape, rng, calls: Vec::new() })
    }

    /// Executes one operation. Returns false if it has no object to act on.
    fn step(&mut self, op: &Op) -> Result<bool> {
        match op.kind {
            OpKind::ReopenClean => return self.reopen(true).map(|()| true),
            OpKind::ReopenDirty => return self.reopen(false).map(|()| true),
            _ => {}
        }
        let Some(call) = op.resolve(&self.model, &mut self.numbers, self.shape) else { return Ok(false) };
        if self.is_beyond_spdk(&call) {
            return Ok(false);
        }
        let prediction = self.predict(&call);
        let plane = self.plane.as_ref().context("no data plane runs")?;
        let result = plane.call(&call, &mut self.uuids);
        let refused = if result.is_err() { ", refused" } else { "" };
        self.calls.push(format!("{call:?}{refused}"));
        match (prediction, &result) {
            (Prediction::Refused(_), Err(_)) | (Prediction::Open, Err(_)) => Ok(true),
            (Prediction::Refused(why), Ok(())) => Err(anyhow::anyhow!("{call:?} is not refused, although {why:?}")),
            (_, Ok(())) => {
                self.model.apply(&call);
                Ok(true)
            }
            (Prediction::Succeeds, Err(error)) => Err(anyhow::anyhow!("{call:?}: {error:#}")),
        }
    }

    /// The lvstore accepts a rename to the current name, but the RPC does not, because it adds the alias first.
    fn predict(&self, call: &Call) -> Prediction {
        match call {
            Call::Rename { name, .. } if self.model.by_name(name).is_some() => Prediction::Refused(Refusal::Exists),
            _ => self.model.predict(call),
        }
    }

    /// Whether a call must be skipped because SPDK cannot handle it:
    ///
    /// - Attributes have no RPC.
    /// - When a snapshot is deleted, a smaller clone gets all of the snapshot's clusters in its extent page, including
    ///   those that SPDK has freed. SPDK cannot reopen that either.
    fn is_beyond_spdk(&self, call: &Call) -> bool {
        let clusters = |vol: &VolId| self.model.volumes.get(vol).map_or(0, |v| v.clusters);
        match call {
            Call::Delete { vol } => self.model.clones(*vol).iter().any(|clone| clusters(clone) < clusters(vol)),
            Call::Attribute { .. } | Call::Rebase { .. } | Call::Flatten { .. } | Call::ReadOnly { .. } => true,
            _ => false,
        }
    }

    /// Stops SPDK, compares the disk with the model, and starts SPDK again.
    fn reopen(&mut self, orderly: bool) -> Result<()> {
        self.calls.push(format!("reopen (orderly: {orderly})"));
        let plane = self.plane.take().context("no data plane runs")?;
        plane.check_tree(&self.model, &self.uuids).context("before the end")?;
        if orderly {
            plane.close()?;
            check_image(&self.disk)?;
        } else {
            plane.kill();
        }
        self.check_contents()?;
        self.plane = Some(Plane::open(Kind::Spdk, &self.disk)?);
        Ok(())
    }

    /// Reads every lvol as an import does, and compares every block.
    fn check_contents(&self) -> Result<()> {
        let file = File::open(self.disk.image())?;
        for (vol, volume) in &self.model.volumes {
            let disk = ReadFn { size: SIZE_MIB << 20, read: |at, buf: &mut [u8]| file.read_exact_at(buf, at) };
            let reader = LvolReader::open(disk, &volume.name)?;
            ensure!(reader.size() == volume.clusters << 20, "lvol {vol} has {} bytes", reader.size());
            let mut bytes = vec![0; reader.size() as usize];
            for extent in reader.extents(1 << 20) {
                reader.read(extent.start, &mut bytes[extent.start as usize..extent.end as usize])?;
            }
            for (block, bytes) in (0..).zip(bytes.chunks(self.disk.block_size)) {
                let found = pattern::read(bytes, block);
                let expected = self.model.cell(*vol, block).latest();
                ensure!(found == Found::Tag(expected), "lvol {vol} block {block}: {found:?} in place of {expected}");
            }
        }
        Ok(())
    }

    fn program(&mut self, ops: &[Op]) -> Result<()> {
        let mut done = 0;
        for op in ops {
            if self.step(op).with_context(|| format!("operation {done}"))? {
                done += 1;
                if done == OPERATIONS {
                    break;
                }
                if done % LEG == 0 {
                    let orderly = self.rng.percent(75);
                    self.reopen(orderly).with_context(|| format!("after operation {done}"))?;
                }
            }
        }
        ensure!(done == OPERATIONS, "only {done} of {DRAWN} drawn operations could be done");
        self.reopen(true).context("at the end")
    }
}

/// Runs the checker, which shares no code with SPDK: no data may be at risk, and every lvol must open.
/// Warnings are allowed because SPDK leaks.
fn check_image(disk: &Disk) -> Result<()> {
    let file = File::open(disk.image())?;
    let size = file.metadata()?.len();
    let report = check(&ReadFn { size, read: |at, buf: &mut [u8]| file.read_exact_at(buf, at) })?;
    ensure!(report.count(Severity::Error) == 0, "after an orderly end: {report}");
    Ok(())
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn the_import_reads_every_lvol_that_spdk_has_written() {
    let tree = tree();
    for seed in seeds() {
        let mut run = Run::new(&tree, seed).unwrap();
        let ops = program::generate(seed, run.shape);
        if let Err(error) = run.program(&ops) {
            let log = run.plane.as_ref().map(Plane::log).unwrap_or_default();
            let tail: String = log.lines().rev().take(15).collect::<Vec<_>>().join("\n");
            let directory = run.disk.keep();
            let calls = run.calls.join("\n");
            panic!("LVOL_SEEDS={seed}: {error:#}\n{calls}\nfiles in {}\n{tail}", directory.display());
        }
        println!("seed {seed}: {} calls, {} lvols at the end", run.calls.len(), run.model.volumes.len());
    }
}
