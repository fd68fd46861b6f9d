//! The space that droppable lvols hold, compared with what their deletions really free, and the choice of the next drop.

use std::collections::BTreeMap;

use lvol_core::testing::{Fill, Rng, Unmapped};
use lvol_core::{CopyPart, Error, Lvol, Shortage, Store};
use uuid::Uuid;

use crate::space::{CLUSTER, disk, format, options};
use crate::support::{load, on, seeds};

/// Size of every lvol in clusters.
const CLUSTERS: u64 = 5;
const SUBCLUSTER: u64 = CLUSTER / 32;
const RANKS: [Option<u8>; 5] = [None, None, Some(10), Some(20), Some(u8::MAX)];
const WHOLE: CopyPart = CopyPart { first: 0, most: u64::MAX };

fn uuid(name: &str) -> Uuid {
    options(name, 0, true).uuid
}

fn with_store(test: impl AsyncFnOnce(Store)) {
    let disk = disk(200, Unmapped::Zeroes, Fill::Zeroes);
    on(&disk, async { test(format(&disk).await).await });
}

async fn write(lvol: &Lvol, cluster: u64, subcluster: u64) {
    lvol.write(cluster * CLUSTER + subcluster * SUBCLUSTER, &[1; SUBCLUSTER as usize]).await.unwrap();
}

/// Creates a head, and returns its snapshot, whose only cluster the head has overwritten in part.
async fn overwritten(store: &Store, name: &str, rank: u8) -> Lvol {
    let head = store.create(options(&format!("{name}-head"), CLUSTERS, true)).await.unwrap();
    write(&head, 0, 0).await;
    let snapshot = head.snapshot_with_rank(name, uuid(name), Some(rank)).await.unwrap();
    write(&head, 0, 1).await;
    snapshot
}

/// Builds a random tree with writes, trims, forks and ranks.
async fn grow_tree(store: &Store, rng: &mut Rng, has_partial_trims: bool) {
    let mut heads = vec![store.create(options("head", CLUSTERS, true)).await.unwrap()];
    let mut snapshots = Vec::new();
    for step in 0..50 {
        let name = format!("lvol-{step}");
        let head = heads[rng.index(heads.len())].clone();
        let rank = RANKS[rng.index(RANKS.len())];
        let cluster = rng.below(CLUSTERS);
        match rng.below(20) {
            0..4 => snapshots.push(head.snapshot_with_rank(&name, uuid(&name), rank).await.unwrap()),
            4..6 if !snapshots.is_empty() => {
                let parent = &snapshots[rng.index(snapshots.len())];
                heads.push(parent.clone_with_rank(&name, uuid(&name), rank).await.unwrap());
            }
            6..8 => head.unmap(cluster * CLUSTER, CLUSTER).await.unwrap(),
            8..10 if has_partial_trims => head.unmap(cluster * CLUSTER, rng.range(1, 4) * SUBCLUSTER).await.unwrap(),
            10 => head.write(cluster * CLUSTER, &vec![2; CLUSTER as usize]).await.unwrap(),
            _ => write(&head, cluster, rng.below(4)).await,
        }
    }
}

fn allocated(store: &Store) -> u64 {
    store.lvols().iter().map(|lvol| lvol.info().allocated_clusters).sum()
}

/// Deletes an lvol as the data plane drops it.
async fn drop_lvol(lvol: &Lvol) {
    if !lvol.info().clones.is_empty() {
        lvol.abandon().await.unwrap();
        let mut next = Some(0);
        while let Some(first) = next {
            next = lvol.prepare_delete(CopyPart { first, most: 1 }).await.unwrap();
        }
    }
    lvol.delete().await.unwrap();
}

async fn next_drop(store: &Store) -> Option<Lvol> {
    store.choose_drop(Shortage::Operation, &[]).await.unwrap()
}

#[test]
fn drops_free_all_droppable_space_and_leave_each_lvol_what_it_held() {
    let mut drops = 0;
    for seed in seeds(16, 400) {
        with_store(async |store| {
            // A cluster whose data was trimmed in parts counts as held, although the merges may free it.
            let is_exact = seed.is_multiple_of(2);
            let matches = |found: u64, held: u64| if is_exact { found == held } else { found <= held };
            grow_tree(&store, &mut Rng::new(seed), !is_exact).await;
            let kept = store.space(false).await.into_iter().filter(|space| !space.is_droppable);
            let held: BTreeMap<String, u64> = kept.map(|space| (space.name, space.held)).collect();
            while let Some(lvol) = next_drop(&store).await {
                assert!(!held.contains_key(&lvol.name()), "seed {seed}: {} is not droppable", lvol.name());
                drop_lvol(&lvol).await;
                drops += 1;
            }
            let total = allocated(&store);
            assert!(matches(total, held.values().sum()), "seed {seed}: {total} clusters remain of {held:?}");

            let can_go = |lvol: &Lvol| !held.contains_key(&lvol.name()) && lvol.info().clones.len() <= 1;
            while let Some(lvol) = store.lvols().into_iter().find(can_go) {
                lvol.delete().await.unwrap();
            }
            assert_eq!(store.lvols().len(), held.len(), "seed {seed}: a droppable lvol cannot be deleted");
            for lvol in store.lvols() {
                let owned = lvol.info().allocated_clusters;
                assert!(matches(owned, held[&lvol.name()]), "seed {seed}: {} owns {owned} of {held:?}", lvol.name());
            }
        });
    }
    assert!(drops > 0);
}

#[test]
fn a_deletion_frees_the_exclusive_clusters() {
    for seed in seeds(8, 400) {
        with_store(async |store| {
            let mut rng = Rng::new(seed);
            grow_tree(&store, &mut rng, true).await;
            while !store.lvols().is_empty() {
                let spaces = store.space(true).await;
                let space = &spaces[rng.index(spaces.len())];
                let lvol = store.lvol_by_name(&space.name).unwrap();
                let before = allocated(&store);
                if lvol.info().clones.len() <= 1 {
                    lvol.delete().await.unwrap();
                }
                assert_eq!(before - allocated(&store), space.exclusive, "seed {seed}: {space:?}");
            }
        });
    }
}

#[test]
fn the_lowest_rank_is_dropped_first_and_only_in_a_shortage() {
    with_store(async |store| {
        for (name, rank) in [("c", 30), ("a", 10), ("d", u8::MAX), ("b", 20)] {
            overwritten(&store, name, rank).await;
        }
        assert!(store.choose_drop(Shortage::Expected, &[]).await.unwrap().is_none());
        for name in ["a", "b", "c", "d"] {
            let lvol = next_drop(&store).await.unwrap();
            assert_eq!(lvol.name(), name);
            drop_lvol(&lvol).await;
        }
        assert!(next_drop(&store).await.is_none());
    });
}

#[test]
fn a_snapshot_with_two_guaranteed_clones_is_not_droppable() {
    with_store(async |store| {
        let fork = overwritten(&store, "fork", 10).await;
        let clone = fork.clone_to("clone", uuid("clone")).await.unwrap();
        assert!(store.space(false).await.iter().all(|space| !space.is_droppable));
        assert!(store.choose_drop(Shortage::Write(clone.id()), &[]).await.unwrap().is_none());

        // The empty clone frees nothing, but it keeps the snapshot from being merged.
        clone.set_drop_rank(Some(u8::MAX)).await.unwrap();
        for name in ["clone", "fork"] {
            let lvol = next_drop(&store).await.unwrap();
            assert_eq!(lvol.name(), name);
            drop_lvol(&lvol).await;
        }
        assert_eq!(allocated(&store), 1);
    });
}

#[test]
fn a_chosen_lvol_can_only_be_deleted() {
    with_store(async |store| {
        let snapshot = overwritten(&store, "s", 10).await;
        let head = store.lvol_by_name("s-head").unwrap();
        let later = head.snapshot("later", uuid("later")).await.unwrap();
        assert!(later.difference(Some(&snapshot), WHOLE).is_ok());
        assert_eq!(next_drop(&store).await.unwrap().id(), snapshot.id());
        assert!(snapshot.info().is_dropped);
        assert!(matches!(snapshot.read(0, 512).await, Err(Error::NotPermitted(_))));
        assert!(matches!(snapshot.difference(None, WHOLE), Err(Error::NotPermitted(_))));
        assert!(matches!(later.difference(Some(&snapshot), WHOLE), Err(Error::NotPermitted(_))));
        assert!(matches!(snapshot.clone_to("clone", uuid("clone")).await, Err(Error::NotPermitted(_))));
        assert!(matches!(snapshot.set_drop_rank(None).await, Err(Error::NotPermitted(_))));
        drop_lvol(&snapshot).await;
        assert_eq!(later.read(0, 2 * SUBCLUSTER as usize).await.unwrap(), [1; 2 * SUBCLUSTER as usize]);
    });
}

#[test]
fn a_load_keeps_the_ranks_and_resumes_the_drop_of_an_abandoned_lvol() {
    let disk = disk(200, Unmapped::Zeroes, Fill::Zeroes);
    on(&disk, async {
        let store = format(&disk).await;
        overwritten(&store, "intact", 10).await;
        overwritten(&store, "abandoned", 20).await.abandon().await.unwrap();
        store.unload().await.unwrap();

        let store = load(&disk).await;
        let intact = store.lvol_by_name("intact").unwrap().info();
        assert_eq!((intact.drop_rank, intact.is_dropped), (Some(10), false));
        let resumed = store.choose_drop(Shortage::Expected, &[]).await.unwrap().unwrap();
        assert_eq!(resumed.name(), "abandoned");
        assert!(matches!(resumed.read(0, 512).await, Err(Error::NotPermitted(_))));
        drop_lvol(&resumed).await;
        assert!(store.choose_drop(Shortage::Expected, &[]).await.unwrap().is_none());
    });
}

#[test]
fn a_batch_frees_the_clusters_that_the_clone_hides_completely() {
    with_store(async |store| {
        let head = store.create(options("head", CLUSTERS, true)).await.unwrap();
        head.write(0, &vec![1; 2 * CLUSTER as usize]).await.unwrap();
        let snapshot = head.snapshot_with_rank("s", uuid("s"), Some(10)).await.unwrap();
        head.write(0, &vec![2; CLUSTER as usize]).await.unwrap();
        head.unmap(CLUSTER, CLUSTER).await.unwrap();
        snapshot.abandon().await.unwrap();
        let free = store.info().free_clusters;
        assert_eq!(snapshot.prepare_delete(CopyPart { first: 0, most: 1 }).await.unwrap(), None);
        assert_eq!(store.info().free_clusters, free + 2);
        let expected = [vec![2_u8; CLUSTER as usize], vec![0; CLUSTER as usize]].concat();
        assert_eq!(head.read(0, expected.len()).await.unwrap(), expected);
    });
}
