//! Operator mishaps and drive failures that damage the storage of a node while hosts use it.
//!
//! Unlike a fault, a mishap can destroy replicas. It therefore starts only when all volumes have three healthy replicas, and
//! leaves at least one good replica of each. Every mishap ends with the documented repair, after which each node has its disk
//! under the usual name and path.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use e2e::cluster::{DISK_BYTES, LocalCluster, Random};
use e2e::disks::{self, Tmpfs};
use e2e::faulty_drive::FaultyDrive;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::faults::{Role, send};
use crate::operations::Family;
use crate::random::Draw;
use crate::run::{DISK, DISK_TAG, NODES, Phase, Result, Run, items, messages};
use crate::weights::{Choice, Mishap};

/// The node whose directory is on a file system that can be filled.
const SMALL_NODE: &str = "node-3";
/// The size of that file system. It holds two disks, because an unlinked disk exists until its replicas have moved.
const SMALL_MIB: u32 = 2048;
/// Time for the I/O that a stopped data plane has already submitted to reach its disk.
const DRAIN: Duration = Duration::from_millis(500);

/// Moves the directory of [`SMALL_NODE`] to a file system of its own.
pub fn move_to_file_system(cluster: &LocalCluster, tmpfs: &Tmpfs) -> Result<()> {
    let directory = node_directory(cluster, SMALL_NODE);
    let moved = tmpfs.path().join(SMALL_NODE);
    cluster.kill_node(SMALL_NODE)?;
    copy(&directory, &moved);
    fs::remove_dir_all(&directory)?;
    std::os::unix::fs::symlink(&moved, &directory)?;
    Ok(cluster.up_again()?)
}

/// Mounts the file system that [`Mishap::FullFileSystem`] fills.
pub fn mount_file_system() -> Tmpfs {
    Tmpfs::mount(SMALL_MIB)
}

/// The context of one mishap.
pub struct Mishaps<'m, 'a, 'env> {
    pub run: &'a Run<'a>,
    pub families: &'m [Family<'a, 'env>],
    pub tmpfs: &'m Tmpfs,
}

impl Mishaps<'_, '_, '_> {
    /// Draws a mishap, applies it and repairs it.
    pub fn apply_random(&self, random: &mut Random) -> Result<()> {
        let run = self.run;
        let mut nodes = NODES;
        random.shuffle(&mut nodes);
        let with_file = nodes.into_iter().find(|node| run.drive(node).is_none());
        let needs_file = [Mishap::UnlinkDisk, Mishap::RenameDisk, Mishap::FullFileSystem];
        let mishap = run.weights.draw(random, |mishap| with_file.is_some() || !needs_file.contains(&mishap));
        let Some(mishap) = mishap.filter(|mishap| *mishap != Mishap::Nothing) else { return Ok(()) };
        run.enter(Phase::Mishap);
        run.announce(format_args!("mishap {}", mishap.name()));
        run.count(&format!("mishap {}", mishap.name()), 1);
        self.names().try_for_each(|name| run.must(&format!("volume set {name} --replicas 3")))?;
        self.converge()?;
        match mishap {
            Mishap::Nothing => Ok(()),
            Mishap::Rollback => self.roll_back(&nodes[..=random.index(2)], random.percent(50)),
            Mishap::UnlinkDisk => self.unlink(with_file.unwrap_or(SMALL_NODE)),
            Mishap::RenameDisk => self.rename(with_file.unwrap_or(SMALL_NODE)),
            Mishap::FullFileSystem => self.fill_file_system(),
            Mishap::LostAgentState => self.lose_agent_state(nodes[0], random.percent(50)),
            Mishap::FailingDrive => self.fail_drive(nodes[0]),
        }?;
        self.converge()
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.families.iter().flat_map(|family| &family.members).map(|member| member.volume.name.as_str())
    }

    fn converge(&self) -> Result<()> {
        self.families.iter().try_for_each(Family::converge)
    }

    /// Calls `act`, and waits until a field of the membership record has changed for every volume.
    fn until_changed(&self, field: &str, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let read =
            |name: &str| self.run.status(&format!("volumes/{name}")).map(|status| status["config"][field].clone());
        let before = self.names().map(read).collect::<Result<Vec<Value>>>()?;
        act()?;
        let wait =
            |(name, old)| self.run.wait_for(&format!("a change of {field} of {name}"), || Ok(read(name)? != old));
        self.names().zip(before).try_for_each(wait)
    }

    fn until_disk(&self, node: &str, disk: &str, reason: &str) -> Result<()> {
        self.run.until(|| {
            let status = self.run.disk(node, disk)?;
            let is_it = |condition: &Value| condition["type"] == "Ready" && condition["reason"] == reason;
            let waiting = || format!("disk {disk} of {node} does not report {reason} {}", messages(&status));
            Ok(items(&status["conditions"]).iter().any(is_it).then_some(()).ok_or_else(waiting))
        })
    }

    fn roll_back(&self, nodes: &[&str], is_whole_node: bool) -> Result<()> {
        let run = self.run;
        let cluster = run.cluster;
        let images = tempfile::tempdir()?;
        let parts = if is_whole_node { &["disks", "agent"][..] } else { &["disks"] };
        run.log(format_args!("restore {parts:?} of {nodes:?} to an earlier image"));
        let paths = |node: &str, part: &str| {
            (node_directory(cluster, node).join(part), images.path().join(format!("{node}-{part}")))
        };
        let mut drive_images = Vec::new();
        for node in nodes {
            let processes = cluster.node_processes(node);
            send(&processes, Signal::SIGSTOP);
            std::thread::sleep(DRAIN);
            parts.iter().map(|part| paths(node, part)).for_each(|(live, image)| copy(&live, &image));
            drive_images.push(run.drive(node).map(|drive| (drive, drive.image())));
            send(&processes, Signal::SIGCONT);
        }
        // Rule 24 lets an image pass as current until a later checkpoint is recorded. The first change may predate the image.
        for _ in 0..2 {
            self.converge()?;
            self.until_changed("checkpoints", || Ok(()))?;
        }
        // The nodes take turns. If an engine dies while two of three replicas are rolled back, the latest in-sync set cannot
        // be known, and the volume must stay closed until it is forced open (rule 33).
        for (node, drive_image) in nodes.iter().zip(drive_images) {
            self.converge()?;
            self.until_changed("configNumber", || {
                cluster.kill_node(node)?;
                std::thread::sleep(DRAIN);
                for (live, image) in parts.iter().map(|part| paths(node, part)) {
                    fs::remove_dir_all(&live)?;
                    copy(&image, &live);
                }
                drive_image.into_iter().for_each(|(drive, image)| drive.restore(image));
                run.log(format_args!("the image of {node} is restored"));
                Ok(cluster.start_node(node)?)
            })?;
        }
        Ok(())
    }

    fn unlink(&self, node: &str) -> Result<()> {
        let run = self.run;
        let file = run.cluster.disk_file(node);
        let spare = file.with_file_name("spare");
        fs::remove_file(&file)?;
        self.until_disk(node, DISK, "DeviceUnlinked")?;
        run.must(&format!("disk create {node} spare --file {} --size {DISK_BYTES} --tag {DISK_TAG}", spare.display()))?;
        run.wait_for("the replicas to leave the unlinked disk", || {
            Ok(run.disk(node, DISK)?["scheduledReplicas"].as_object().is_none_or(serde_json::Map::is_empty))
        })?;
        self.converge()?;
        run.must(&format!("disk remove {node} {DISK}"))?;

        run.log("give the new disk the name and path of the old one");
        run.must(&format!("disk release {node} spare"))?;
        fs::rename(&spare, &file)?;
        run.must(&format!("disk import {node} {DISK} --file {} --tag {DISK_TAG}", file.display()))?;
        run.wait_for("the import to remove the released disk", || Ok(!run.cli("disk ls")?.stdout.contains("spare")))
    }

    fn rename(&self, node: &str) -> Result<()> {
        let run = self.run;
        let file = run.cluster.disk_file(node);
        let renamed = file.with_file_name("renamed");
        fs::rename(&file, &renamed)?;
        self.until_disk(node, DISK, "DeviceUnlinked")?;
        run.must(&format!("disk set-path {node} {DISK} --file {}", renamed.display()))?;
        self.converge()?;

        run.cluster.kill_node(node)?;
        fs::rename(&renamed, &file)?;
        run.cluster.start_node(node)?;
        self.until_disk(node, DISK, "DeviceMissing")?;
        run.must(&format!("disk set-path {node} {DISK} --file {}", file.display()))
    }

    fn fill_file_system(&self) -> Result<()> {
        // The volumes are thin, so the writes of their hosts soon need more space.
        self.run.wait_for("a replica to run out of space", || {
            self.tmpfs.fill();
            let is_degraded =
                |name| self.run.status(&format!("volumes/{name}")).map(|found| found["robustness"] == "degraded");
            Ok(self.names().map(is_degraded).collect::<Result<Vec<_>>>()?.contains(&true))
        })?;
        self.tmpfs.free();
        Ok(())
    }

    fn lose_agent_state(&self, node: &str, is_whole_node: bool) -> Result<()> {
        let cluster = self.run.cluster;
        let stopped = if is_whole_node { "node" } else { "agent" };
        self.run.log(format_args!("delete the agent's state on {node} while the {stopped} is down"));
        if is_whole_node {
            cluster.kill_node(node)?;
        } else {
            Role::Agent.kill(self.run, node)?;
        }
        fs::remove_dir_all(node_directory(cluster, node).join("agent"))?;
        Ok(cluster.start_node(node)?)
    }

    fn fail_drive(&self, node: &str) -> Result<()> {
        const FAULTY: &str = FaultyDrive::DISK;
        let run = self.run;
        run.log(format_args!("move the replicas of {node} to a drive that will fail"));
        let drive = FaultyDrive::new(DISK_BYTES >> 20);
        run.must(&format!("disk create {node} {FAULTY} --block {} --tag {DISK_TAG}", drive.path()))?;
        run.must(&format!("disk evict {node} {DISK}"))?;
        run.must(&format!("disk enable {node} {DISK}"))?;
        self.converge()?;

        run.log("break sectors of the drive");
        drive.break_used_sectors(20 * self.names().count());
        self.names().try_for_each(|name| run.cli(&format!("volume verify {name}")).map(drop))?;
        run.wait_for("a read of a bad sector", || Ok(drive.failed_reads() > 0))?;
        self.converge()?;

        run.log("fail a flush of the drive");
        drive.fail_next_flush();
        run.wait_for("the disk to report the failed flush", || {
            Ok(run.disk(node, FAULTY)?["errors"]["flushes"].as_u64() > Some(0))
        })?;
        self.until_disk(node, FAULTY, "Ready")?;
        self.converge()?;

        run.log("fail all writes of the drive");
        drive.fail_writes(true);
        self.until_disk(node, FAULTY, "DeviceFailed")?;
        drive.fail_writes(false);
        self.until_disk(node, FAULTY, "Ready")?;
        run.must(&format!("disk evict {node} {FAULTY}"))?;
        run.must(&format!("disk remove {node} {FAULTY}"))
    }
}

fn node_directory(cluster: &LocalCluster, node: &str) -> PathBuf {
    cluster.dir().join("nodes").join(node)
}

pub fn copy(from: &Path, to: &Path) {
    disks::run("cp", &["--archive", "--sparse=always", &from.to_string_lossy(), &to.to_string_lossy()]);
}
