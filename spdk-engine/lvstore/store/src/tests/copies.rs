//! Tests of recreating missed snapshots from another store, and of long chains.
use super::*;

async fn content(lvol: &Lvol) -> Vec<u8> {
    lvol.read(0, lvol.size_bytes() as usize).await.unwrap()
}

/// Copies in parts of a few clusters.
async fn copy(of: &Lvol, base: Option<&Lvol>, to: &Lvol) -> u64 {
    let target: Rc<dyn Device> = Rc::new(MemoryDevice::new(to.size_bytes()));
    target.write(0, &content(to).await).await.unwrap();
    let mut first = 0;
    let mut copied = 0;
    loop {
        let part = of.copy_difference(base, &target, CopyPart { first, most: 3 }).await.unwrap();
        assert!(part.copied <= 3 && part.next > first);
        first = part.next;
        copied += part.copied;
        if part.next == part.clusters {
            break;
        }
    }
    // Only what changed, as a host would write it.
    let bytes = target.read(0, to.size_bytes() as usize).await.unwrap();
    let old = content(to).await;
    for (n, (new, old)) in bytes.chunks(CLUSTER as usize).zip(old.chunks(CLUSTER as usize)).enumerate() {
        if new != old {
            to.write(n as u64 * CLUSTER, new).await.unwrap();
        }
    }
    copied
}

#[test]
fn a_snapshot_that_was_missed_takes_its_place_in_the_chain() {
    run(async {
        let here = Rc::new(MemoryDevice::new(SIZE));
        let there = Rc::new(MemoryDevice::new(SIZE));
        let source = format(&here).await;
        let target = format(&there).await;
        let a = create(&source, "a", 20, true).await;
        let b = create(&target, "a", 20, true).await;
        let both = async |at: u64, byte: u8| {
            for lvol in [&a, &b] {
                lvol.write(at * CLUSTER, &vec![byte; 2 * CLUSTER as usize]).await.unwrap();
            }
        };
        both(0, 1).await;
        let s1 = a.snapshot("s1", uuid(1)).await.unwrap();
        let t1 = b.snapshot("s1", uuid(1)).await.unwrap();
        both(1, 2).await;
        // Only the missed snapshot contains this write; it is reverted afterwards.
        a.write(8 * CLUSTER, &[9; 512]).await.unwrap();
        a.write(0, &[8; 512]).await.unwrap();
        let s2 = a.snapshot("s2", uuid(2)).await.unwrap();
        a.write(0, &[1; 512]).await.unwrap();
        a.unmap(8 * CLUSTER, CLUSTER).await.unwrap();
        both(5, 3).await;
        let s3 = a.snapshot("s3", uuid(3)).await.unwrap();
        let t3 = b.snapshot("s3", uuid(3)).await.unwrap();
        both(6, 4).await;

        let made = t1.clone_to("part", uuid(4)).await.unwrap();
        assert_eq!(copy(&s2, Some(&s1), &made).await, 4);
        let t2 = made.snapshot("s2", uuid(2)).await.unwrap();
        made.delete().await.unwrap();
        let before = (content(&t3).await, content(&b).await);
        assert_eq!(t1.delete().await.unwrap_err().errno(), 1, "two grow out of it");
        assert_eq!(t3.rebase(&t2, 1).await.unwrap(), 1);
        assert_eq!((t3.info().parent, content(&t3).await), (Some(t1.id()), before.0.clone()));
        assert_eq!(t3.rebase(&t2, 1).await.unwrap(), 0);
        assert_eq!((content(&t3).await, content(&b).await), before);
        assert_eq!(t3.rebase(&t2, 1).await.unwrap_err().errno(), 17);
        assert_eq!(t1.rebase(&t3, 1).await.unwrap_err().errno(), 22, "no ring");
        assert_no_leak(&there, &target).await;
        for (ours, theirs) in [(&s1, &t1), (&s2, &t2), (&s3, &t3), (&a, &b)] {
            assert!(content(ours).await == content(theirs).await, "{theirs:?}");
            assert_eq!(ours.info().parent_name, theirs.info().parent_name);
        }
        // Any snapshot can be deleted, as in the other store.
        for snapshot in [&t1, &t3, &t2] {
            snapshot.delete().await.unwrap();
            assert!(content(&b).await == before.1);
            assert_no_leak(&there, &target).await;
        }
    });
}

#[test]
fn all_that_a_snapshot_holds_is_copied_without_a_base_and_other_branches_are_told_apart() {
    run(async {
        let device = Rc::new(MemoryDevice::new(SIZE));
        let store = format(&device).await;
        let a = create(&store, "a", 12, true).await;
        a.write(0, &vec![1; 3 * CLUSTER as usize]).await.unwrap();
        let s1 = a.snapshot("s1", uuid(1)).await.unwrap();
        a.write(CLUSTER, &vec![2; 3 * CLUSTER as usize]).await.unwrap();
        let s2 = a.snapshot("s2", uuid(2)).await.unwrap();
        let branch = s1.clone_to("b", uuid(3)).await.unwrap();
        branch.write(5 * CLUSTER, &[3; 512]).await.unwrap();
        let s3 = branch.snapshot("s3", uuid(4)).await.unwrap();
        let whole = create(&store, "w", 12, true).await;
        assert_eq!(copy(&s2, None, &whole).await, 4);
        assert!(content(&whole).await == content(&s2).await);
        // Across branches, holes are copied too.
        let other = s2.clone_to("o", uuid(5)).await.unwrap();
        assert_eq!(copy(&s3, Some(&s2), &other).await, 4);
        assert!(content(&other).await == content(&s3).await);

        let target: Rc<dyn Device> = Rc::new(MemoryDevice::new(12 * CLUSTER));
        let part = CopyPart { first: 0, most: 1 };
        assert_eq!(a.copy_difference(None, &target, part).await.unwrap_err().errno(), 1, "it can be written");
        let small: Rc<dyn Device> = Rc::new(MemoryDevice::new(CLUSTER));
        assert_eq!(s2.copy_difference(None, &small, part).await.unwrap_err().errno(), 22);
        s3.delete().await.unwrap();
        assert!(s3.copy_difference(None, &target, part).await.is_err());
    });
}

#[test]
fn chains_of_250_snapshots_are_read_cut_and_reverted_to() {
    const CHAIN: usize = 250;
    run(async {
        let device = Rc::new(MemoryDevice::new(SIZE));
        let options = FormatOptions { md_pages_per_cluster_ratio: 40, ..format_options() };
        let store = Store::format(device.clone(), Rc::new(NoHooks), options).await.unwrap();
        let a = create(&store, "a", 600, true).await;
        // Expected content per snapshot: one block of each cluster identifies its last writer.
        let mut now = vec![0_u8; 600];
        let mut held = Vec::new();
        for n in 0..CHAIN {
            for cluster in [n * 7 % 600, n * 31 % 600, 599] {
                a.write(cluster as u64 * CLUSTER, &[n as u8 + 1; 512]).await.unwrap();
                now[cluster] = n as u8 + 1;
            }
            a.snapshot(&format!("s{n}"), uuid(n as u128)).await.unwrap();
            held.push(now.clone());
        }
        let check = async |lvol: &Lvol, expected: &[u8]| {
            for (cluster, byte) in expected.iter().enumerate() {
                let found = lvol.read(cluster as u64 * CLUSTER, 512).await.unwrap();
                assert!(found == vec![*byte; 512], "cluster {cluster} of {lvol:?}");
            }
        };
        check(&a, &now).await;
        // From the middle, from both ends, and all over.
        let gone = |n: usize| (100..150).contains(&n) || n == 0 || n == CHAIN - 1 || n.is_multiple_of(5);
        for n in (0..CHAIN).filter(|n| gone(*n)) {
            store.lvol_by_name(&format!("s{n}")).unwrap().delete().await.unwrap();
        }
        assert_no_leak(&device, &store).await;
        store.unload().await.unwrap();
        let store = load(&device).await;
        for n in (0..CHAIN).filter(|n| !gone(*n)) {
            check(&store.lvol_by_name(&format!("s{n}")).unwrap(), &held[n]).await;
        }
        check(&store.lvol_by_name("a").unwrap(), &now).await;
        let back = store.lvol_by_name("s99").unwrap().clone_to("back", uuid(9999)).await.unwrap();
        back.write(3 * CLUSTER, &[255; 512]).await.unwrap();
        now = held[99].clone();
        now[3] = 255;
        store.lvol_by_name("a").unwrap().delete().await.unwrap();
        check(&back, &now).await;
        check(&store.lvol_by_name("s99").unwrap(), &held[99]).await;
        assert_no_leak(&device, &store).await;
    });
}

#[test]
fn flattening_the_oldest_snapshot_of_a_clone_copies_only_shared_clusters() {
    run(async {
        let device = Rc::new(MemoryDevice::new(SIZE));
        let store = format(&device).await;
        let source = create(&store, "a", 20, true).await;
        source.write(0, &vec![1; 3 * CLUSTER as usize]).await.unwrap();
        let s1 = source.snapshot("s1", uuid(1)).await.unwrap();
        source.write(19 * CLUSTER, &[2; 512]).await.unwrap();
        let s2 = source.snapshot("s2", uuid(2)).await.unwrap();
        let clone = s2.clone_to("c", uuid(3)).await.unwrap();
        clone.write(CLUSTER, &[3; CLUSTER as usize]).await.unwrap();
        let own = clone.snapshot("own", uuid(4)).await.unwrap();
        clone.write(0, &[4; CLUSTER as usize]).await.unwrap();
        let before = (content(&own).await, content(&clone).await);

        assert_eq!(own.shared_clusters().unwrap(), 3);
        // The second batch starts beyond two shared clusters, which must not be skipped.
        for (first, most, next) in [(0, 0, Some(0)), (5, 1, Some(0)), (0, 1, Some(2)), (99, 9, None), (0, 1, None)] {
            assert_eq!(own.flatten(CopyPart { first, most }).await.unwrap(), next);
            assert_eq!(own.info().parent, next.map(|_| s2.id()));
        }
        for lvol in [&source, &s2, &s1] {
            lvol.delete().await.unwrap();
        }
        assert!((content(&own).await, content(&clone).await) == before);
        assert_eq!(clone.shared_clusters().unwrap(), 3, "holes remain holes");
        assert_no_leak(&device, &store).await;
    });
}
