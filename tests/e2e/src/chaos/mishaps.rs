//! Operator mishaps and drive faults that damage the storage of a node while hosts use it.
//!
//! Unlike the faults of a script, a mishap can destroy replicas. It therefore starts only when all volumes are healthy, and leaves
//! at least one good replica of each. Every mishap ends with the documented repair, after which each node has its disk under the
//! usual name and path.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::faults::{node, send};
use super::{LARGE, NODES, SMALL, Soak};
use crate::cluster::{DISK_BYTES, LocalCluster, Random};
use crate::disks::{Tmpfs, run, show, until};
use crate::faulty_drive::FaultyDrive;

/// The name of each node's disk for the small volumes.
pub(super) const DISK: &str = "disk-1";
/// The node whose disk file and agent state are on a file system that can be filled.
const SMALL_NODE: &str = "node-3";
/// The size of that file system. It holds two disks, because an unlinked disk exists until its replicas have moved.
const SMALL_MIB: u32 = 2048;
/// Time for the I/O that a stopped data plane has already submitted to reach its disk file.
const DRAIN: Duration = Duration::from_millis(500);

/// A kind of mishap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mishap {
    /// One node or two in turn, or only their disks, are restored to an earlier image.
    Rollback,
    /// The disk file of a running node is deleted, and a new disk takes its place.
    Unlink,
    /// A disk file is renamed while it is open, and again while its node is down.
    Rename,
    /// The file system under a disk file and an agent's state fills up.
    FullFileSystem,
    /// An agent's state directory is deleted.
    LostAgentState,
    /// A drive develops bad sectors, fails a flush, fails all writes for a while, and is then replaced.
    FailingDrive,
}

impl Mishap {
    /// The errors of an operator, in the order in which consecutive rounds apply them.
    pub const OF_OPERATOR: [Self; 5] =
        [Self::Rollback, Self::Unlink, Self::Rename, Self::FullFileSystem, Self::LostAgentState];

    /// The name in the report.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rollback => "restore an earlier image",
            Self::Unlink => "delete the disk file",
            Self::Rename => "rename the disk file",
            Self::FullFileSystem => "fill the file system",
            Self::LostAgentState => "delete the agent's state",
            Self::FailingDrive => "fail a drive",
        }
    }
}

/// Moves the directory of [`SMALL_NODE`] to a file system of its own.
pub(super) fn mount_small_file_system(cluster: &LocalCluster) -> Result<Tmpfs> {
    let tmpfs = Tmpfs::mount(SMALL_MIB);
    let directory = node_directory(cluster, SMALL_NODE);
    let moved = tmpfs.path().join(SMALL_NODE);
    cluster.kill_node(SMALL_NODE)?;
    copy(&directory, &moved);
    fs::remove_dir_all(&directory)?;
    std::os::unix::fs::symlink(&moved, &directory)?;
    cluster.up_again()?;
    Ok(tmpfs)
}

impl Soak<'_> {
    /// Applies a mishap and repairs it. After a rollback or the loss of state, the volumes may still be recovering on return.
    pub(super) fn apply_mishap(&mut self, mishap: Mishap, random: &mut Random) -> Result<()> {
        let mut nodes: Vec<String> = (1..=NODES).map(node).collect();
        random.shuffle(&mut nodes);
        *self.outcome.faults.entry(mishap.name()).or_default() += 1;
        match mishap {
            Mishap::Rollback => self.roll_back(&nodes[..=usize::from(random.below(2) == 1)], random.below(2) == 1),
            Mishap::FailingDrive => self.fail_drive(&nodes[0]),
            Mishap::Unlink => self.unlink(&nodes[0]),
            Mishap::Rename => self.rename(&nodes[0]),
            Mishap::FullFileSystem => self.fill_file_system(),
            Mishap::LostAgentState => self.lose_agent_state(&nodes[0], random.below(2) == 1),
        }
    }

    fn roll_back(&mut self, nodes: &[String], whole_node: bool) -> Result<()> {
        let cluster = self.cluster;
        let images = tempfile::tempdir()?;
        let parts = if whole_node { &["disks", "agent"][..] } else { &["disks"] };
        self.log_step(&format!("restore {parts:?} of {nodes:?} to an earlier image"));
        let paths = |node: &str, part: &str| {
            (node_directory(cluster, node).join(part), images.path().join(format!("{node}-{part}")))
        };
        for node in nodes {
            let processes = cluster.node_processes(node);
            send(&processes, Signal::SIGSTOP);
            std::thread::sleep(DRAIN);
            parts.iter().map(|part| paths(node, part)).for_each(|(live, image)| copy(&live, &image));
            send(&processes, Signal::SIGCONT);
        }
        // Rule 24 lets an image pass as current until a later checkpoint is recorded. The first change may predate the image.
        for _ in 0..2 {
            self.healthy()?;
            let checkpoints = |volume: &Value| volume["status"]["config"]["checkpoints"].clone();
            let before: Vec<Value> = self.small_volumes()?.iter().map(checkpoints).collect();
            self.wait("new checkpoints", |soak| {
                Ok(soak.small_volumes()?.iter().zip(&before).all(|(volume, old)| checkpoints(volume) != *old))
            })?;
        }
        // The nodes take turns. If an engine dies while two of three replicas are rolled back, the latest in-sync set cannot
        // be known, and the volume must stay closed until it is forced open (rule 33).
        for node in nodes {
            self.healthy()?;
            let number = |volume: &Value| volume["status"]["config"]["configNumber"].clone();
            let before: Vec<Value> = self.small_volumes()?.iter().map(number).collect();
            cluster.kill_node(node)?;
            for (live, image) in parts.iter().map(|part| paths(node, part)) {
                fs::remove_dir_all(&live)?;
                copy(&image, &live);
            }
            self.log_step(&format!("the image of {node} is restored"));
            cluster.start_node(node)?;
            self.wait("the rolled-back replicas to leave", |soak| {
                Ok(soak.small_volumes()?.iter().zip(&before).all(|(volume, old)| number(volume) != *old))
            })?;
        }
        Ok(())
    }

    fn unlink(&mut self, node: &str) -> Result<()> {
        self.log_step(&format!("delete the disk file of {node}"));
        let cluster = self.cluster;
        let file = self.cluster.disk_file(node);
        let spare = file.with_file_name("spare");
        let size = fs::metadata(&file)?.len().to_string();
        fs::remove_file(&file)?;
        until(cluster, node, DISK, "DeviceUnlinked");
        cluster.cli(&["disk", "create", node, "spare", "--file", text(&spare)?, "--size", &size, "--tag", SMALL])?;
        self.wait("the replicas to leave the unlinked disk", |_| {
            let replicas = show(cluster, node, DISK)["status"]["scheduledReplicas"].take();
            Ok(replicas.as_object().is_none_or(serde_json::Map::is_empty))
        })?;
        self.healthy()?;
        cluster.cli(&["disk", "remove", node, DISK])?;

        self.log_step("give the new disk the name and path of the old one");
        cluster.cli(&["disk", "release", node, "spare"])?;
        fs::rename(&spare, &file)?;
        cluster.cli(&["disk", "import", node, DISK, "--file", text(&file)?, "--tag", SMALL])?;
        let disks = cluster.cli(&["disk", "ls"])?;
        ensure!(!disks.contains("spare"), "the import has left the released entry:\n{disks}");
        self.healthy()
    }

    fn rename(&mut self, node: &str) -> Result<()> {
        self.log_step(&format!("rename the disk file of {node}"));
        let cluster = self.cluster;
        let file = self.cluster.disk_file(node);
        let renamed = file.with_file_name("renamed");
        fs::rename(&file, &renamed)?;
        until(cluster, node, DISK, "DeviceUnlinked");
        cluster.cli(&["disk", "set-path", node, DISK, "--file", text(&renamed)?])?;
        self.healthy()?;

        cluster.kill_node(node)?;
        fs::rename(&renamed, &file)?;
        cluster.start_node(node)?;
        until(cluster, node, DISK, "DeviceMissing");
        cluster.cli(&["disk", "set-path", node, DISK, "--file", text(&file)?])?;
        self.healthy()
    }

    fn fill_file_system(&mut self) -> Result<()> {
        self.log_step(&format!("fill the file system of {SMALL_NODE}"));
        let cluster = self.cluster;
        let volume = self.volumes[0].target.volume.clone();
        self.small.fill();
        // Every block is allocated, so writes need new space only after a snapshot.
        cluster.cli(&["snapshot", "create", &volume, "--name", "while-full"])?;
        self.wait("a replica to run out of space", |soak| {
            soak.small.fill();
            Ok(cluster.volume(&volume)?["status"]["robustness"] == "degraded")
        })?;
        self.log_step("a replica has run out of space");
        cluster.cli(&["snapshot", "delete", "while-full", "--yes"])?;
        self.small.free();
        self.healthy()
    }

    fn lose_agent_state(&mut self, node: &str, whole_node: bool) -> Result<()> {
        let stopped = if whole_node { "node" } else { "agent" };
        self.log_step(&format!("delete the agent's state on {node} while the {stopped} is down"));
        if whole_node {
            self.cluster.kill_node(node)?;
        } else {
            send(&self.cluster.processes_of_role(node, "agent"), Signal::SIGKILL);
            self.wait("the agent to end", |soak| Ok(soak.cluster.processes_of_role(node, "agent").is_empty()))?;
        }
        fs::remove_dir_all(node_directory(self.cluster, node).join("agent"))?;
        self.cluster.start_node(node)
    }

    fn fail_drive(&mut self, node: &str) -> Result<()> {
        self.log_step(&format!("move the replicas of {node} to a drive that will fail"));
        let cluster = self.cluster;
        let drive = FaultyDrive::new(DISK_BYTES >> 20);
        // The emulated drive is much slower than the other disks, and the guide requires this setting for such a move.
        cluster.cli(&["setting", "set", "slow-replica-ejection", "false"])?;
        cluster.cli(&["disk", "create", node, FaultyDrive::DISK, "--block", drive.path(), "--tag", SMALL])?;
        cluster.cli(&["disk", "evict", node, DISK])?;
        cluster.cli(&["disk", "enable", node, DISK])?;
        self.healthy()?;

        self.log_step("break sectors of the drive");
        drive.break_used_sectors(20 * self.volumes.len());
        cluster.cli(&["volume", "verify", &self.volumes[0].target.volume])?;
        self.wait("a read of a bad sector", |_| Ok(drive.failed_reads() > 0))?;
        self.healthy()?;

        self.log_step("fail a flush of the drive");
        drive.fail_next_flush();
        self.wait("the disk to report the failed flush", |_| {
            Ok(show(cluster, node, FaultyDrive::DISK)["status"]["errors"]["flushes"].as_u64() > Some(0))
        })?;
        until(cluster, node, FaultyDrive::DISK, "Ready");
        self.healthy()?;

        self.log_step("fail all writes of the drive");
        drive.fail_writes(true);
        until(cluster, node, FaultyDrive::DISK, "DeviceFailed");
        drive.fail_writes(false);
        until(cluster, node, FaultyDrive::DISK, "Ready");
        cluster.cli(&["disk", "evict", node, FaultyDrive::DISK])?;
        cluster.cli(&["disk", "remove", node, FaultyDrive::DISK])?;
        cluster.cli(&["setting", "set", "slow-replica-ejection", "true"])?;
        self.healthy()
    }

    /// Returns the volumes whose disks the mishaps damage.
    fn small_volumes(&self) -> Result<Vec<Value>> {
        Ok(self.volume_objects()?.into_iter().filter(|volume| volume["metadata"]["name"] != LARGE).collect())
    }

    /// Waits for a condition, and fails as soon as a host does.
    pub(super) fn wait(&mut self, what: &str, mut holds: impl FnMut(&Self) -> Result<bool>) -> Result<()> {
        let deadline = Instant::now() + self.recovery_timeout();
        while !holds(self)? {
            self.ensure_hosts_running()?;
            ensure!(Instant::now() < deadline, "timed out waiting for {what}: {:#?}", self.volume_objects()?.first());
            std::thread::sleep(Duration::from_millis(250));
        }
        Ok(())
    }
}

fn node_directory(cluster: &LocalCluster, node: &str) -> PathBuf {
    cluster.dir().join("nodes").join(node)
}

fn copy(from: &Path, to: &Path) {
    run("cp", &["--archive", "--sparse=always", &from.to_string_lossy(), &to.to_string_lossy()]);
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("path {} is not UTF-8", path.display()))
}
