//! Helpers for tests of instant restore and live import: a backup store whose blocks arrive when the test allows it, and a
//! host that knows what it must read.
//!
//! *Failures.* Functions panic on errors. When a test panics, [`Rig`] prints the state of the volumes and of the store.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc)]

mod host;
mod throttle;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use addax_backup_store::Store;
use anyhow::Result;
use serde_json::{Value, json};
use test_servers::Minio;

pub use self::host::{Host, is_media_error, source_data, write_source_file};
pub use self::throttle::Throttle;
use crate::cluster::{LocalCluster, WAIT_TIMEOUT};
use crate::nvme_tcp::{HOST_NQN, Namespace};
use crate::objects::Objects;

/// The size of a page in bytes. All positions in this module count pages.
pub const PAGE_BYTES: u64 = 4096;
/// The number of pages in a block of a backup.
pub const BLOCK: u64 = 512;
/// The size of a block of a backup in bytes.
pub const BLOCK_BYTES: u64 = BLOCK * PAGE_BYTES;

/// Returns the pages of a range of blocks.
pub fn blocks(range: Range<u64>) -> Range<u64> {
    range.start * BLOCK..range.end * BLOCK
}

/// A cluster whose backup target `default` is behind a [`Throttle`].
pub struct Rig<'a> {
    /// The cluster.
    pub cluster: &'a LocalCluster,
    /// Its objects.
    pub objects: Objects,
    /// The S3 server.
    pub minio: Minio,
    /// The proxy through which the cluster reaches the server.
    pub throttle: Throttle,
    /// The store, without the proxy.
    pub store: Store,
    began: Instant,
}

impl<'a> Rig<'a> {
    /// Starts the server and registers the target.
    pub fn new(cluster: &'a LocalCluster) -> Self {
        let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
        let minio = Minio::start();
        let throttle = Throttle::start(minio.server.port());
        let store = Store::open(&minio.url(), &minio.credentials()).unwrap();
        let rig = Self { cluster, objects, minio, throttle, store, began: Instant::now() };
        rig.cli(&format!("backup-target create default {} --credentials-from-env --compression none", rig.minio.url()));
        // The tests kill the same nodes repeatedly, which would count as flapping.
        rig.cli("setting set hold-back-max-seconds 0");
        rig
    }

    /// Prints a milestone with its time.
    pub fn log(&self, what: &str) {
        println!("{:6.1} s  {what}", self.began.elapsed().as_secs_f64());
    }

    /// Runs a command that must succeed, with the store's credentials in its environment, and returns its output.
    #[track_caller]
    pub fn cli(&self, line: &str) -> String {
        self.log(line);
        let mut command = self.cluster.command(&line.split_whitespace().collect::<Vec<_>>()).unwrap();
        let output = command.envs(self.minio.credentials()).env("AWS_ENDPOINTS", self.throttle.endpoint()).output();
        let output = output.unwrap();
        assert!(output.status.success(), "addax {line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Creates a volume of `size` pages that has [`source_data`] in `data`, and a backup of the same name.
    pub fn create_backup(&self, name: &str, size: u64, data: &[Range<u64>]) {
        self.cli(&format!("volume create {name} --size {}MiB --replicas 1", (size * PAGE_BYTES) >> 20));
        let mut disk = self.connect(name, "--node node-1");
        for pages in data {
            disk.write(pages.start, &source_data(pages.clone())).unwrap();
        }
        disk.flush().unwrap();
        disk.close().unwrap();
        self.back_up(name);
    }

    /// Creates a backup that has the name of its volume, tells the throttle where its blocks belong, and detaches the
    /// volume.
    pub fn back_up(&self, name: &str) {
        self.cli(&format!("backup create {name} --name {name}"));
        self.cli(&format!("volume detach {name} --yes"));
        self.throttle.set_blocks(self.block_files(name));
    }

    /// Returns the keys of a backup's block files by their first page.
    pub fn block_files(&self, backup: &str) -> BTreeMap<u64, String> {
        let target = self.store.target();
        let objects = self.objects.runtime.block_on(target.list_all("backupstore")).unwrap();
        let key = |suffix: String| {
            let mut keys = objects.iter().map(|object| &object.key);
            keys.find(|key| key.contains(&format!("/{backup}/")) && key.ends_with(&suffix)).unwrap().clone()
        };
        let file = self.objects.runtime.block_on(target.get(&key(format!("/backup_{backup}.cfg")), 1 << 20)).unwrap();
        let map: Value = serde_json::from_slice(&file).unwrap();
        let locate = |block: &Value| {
            let page = block["Offset"].as_u64().unwrap_or(0) / PAGE_BYTES;
            (page, key(format!("/{}.blk", block["BlockChecksum"].as_str().unwrap())))
        };
        map["Blocks"].as_array().unwrap().iter().map(locate).collect()
    }

    /// Returns the directory that lists the sources which `node-1` may import.
    pub fn import_sources(&self) -> PathBuf {
        let directory = self.cluster.dir().join("nodes/node-1/agent/import-sources");
        std::fs::create_dir_all(&directory).unwrap();
        directory
    }

    /// Permits `node-1` to import a raw file, and begins the import into a new volume.
    #[track_caller]
    pub fn import_file(&self, volume: &str, file: &Path) {
        std::os::unix::fs::symlink(file, self.import_sources().join(volume)).unwrap();
        self.cli(&format!(
            "volume create {volume} --import file://{} --import-node node-1 --replicas 1",
            file.display()
        ));
    }

    /// Attaches a volume over NVMe/TCP with more options of `addax volume attach`, and retries until it accepts I/O.
    #[track_caller]
    pub fn connect(&self, volume: &str, options: &str) -> Namespace {
        let line = format!("volume attach {volume} {options} --host-nqn {HOST_NQN} --no-auth --yes");
        self.log(&line);
        let attempt = || -> Result<Namespace> {
            let endpoint = self.cluster.json(&line.split(' ').collect::<Vec<_>>())?[0].take();
            let address = format!("{}:{}", endpoint["traddr"].as_str().unwrap_or_default(), endpoint["trsvcid"]);
            let mut disk = Namespace::connect_at(address.parse()?, endpoint["nqn"].as_str().unwrap_or_default(), 1)?;
            disk.flush()?;
            Ok(disk)
        };
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            match attempt() {
                Ok(disk) => return disk,
                Err(error) => assert!(Instant::now() < deadline, "cannot connect to {volume}: {error:#}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Connects a host to a volume on `node-1` whose source has [`source_data`] in `data`.
    #[track_caller]
    pub fn host(&self, volume: &str, data: &[Range<u64>]) -> Host {
        Host::new(self.connect(volume, "--node node-1"), data, &self.throttle)
    }

    /// Attaches a volume that has the `nbd` frontend to `node-1`, and returns the path of its socket.
    #[track_caller]
    pub fn nbd_socket(&self, volume: &str) -> String {
        let endpoints: Value =
            serde_json::from_str(&self.cli(&format!("volume attach {volume} --node node-1 -o json"))).unwrap();
        endpoints[0]["path"].as_str().and_then(|uri| uri.strip_prefix("nbd+unix:///?socket=")).unwrap().to_owned()
    }

    /// Waits until `status.restore` of a volume satisfies a condition, and returns it.
    #[track_caller]
    pub fn wait_restore(&self, volume: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let mut found = self.cluster.wait(volume, what, |found| holds(&found["status"]["restore"])).unwrap();
        self.log(&format!("{volume} is {what}"));
        found["status"]["restore"].take()
    }

    /// Waits until the restore of a volume is in a phase, and returns its status.
    #[track_caller]
    pub fn wait_phase(&self, volume: &str, phase: &str) -> Value {
        self.wait_restore(volume, phase, |status| status["phase"] == phase)
    }

    /// Asserts that both the status and the facts of a volume say that it is loading.
    #[track_caller]
    pub fn assert_loading(&self, volume: &str) {
        self.objects.status(&format!("volumes/{volume}"), json!({"facts": {"loading": {}}}));
        let status = self.objects.get(&format!("volumes/{volume}"))["status"].take();
        assert_eq!(status["restore"]["phase"], "loading", "{status:#}");
    }

    /// Opens the throttle, and waits until the volume has loaded all of its source.
    #[track_caller]
    pub fn finish_load(&self, volume: &str) {
        self.throttle.open();
        let status = self.wait_phase(volume, "restored");
        assert!(status["abandonedBytes"].is_null() && status["failedRanges"].is_null(), "{status:#}");
    }

    /// Detaches and deletes a volume.
    #[track_caller]
    pub fn remove(&self, volume: &str) {
        self.cli(&format!("volume detach {volume} --yes"));
        self.cli(&format!("volume rm {volume} --erase --yes"));
    }
}

impl Drop for Rig<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        eprintln!("{}", self.throttle.describe());
        for kind in ["volumes", "engines", "snapshots", "backups"] {
            let list = self.objects.send("GET", kind, Value::Null).unwrap_or_default();
            for object in list["items"].as_array().into_iter().flatten() {
                eprintln!("{kind}/{}: {}", object["metadata"]["name"], object["status"]);
            }
        }
        let mut tail = Command::new("sh");
        let _ =
            tail.args(["-c", "tail -n 60 log/*-agent.log log/*-manager.log"]).current_dir(self.cluster.dir()).status();
    }
}
