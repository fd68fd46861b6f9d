//! The operations of a user on one family: a volume, its snapshots and its clones.
//!
//! *Invariants.* One thread runs the operations of a family in sequence, while hosts write and faults occur. A command can
//! fail and still take effect, so each operation reads the objects to learn its outcome. Between two operations, every
//! volume is attached or is being attached, and its model is exact.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Scope, sleep};
use std::time::{Duration, Instant};

use e2e::cluster::Random;
use serde_json::Value;

use crate::audit::read_replica;
use crate::model::{BLOCK, Image, MIB, SECTOR};
use crate::random::Draw;
use crate::run::{DISK_TAG, Failure, NODES, Phase, Result, Run, Trigger, items, locked, messages, text};
use crate::volume::{Host, Profile, Volume};
use crate::weights::{Choice, Operation};

const VOLUMES_MAX: usize = 2;
/// The maximum number of snapshots of one volume.
const SNAPSHOTS_MAX: usize = 4;
/// The time for which a manager may still see a disk as full after space was freed.
const REPORT_DELAY: Duration = Duration::from_secs(10);

pub struct Snapshot {
    pub name: String,
    /// The path of the object in the API.
    pub path: String,
    pub image: Image,
}

/// A volume of a family, with its snapshots.
pub struct Member<'a> {
    pub volume: Arc<Volume<'a>>,
    pub snapshots: Vec<Snapshot>,
    /// Whether the volume was created as a linked clone, so that it may depend on the replicas of another volume.
    pub is_linked: bool,
}

pub struct Family<'a, 'env> {
    pub run: &'a Run<'a>,
    /// The scope of the hosts' threads.
    scope: &'a Scope<'a, 'env>,
    pub name: String,
    pub profile: Profile,
    pub members: Vec<Member<'a>>,
    pub random: Random,
    /// The number of names that were used.
    names: u32,
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        self.volume.is_retired.store(true, Ordering::Relaxed);
    }
}

/// Returns the names of the in-sync replicas in the status of a volume.
pub fn in_sync(status: &Value) -> Vec<&str> {
    items(&status["config"]["inSync"]).iter().map(text).collect()
}

/// Returns the names of the replicas in the status of a snapshot.
pub fn holders(status: &Value) -> Vec<&str> {
    status["replicas"].as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect()
}

fn mebibytes(bytes: &Value) -> usize {
    (bytes.as_u64().unwrap_or(0) >> 20) as usize
}

/// Flushes and disconnects a host, and detaches its volume.
fn close<'v, 'a>(volume: &'v Volume<'a>) -> Result<Host<'v, 'a>> {
    let mut host = volume.pause()?;
    host.flush()?;
    host.disconnect();
    volume.detach()?;
    Ok(host)
}

impl<'a, 'env> Family<'a, 'env> {
    pub fn new(run: &'a Run<'a>, scope: &'a Scope<'a, 'env>, number: u16, random: Random) -> Self {
        let name = format!("f{number}");
        Self { run, scope, name, profile: Profile::of(number), members: Vec::new(), random, names: 0 }
    }

    fn next_name(&mut self, kind: char) -> String {
        self.names += 1;
        format!("{}{kind}{}", self.name, self.names)
    }

    /// Creates the first volume, and writes a part of it.
    pub fn begin(&mut self) -> Result<()> {
        let unit = self.random.pick(&[1, BLOCK]);
        let name = self.next_name('v');
        let options = format!("--size {}MiB --replicas 3 --sector-size {} --no-wait", self.run.args.mib, unit * SECTOR);
        self.run.repeat(&self.create_command(&name, &options), || {
            Ok(!self.run.get(&format!("volumes/{name}"))?.is_null())
        })?;
        self.add(name, unit, Image::default(), false)?.pause()?.fill()
    }

    fn create_command(&self, name: &str, options: &str) -> String {
        let reactors = self.run.args.reactors;
        format!(
            "volume create {name} --disk-selector {DISK_TAG} --reactors {reactors} {} {options}",
            self.profile.options()
        )
    }

    /// Attaches a new volume, checks its contents and starts its host.
    fn add(&mut self, name: String, unit: usize, image: Image, is_linked: bool) -> Result<Arc<Volume<'a>>> {
        let volume = Arc::new(Volume::new(self.run, name, self.profile, unit, image, &mut self.random));
        self.members.push(Member { volume: volume.clone(), snapshots: Vec::new(), is_linked });
        volume.attach()?;
        volume.pause()?.check()?;
        let hosted = volume.clone();
        self.run.spawn(self.scope, &volume.name, move || hosted.run_host())?;
        Ok(volume)
    }

    /// Runs random operations until the storm ends.
    pub fn operate(&mut self) -> Result<()> {
        let run = self.run;
        while run.phase() == Phase::Storm {
            run.result()?;
            let index = self.random.index(self.members.len());
            let member = &self.members[index];
            let volume = member.volume.clone();
            let object = run.get(&volume.path)?;
            let is_possible = |operation| match operation {
                Operation::Snapshot => member.snapshots.len() < SNAPSHOTS_MAX,
                Operation::DeleteSnapshot | Operation::Revert => !member.snapshots.is_empty(),
                Operation::Clone => !member.snapshots.is_empty() && self.members.len() < VOLUMES_MAX,
                Operation::Flatten => member.is_linked && object["spec"]["flatten"] != true,
                Operation::Expand | Operation::PendingExpansion => {
                    mebibytes(&object["spec"]["size"]) < 3 * run.args.mib
                }
                Operation::DeleteReplica => in_sync(&object["status"]).len() > self.profile.min_in_sync,
                Operation::Trash => self.members.len() == 1,
                _ => true,
            };
            let operation = run.weights.draw(&mut self.random, is_possible).unwrap_or(Operation::Pause);
            let text = format!("{} of {}", operation.name(), volume.name);
            run.log(format_args!("OPERATION {text}"));
            if !matches!(operation, Operation::Pause | Operation::Read) {
                let node = NODES.into_iter().find(|node| object["status"]["currentNodeID"] == *node);
                *locked(&run.trigger) = Some(Trigger { text, node });
            }
            self.apply(operation, index, &object)?;
            run.count(&format!("operation {}", operation.name()), 1);
        }
        Ok(())
    }

    fn apply(&mut self, operation: Operation, index: usize, object: &Value) -> Result<()> {
        let run = self.run;
        let volume = self.members[index].volume.clone();
        let name = &volume.name;
        let snapshot = self.random.index(self.members[index].snapshots.len());
        let request = |line: String| run.cli(&line).map(drop);
        match operation {
            Operation::Pause => {
                sleep(self.random.millis(500, 5000));
                Ok(())
            }
            Operation::Read => volume.pause()?.check(),
            Operation::Snapshot => self.take_snapshot(index),
            Operation::DeleteSnapshot => {
                let Snapshot { name, path, .. } = self.members[index].snapshots.remove(snapshot);
                run.repeat(&format!("snapshot delete {name} --yes --no-wait"), || Ok(run.get(&path)?.is_null()))
            }
            Operation::Revert => self.revert(&volume, &self.members[index].snapshots[snapshot]),
            Operation::Clone => self.create_clone(index, snapshot),
            Operation::Flatten => request(format!("volume flatten {name} --timeout 1")),
            Operation::Expand => self.expand(&volume, mebibytes(&object["spec"]["size"]) + 1),
            Operation::PendingExpansion => {
                request(format!("volume expand {name} {}MiB --timeout 1", mebibytes(&object["spec"]["size"]) + 1))
            }
            Operation::Move => volume.request_move(),
            Operation::Detach => volume.reattach(self.random.millis(0, 3000)),
            Operation::ReplicaCount => {
                let count = self.random.pick(&[1, 2, 2, 3, 3, 3]).max(self.profile.min_in_sync);
                request(format!("volume set {name} --replicas {count} --timeout 1"))
            }
            Operation::DeleteReplica => {
                run.delete(&format!("replicas/{}", self.random.pick(&in_sync(&object["status"]))))
            }
            Operation::Trash => self.restore_from_trash(index),
            Operation::Verify => request(format!("volume verify {name} --timeout 1")),
            Operation::Remove => self.remove(index),
        }
    }

    /// Takes a snapshot, and learns from one replica which moment it has captured.
    fn take_snapshot(&mut self, index: usize) -> Result<()> {
        let run = self.run;
        let volume = self.members[index].volume.clone();
        let name = self.next_name('s');
        let path = format!("snapshots/{name}");
        volume.pause()?.model().start_recording();
        run.cli(&format!("snapshot create {} --name {name} --no-wait", volume.name))?;
        let exists = run.until(|| {
            let found = run.get(&path)?;
            let is_pending = !found.is_null() && found["status"]["ready"] != true;
            Ok(if is_pending {
                Err(format!("snapshot {name} is pending {}", messages(&found["status"])))
            } else {
                Ok(!found.is_null())
            })
        })?;
        let mut host = volume.pause()?;
        host.flush()?;
        let recording = host.model().end_recording();
        drop(host);
        if !exists {
            return Ok(());
        }
        let (replica, found) = run.until(|| {
            let status = run.status(&path)?;
            let holders = holders(&status);
            let Some(replica) = holders.get(self.random.index(holders.len())) else {
                return Ok(Err(format!("no replica holds snapshot {name} {}", messages(&status))));
            };
            Ok(read_replica(run, replica, Some(text(&status["uuid"])))?.map(|found| ((*replica).to_owned(), found)))
        })?;
        let what = format!("snapshot {name} on {replica}");
        let no_moment =
            |mismatch| Failure::Wrong(format!("{what} equals the volume at no moment; at best, {mismatch}"));
        let image = recording.identify(&found).map_err(no_moment)?;
        self.profile.unreadable(run, &what, 0, &found)?;
        self.members[index].snapshots.push(Snapshot { name, path, image });
        Ok(())
    }

    fn revert(&self, volume: &Volume, snapshot: &Snapshot) -> Result<()> {
        let run = self.run;
        let request = || Ok::<_, Failure>(run.get(&volume.path)?["spec"]["revert"]["id"].clone());
        let mut host = close(volume)?;
        let earlier = request()?;
        *locked(&run.trigger) = Some(Trigger { text: format!("the revert of {}", volume.name), node: None });
        run.cli(&format!("snapshot revert {} {} --yes --timeout 60", volume.name, snapshot.name))?;
        let id = request()?;
        let is_reverted = id != earlier
            && run.until(|| {
                let revert = volume.status()?["revert"].clone();
                let has_ended = revert["id"] == id && revert["phase"] != "reverting";
                Ok(if has_ended {
                    Ok(revert["phase"] == "reverted")
                } else {
                    Err(format!("the revert of {} is {revert}", volume.name))
                })
            })?;
        if is_reverted {
            host.model().revert(&snapshot.image);
        }
        run.count(if is_reverted { "completed reverts" } else { "failed reverts" }, 1);
        volume.attach()?;
        host.check()
    }

    fn create_clone(&mut self, index: usize, snapshot: usize) -> Result<()> {
        let name = self.next_name('c');
        let source = &self.members[index];
        let snapshot = &source.snapshots[snapshot];
        let source_mib =
            mebibytes(&self.run.status(&snapshot.path)?["size"]).max(snapshot.image.sectors().div_ceil(MIB));
        let mib = source_mib + self.random.pick(&[0, 0, 1]);
        let is_linked = self.random.percent(70);
        let replicas = self.random.pick(&[2, 3]);
        let kind = if is_linked { "" } else { "--full" };
        let options =
            format!("--from-snapshot {} --size {mib}MiB --replicas {replicas} --timeout 20 {kind}", snapshot.name);
        self.run.cli(&self.create_command(&name, &options))?;
        if self.run.get(&format!("volumes/{name}"))?.is_null() {
            return Ok(());
        }
        self.run.count("completed clones", 1);
        self.add(name, source.volume.unit, snapshot.image.clone(), is_linked).map(drop)
    }

    fn expand(&self, volume: &Volume, mib: usize) -> Result<()> {
        let has_grown = || Ok(mebibytes(&volume.status()?["config"]["size"]) >= mib);
        self.run.repeat(&format!("volume expand {} {mib}MiB --timeout 20", volume.name), has_grown)?;
        let mut host = volume.pause()?;
        host.disconnect();
        // The record has the new size shortly before the host sees it.
        self.run.wait_for(&format!("the host of {} to see {mib} MiB", volume.name), || {
            host.flush()?;
            host.disconnect();
            Ok(host.model().image().sectors() >= mib * MIB)
        })?;
        host.check()
    }

    /// Deletes a volume and restores it. A full disk erases its trash (ADR 95), so it may take the last in-sync replica.
    fn restore_from_trash(&mut self, index: usize) -> Result<()> {
        let run = self.run;
        let volume = self.members[index].volume.clone();
        let name = &volume.name;
        let mut host = close(&volume)?;
        run.wait_for(&format!("the detachment of {name}"), || Ok(volume.status()?["state"] == "detached"))?;
        let status = volume.status()?;
        let mut nodes = Vec::new();
        for replica in in_sync(&status) {
            nodes.push(run.get(&format!("replicas/{replica}"))?["spec"]["nodeID"].clone());
        }
        let deleted_at = Instant::now();
        let is_erased = || {
            let was_full =
                |node| locked(&run.full_until).get(text(node)).is_some_and(|end| deleted_at < *end + REPORT_DELAY);
            for replica in in_sync(&status) {
                if !run.get(&format!("orphans/{replica}"))?.is_null()
                    || !run.get(&format!("replicas/{replica}"))?.is_null()
                {
                    return Ok(false);
                }
            }
            Ok(nodes.iter().any(was_full))
        };
        run.delete(&volume.path)?;
        run.until(|| {
            let found = run.get(&volume.path)?;
            Ok(if found.is_null() {
                Ok(())
            } else {
                Err(format!("{name} is not deleted {}", messages(&found["status"])))
            })
        })?;
        *locked(&run.trigger) = Some(Trigger { text: format!("the restore of {name}"), node: None });
        run.repeat(&format!("trash restore {name} --timeout 20"), is_erased)?;
        if is_erased()? {
            run.count("volumes that a full disk erased from the trash", 1);
            drop(self.members.remove(index));
            drop(host);
            self.erase(&volume)?;
            return run.cli(&format!("trash rm {name} --yes")).map(drop);
        }
        for Snapshot { name, path, .. } in &self.members[index].snapshots {
            run.wait_for(&format!("the restore of snapshot {name}"), || Ok(run.status(path)?["ready"] == true))?;
        }
        volume.attach()?;
        host.check()
    }

    fn remove(&mut self, index: usize) -> Result<()> {
        let member = self.members.remove(index);
        let volume = member.volume.clone();
        volume.pause()?.check()?;
        drop(member);
        drop(close(&volume)?);
        self.erase(&volume)
    }

    /// Erases a volume that is no longer a member, and replaces it if it was the last one.
    fn erase(&mut self, volume: &Volume) -> Result<()> {
        // A linked clone delays the deletion of its source.
        self.run.repeat(&format!("volume rm {} --erase --yes --timeout 3", volume.name), || {
            let found = self.run.get(&volume.path)?;
            Ok(found.is_null() || !found["metadata"]["deletionTimestamp"].is_null())
        })?;
        if self.members.is_empty() { self.begin() } else { Ok(()) }
    }
}
