//! Random histories of a volume against a model that keeps a copy of each backup.

use std::collections::{BTreeMap, BTreeSet};

use addax_backup_store::testing::{MemoryTarget, MemoryVolume};
use addax_backup_store::{BackupRequest, Compression, EncryptionKey, Image, Mode, Transfer};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::support::*;

const SECTOR: usize = 4096;

#[derive(Clone, Debug)]
enum Step {
    /// Fills sectors with a byte; 0 discards them.
    Write(Index, usize, u8),
    Grow(usize),
    Backup {
        full: bool,
    },
    Delete(Index),
    DeleteSnapshot(Index),
    /// Brings the standby volume to a backup, by comparison or as an increment.
    Follow(Index, bool),
    /// Replaces the key of an encrypted store.
    Rotate,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => (any::<Index>(), 1..6usize, 0..4u8).prop_map(|(start, sectors, byte)| Step::Write(start, sectors, byte)),
        1 => (1..4usize).prop_map(Step::Grow),
        4 => prop::bool::weighted(0.2).prop_map(|full| Step::Backup { full }),
        2 => any::<Index>().prop_map(Step::Delete),
        1 => any::<Index>().prop_map(Step::DeleteSnapshot),
        1 => Just(Step::Rotate),
        3 => any::<(Index, bool)>().prop_map(|(index, compare)| Step::Follow(index, compare)),
    ]
}

fn padded(data: &[u8], length: usize) -> Vec<u8> {
    let mut data = data.to_vec();
    data.resize(length, 0);
    data
}

async fn run(steps: Vec<Step>, compression: Compression, is_encrypted: bool) {
    let target = MemoryTarget::new();
    let transfer = Transfer::default();
    let mut store = store(&target);
    if is_encrypted {
        store = store.with_key(EncryptionKey::generate().expect("key"));
    }
    let volume = MemoryVolume::new(vec![0; 9 * SECTOR]);
    let standby = MemoryVolume::new(vec![0; 9 * SECTOR]);
    let mut backups: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut followed: Option<Image> = None;
    for (number, step) in steps.into_iter().enumerate() {
        let existing: Vec<String> = backups.keys().cloned().collect();
        match step {
            Step::Write(start, sectors, byte) => volume.edit(|data| {
                let start = start.index(data.len() / SECTOR) * SECTOR;
                let end = data.len().min(start + sectors * SECTOR);
                data[start..end].fill(byte);
            }),
            Step::Grow(sectors) => {
                for volume in [&volume, &standby] {
                    volume.edit(|data| data.resize(data.len() + sectors * SECTOR, 0));
                }
            }
            Step::Backup { full } => {
                let name = format!("b{number:02}");
                volume.snapshot(&name);
                let request = BackupRequest { full, compression, ..request(&name) };
                store.backup(&request, &volume, &transfer).await.expect("backup");
                backups.insert(name, volume.content());
            }
            _ if existing.is_empty() => {}
            Step::Delete(index) => {
                let name = index.get(&existing);
                assert_eq!(store.delete_backups(VOLUME, &names(&[name])).await.expect("delete").skipped, None);
                backups.remove(name);
            }
            Step::Rotate if is_encrypted => {
                let key = EncryptionKey::generate().expect("key");
                store.add_key(&key).await.expect("add the key");
                store = store.with_key(key);
                store.remove_other_keys().await.expect("remove the old key");
            }
            Step::Rotate => {}
            Step::DeleteSnapshot(index) => volume.delete_snapshot(index.get::<String>(&existing)),
            Step::Follow(index, compare) => {
                let name = index.get(&existing);
                let image = store.image(VOLUME, name).await.expect("open");
                let mode = if compare { Mode::Compare } else { followed.as_ref().map_or(Mode::Empty, Mode::Increment) };
                store.restore(&image, None, &standby, mode, false, &transfer).await.expect("restore");
                assert!(standby.content() == padded(&backups[name], standby.content().len()));
                followed = Some(image);
            }
        }
    }

    let mut blocks = BTreeSet::new();
    for (name, data) in &backups {
        assert!(restored(&store, name).await.expect("restore") == *data, "{name} differs");
        let mut part = vec![1; data.len() - 100];
        store.image(VOLUME, name).await.expect("open").read_at(99, &mut part).await.expect("read");
        assert!(part == data[99..data.len() - 1], "{name} reads differently");
        blocks.extend(data.chunks(BLOCK).map(|block| padded(block, BLOCK)));
    }
    blocks.remove(&vec![0; BLOCK]);
    assert_eq!(target.keys(".blk").len(), blocks.len());
    if let Ok(info) = store.volume(VOLUME).await {
        assert_eq!((info.last_backup.as_ref(), info.block_count), (backups.keys().last(), blocks.len() as u64));
        assert!(info.size.is_multiple_of(BLOCK as u64) && backups.values().all(|data| data.len() as u64 <= info.size));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_store_holds_exactly_its_backups(
        steps in prop::collection::vec(step(), 1..30),
        compression in prop::sample::select(&[Compression::None, Compression::Lz4, Compression::Gzip][..]),
        is_encrypted in any::<bool>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.expect("runtime").block_on(run(steps, compression, is_encrypted));
    }
}
