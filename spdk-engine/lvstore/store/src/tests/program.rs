//! Random programs on a store, against a model: a vector of bytes per volume.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
enum Step {
    Create(u64, bool),
    Write(usize, u64, u64, u8),
    Unmap(usize, u64, u64),
    Zeroes(usize, u64, u64),
    Snapshot(usize),
    Clone(usize),
    Delete(usize),
    Resize(usize, u64),
    Flatten(usize),
    Rebase(usize, usize),
    Rename(usize),
    Unload,
    Crash,
}

const UNIT: u64 = 512;
/// The unit of the sizes of lvols in bytes. It is a quarter of a cluster, so most sizes are rounded up.
const SMALL: u64 = 4096;

fn step() -> impl Strategy<Value = Step> {
    let lvol = 0usize..8;
    let range = (0u64..5200, 1u64..60);
    prop_oneof![
        3 => (0u64..600, any::<bool>()).prop_map(|(n, thin)| Step::Create(n, thin)),
        8 => (lvol.clone(), range.clone(), any::<u8>()).prop_map(|(l, (o, n), b)| Step::Write(l, o, n, b)),
        3 => (lvol.clone(), range.clone()).prop_map(|(l, (o, n))| Step::Unmap(l, o, n)),
        2 => (lvol.clone(), range).prop_map(|(l, (o, n))| Step::Zeroes(l, o, n)),
        4 => lvol.clone().prop_map(Step::Snapshot),
        3 => lvol.clone().prop_map(Step::Clone),
        3 => lvol.clone().prop_map(Step::Delete),
        2 => (lvol.clone(), 0u64..650).prop_map(|(l, n)| Step::Resize(l, n)),
        2 => lvol.clone().prop_map(Step::Flatten),
        2 => (lvol.clone(), 0usize..8).prop_map(|(a, b)| Step::Rebase(a, b)),
        1 => lvol.prop_map(Step::Rename),
        1 => Just(Step::Unload),
        1 => Just(Step::Crash),
    ]
}

/// What is expected of one volume.
#[derive(Clone, Debug)]
struct Model {
    content: Vec<u8>,
    read_only: bool,
}

struct Program {
    device: Rc<MemoryDevice>,
    store: Store,
    lvols: BTreeMap<String, Model>,
    next: u32,
}

impl Program {
    fn pick(&self, n: usize) -> Option<(String, Lvol)> {
        let name = self.lvols.keys().nth(n % self.lvols.len().max(1))?.clone();
        let lvol = self.store.lvol_by_name(&name).unwrap();
        Some((name, lvol))
    }

    fn name(&mut self) -> String {
        self.next += 1;
        format!("v{:04}", self.next)
    }

    fn range(&self, name: &str, offset: u64, len: u64) -> Option<(u64, usize)> {
        let size = self.lvols[name].content.len() as u64 / UNIT;
        let offset = offset % size.max(1);
        let len = len.min(size - offset.min(size));
        (len > 0).then_some((offset * UNIT, (len * UNIT) as usize))
    }

    async fn step(&mut self, step: Step) {
        match step {
            Step::Create(clusters, thin) => self.create(clusters, thin).await,
            Step::Write(n, offset, len, byte) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                let Some((at, len)) = self.range(&name, offset, len) else { return };
                self.change(&name, at, len, byte, lvol.write(at, &vec![byte; len]).await).await;
            }
            Step::Unmap(n, offset, len) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                let Some((at, len)) = self.range(&name, offset, len * 16) else { return };
                self.change(&name, at, len, 0, lvol.unmap(at, len as u64).await).await;
            }
            Step::Zeroes(n, offset, len) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                let Some((at, len)) = self.range(&name, offset, len * 16) else { return };
                self.change(&name, at, len, 0, lvol.write_zeroes(at, len as u64).await).await;
            }
            Step::Snapshot(n) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                let new = self.name();
                let made = lvol.snapshot(&new, name_uuid(&new)).await;
                let model = Model { read_only: true, ..self.lvols[&name].clone() };
                self.made(new, model, made);
            }
            Step::Clone(n) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                let new = self.name();
                let made = lvol.clone_to(&new, name_uuid(&new)).await;
                let model = Model { read_only: false, ..self.lvols[&name].clone() };
                self.made(new, model, made);
            }
            Step::Delete(n) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                let clones = lvol.info().clones.len();
                if clones == 1 && self.hides_data(lvol.id()) {
                    return;
                }
                let gone = lvol.delete().await;
                assert_eq!(gone.is_ok(), clones < 2, "{gone:?}");
                if gone.is_ok() {
                    self.lvols.remove(&name);
                }
            }
            Step::Resize(n, clusters) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                if lvol.resize(clusters * SMALL).await.is_ok() {
                    self.resized(&name, &lvol, clusters).await;
                }
            }
            Step::Flatten(n) => {
                let Some((_, lvol)) = self.pick(n) else { return };
                let _ = lvol.flatten(CopyPart { first: 0, most: u64::MAX }).await;
            }
            Step::Rebase(a, b) => {
                let (Some((_, lvol)), Some((_, snapshot))) = (self.pick(a), self.pick(b)) else { return };
                let _ = lvol.rebase(&snapshot, a as u64 * 3).await;
            }
            Step::Rename(n) => {
                let Some((name, lvol)) = self.pick(n) else { return };
                let new = self.name();
                if lvol.rename(&new).await.is_ok() {
                    let model = self.lvols.remove(&name).unwrap();
                    self.lvols.insert(new, model);
                }
            }
            Step::Unload => {
                self.store.unload().await.unwrap();
                self.store = load(&self.device).await;
            }
            Step::Crash => {
                self.store.abandon();
                self.store = load(&self.device).await;
            }
        }
    }

    /// Whether a snapshot is shorter than its parent. As in SPDK, removing it from the chain then reveals that data.
    fn hides_data(&self, snapshot: BlobId) -> bool {
        let info = self.store.lvol(snapshot).unwrap().info();
        info.parent.is_some_and(|parent| self.store.lvol(parent).unwrap().info().num_clusters > info.num_clusters)
    }

    /// The size in bytes of a volume that was asked to have `clusters` clusters of [`SMALL`] bytes.
    fn size(clusters: u64) -> usize {
        (clusters * SMALL).next_multiple_of(CLUSTER) as usize
    }

    async fn create(&mut self, clusters: u64, thin: bool) {
        if self.lvols.len() > 12 {
            return;
        }
        let name = self.name();
        let options = CreateOptions {
            name: name.clone(),
            uuid: name_uuid(&name),
            size_bytes: clusters * SMALL,
            thin,
            clear_method: [ClearMethod::Default, ClearMethod::None, ClearMethod::WriteZeroes][clusters as usize % 3],
        };
        let made = self.store.create(options).await;
        self.made(name, Model { content: vec![0; Self::size(clusters)], read_only: false }, made);
    }

    fn made(&mut self, name: String, model: Model, made: Result<Lvol, Error>) {
        if let Ok(lvol) = made {
            assert_eq!(lvol.name(), name);
            self.lvols.insert(name, model);
        }
    }

    async fn change(&mut self, name: &str, at: u64, len: usize, byte: u8, result: Result<(), Error>) {
        let model = self.lvols.get_mut(name).unwrap();
        match result {
            Ok(()) => {
                assert!(!model.read_only);
                model.content[at as usize..at as usize + len].fill(byte);
            }
            // The clusters of a request succeed or fail independently.
            Err(Error::NoSpace(_)) => {
                let found = self.store.lvol_by_name(name).unwrap().read(at, len).await.unwrap();
                let expected = &mut model.content[at as usize..at as usize + len];
                assert!(found.iter().zip(&*expected).all(|(new, old)| new == old || *new == byte));
                expected.copy_from_slice(&found);
            }
            // A request rejected for lack of space has no visible effect.
            Err(error) => assert!([1, 28].contains(&error.errno()), "{error}"),
        }
    }

    /// After a resize, the model adopts the actual content of the range that a clone reads from its parent.
    async fn resized(&mut self, name: &str, lvol: &Lvol, clusters: u64) {
        let new = Self::size(clusters);
        let model = self.lvols.get_mut(name).unwrap();
        let old = model.content.len();
        model.content.resize(new, 0);
        if new > old && lvol.info().parent.is_some() {
            let tail = lvol.read(old as u64, new - old).await.unwrap();
            model.content[old..].copy_from_slice(&tail);
        }
    }

    async fn check(&self) {
        assert_eq!(self.store.lvols().len(), self.lvols.len());
        for (name, model) in &self.lvols {
            let lvol = self.store.lvol_by_name(name).unwrap();
            let content = lvol.read(0, lvol.size_bytes() as usize).await.unwrap();
            assert!(content == model.content, "content of {name}");
            assert_eq!(lvol.info().read_only, model.read_only);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn like_the_model(steps in prop::collection::vec(step(), 1..60), kind in 0..3) {
        run(async {
            let device = match kind {
                0 => MemoryDevice::new(8 << 20),
                1 => MemoryDevice::new(8 << 20).without_unmap().with_write_cache(),
                _ => MemoryDevice::new(8 << 20).with_unmap_garbage().with_block_size(512),
            };
            device.fill(0, 8 << 20, 0xaa);
            let device = Rc::new(device);
            let options = FormatOptions { md_pages_per_cluster_ratio: 20, journal_pages: 8, ..format_options() };
            let store = Store::format(device.clone(), Rc::new(NoHooks), options).await.unwrap();
            let mut program = Program { device, store, lvols: BTreeMap::new(), next: 0 };
            for step in steps {
                let reopened = matches!(step, Step::Unload | Step::Crash);
                program.step(step).await;
                assert_no_leak(&program.device, &program.store).await;
                if reopened {
                    program.check().await;
                }
            }
            program.check().await;
        });
    }
}
