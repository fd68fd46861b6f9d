//! The stores in `tests/fixtures/backup-stores`, which Longhorn's library wrote, against their manifest.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_backup_store::{Credentials, Error, FileSink, FileSource, Options, Source, Store, Transfer};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

const PIECE: u64 = 2 << 20;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/backup-stores").join(name)
}

fn stores() -> Vec<Value> {
    let manifest: Value = serde_json::from_reader(File::open(fixture("manifest.json")).expect("open")).expect("parse");
    items(&manifest["stores"]).to_vec()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn unpack(entry: &Value) -> (TempDir, Store) {
    let directory = TempDir::new().expect("directory");
    let archive = zstd::Decoder::new(File::open(fixture(text(&entry["file"]))).expect("open")).expect("decompress");
    tar::Archive::new(archive).unpack(directory.path()).expect("unpack");
    let store = Store::open(&format!("vfs://{}", directory.path().display()), &Credentials::new()).expect("open");
    // The abandoned locks in the archives must expire whatever the date is.
    for path in files(directory.path(), "lck") {
        File::open(path).and_then(|file| file.set_modified(std::time::UNIX_EPOCH)).expect("set the time");
    }
    (directory, store.with_options(Options { lock_settle: Duration::ZERO, ..Options::default() }))
}

fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).expect("list").map(|entry| entry.expect("entry").path());
    let paths = paths.flat_map(|path| if path.is_dir() { files(&path, extension) } else { vec![path] });
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// Describes the runs of pieces that are not all zeroes, as the manifest does.
async fn extents(path: &Path) -> Value {
    let allocated = FileSource::open(path).expect("open").extents(None).await.expect("extents").expect("extents");
    let mut pieces: Vec<u64> =
        allocated.iter().flat_map(|range| range.start / PIECE..range.end.div_ceil(PIECE)).collect();
    pieces.dedup();
    let file = File::open(path).expect("open");
    let zeroes = vec![0; PIECE as usize];
    let mut runs: Vec<(u64, u64, Sha256)> = Vec::new();
    for offset in pieces.into_iter().map(|piece| piece * PIECE) {
        let mut data = zeroes.clone();
        file.read_exact_at(&mut data, offset).expect("read");
        match runs.last_mut() {
            _ if data == zeroes => {}
            Some((start, length, hash)) if *start + *length == offset => {
                *length += PIECE;
                hash.update(&data);
            }
            _ => runs.push((offset, PIECE, Sha256::new_with_prefix(&data))),
        }
    }
    let describe = |(offset, length, hash): (u64, u64, Sha256)| json!({"offset": offset, "length": length, "sha256": format!("{:x}", hash.finalize())});
    runs.into_iter().map(describe).collect()
}

async fn check_backup(store: &Store, expected: &Value, path: &Path) {
    let export = async {
        let image = store.image(text(&expected["volume"]), text(&expected["name"])).await?;
        store.export(&image, None, path, false, &Transfer::default()).await.map(|_| image)
    };
    let result = export.await;
    let outcome = match &result {
        Ok(_) => "ok",
        Err(Error::InProgress { .. }) => "in-progress",
        Err(Error::MissingBlock { .. }) => "missing-block",
        Err(Error::CorruptBlock { .. }) => "corrupt-block",
        Err(Error::BadBackupCfg { .. }) => "bad-backup-cfg",
        Err(Error::BadVolumeCfg { .. }) => "bad-volume-cfg",
        Err(error) => panic!("{expected}: {error}"),
    };
    assert_eq!(outcome, expected["expect"], "{expected}: {result:?}");
    assert_eq!(result.as_ref().err().and_then(Error::bad_offset), expected["bad_offset"].as_u64(), "{expected}");
    let Ok(image) = result else { return };
    assert_eq!(path.metadata().expect("metadata").len(), expected["size"], "{expected}");
    assert_eq!(image.info().block_size, expected["block_size"], "{expected}");
    assert_eq!(image.info().backing_image.as_deref(), expected["backing_image"].as_str(), "{expected}");
    if expected["extents"].is_array() {
        assert_eq!(extents(path).await, expected["extents"], "{expected}");
    } else {
        let mut hash = Sha256::new();
        std::io::copy(&mut File::open(path).expect("open"), &mut hash).expect("read");
        assert_eq!(format!("{:x}", hash.finalize()), expected["sha256"], "{expected}");
    }
}

#[tokio::test]
async fn every_backup_gives_its_hash_or_its_refusal() {
    for entry in stores() {
        let (directory, store) = unpack(&entry);
        for backup in items(&entry["backups"]) {
            check_backup(&store, backup, &directory.path().join("image")).await;
        }
    }
}

#[tokio::test]
async fn the_catalog_matches_the_manifest() {
    let names = |values: Vec<&Value>| {
        let mut names: Vec<String> = values.into_iter().map(|value| text(&value["name"]).to_owned()).collect();
        names.sort();
        names
    };
    for entry in stores() {
        let (_directory, store) = unpack(&entry);
        assert_eq!(store.list_volumes().await.expect("list"), names(items(&entry["volumes"]).iter().collect()));
        // The system backups of Longhorn must not be mistaken for those of Addax.
        assert!(store.list_system_backups().await.expect("list").is_empty());
        for expected in items(&entry["volumes"]) {
            let volume = store.volume(text(&expected["name"])).await.expect("volume");
            assert_eq!(volume.size, expected["size"]);
            assert_eq!(json!(volume.last_backup), expected["last_backup"]);
            assert_eq!(json!(volume.labels), expected["labels"]);
            let listed = store.list_backups(&volume.name).await.expect("list");
            let backups = items(&entry["backups"]).iter().filter(|backup| backup["volume"] == volume.name);
            assert_eq!(listed.into_iter().map(|entry| entry.name).collect::<Vec<_>>(), names(backups.collect()));
        }
    }
}

#[tokio::test]
async fn a_deletion_leaves_what_longhorn_leaves() {
    for entry in stores().iter().filter(|entry| entry["after_delete"].is_object()) {
        let (directory, store) = unpack(entry);
        let expected = &entry["after_delete"];
        let volume = text(&expected["volume"]);
        store.delete_backups(volume, &[text(&expected["backup"]).to_owned()]).await.expect("delete");
        let blocks = files(directory.path(), "blk");
        let blocks = blocks.iter().filter(|path| path.iter().any(|component| component == volume));
        assert_eq!(blocks.count(), expected["block_files"], "{expected}");
        assert_eq!(
            store.volume(volume).await.expect("volume").last_backup.unwrap_or_default(),
            expected["last_backup"]
        );
        let verified = store.verify(volume, None, None, &Transfer::default()).await.expect("verify");
        assert_eq!(verified.bad_blocks, 0, "{expected}");
    }
}

#[tokio::test]
async fn backing_images_and_the_backups_over_them_give_their_hashes() {
    let entry = stores().into_iter().find(|entry| entry["file"] == "backing-image.tar.zst").expect("the store");
    let (directory, store) = unpack(&entry);
    let transfer = Transfer::default();
    let path = directory.path().join("image");
    let expected = &entry["backing_images"][0];
    let hash = || format!("{:x}", Sha256::digest(std::fs::read(&path).expect("read")));
    assert_eq!(store.list_backing_images().await.expect("list"), [text(&expected["name"])]);
    let file = store.backing_image(text(&expected["name"])).await.expect("open");
    let sink = FileSink::open(&path, file.info().size).expect("create");
    store.restore_backing_image(&file, &sink, &transfer).await.expect("restore");
    assert_eq!(hash(), expected["sha256"]);
    for backup in items(&entry["backups"]) {
        let image = store.image(text(&backup["volume"]), text(&backup["name"])).await.expect("open");
        let below = store.raw_backing_image_of(&image).await.expect("open").expect("a backing image");
        store.export(&image, Some(&below), &path, false, &transfer).await.expect("export");
        assert_eq!(hash(), backup["sha256_over_backing_image"]);
    }
}
