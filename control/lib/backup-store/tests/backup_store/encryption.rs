//! Encrypted stores: what the target reveals, tampering, and the creation and rotation of keys.

use std::sync::Arc;

use addax_backup_store::testing::{Fault, MemoryTarget, MemoryVolume, Method};
use addax_backup_store::{
    BackingImageReference, BackupRequest, Compression, EncryptionKey, Error, KeyError, Labels, OtherStore, Result,
    Store, SystemBackupInfo, Target, Transfer,
};
use bytes::Bytes;
use ring::digest::{SHA256, SHA512, digest};

use crate::support::{BLOCK, EXPIRY, VOLUME, backup, content, request, restored, store};

const KEY_FILE: &str = "addax-encrypted/key.bin";

fn key(number: u8) -> EncryptionKey {
    hex(&[number; 32]).parse().expect("a key")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Opens the store as a new process with the key of this number.
fn open(target: &Arc<MemoryTarget>, number: u8) -> Store {
    store(target).with_key(key(number))
}

/// Creates a store with key 1, whose backup `b1` holds "ab" and whose backup `b2` holds "ba".
async fn filled() -> Result<Arc<MemoryTarget>> {
    let target = MemoryTarget::new();
    for (name, blocks) in [("b1", "ab"), ("b2", "ba")] {
        backup(&open(&target, 1), name, &MemoryVolume::new(content(blocks))).await?;
    }
    Ok(target.client())
}

async fn read(target: &MemoryTarget, key: &str) -> Bytes {
    target.get(key, u64::MAX).await.expect(key)
}

fn system_backup() -> SystemBackupInfo {
    let created_at = jiff::Timestamp::UNIX_EPOCH;
    SystemBackupInfo { name: "system".to_owned(), created_at, version: "1".to_owned(), labels: Labels::new() }
}

/// Stores every kind of object, and returns the kinds of secrets that the names and contents in the target reveal.
async fn revealed(target: &MemoryTarget, store: &Store) -> Result<Vec<&'static str>> {
    let transfer = Transfer::default();
    let identity = |blocks: &str| hex(digest(&SHA512, &content(blocks)).as_ref());
    let mut image = None;
    // The second image gets a name that depends on its checksum.
    for blocks in ["i", "j"] {
        let source = MemoryVolume::new(content(blocks));
        assert!(!store.has_backing_image("os", &identity(blocks)).await?);
        let info = store.backup_backing_image("os", &identity(blocks), 512, &source, &transfer).await?;
        image = Some((BackingImageReference { name: info.name, checksum: info.checksum }, "image".to_owned()));
    }
    let volume = MemoryVolume::new(content("j"));
    volume.snapshot("image");
    volume.edit(|data| *data = content(".ab"));
    let labels = Labels::from([("owner".to_owned(), "confidential".to_owned())]);
    let request = BackupRequest { compression: Compression::None, labels, backing_image: image, ..request("b1") };
    store.backup(&request, &volume, &transfer).await?;
    store.put_system_backup(&system_backup(), b"document").await?;
    assert_eq!(store.get_system_backup("system").await?.1, b"document");

    let lost = target.keys(".blk").pop().expect("a block of the volume");
    let file = read(target, &lost).await;
    target.delete(&lost).await?;
    assert_eq!(store.verify(VOLUME, None, None, &transfer).await?.bad_blocks, 1);
    assert_eq!(target.keys("addax-bad-blocks.json").len(), 1);
    target.put(&lost, file).await?;

    let mut secrets = vec![
        ("data", vec![b'a'; 16]),
        ("label", b"confidential".to_vec()),
        ("JSON", b"[\"".iter().chain(&lost.as_bytes()[lost.len() - 68..][..8]).copied().collect()),
        ("gzip", vec![0x1f, 0x8b, 8, 0, 0, 0, 0, 0]),
        ("image name", hex(&digest(&SHA512, identity("j").as_bytes()).as_ref()[..4]).into_bytes()),
    ];
    for blocks in [".", "a", "b", "i", "j"] {
        for algorithm in [&SHA256, &SHA512] {
            let hash = digest(algorithm, &content(blocks)).as_ref()[..8].to_vec();
            secrets.extend([("hash", hex(&hash).into_bytes()), ("hash", hash)]);
        }
    }
    let mut everything = Vec::new();
    for key in target.keys("") {
        everything.extend_from_slice(key.as_bytes());
        everything.extend_from_slice(&read(target, &key).await);
    }
    secrets.retain(|(_, secret)| everything.windows(secret.len()).any(|window| window == secret.as_slice()));
    let mut kinds = Vec::from_iter(secrets.into_iter().map(|(kind, _)| kind));
    kinds.dedup();
    Ok(kinds)
}

#[tokio::test(start_paused = true)]
async fn the_target_reveals_neither_data_nor_a_hash_of_it() -> Result<()> {
    let plain = MemoryTarget::new();
    assert_eq!(revealed(&plain, &store(&plain)).await?, ["data", "label", "JSON", "gzip", "image name", "hash"]);
    let target = MemoryTarget::new();
    assert_eq!(revealed(&target, &open(&target, 1)).await?, [""; 0]);
    assert!(target.requests().iter().all(|(_, key)| key.starts_with("addax-encrypted")));

    // An unencrypted store in the same target, such as Longhorn's, cannot remove anything, and adds no plain text.
    let before = target.keys("");
    let refused = backup(&store(&target), "b1", &MemoryVolume::new(content("a"))).await;
    assert!(matches!(refused, Err(Error::Key(KeyError::KeyRequired))));
    let refused = store(&target).put_system_backup(&system_backup(), b"document").await;
    assert!(matches!(refused, Err(Error::Key(KeyError::KeyRequired))));
    assert_eq!(target.keys(""), before);
    store(&target).delete_backups(VOLUME, &[]).await?;
    assert_eq!(target.keys(""), before);
    assert!(store(&target).lacks_key().await?);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn equal_blocks_of_two_volumes_have_different_names() -> Result<()> {
    let target = filled().await?;
    let other = BackupRequest { volume: "other".to_owned(), ..request("b1") };
    open(&target, 1).backup(&other, &MemoryVolume::new(content("ab")), &Transfer::default()).await?;
    let keys = target.keys(".blk");
    assert_eq!(std::collections::BTreeSet::from_iter(keys.iter().map(|key| key.rsplit('/').next())).len(), 4);
    Ok(())
}

/// Returns what an attacker can put in place of a file, given another file of the same kind.
fn forgeries(file: &Bytes, other: Bytes, unencrypted: Bytes) -> [Bytes; 7] {
    let mut flipped = file.to_vec();
    flipped[0] ^= 1;
    let mut reordered = file.to_vec();
    reordered[..32].rotate_left(16);
    let truncated = file.slice(..file.len() - 1);
    [other, unencrypted, flipped.into(), reordered.into(), truncated, file.slice(16..), Bytes::new()]
}

#[tokio::test(start_paused = true)]
async fn a_forged_block_is_corrupt_and_can_be_repaired() -> Result<()> {
    let target = filled().await?;
    let store = open(&target, 1);
    let blocks = target.keys(".blk");
    let source = MemoryVolume::new(content("ab"));
    for forgery in forgeries(&read(&target, &blocks[0]).await, read(&target, &blocks[1]).await, content("a").into()) {
        target.put(&blocks[0], forgery).await?;
        let error = restored(&store, "b1").await.expect_err("a forged block");
        assert!(matches!(&error, Error::CorruptBlock { key, .. } if *key == blocks[0]), "{error}");
        assert_eq!(store.verify(VOLUME, None, Some(&source), &Transfer::default()).await?.repaired_blocks, 1);
        assert!(restored(&store, "b1").await? == content("ab"));
    }
    // A download that ends early says nothing about the stored block.
    target.inject(|_, _, key| key.ends_with(".blk").then_some(Fault::Truncated));
    let mut data = vec![0; BLOCK];
    let error = store.image(VOLUME, "b1").await?.read_at(0, &mut data).await.expect_err("a short download");
    assert!(error.is_transient(), "{error}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_forged_block_map_is_refused() -> Result<()> {
    let plain = crate::support::chain(&["ab"]).await.0;
    let unencrypted = read(&plain, &plain.keys("backup_b1.cfg")[0]).await;
    let target = filled().await?;
    let maps = ["backup_b1.cfg", "backup_b2.cfg"].map(|name| target.keys(name).remove(0));
    for forgery in forgeries(&read(&target, &maps[0]).await, read(&target, &maps[1]).await, unencrypted) {
        target.put(&maps[0], forgery).await?;
        let error = restored(&open(&target, 1), "b1").await.expect_err("a forged map");
        assert!(matches!(error, Error::BadBackupCfg { .. }), "{error}");
    }
    Ok(())
}

/// Asserts that every kind of upload fails with this error and writes nothing.
async fn assert_uploads_fail(target: &Arc<MemoryTarget>, number: u8, expected: &KeyError) {
    let client = target.client();
    let store = open(&client, number);
    let transfer = Transfer::default();
    let source = MemoryVolume::new(content("c"));
    let other = BackupRequest { volume: "other".to_owned(), ..request("b3") };
    for result in [
        store.backup(&other, &source, &transfer).await.map(drop),
        store.backup_backing_image("os", "c", 512, &source, &transfer).await.map(drop),
        store.put_system_backup(&system_backup(), b"document").await,
    ] {
        assert!(matches!(&result, Err(Error::Key(error)) if error == expected), "{result:?}");
    }
    assert!(client.requests().iter().all(|(method, _)| *method != Method::Put));
}

#[tokio::test(start_paused = true)]
async fn without_the_data_key_nothing_is_read_written_or_deleted() -> Result<()> {
    let target = filled().await?;
    let original = read(&target, KEY_FILE).await;
    let mut flipped = original.to_vec();
    flipped[0] ^= 1;
    for (file, number, expected) in [
        (Some(original.clone()), 2, KeyError::WrongKey { given: key(2).id(), accepted: vec![key(1).id()] }),
        (Some(original.slice(1..)), 1, KeyError::DamagedKeyFile),
        (Some(flipped.into()), 1, KeyError::DamagedKeyFile),
        (None, 1, KeyError::MissingKeyFile),
    ] {
        match file {
            Some(file) => target.put(KEY_FILE, file).await?,
            None => target.delete(KEY_FILE).await?,
        }
        let before = target.keys("");
        assert_uploads_fail(&target, number, &expected).await;
        let store = open(&target, number);
        for result in [
            store.list_volumes().await.map(drop),
            restored(&store, "b1").await.map(drop),
            store.delete_backups(VOLUME, &[]).await.map(drop),
            store.add_key(&key(3)).await,
        ] {
            assert!(matches!(&result, Err(Error::Key(error)) if *error == expected), "{result:?}");
        }
        assert_eq!(target.keys(""), before);
    }

    // The user's key also opens the key file of another store.
    target.put(KEY_FILE, read(&*filled().await?, KEY_FILE).await).await?;
    assert_uploads_fail(&target, 1, &KeyError::ReplacedKeyFile { object: target.keys("volume.cfg").remove(0) }).await;
    target.put(KEY_FILE, original).await?;
    assert!(restored(&open(&target, 1), "b1").await? == content("ab"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_backup_is_not_complete_if_the_key_file_vanishes() -> Result<()> {
    let target = filled().await?;
    let store = open(&target, 1);
    store.list_volumes().await?;
    target.delete(KEY_FILE).await?;
    let result = backup(&store, "b3", &MemoryVolume::new(content("c"))).await;
    assert!(matches!(result, Err(Error::Key(KeyError::MissingKeyFile))), "{result:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn clients_that_race_for_a_blank_store_agree_on_one_data_key() -> Result<()> {
    // The in-memory target has no conditional write. Each round delays another request of the first client.
    for slow in 0..16 {
        let target = MemoryTarget::new();
        assert!(open(&target.client(), 1).list_volumes().await?.is_empty());
        target.inject(move |number, _, _| (number == slow).then_some(Fault::Delay(EXPIRY / 30)));
        let stores = [open(&target, 1), open(&target.client(), 1)];
        let source = MemoryVolume::new(content("ab"));
        let (first, second) = tokio::join!(backup(&stores[0], "b1", &source), backup(&stores[1], "b2", &source));
        for info in [first?, second?] {
            assert!(restored(&open(&target.client(), 1), &info.name).await? == content("ab"));
        }
    }
    Ok(())
}

async fn rotate(target: &Arc<MemoryTarget>, in_use: &mut u8) -> Result<()> {
    open(target, *in_use).add_key(&key(2)).await?;
    *in_use = 2;
    open(target, 2).remove_other_keys().await
}

#[tokio::test(start_paused = true)]
async fn a_rotation_survives_a_crash_at_every_request_and_uploads_only_the_key_file() -> Result<()> {
    let start = filled().await?;
    let both = start.copy();
    open(&both, 1).add_key(&key(2)).await?;
    assert!(restored(&open(&both, 1), "b1").await? == restored(&open(&both, 2), "b1").await?);

    let whole = start.copy();
    rotate(&whole, &mut 1).await?;
    let requests = whole.requests();
    assert!(requests.iter().all(|(_, key)| key == KEY_FILE || key.starts_with("addax-encrypted/locks")));
    for crash in 0..requests.len() {
        let crashing = start.copy();
        crashing.inject(move |number, _, _| (number >= crash).then_some(Fault::Unavailable));
        let mut in_use = 1;
        let _ = rotate(&crashing, &mut in_use).await;
        tokio::time::sleep(EXPIRY).await;
        let target = crashing.client();
        assert!(restored(&open(&target, in_use), "b1").await? == content("ab"), "crash at request {crash}");
        rotate(&target, &mut in_use).await?;
        assert!(restored(&open(&target, 2), "b2").await? == content("ba"));
        let refused = open(&target, 1).list_volumes().await;
        assert!(matches!(refused, Err(Error::Key(KeyError::WrongKey { .. }))), "{refused:?}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_store_at_a_url_notices_newer_backups_in_the_other() -> Result<()> {
    for (plain_second, is_plain_newer) in [(100, false), (300, true)] {
        let target = MemoryTarget::new();
        let plain = store(&target);
        let sealed = open(&target, 1);
        for (writer, second) in [(&plain, plain_second), (&sealed, 200)] {
            assert!(plain.other_store().await? == OtherStore::Absent && !plain.has_hidden_backups(VOLUME).await?);
            let snapshot_created_at = jiff::Timestamp::from_second(second).expect("a time");
            let request = BackupRequest { snapshot_created_at, ..request("b1") };
            writer.backup(&request, &MemoryVolume::new(content("a")), &Transfer::default()).await?;
            writer.put_system_backup(&system_backup(), b"document").await?;
        }
        assert_eq!([plain.other_store().await?, sealed.other_store().await?], [OtherStore::Present; 2]);
        assert!(plain.has_hidden_backups(VOLUME).await? && !plain.has_hidden_backups("other").await?);
        assert_eq!(sealed.has_hidden_backups(VOLUME).await?, is_plain_newer);
        assert!(plain.backups_needing_key(VOLUME).await?.contains("b1"));
        assert!(plain.has_system_backup_needing_key("system").await?);
        assert!(!sealed.has_system_backup_needing_key("system").await?);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_record_every_bad_block_of_an_existing_backup() -> Result<()> {
    for is_deleted in [false, true] {
        let target = filled().await?;
        let image = open(&target, 1).image(VOLUME, "b1").await?;
        let maps = if is_deleted { target.keys("backup_b1.cfg") } else { Vec::new() };
        for key in [target.keys(".blk"), maps].concat() {
            target.delete(&key).await?;
        }
        let fails = async |offset: u64| image.read_at(offset, &mut [0; 1]).await.is_err();
        assert_eq!(tokio::join!(fails(0), fails(BLOCK as u64)), (true, true));
        assert_eq!(open(&target, 1).backup_info(VOLUME, "b2").await?.bad_blocks, if is_deleted { 0 } else { 2 });
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_denied_encrypted_store_never_counts_as_absent() -> Result<()> {
    let target = filled().await?;
    for (denied, readable, expected) in [
        ("addax-encrypted", "", OtherStore::Unknown),
        ("addax-encrypted", KEY_FILE, OtherStore::Present),
        ("addax-encrypted/volumes", "", OtherStore::Present),
    ] {
        target.inject(move |_, _, key| (key.starts_with(denied) && key != readable).then_some(Fault::Denied));
        assert_eq!(store(&target).other_store().await?, expected);
        assert!(store(&target).has_hidden_backups(VOLUME).await?);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_an_initialization_marks_a_store_and_an_encrypted_one_then_needs_its_key() -> Result<()> {
    assert!(!open(&filled().await?, 1).is_initialized().await?);
    let target = MemoryTarget::new();
    store(&target).initialize().await?;
    assert!(store(&target).is_initialized().await? && !open(&target, 1).is_initialized().await?);
    assert_eq!(open(&target, 1).other_store().await?, OtherStore::Absent);

    open(&target, 1).initialize().await?;
    assert!(open(&target, 1).is_initialized().await? && open(&target, 1).list_volumes().await?.is_empty());
    assert!(matches!(open(&target, 2).list_volumes().await, Err(Error::Key(KeyError::WrongKey { .. }))));
    assert_eq!(store(&target).other_store().await?, OtherStore::Present);
    Ok(())
}
