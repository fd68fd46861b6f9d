//! Small volumes in an in-memory store.

use std::sync::Arc;
use std::time::Duration;

use addax_backup_store::testing::{MemoryTarget, MemoryVolume, Method};
use addax_backup_store::{BackupInfo, BackupRequest, Mode, Options, Result, Store, Transfer};

pub const BLOCK: usize = 8192;
pub const VOLUME: &str = "data";
/// A time after which every abandoned lock has expired.
pub const EXPIRY: Duration = Duration::from_secs(300);

pub fn store(target: &Arc<MemoryTarget>) -> Store {
    Store::new(target.clone(), Options::default())
}

/// Returns content with one block per character, where `.` is a block of zeroes.
pub fn content(blocks: &str) -> Vec<u8> {
    blocks.bytes().map(|byte| vec![if byte == b'.' { 0 } else { byte }; BLOCK]).collect::<Vec<_>>().concat()
}

/// Gives a volume new content and takes a snapshot.
pub fn advance(volume: &MemoryVolume, snapshot: &str, blocks: &str) {
    volume.edit(|data| *data = content(blocks));
    volume.snapshot(snapshot);
}

/// Describes a backup that is named after its snapshot. All snapshots have the same time.
pub fn request(name: &str) -> BackupRequest {
    let snapshot_created_at = jiff::Timestamp::UNIX_EPOCH;
    BackupRequest { block_size: BLOCK as u64, snapshot_created_at, ..BackupRequest::new(VOLUME, name, name) }
}

pub async fn backup(store: &Store, name: &str, volume: &MemoryVolume) -> Result<BackupInfo> {
    store.backup(&request(name), volume, &Transfer::default()).await
}

/// Creates a store with the backups `b1`, `b2` and so on.
pub async fn chain(contents: &[&str]) -> (Arc<MemoryTarget>, MemoryVolume) {
    let target = MemoryTarget::new();
    let volume = MemoryVolume::new(Vec::new());
    for (blocks, number) in contents.iter().zip(1..) {
        advance(&volume, &format!("b{number}"), blocks);
        backup(&store(&target), &format!("b{number}"), &volume).await.expect("backup");
    }
    (target.client(), volume)
}

pub async fn restored(store: &Store, name: &str) -> Result<Vec<u8>> {
    let image = store.image(VOLUME, name).await?;
    let sink = MemoryVolume::new(vec![0; image.size() as usize]);
    store.restore(&image, None, &sink, Mode::Empty, false, &Transfer::default()).await?;
    Ok(sink.content())
}

pub async fn assert_restores(target: &Arc<MemoryTarget>, name: &str, blocks: &str) {
    assert!(restored(&store(&target.client()), name).await.expect(name) == content(blocks), "{name} differs");
}

pub fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| name.to_string()).collect()
}

/// Counts a client's requests for block files.
pub fn block_requests(target: &MemoryTarget, method: Method) -> usize {
    target.requests().iter().filter(|(found, key)| *found == method && key.ends_with(".blk")).count()
}

/// Returns the key of a file in the directory of the volume.
pub fn key(target: &MemoryTarget, file: &str) -> String {
    target.keys("/volume.cfg")[0].replace("volume.cfg", file)
}

/// Returns the key of the stored block that consists of one character.
pub fn block_key(target: &MemoryTarget, block: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA512, &content(block));
    let hash: String = digest.as_ref()[..32].iter().map(|byte| format!("{byte:02x}")).collect();
    key(target, &format!("blocks/{}/{}/{hash}.blk", &hash[..2], &hash[2..4]))
}
