//! Bad sectors and lost blocks (rule 35).

use super::*;
use crate::lost::{SPANS_MAX, Span};
use std::ops::Range;

const BLOCK: u64 = 512;
const BYTES: u64 = 32 * BLOCK;
const BAD: u64 = BYTES + 5 * BLOCK;
const ALL: CopyPart = CopyPart { first: 0, most: 100 };

struct Scene {
    device: Rc<MemoryDevice>,
    store: Store,
    head: Lvol,
    snapshot: Lvol,
}

/// Creates a volume whose snapshot has two clusters of ones, with a bad sector at [`BAD`].
async fn scene() -> Scene {
    let device = Rc::new(MemoryDevice::new(SIZE).with_write_cache().with_waits());
    let store = format(&device).await;
    let head = create(&store, "head", 2 * BYTES / CLUSTER, true).await;
    head.write(0, &[1; 2 * BYTES as usize]).await.unwrap();
    let snapshot = head.snapshot("snapshot", uuid(1)).await.unwrap();
    device.break_block(u64::from(snapshot.map().table().get(1)) * BYTES + BAD % BYTES);
    Scene { device, store, head, snapshot }
}

/// Marks every second block of another lvol as lost, until the store has no room for a further mark.
async fn exhaust_marks(store: &Store) {
    let bytes = SPANS_MAX as u64 * 2 * BLOCK;
    let other = create(store, "other", bytes / CLUSTER, false).await;
    let table = other.map().table();
    let starts = (0..bytes).step_by(2 * BLOCK as usize);
    let spans: Vec<Span> = starts.map(|start| Span::new(table.get(start / CLUSTER), start, BLOCK)).collect();
    store.inner.mark_lost(&spans).await.unwrap();
}

fn blocks(ranges: Vec<Range<u64>>) -> Vec<u64> {
    ranges.into_iter().flat_map(|range| range.step_by(BLOCK as usize)).collect()
}

async fn unreadable(lvol: &Lvol) -> Vec<u64> {
    blocks(lvol.find_unreadable(0, 2 * BYTES as usize).await.unwrap())
}

async fn after_crash(device: &MemoryDevice, name: &str) -> Lvol {
    load(&Rc::new(device.fork())).await.lvol_by_name(name).unwrap()
}

#[test]
fn a_repair_rewrites_only_the_unreadable_blocks_of_a_snapshot() {
    run(async {
        let Scene { store, head, snapshot, .. } = scene().await;
        assert_eq!(unreadable(&head).await, [BAD]);
        assert_eq!(blocks(store.lost_blocks().suspected(&mut snapshot.map().view(), 8)), [BAD]);
        assert!(matches!(head.repair(BAD, &[7; 512]).await, Err(Error::NotPermitted(_))));
        snapshot.repair(BAD, &[7; 1024]).await.unwrap();
        assert_eq!(head.read(BAD, 1024).await.unwrap(), [[7; 512], [1; 512]].concat());
        assert!(store.lost_blocks().suspected(&mut snapshot.map().view(), 8).is_empty());
    });
}

#[test]
fn a_store_with_too_many_marks_refuses_to_copy_a_bad_sector_but_lets_it_be_overwritten() {
    run(async {
        let Scene { store, head, snapshot, .. } = scene().await;
        exhaust_marks(&store).await;
        assert_eq!(head.flatten(ALL).await, Err(Error::Unreadable(BAD)));
        assert!(matches!(head.write_uncorrectable(0, BLOCK).await, Err(Error::Unreadable(_))));
        head.write(BAD, &[2; 512]).await.unwrap();
        snapshot.delete().await.unwrap();
        assert_eq!(head.read(BAD, 1024).await.unwrap(), [[2; 512], [1; 512]].concat());
    });
}

#[test]
fn the_neighbor_of_a_bad_sector_can_be_rewritten_and_trimmed() {
    run(async {
        let Scene { head, .. } = scene().await;
        for byte in [2, 3] {
            head.write(BAD + BLOCK, &[byte; 512]).await.unwrap();
        }
        head.unmap(BAD + 2 * BLOCK, BLOCK).await.unwrap();
        assert_eq!(head.read(BAD + BLOCK, 1024).await.unwrap(), [[3; 512], [0; 512]].concat());
        assert_eq!(unreadable(&head).await, [BAD]);
    });
}

#[test]
fn a_target_that_cannot_record_a_lost_block_keeps_its_data_there() {
    run(async {
        let Scene { snapshot, .. } = scene().await;
        let target: Rc<dyn Device> = Rc::new(MemoryDevice::new(SIZE));
        target.write(BAD, &[9; 512]).await.unwrap();
        assert_eq!(snapshot.copy_difference(None, &target, ALL).await.unwrap_err(), Error::Unreadable(BAD));
        assert_eq!(target.read(BAD, 512).await.unwrap(), [9; 512]);
    });
}

#[test]
fn a_device_that_fails_every_read_loses_no_blocks() {
    run(async {
        let Scene { device, store, head, .. } = scene().await;
        (0..SIZE).step_by(BLOCK as usize).for_each(|offset| device.break_block(offset));
        assert_eq!(head.flatten(ALL).await, Err(crate::DeviceError::Io.into()));
        assert!(!store.lost_blocks().has_marks());
    });
}

#[test]
fn a_lost_block_survives_merges_clones_and_crashes_until_it_is_repaired() {
    run(async {
        let Scene { device, store, head, snapshot } = scene().await;
        head.write(BAD + BLOCK, &[2; 512]).await.unwrap();
        snapshot.delete().await.unwrap();
        assert_eq!(head.read(BAD, 512).await, Err(Error::Unreadable(BAD)));
        assert_eq!(head.read(BAD + BLOCK, 1024).await.unwrap(), [[2; 512], [1; 512]].concat());
        let later = head.snapshot("later", uuid(2)).await.unwrap();
        let clone = later.clone_to("clone", uuid(3)).await.unwrap();
        assert_eq!(clone.flatten(ALL).await, Ok(None));
        later.repair(BAD, &[1; 512]).await.unwrap();
        assert_eq!(after_crash(&device, "head").await.read(BAD, 512).await.unwrap(), [1; 512]);
        let recovered = after_crash(&device, "clone").await;
        assert_eq!(unreadable(&recovered).await, [BAD]);
        clone.delete().await.unwrap();
        assert!(!store.lost_blocks().has_marks());
    });
}

#[test]
fn a_mark_ends_when_its_block_is_written_zeroed_or_trimmed() {
    run(async {
        let Scene { device, store, head, snapshot } = scene().await;
        head.write_uncorrectable(0, 4 * BLOCK).await.unwrap();
        head.deduplicate(ALL).await.unwrap();
        assert_eq!(unreadable(&snapshot).await, [BAD]);
        head.write(BLOCK, &[2; 512]).await.unwrap();
        head.write_zeroes(2 * BLOCK, BLOCK).await.unwrap();
        head.unmap(3 * BLOCK, BLOCK).await.unwrap();
        let recovered = after_crash(&device, "head").await;
        assert_eq!(unreadable(&recovered).await, [0, BAD]);
        assert_eq!(recovered.read(BLOCK, 1536).await.unwrap(), [[2; 512], [0; 512], [0; 512]].concat());
        head.write(3 * BLOCK, &[3; 512]).await.unwrap();
        assert_eq!(head.read(3 * BLOCK, 512).await.unwrap(), [3; 512]);
        head.unmap(0, BYTES).await.unwrap();
        assert!(!store.lost_blocks().has_marks());
    });
}

#[test]
fn deferred_copies_wait_until_a_block_is_repaired_or_its_loss_is_accepted() {
    run(async {
        for is_repaired in [true, false] {
            let Scene { store, head, snapshot, .. } = scene().await;
            store.defer_losses(|| true);
            for byte in [2, 3] {
                head.write(BAD + BLOCK, &[byte; 512]).await.unwrap();
            }
            assert_eq!(head.flatten(ALL).await, Err(Error::Unreadable(BAD)));
            head.accept_loss(0..u64::MAX).unwrap();
            assert_eq!(snapshot.delete().await, Err(Error::Unreadable(BAD)));
            match is_repaired {
                true => snapshot.repair(BAD, &[1; 512]).await.unwrap(),
                false => snapshot.accept_loss(0..u64::MAX).unwrap(),
            }
            assert_eq!(head.flatten(ALL).await, Ok(None));
            assert_eq!(head.read(BAD, 512).await.ok(), is_repaired.then(|| vec![1; 512]));
        }
    });
}
