//! Backing images, and the backups of volumes that are based on them.

use addax_backup_store::testing::{MemoryTarget, MemoryVolume};
use addax_backup_store::{
    BackingImageReference, BackupInfo, BackupRequest, DEFAULT_BLOCK_SIZE, Error, Mode, Overlay, Result, Source, Store,
    Target, Transfer, copy,
};

use crate::support::{BLOCK, VOLUME, advance, assert_restores, content, names, request, store};

/// Stores an image whose identity is its content.
async fn put_image(store: &Store, name: &str, blocks: &str) -> BackingImageReference {
    let source = MemoryVolume::new(content(blocks));
    let info =
        store.backup_backing_image(name, blocks, 512, &source, &Transfer::default()).await.expect("image backup");
    assert_eq!(info.sector_size, 512);
    BackingImageReference { name: info.name, checksum: info.checksum }
}

async fn get_image(store: &Store, name: &str) -> Result<Vec<u8>> {
    let file = store.backing_image(name).await?;
    let sink = MemoryVolume::new(vec![0; file.info().size as usize]);
    store.restore_backing_image(&file, &sink, &Transfer::default()).await.map(|()| sink.content())
}

fn clone_of(blocks: &str) -> MemoryVolume {
    let volume = MemoryVolume::new(content(blocks));
    volume.snapshot("image");
    volume
}

async fn backup(store: &Store, name: &str, image: &BackingImageReference, volume: &MemoryVolume) -> Result<BackupInfo> {
    let request = BackupRequest { backing_image: Some((image.clone(), "image".to_owned())), ..request(name) };
    store.backup(&request, volume, &Transfer::default()).await
}

#[tokio::test(start_paused = true)]
async fn backups_hold_only_the_changes_and_keep_zeroes_distinct_from_the_image() -> Result<()> {
    let store = store(&MemoryTarget::new());
    let volume = clone_of("ijkl");
    let image = put_image(&store, "os", "ijkl").await;
    for (name, blocks, listed) in [("b1", "a.kl..", 2), ("b2", "a..lb.", 4)] {
        advance(&volume, name, blocks);
        let info = backup(&store, name, &image, &volume).await?;
        assert_eq!((info.stored_size, info.incremental), (listed * BLOCK as u64, name == "b2"));
    }
    let first = store.image(VOLUME, "b1").await?;
    let second = store.image(VOLUME, "b2").await?;
    let below = store.raw_backing_image_of(&first).await?.expect("a backing image");
    for (before, mode, backup, after) in [
        ("ijkl..", Mode::Empty, &second, "a..lb."),
        ("a.kl..", Mode::Increment(&first), &second, "a..lb."),
        ("a..lb.", Mode::Increment(&second), &first, "a.kl.."),
        ("xxx.xx", Mode::Compare, &first, "a.kl.."),
        ("xxx.xx", Mode::Overwrite, &first, "a.kl.."),
        ("......", Mode::Compare, &second, "a..lb."),
    ] {
        let sink = MemoryVolume::new(content(before));
        store.restore(backup, Some(&below), &sink, mode, false, &Transfer::default()).await?;
        assert!(sink.content() == content(after), "restoring over {before} does not give {after}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_overlay_reads_unlisted_blocks_from_the_image_or_fails() -> Result<()> {
    let store = store(&MemoryTarget::new());
    let volume = clone_of("ijkl");
    let reference = put_image(&store, "os", "ijkl").await;
    advance(&volume, "b1", "a.kl.b");
    backup(&store, "b1", &reference, &volume).await?;
    let image = store.image(VOLUME, "b1").await?;
    let block = BLOCK as u64;

    let overlay = Overlay::new(image.clone(), store.raw_backing_image_of(&image).await?, false);
    assert_eq!(overlay.extents(None).await.expect("extents"), Some(vec![0..4 * block, 5 * block..6 * block]));
    assert!(overlay.read(1, vec![9; 6 * BLOCK - 1]).await.expect("read") == content("a.kl.b")[1..]);
    assert!(overlay.fetch(3 * block..7 * block).await.expect("fetch").0 == content("l.b."));
    assert!(overlay.fetch(7 * block..8 * block).await.expect("fetch") == (content("."), 0));

    let shared = Overlay::new(image.clone(), None, true);
    assert_eq!(shared.extents(None).await.expect("extents"), Some(image.extents()));
    assert!(shared.fetch(0..2 * block).await.is_ok());
    assert!(shared.fetch(0..3 * block).await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_copy_skips_zeroes_and_pads_the_last_sector() -> Result<()> {
    const HOLE: usize = (1 << 20) + (64 << 10);
    let source = MemoryVolume::new([vec![0; HOLE], vec![1; 3]].concat());
    // The previous content shows which bytes were written.
    let sink = MemoryVolume::new(vec![9; HOLE + 4096]);
    copy(&source, &sink, &Transfer::default()).await?;
    assert!(sink.content() == [vec![9; HOLE], vec![1; 3], vec![0; 4093]].concat());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_different_image_with_the_same_name_replaces_nothing() -> Result<()> {
    let target = MemoryTarget::new();
    let store = store(&target);
    let old = put_image(&store, "os", "ij").await;
    let new = put_image(&store, "os", "k.").await;
    assert_eq!(put_image(&store, "os", "k.").await, new);
    assert_eq!(store.list_backing_images().await?, names(&["os", &new.name]));
    assert_eq!(backup(&store, "b1", &old, &clone_of("ij")).await?.backing_image, Some(old.name));
    assert_eq!(backup(&store, "b2", &new, &clone_of("k.")).await?.backing_image, None);
    assert_restores(&target, "b2", "k.").await;
    assert!(get_image(&store, "os").await? == content("ij"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_deletion_spares_images_in_use_and_shared_blocks() -> Result<()> {
    let target = MemoryTarget::new();
    let store = store(&target);
    let volume = clone_of("ij");
    let image = put_image(&store, "os", "ij").await;
    put_image(&store, "twin", "ij").await;
    backup(&store, "b1", &image, &volume).await?;
    assert!(matches!(store.delete_backing_image("os").await, Err(Error::Conflict(_))));
    store.delete_backups(VOLUME, &names(&["b1"])).await?;
    store.delete_backing_image("os").await?;
    assert!(get_image(&store, "twin").await? == content("ij"));
    assert!(matches!(backup(&store, "b2", &image, &volume).await, Err(Error::Inconsistent(_))));
    store.delete_backing_image("twin").await?;
    assert!(target.keys(".blk").is_empty());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_damaged_block_is_neither_restored_nor_reused() -> Result<()> {
    let target = MemoryTarget::new();
    let store = store(&target);
    put_image(&store, "os", "ij").await;
    target.put(&target.keys(".blk")[0], "truncated".into()).await?;
    assert!(matches!(get_image(&store, "os").await, Err(Error::CorruptBlock { .. })));
    put_image(&store, "twin", "ij").await;
    assert!(get_image(&store, "os").await? == content("ij"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn rule_31_a_bad_block_of_an_image_damages_its_backups_until_it_is_repaired() -> Result<()> {
    let target = MemoryTarget::new();
    let store = store(&target);
    let transfer = Transfer::default();
    let image = put_image(&store, "os", "ij").await;
    let key = target.keys(".blk").remove(0);
    let volume = clone_of("ij");
    advance(&volume, "b1", "ab");
    backup(&store, "b1", &image, &volume).await?;
    target.put(&key, "truncated".into()).await?;

    let report = store.verify(VOLUME, None, Some(&volume), &transfer).await?;
    assert_eq!((report.checked_blocks, report.bad_blocks, report.damaged.len()), (3, 1, 1));
    assert!(store.has_bad_blocks(VOLUME).await?);
    assert_eq!(store.backup_info(VOLUME, "b1").await?.bad_blocks, 1);
    assert!(matches!(backup(&store, "b2", &image, &volume).await, Err(Error::Inconsistent(_))));

    let report = store.verify(VOLUME, None, Some(&clone_of("ij")), &transfer).await?;
    assert_eq!((report.repaired_blocks, report.bad_blocks, report.damaged.len()), (1, 0, 0));
    backup(&store, "b2", &image, &volume).await?;

    target.delete(&target.keys("backing-image.cfg")[0]).await?;
    assert_eq!(store.verify(VOLUME, None, None, &transfer).await?.unreadable.len(), 2);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_quick_verification_of_an_image_repairs_missing_and_recorded_blocks() -> Result<()> {
    let target = MemoryTarget::new();
    let store = store(&target);
    let transfer = Transfer::default();
    // The blocks of an image are larger than those of the test volumes.
    let blocks = ["i", "j", "k"].map(|byte| byte.repeat(DEFAULT_BLOCK_SIZE as usize / BLOCK)).concat();
    put_image(&store, "os", &blocks).await;
    let keys = target.keys(".blk");
    let source = clone_of(&blocks);
    let repair = async |quick| {
        let report = store.verify_backing_image("os", Some(&source), quick, &transfer).await.expect("verify");
        (report.checked_blocks, report.repaired_blocks)
    };
    target.put(&keys[0], "truncated".into()).await?;
    assert!(get_image(&store, "os").await.is_err(), "the restore records the block");
    target.delete(&keys[1]).await?;
    target.put(&keys[2], "truncated".into()).await?;
    assert_eq!(repair(true).await, (2, 2));
    assert_eq!(repair(false).await, (3, 1));
    assert!(get_image(&store, "os").await? == content(&blocks) && !store.has_bad_blocks(VOLUME).await?);
    Ok(())
}
