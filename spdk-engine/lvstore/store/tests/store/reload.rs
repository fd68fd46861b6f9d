//! Random operation sequences: a load changes nothing that the store reports about itself or its lvols.
//!
//! The reports are compared through their `Debug` output, so that a new field is covered without a change here.

use std::rc::Rc;

use lvol_core::testing::crash::Setup;
use lvol_core::testing::world::World;
use lvol_core::testing::{Exec, Kind, Op, PowerDisk};
use lvol_core::{CopyPart, Lvol, StoreInfo};

use crate::support::{drawn, fail, on, seeds};

/// Everything that a store reports.
struct Reported {
    store: StoreInfo,
    lines: Vec<String>,
}

fn describe(lvol: &Lvol) -> String {
    let store = lvol.store();
    let info = lvol.info();
    let found = (store.lvol_by_name(&info.name), info.uuid.and_then(|uuid| store.lvol_by_uuid(uuid)));
    let space = (lvol.size_bytes(), lvol.shared_clusters());
    let data = lvol.difference(None, CopyPart { first: 0, most: u64::MAX });
    let map = lvol.map();
    let checksums = (map.records_checksums(), map.verifies_checksums(), map.first_discarded(0..u64::MAX));
    let suspected = store.lost_blocks().suspected(&mut map.view(), usize::MAX);
    format!("{info:?} {found:?} {space:?} {data:?} {checksums:?} {suspected:?} {:?}", lvol.label())
}

impl Reported {
    fn of(world: &World) -> Result<Self, String> {
        let store = world.store()?;
        let flags = (store.has_failed(), store.checksums().is_active(), store.lost_blocks().has_marks());
        let mut lines = vec![format!("{:?} {flags:?}", store.damaged())];
        lines.push(format!("{:?}", store.lvols()));
        lines.extend(store.lvols().iter().map(describe));
        Ok(Self { store: store.info(), lines })
    }

    /// Compares with the report after a load. A load makes a checkpoint, which writes the extent pages of the journal's
    /// records. The number of free pages is therefore comparable only if the journal was empty. Otherwise, these pages may
    /// also take the two clusters of a new segment.
    fn compare(&self, after: &Self, is_journal_empty: bool) -> Result<(), String> {
        let mut store = self.store.clone();
        if !is_journal_empty {
            store.free_md_pages = after.store.free_md_pages;
            store.free_clusters =
                after.store.free_clusters.clamp(store.free_clusters.saturating_sub(2), store.free_clusters);
        }
        if store != after.store {
            return Err(format!("a load changes\n{store:?} to\n{:?}", after.store));
        }
        match self.lines.iter().zip(&after.lines).find(|(before, after)| before != after) {
            Some((before, after)) => Err(format!("a load changes\n{before} to\n{after}")),
            None => Ok(()),
        }
    }
}

fn alone(kind: Kind, len: u64) -> [Op; 1] {
    [Op { kind, vol: 0, place: 0, len, beside: Vec::new() }]
}

/// After each operation, compares the running store with a copy of its disk after a crash, and with that copy after a
/// clean restart. The running store restarts only when its program says so, and at the end.
pub fn run(seed: u64, setup: &Setup, program: &[Op]) -> Result<(), String> {
    let open = |disk: &PowerDisk| {
        let world = World::new(setup.layout.clone(), disk.clone());
        (world, Exec::new(seed, &[disk]))
    };
    let disk = PowerDisk::new(setup.disk.clone());
    let (world, mut exec) = open(&disk);
    let mut step = |world: &Rc<World>, ops: &[Op]| exec.run(world.run(ops)).map_err(|stuck| stuck.to_string())?;
    on(&disk, world.format())?;
    for (index, op) in program.iter().chain(&alone(Kind::ReopenClean, 0)).enumerate() {
        let context = |error: String| format!("after operation {index}, {:?}: {error}", op.kind);
        let before = Reported::of(&world)?;
        step(&world, std::slice::from_ref(op))?;
        if matches!(op.kind, Kind::ReopenClean | Kind::ReopenDirty) {
            before.compare(&Reported::of(&world)?, false).map_err(context)?;
        }
        let is_journal_empty = index % 4 == 3;
        if is_journal_empty {
            step(&world, &alone(Kind::Maintain, 2))?;
        }
        let running = Reported::of(&world)?;
        let (copy, mut copy_exec) = open(&disk.after_process_crash(seed));
        let compared = copy_exec.run(async {
            copy.load().await.map_err(|error| error.to_string())?;
            let recovered = Reported::of(&copy)?;
            running.compare(&recovered, is_journal_empty)?;
            copy.unload().await?;
            copy.load().await.map_err(|error| error.to_string())?;
            recovered.compare(&Reported::of(&copy)?, true)
        });
        compared.map_err(|stuck| stuck.to_string())?.map_err(context)?;
    }
    Ok(())
}

#[test]
fn a_clean_or_unclean_load_changes_no_reported_field() {
    for seed in seeds(30, 1000) {
        let (setup, program) = drawn(seed);
        if let Err(error) = run(seed, &setup, &program) {
            fail(seed, &error, &program, |program| run(seed, &setup, program));
        }
    }
}
