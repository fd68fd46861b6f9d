//! Freeing the clusters that equal the parent's, and merging an abandoned parent, while a host writes and the power fails.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::rc::Rc;

use blobstore_format::check::{Severity, check};
use futures::join;
use lvol_core::testing::exec::pause;
use lvol_core::testing::gates::Gates;
use lvol_core::testing::{DiskFailure, Exec, Fill, Image, PowerDisk, PowerOptions, Rng, Tear, Unmapped};
use lvol_core::{ClearMethod, CopyPart, CreateOptions, Device, FormatOptions, LoadOptions, Lvol, NoHooks, Store};
use uuid::Uuid;

const BLOCK: u64 = 512;
const BLOCKS_PER_CLUSTER: u64 = 32;
const CLUSTER: u64 = BLOCK * BLOCKS_PER_CLUSTER;
const CLUSTERS: u64 = 12;
/// Clusters per step.
const STEP: u64 = 2;
/// The byte that fills the parent, and initially the head.
const SHARED: u8 = 1;

/// For each block of the head, the bytes that may fill it after a power cut. The last one is the current content.
type Allowed = Vec<Vec<u8>>;

async fn create(store: &Store, name: &str, id: u128) -> Lvol {
    let options = CreateOptions {
        name: name.into(),
        uuid: Uuid::from_u128(id),
        size_bytes: CLUSTERS * CLUSTER,
        thin: true,
        clear_method: ClearMethod::Default,
    };
    store.create(options).await.unwrap()
}

async fn assert_content(lvol: &Lvol, allowed: &Allowed) {
    let found = lvol.read(0, lvol.size_bytes() as usize).await.unwrap();
    for (n, (block, allowed)) in found.chunks(BLOCK as usize).zip(allowed).enumerate() {
        assert!(
            allowed.iter().any(|byte| block == [*byte; BLOCK as usize]),
            "block {n} is {}, not {allowed:?}",
            block[0]
        );
    }
}

/// A head that stores the same data as its new parent, like that of a rebuilt replica.
struct Scene {
    disk: PowerDisk,
    gates: Rc<Gates>,
    store: Store,
    head: Lvol,
    allowed: RefCell<Allowed>,
    /// The next cluster to examine, or `None` at the end.
    next: Cell<Option<u64>>,
}

impl Scene {
    fn new(seed: u64) -> Self {
        let disk = PowerDisk::new(PowerOptions {
            size: 2 << 20,
            block_size: BLOCK as u32,
            write_cache: true,
            unmapped: Unmapped::Junk,
            fill: Fill::Junk(seed),
            tear: Tear { coarse: 4096, coarse_until: 0, fine: 4096 },
            seed,
        });
        let gates = Gates::new(|_| ());
        let setup = async {
            let options = FormatOptions {
                cluster_size: CLUSTER as u32,
                md_pages_per_cluster_ratio: 25,
                journal_pages: 8,
                ..FormatOptions::new("lvs", Uuid::from_u128(9))
            };
            let store = Store::format(Rc::new(disk.clone()), gates.clone(), options).await.unwrap();
            let parent = create(&store, "parent", 1).await;
            let head = create(&store, "head", 2).await;
            let data = vec![SHARED; (CLUSTERS * CLUSTER) as usize];
            parent.write(0, &data).await.unwrap();
            parent.set_read_only().await.unwrap();
            head.write(0, &data).await.unwrap();
            assert_eq!(head.rebase(&parent, 0).await.unwrap(), 0);
            (store, head)
        };
        let (store, head) = Exec::new(seed, &[&disk]).run(setup).unwrap();
        let allowed = RefCell::new(vec![vec![SHARED]; (CLUSTERS * BLOCKS_PER_CLUSTER) as usize]);
        Self { disk, gates, store, head, allowed, next: Cell::new(Some(0)) }
    }

    async fn deduplicate(&self, lvol: &Lvol) {
        while let Some(first) = self.next.get() {
            self.next.set(lvol.deduplicate(CopyPart { first, most: STEP }).await.unwrap());
        }
    }

    /// A head that has overwritten a few blocks in most clusters of its abandoned parent.
    fn with_abandoned_parent(seed: u64) -> Self {
        let scene = Self::new(seed);
        let setup = async {
            let parent = scene.head.snapshot("abandoned", Uuid::from_u128(3)).await.unwrap();
            for cluster in (0..CLUSTERS).filter(|cluster| cluster % 4 != 3) {
                for block in [0, 7, 8].map(|within| cluster * BLOCKS_PER_CLUSTER + within) {
                    scene.write(block, 250, 0).await;
                    scene.allowed.borrow_mut()[block as usize] = vec![250];
                }
            }
            scene.head.flush().await.unwrap();
            parent.abandon().await.unwrap();
        };
        Exec::new(seed, &[&scene.disk]).run(setup).unwrap();
        scene
    }

    /// Merges the abandoned parent if there is one, and deduplicates the head otherwise.
    async fn shrink(&self) {
        let Some(parent) = self.store.lvol_by_name("abandoned") else { return self.deduplicate(&self.head).await };
        while let Some(first) = self.next.get() {
            self.next.set(parent.prepare_delete(CopyPart { first, most: 1 }).await.unwrap());
        }
        parent.delete().await.unwrap();
    }

    /// Writes a block as a reactor does: directly to the disk if the map allows it.
    async fn write(&self, block: u64, byte: u8, delay: u64) {
        let data = [byte; BLOCK as usize];
        let within = block % BLOCKS_PER_CLUSTER;
        let Some(at) = self.head.map().view().writable(block / BLOCKS_PER_CLUSTER, 1 << within) else {
            return self.head.write(block * BLOCK, &data).await.unwrap();
        };
        let _lookup = self.gates.look_up();
        for _ in 0..delay {
            pause().await;
        }
        self.disk.write(u64::from(at) * CLUSTER + within * BLOCK, &data).await.unwrap();
    }

    /// Changes blocks near the clusters that are being examined.
    async fn host(&self, mut rng: Rng) {
        while let Some(next) = self.next.get() {
            for _ in 0..rng.below(20) {
                pause().await;
            }
            let cluster = (next + rng.below(STEP + 1)) % CLUSTERS;
            let block = cluster * BLOCKS_PER_CLUSTER + rng.below(2);
            let byte = [0, SHARED, SHARED, 2 + rng.below(200) as u8][rng.index(4)];
            self.allowed.borrow_mut()[block as usize].push(byte);
            match byte {
                0 => self.head.write_zeroes(block * BLOCK, BLOCK).await.unwrap(),
                _ => self.write(block, byte, rng.below(30)).await,
            }
            assert_eq!(self.head.read(block * BLOCK, BLOCK as usize).await.unwrap(), [byte; BLOCK as usize]);
            if rng.percent(20) {
                self.head.flush().await.unwrap();
                self.forget_old_content();
            }
        }
    }

    fn forget_old_content(&self) {
        self.allowed.borrow_mut().iter_mut().for_each(|bytes| drop(bytes.drain(..bytes.len() - 1)));
    }

    /// Runs the host and [`Self::shrink`] concurrently, and calls `executed` after each operation of the disk.
    fn race(&self, seed: u64, mut executed: impl FnMut()) {
        let both = async {
            join!(self.shrink(), self.host(Rng::new(seed)));
        };
        let mut exec = Exec::new(seed, &[&self.disk]);
        exec.run_with(both, |_, _| {
            executed();
            ControlFlow::Continue(())
        })
        .unwrap();
        self.forget_old_content();
        exec.run(assert_content(&self.head, &self.allowed.take())).unwrap();
    }

    fn assert_recovers(&self, image: Image, allowed: &Allowed) {
        let disk = PowerDisk::with_image(self.disk.options(), image);
        let check = async {
            let loading = Store::load(Rc::new(disk.clone()), Rc::new(NoHooks), LoadOptions::default(), &|_| ());
            let (store, report) = loading.await.unwrap();
            assert_eq!(report.damaged, []);
            assert_content(&store.lvol_by_name("head").unwrap(), allowed).await;
        };
        Exec::new(0, &[&disk]).run(check).unwrap();
    }
}

#[test]
#[ignore = "slow simulation"]
fn only_clusters_that_equal_the_parent_are_freed_also_in_a_snapshot() {
    for in_snapshot in [false, true] {
        let scene = Scene::new(1);
        let test = async {
            let last = 4 * BLOCKS_PER_CLUSTER - 1;
            scene.write(last, 7, 0).await;
            let mut allowed = scene.allowed.take();
            allowed[last as usize] = vec![7];
            let lvol = match in_snapshot {
                true => scene.head.snapshot("later", Uuid::from_u128(3)).await.unwrap(),
                false => scene.head.clone(),
            };
            let free = scene.store.info().free_clusters;
            scene.deduplicate(&lvol).await;
            assert_eq!(lvol.info().allocated_clusters, 1);
            assert_eq!(scene.store.info().free_clusters, free + CLUSTERS - 1);
            assert_content(&scene.head, &allowed).await;
            scene.head.flush().await.unwrap();
            allowed
        };
        let allowed = Exec::new(1, &[&scene.disk]).run(test).unwrap();
        scene.assert_recovers(scene.disk.cut(0), &allowed);
    }
}

#[test]
#[ignore = "slow simulation"]
fn no_concurrent_write_is_lost() {
    let mut freed = 0;
    for seed in 0..60 {
        let scene = Scene::new(seed);
        scene.race(seed, || ());
        freed += CLUSTERS - scene.head.info().allocated_clusters;
    }
    assert!(freed > 60, "only {freed} clusters were freed");
}

#[test]
#[ignore = "slow simulation"]
fn a_power_cut_after_any_operation_loses_nothing_that_was_flushed() {
    for seed in 1..=4 {
        let scene = Scene::new(seed);
        let mut cuts = Vec::new();
        scene.race(seed, || cuts.push((scene.disk.cut(cuts.len() as u64), scene.allowed.borrow().clone())));
        cuts.into_iter().for_each(|(image, allowed)| scene.assert_recovers(image, &allowed));
    }
}

#[test]
#[ignore = "slow simulation"]
fn the_merge_of_an_abandoned_parent_loses_no_concurrent_write() {
    for seed in 0..100 {
        Scene::with_abandoned_parent(seed).race(seed, || ());
    }
}

#[test]
#[ignore = "slow simulation"]
fn the_merge_of_an_abandoned_parent_survives_a_power_cut_after_any_operation() {
    for seed in 0..6 {
        let scene = Scene::with_abandoned_parent(seed);
        let mut cuts = Vec::new();
        scene.race(seed, || cuts.push((scene.disk.cut(cuts.len() as u64), scene.allowed.borrow().clone())));
        for (image, allowed) in cuts {
            let findings = check(&image).unwrap().findings;
            assert!(findings.iter().all(|finding| finding.severity != Severity::Error), "{findings:?}");
            scene.assert_recovers(image, &allowed);
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn each_batch_of_an_abandoned_parent_frees_the_clusters_that_it_replaces() {
    let scene = Scene::with_abandoned_parent(0);
    let parent = scene.store.lvol_by_name("abandoned").unwrap();
    let free = scene.store.info().free_clusters;
    let batch = parent.prepare_delete(CopyPart { first: 0, most: 1 });
    assert_eq!(Exec::new(0, &[&scene.disk]).run(batch).unwrap().unwrap(), Some(3));
    assert_eq!(scene.store.info().free_clusters, free + 3);
}

#[test]
#[ignore = "slow simulation"]
fn the_merge_of_an_abandoned_parent_survives_the_failure_of_any_write_or_flush() {
    for fail in [PowerDisk::fail_next, PowerDisk::fail_next_flush] {
        for failing in 1.. {
            let scene = Scene::with_abandoned_parent(0);
            let parent = scene.store.lvol_by_name("abandoned").unwrap();
            let merge = async {
                parent.prepare_delete(CopyPart { first: 0, most: 1 }).await?;
                parent.delete().await
            };
            let mut executed = 0;
            let run = Exec::new(0, &[&scene.disk]).run_with(merge, |_, _| {
                executed += 1;
                if executed == failing {
                    fail(&scene.disk, DiskFailure::Io);
                }
                ControlFlow::Continue(())
            });
            assert!(run.is_ok(), "the merge hangs after a failure at operation {failing}");
            scene.assert_recovers(scene.disk.cut(failing), &scene.allowed.take());
            if executed < failing {
                break;
            }
        }
    }
}
