use super::*;
use blobstore_format::metadata::Parent;

const WHOLE: CopyPart = CopyPart { first: 0, most: u64::MAX };

async fn content(lvol: &Lvol) -> Vec<u8> {
    lvol.read(0, lvol.size_bytes() as usize).await.unwrap()
}

/// A chain: base with 4 clusters written, two snapshots, something written between them.
async fn chain(store: &Store) -> (Lvol, Lvol, Lvol) {
    let a = create(store, "a", 8, true).await;
    a.write(0, &vec![1; 4 * CLUSTER as usize]).await.unwrap();
    let s1 = a.snapshot("s1", uuid(1)).await.unwrap();
    a.write(CLUSTER, &vec![2; 2 * CLUSTER as usize]).await.unwrap();
    let s2 = a.snapshot("s2", uuid(2)).await.unwrap();
    a.write(2 * CLUSTER, &vec![3; 512]).await.unwrap();
    (a, s1, s2)
}

#[test]
fn snapshots_keep_their_content_and_can_be_deleted_in_any_order() {
    for order in [["s1", "s2"], ["s2", "s1"]] {
        run(async {
            let device = Rc::new(MemoryDevice::new(SIZE));
            let store = format(&device).await;
            let (a, s1, s2) = chain(&store).await;
            assert_eq!(content(&s1).await[..CLUSTER as usize * 4], vec![1; 4 * CLUSTER as usize]);
            assert_eq!(s2.info().parent_name.as_deref(), Some("s1"));
            let mut before = content(&a).await;
            for name in order {
                store.lvol_by_name(name).unwrap().delete().await.unwrap();
                assert_eq!(content(&a).await, before);
                assert_no_leak(&device, &store).await;
                a.write(6 * CLUSTER, name.repeat(256).as_bytes()).await.unwrap();
                before[6 * CLUSTER as usize..][..512].copy_from_slice(name.repeat(256).as_bytes());
            }
            assert_eq!(a.info().parent, None);
            assert_eq!(a.info().allocated_clusters, 5);
            a.delete().await.unwrap();
            assert_eq!(store.info().free_clusters, store.info().total_data_clusters);
            assert_no_leak(&device, &store).await;
        });
    }
}

#[test]
fn flattening_keeps_the_content() {
    run(async {
        let device = Rc::new(MemoryDevice::new(SIZE));
        let store = format(&device).await;
        let (a, s1, s2) = chain(&store).await;
        let before = content(&a).await;
        assert_eq!(a.flatten(WHOLE).await, Ok(None));
        assert_eq!((a.info().parent, a.info().allocated_clusters), (None, 4));
        s2.delete().await.unwrap();
        s1.delete().await.unwrap();
        assert_eq!(content(&a).await, before);
        assert_no_leak(&device, &store).await;
    });
}

#[test]
fn sizes_change_both_ways() {
    run(async {
        let device = Rc::new(MemoryDevice::new(SIZE));
        let store = format(&device).await;
        for thin in [true, false] {
            let a = create(&store, if thin { "thin" } else { "thick" }, 5, thin).await;
            a.write(4 * CLUSTER, &vec![1; CLUSTER as usize]).await.unwrap();
            for clusters in [9, 600, 513, 512, 100, 3, 0, 4] {
                a.resize(clusters * CLUSTER).await.unwrap();
                let info = a.info();
                assert_eq!(info.num_clusters, clusters);
                assert!(thin || info.allocated_clusters == clusters);
                if clusters > 5 {
                    let back = a.read(4 * CLUSTER, 2 * CLUSTER as usize).await.unwrap();
                    assert!(back[..CLUSTER as usize].iter().all(|b| *b == 1));
                    assert!(back[CLUSTER as usize..].iter().all(|b| *b == 0));
                }
                assert_no_leak(&device, &store).await;
            }
            a.resize(6 * CLUSTER).await.unwrap();
            assert_eq!(content(&a).await, vec![0; 6 * CLUSTER as usize], "what was cut off does not come back");
        }
    });
}

#[test]
fn a_grown_clone_inherits_pages_of_another_length() {
    run(async {
        let device = Rc::new(MemoryDevice::new(SIZE));
        let store = format(&device).await;
        let a = create(&store, "a", 10, true).await;
        a.write(0, &vec![1; 10 * CLUSTER as usize]).await.unwrap();
        let s = a.snapshot("s", uuid(1)).await.unwrap();
        a.resize(700 * CLUSTER).await.unwrap();
        a.write(650 * CLUSTER, &[2; 512]).await.unwrap();
        s.delete().await.unwrap();
        assert_eq!(a.info().allocated_clusters, 11);
        assert_no_leak(&device, &store).await;
        let s = a.snapshot("s", uuid(1)).await.unwrap();
        a.resize(2 * CLUSTER).await.unwrap();
        s.delete().await.unwrap();
        assert_eq!(content(&a).await, vec![1; 2 * CLUSTER as usize]);
        assert_no_leak(&device, &store).await;
    });
}

#[test]
fn clones_of_an_external_snapshot_load_as_unusable_and_can_be_deleted() {
    run(async {
        let device = Rc::new(MemoryDevice::new(SIZE));
        let store = format(&device).await;
        let ordinary = create(&store, "ordinary", 4, true).await;
        ordinary.write(0, &[1; 512]).await.unwrap();
        // Only SPDK creates such clones.
        let parent = Parent::External(format!("{}\0", uuid(55)).into_bytes());
        let draft = store.inner.draft("a", uuid(5)).await.unwrap();
        let mut md = draft.metadata(true).unwrap();
        crate::ops::set_parent(&mut md, &parent);
        store.inner.create_blob(draft, md, 4, parent).await.unwrap();
        store.lvol_by_name("a").unwrap().snapshot("s", uuid(6)).await.unwrap();
        store.unload().await.unwrap();

        let store = load(&device).await;
        let a = store.lvol_by_name("a").unwrap();
        let s = store.lvol_by_name("s").unwrap();
        assert!(s.info().is_esnap_clone && !a.info().is_esnap_clone);
        assert!(a.info().is_degraded && s.info().is_degraded);
        assert_eq!(a.read(0, 512).await, Err(Error::ExternalSnapshot));
        assert_eq!(a.write(0, &[2; 512]).await, Err(Error::ExternalSnapshot));
        assert_eq!(a.flatten(WHOLE).await, Err(Error::ExternalSnapshot));
        assert_eq!(store.lvol_by_name("ordinary").unwrap().read(0, 512).await.unwrap(), [1; 512]);
        s.delete().await.unwrap();
        assert!(a.info().is_esnap_clone && a.info().is_degraded);
        a.delete().await.unwrap();
        assert_no_leak(&device, &store).await;
    });
}

#[test]
fn a_deletion_punches_one_hole_at_a_time_only_in_a_file() {
    for is_file in [true, false] {
        run(async {
            let device = MemoryDevice::new(SIZE).with_waits();
            let device = Rc::new(if is_file { device.with_sparse_file() } else { device });
            let store = format(&device).await;
            let deleted = create(&store, "deleted", 4, true).await;
            let kept = create(&store, "kept", 4, true).await;
            for cluster in 0..4 {
                deleted.write(cluster * CLUSTER, &[1; 512]).await.unwrap();
                kept.write(cluster * CLUSTER, &[2; 512]).await.unwrap();
            }
            let before = device.counts();
            deleted.delete().await.unwrap();
            assert!(device.counts().unmaps > before.unmaps + 1);
            assert_eq!(device.counts().overlapping_unmaps == before.overlapping_unmaps, is_file);
        });
    }
}
