//! Addax and Longhorn's own library on one store. `tests/interop/longhorn` wraps the library, and is built on first use.
//!
//! Each of Longhorn's operations waits 2 s for its lock, so the tests are short and run concurrently.

use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use addax_backup_store::target::{Credentials, join_backup_url};
use addax_backup_store::{
    BackingImageReference, BackupInfo, BackupRequest, Compression, Error, Options, Source, Store, Transfer,
};
use async_trait::async_trait;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio::sync::Semaphore;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const MIB: usize = 1 << 20;
const VOLUME: &str = "data";

static PROGRAM: LazyLock<PathBuf> =
    LazyLock::new(|| build().expect("cannot build tests/interop/longhorn with Go 1.26"));

fn build() -> Result<PathBuf> {
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/interop/longhorn");
    let mut hash = Sha256::new();
    for file in ["go.mod", "go.sum", "main.go"] {
        hash.update(std::fs::read(module.join(file))?);
    }
    let cache = std::path::absolute(std::env::var_os("ADDAX_CACHE").unwrap_or(env!("CARGO_TARGET_TMPDIR").into()))?;
    let program = cache.join(format!("longhorn-{:.16x}", hash.finalize()));
    if !program.exists() {
        let partial = program.with_extension(std::process::id().to_string());
        let mut go = Command::new("nice");
        // Downloads need the host's network, which `tests/support/scripts/apart.sh` has left.
        if let Ok(namespace) = std::env::var("ADDAX_HOST_NETNS") {
            go.args(["nsenter", &format!("--net={namespace}")]);
        }
        go.args(["go", "build", "-mod=readonly", "-buildvcs=false", "-trimpath", "-ldflags=-s -w", "-o"]).arg(&partial);
        let output = go.current_dir(module).env("CGO_ENABLED", "0").env_remove("GOFLAGS").output()?;
        assert!(output.status.success(), "go build failed:\n{}", String::from_utf8_lossy(&output.stderr));
        std::fs::rename(partial, &program)?;
    }
    Ok(program)
}

/// The content of a volume, and its difference from the snapshot of an earlier backup.
#[derive(Clone, Default)]
struct Snapshot {
    data: Vec<u8>,
    base: Option<(String, Range<u64>)>,
}

impl Snapshot {
    /// Three blocks of noise, one of text, and two of zeroes.
    fn new() -> Self {
        let mut data = vec![0; 12 * MIB];
        fastrand::Rng::with_seed(1).fill(&mut data[..6 * MIB]);
        data[8 * MIB..10 * MIB].fill(b'a');
        Self { data, base: None }
    }

    /// Returns the successor of this snapshot, which was backed up as `backup`, with `range` set to `byte`.
    fn change(&self, backup: &str, range: Range<usize>, byte: u8) -> Self {
        let mut data = self.data.clone();
        data.resize(data.len().max(range.end), 0);
        data[range.clone()].fill(byte);
        Self { data, base: Some((format!("snapshot-{backup}"), range.start as u64..range.end as u64)) }
    }
}

#[async_trait]
impl Source for Snapshot {
    fn size(&self) -> u64 {
        self.data.len() as u64
    }

    async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        let length = buffer.len();
        buffer.copy_from_slice(&self.data[offset as usize..][..length]);
        Ok(buffer)
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        Ok(self.base.as_ref().filter(|(known, _)| base == Some(known)).map(|(_, range)| vec![range.clone()]))
    }
}

/// A store with one volume, which both implementations use.
struct Shared {
    directory: TempDir,
    url: String,
    store: Store,
}

impl Shared {
    fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        std::fs::create_dir(directory.path().join("store"))?;
        let url = format!("vfs://{}/store", directory.path().display());
        let options = Options { lock_settle: Duration::ZERO, lock_wait: Duration::ZERO, ..Options::default() };
        let store = Store::open(&url, &Credentials::new())?.with_options(options);
        Ok(Self { directory, url, store })
    }

    fn image(&self) -> PathBuf {
        self.directory.path().join("image")
    }

    fn backup_url(&self, name: &str) -> String {
        join_backup_url(&self.url, VOLUME, name)
    }

    fn longhorn(&self, args: &[&str]) -> Result<Value> {
        let output = Command::new(&*PROGRAM).args(args).current_dir(self.directory.path()).output()?;
        if !output.status.success() {
            return Err(format!("{args:?} failed: {}", String::from_utf8_lossy(&output.stderr)).into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns whether the backup was incremental.
    fn longhorn_backup(&self, name: &str, snapshot: &Snapshot) -> Result<bool> {
        std::fs::write(self.image(), &snapshot.data)?;
        let base =
            snapshot.base.as_ref().map(|(base, range)| (base, format!("{}:{}", range.start, range.end - range.start)));
        let mut args = vec!["backup", &self.url, VOLUME, name, "image"];
        args.extend(base.iter().flat_map(|(base, range)| [base.as_str(), range]));
        Ok(self.longhorn(&args)?["IsIncremental"] == true)
    }

    async fn addax_backup(&self, name: &str, source: &dyn Source) -> addax_backup_store::Result<BackupInfo> {
        let request = BackupRequest::new(VOLUME, name, format!("snapshot-{name}"));
        self.store.backup(&request, source, &Transfer::default()).await
    }

    /// Checks that both implementations restore the snapshot.
    async fn check(&self, name: &str, snapshot: &Snapshot) -> Result {
        self.longhorn(&["restore", &self.backup_url(name), "image"])?;
        assert!(std::fs::read(self.image())? == snapshot.data, "Longhorn restored other data from {name}");
        self.check_addax(name, snapshot).await
    }

    async fn check_addax(&self, name: &str, snapshot: &Snapshot) -> Result {
        let path = self.directory.path().join("export");
        self.store.export(&self.store.image(VOLUME, name).await?, None, &path, false, &Transfer::default()).await?;
        assert!(std::fs::read(&path)? == snapshot.data, "Addax restored other data from {name}");
        Ok(std::fs::remove_file(path)?)
    }

    /// Checks that both implementations list these backups, and that the volume has this many block files.
    async fn check_listing(&self, names: &[&str], blocks: usize) -> Result {
        let listing = self.longhorn(&["list", &self.url, ""])?;
        let mut theirs: Vec<_> = listing[VOLUME]["Backups"].as_object().ok_or("no backups")?.keys().collect();
        let mut ours: Vec<_> = self.store.list_backups(VOLUME).await?.into_iter().map(|entry| entry.name).collect();
        theirs.sort();
        ours.sort();
        assert!(theirs == names && ours == names, "Longhorn lists {theirs:?}, and Addax lists {ours:?}");
        let files = self.store.target().list_all("backupstore").await?;
        assert_eq!(files.iter().filter(|file| file.key.ends_with(".blk")).count(), blocks);
        assert_eq!(self.store.volume(VOLUME).await?.block_count as usize, blocks);
        Ok(())
    }
}

#[tokio::test]
#[ignore = "needs Go"]
async fn longhorn_restores_extends_and_prunes_what_addax_wrote() -> Result {
    let shared = Shared::new()?;
    let first = Snapshot::new();
    let second = first.change("b1", 0..2 * MIB, 0);
    let third = second.change("b2", 2 * MIB + 5..2 * MIB + 9, 7);
    shared.addax_backup("b1", &first).await?;
    assert!(shared.addax_backup("b2", &second).await?.incremental);
    let inspected = shared.longhorn(&["inspect", &shared.backup_url("b2")])?;
    assert_eq!((&inspected["SnapshotName"], &inspected["CompressionMethod"]), (&"snapshot-b2".into(), &"lz4".into()));
    assert!(inspected["Labels"].is_object(), "{inspected}");

    assert!(shared.longhorn_backup("b3", &third)?);
    shared.check_listing(&["b1", "b2", "b3"], 5).await?;
    shared.longhorn(&["delete", &shared.backup_url("b1")])?;
    shared.check_listing(&["b2", "b3"], 4).await?;
    shared.check("b2", &second).await?;
    shared.check_addax("b3", &third).await
}

#[tokio::test]
#[ignore = "needs Go"]
async fn addax_restores_extends_and_prunes_what_longhorn_wrote() -> Result {
    let shared = Shared::new()?;
    let first = Snapshot::new();
    let second = first.change("b1", 5..9, 7);
    shared.longhorn_backup("b1", &first)?;
    shared.check_addax("b1", &first).await?;
    assert!(shared.addax_backup("b2", &second).await?.incremental);
    // Longhorn also stored a block of zeroes, which the second backup inherits.
    shared.check_listing(&["b1", "b2"], 6).await?;
    assert_eq!(shared.store.delete_backups(VOLUME, &["b1".into()]).await?.deleted_blocks, 1);
    shared.check_listing(&["b2"], 5).await?;
    shared.check("b2", &second).await
}

#[tokio::test]
#[ignore = "needs Go"]
async fn longhorn_restores_other_formats() -> Result {
    for (compression, block_size) in
        [(Compression::Gzip, 2 * MIB), (Compression::None, 2 * MIB), (Compression::Lz4, 16 * MIB)]
    {
        let shared = Shared::new()?;
        let snapshot = Snapshot::new().change("none", 15 * MIB..16 * MIB, 1);
        let request = BackupRequest::new(VOLUME, "b1", "snapshot");
        let request = BackupRequest { compression, block_size: block_size as u64, ..request };
        shared.store.backup(&request, &snapshot, &Transfer::default()).await?;
        shared.check("b1", &snapshot).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs Go"]
async fn the_size_at_backup_survives_longhorn_growing_the_volume() -> Result {
    let shared = Shared::new()?;
    let first = Snapshot::new();
    let grown = first.change("b1", 15 * MIB..16 * MIB, 1);
    let before = shared.addax_backup("b1", &first).await?;
    assert!(shared.longhorn_backup("b2", &grown)?);
    assert_eq!(shared.store.volume(VOLUME).await?.size, grown.size());
    shared.check_addax("b2", &grown).await?;
    shared.longhorn(&["delete", &shared.backup_url("b2")])?;
    let after = shared.store.backup_info(VOLUME, "b1").await?;
    assert!(after.exact_size);
    assert_eq!((after.size, after.block_size, after.volume_uid), (first.size(), before.block_size, before.volume_uid));
    shared.check_addax("b1", &first).await
}

#[tokio::test]
#[ignore = "needs Go"]
async fn longhorn_locks_exclude_addax() -> Result {
    let shared = Shared::new()?;
    let snapshot = Snapshot::new();
    shared.addax_backup("b1", &snapshot).await?;
    for kind in ["backup", "deletion"] {
        let mut lock = Command::new(&*PROGRAM);
        lock.args(["lock", &shared.url, VOLUME, kind]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut lock = lock.spawn()?;
        BufReader::new(lock.stdout.as_mut().expect("piped")).lines().next().ok_or("Longhorn took no lock")??;
        let result = match kind {
            "backup" => shared.store.delete_backups(VOLUME, &["b1".into()]).await.map(drop),
            _ => shared.addax_backup("b2", &snapshot).await.map(drop),
        };
        assert!(matches!(result, Err(Error::Locked { .. })), "{kind}: {result:?}");
        assert!(lock.wait()?.success());
    }
    shared.check_listing(&["b1"], 4).await
}

/// A source that reports its first read, and then waits.
struct Paused {
    snapshot: Snapshot,
    reading: Semaphore,
    resumed: Semaphore,
}

#[async_trait]
impl Source for Paused {
    fn size(&self) -> u64 {
        self.snapshot.size()
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        self.reading.add_permits(1);
        drop(self.resumed.acquire().await);
        self.snapshot.read(offset, buffer).await
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        self.snapshot.extents(base).await
    }
}

#[tokio::test]
#[ignore = "needs Go"]
async fn an_addax_backup_excludes_a_deletion_by_longhorn() -> Result {
    // The build must not delay the refresh of the lock.
    LazyLock::force(&PROGRAM);
    let shared = Shared::new()?;
    let first = Snapshot::new();
    shared.addax_backup("b1", &first).await?;
    let second =
        Paused { snapshot: first.change("b1", 5..9, 7), reading: Semaphore::new(0), resumed: Semaphore::new(0) };
    let backup = async { Ok::<_, Box<dyn std::error::Error>>(shared.addax_backup("b2", &second).await?) };
    let deletion = async {
        drop(second.reading.acquire().await?);
        let refusal = shared.longhorn(&["delete", &shared.backup_url("b1")]).expect_err("the volume is locked");
        assert!(refusal.to_string().contains("failed to acquire lock"), "{refusal}");
        second.resumed.add_permits(1);
        Ok(())
    };
    tokio::try_join!(backup, deletion)?;
    shared.check_addax("b1", &first).await?;
    shared.check_addax("b2", &second.snapshot).await
}

#[tokio::test]
#[ignore = "needs Go"]
async fn longhorn_restores_a_backing_image_and_the_changes_to_it() -> Result {
    let shared = Shared::new()?;
    let transfer = Transfer::default();
    let mut image = Snapshot::new();
    // The image has a hole and a short last block.
    image.data.truncate(9 * MIB);
    let info = shared.store.backup_backing_image("os", "uuid", 512, &image, &transfer).await?;
    shared.longhorn(&["restore-image", &format!("{}?backingImage=os", shared.url), "image"])?;
    assert!(std::fs::read(shared.image())? == image.data, "Longhorn restored another image");
    assert_eq!(info.checksum, format!("{:x}", sha2::Sha512::digest(&image.data)));

    let volume = image.change("os", MIB..4 * MIB, 0);
    let reference = BackingImageReference { name: info.name, checksum: info.checksum };
    let backing_image = Some((reference, "snapshot-os".to_owned()));
    let request = BackupRequest { backing_image, ..BackupRequest::new(VOLUME, "b1", "snapshot-b1") };
    shared.store.backup(&request, &volume, &transfer).await?;
    let inspected = shared.longhorn(&["inspect", &shared.backup_url("b1")])?;
    assert_eq!(inspected["VolumeBackingImageName"], "os");
    assert_eq!(inspected["Size"], (4 * MIB).to_string());
    // The library writes only the listed blocks, which Longhorn's engine places over the image.
    shared.longhorn(&["restore", &shared.backup_url("b1"), "image"])?;
    assert!(std::fs::read(shared.image())? == [&volume.data[..4 * MIB], vec![0; 6 * MIB].as_slice()].concat());
    Ok(())
}
