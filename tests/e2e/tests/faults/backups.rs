//! Kills an agent, all managers or the backup target at a step of a backup, a restore, a deletion or the increment of
//! a standby volume. The operation must then finish by itself, every complete backup must export the right data, and
//! no host may see a partly restored volume.
//!
//! `every_step` has the complete matrix. The other tests are a sample of it that fits into CI.

use std::collections::BTreeMap;
use std::time::Duration;

use addax_backup_store::Store;
use e2e::backups::{KnownVolume, backup_digest, volume_digest};
use e2e::cluster::{LocalCluster, Random};
use e2e::objects::{Objects, wait, wait_longer};
use e2e::steps::{Held, Steps};
use nix::sys::signal::Signal;
use serde_json::json;
use test_servers::Minio;

const NODES: [&str; 2] = ["node-1", "node-2"];
const SOURCE: &str = "source";
const SIZE_MIB: usize = 16;
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// The age at which a lock file in the store is ignored.
const LOCK_EXPIRY: Duration = Duration::from_secs(150);

/// The name of a step, and the number of such steps that are allowed first.
type At = (&'static str, usize);

#[derive(Clone, Copy, Debug)]
enum Victim {
    /// The agent that runs the job.
    Agent,
    /// All managers, and with them the backup controller.
    Managers,
    /// The S3 server.
    Target,
}

struct World {
    cluster: LocalCluster,
    steps: Steps,
    objects: Objects,
    minio: Minio,
    store: Store,
    random: Random,
    source: KnownVolume,
    /// The digest of each backup that must exist.
    backups: BTreeMap<String, String>,
    /// The number of names that were generated.
    names: usize,
}

impl World {
    /// Starts a cluster with a backup target and a volume that has data.
    fn start() -> Self {
        let (cluster, steps) = LocalCluster::stepped(NODES.len() as u32).unwrap();
        let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
        let minio = Minio::start();
        let create = ["backup-target", "create", "default", &minio.url(), "--credentials-from-env"];
        let created = cluster.command(&create).unwrap().envs(minio.credentials()).output().unwrap();
        assert!(created.status.success(), "{created:?}");
        let store = Store::open(&minio.url(), &minio.credentials()).unwrap();
        let mut source = KnownVolume::create(&cluster, SOURCE, SIZE_MIB, &["--replicas", "2"]).unwrap();
        let mut random = Random::seeded();
        source.change(&cluster, &mut random, &[0, 1, 3, 4, 9, 12, 15], &[]).unwrap();
        Self { cluster, steps, objects, minio, store, random, source, backups: BTreeMap::new(), names: 0 }
    }

    fn cli(&self, line: &str) {
        self.cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    }

    fn name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}-{}", self.names)
    }

    /// Changes three blocks of the source. Of two other blocks, it empties the one that the previous change filled.
    fn change_source(&mut self) {
        let (filled, emptied) =
            if self.source.data[6 << 20..7 << 20].iter().all(|byte| *byte == 0) { (6, 10) } else { (10, 6) };
        self.source.change(&self.cluster, &mut self.random, &[1, 4, 15, filled], &[emptied]).unwrap();
    }

    /// Requests a backup of the source, and returns its name.
    fn begin_backup(&mut self) -> String {
        let name = self.name("backup");
        self.cli(&format!("backup create {SOURCE} --name {name} --no-wait"));
        self.backups.insert(name.clone(), self.source.digest());
        name
    }

    fn finish_backup(&self, name: &str) {
        self.objects.status(&format!("backups/{name}"), json!({"state": "completed"}));
    }

    fn backup(&mut self) -> String {
        let name = self.begin_backup();
        self.finish_backup(&name);
        name
    }

    fn keys(&self, suffix: &str) -> Vec<String> {
        let all = wait(|| self.objects.runtime.block_on(self.store.target().list_all("backupstore")), Result::is_ok);
        all.unwrap().into_iter().map(|object| object.key).filter(|key| key.ends_with(suffix)).collect()
    }

    /// Removes lock files whose holder is gone. They would expire by themselves, but only after 150 seconds.
    fn remove_locks(&self, locks: Vec<String>) {
        for lock in locks {
            wait(|| self.objects.runtime.block_on(self.store.target().delete(&lock)), Result::is_ok).unwrap();
        }
    }

    /// Runs `begin`, and returns when an agent waits at the step.
    fn run_until<T>(&mut self, (step, skip): At, begin: impl FnOnce(&mut Self) -> T) -> (T, Held) {
        let held = self.steps.hold(step, skip);
        let begun = begin(self);
        let missed = |_| panic!("step {step} {skip} is not reached after {:?}", self.steps.taken());
        (begun, held.recv_timeout(STEP_TIMEOUT).unwrap_or_else(missed))
    }

    /// Kills the victim before the held step is taken, and starts it again.
    fn crash(&mut self, victim: Victim, held: Held) {
        let kill = |nodes: &[&str], role: &str| {
            let running =
                || nodes.iter().flat_map(|node| self.cluster.processes_of_role(node, role)).collect::<Vec<_>>();
            LocalCluster::signal(&running(), Signal::SIGKILL).unwrap();
            wait(running, Vec::is_empty);
        };
        match victim {
            Victim::Agent => {
                let locks = self.keys(".lck");
                kill(&[&held.node], "agent");
                self.remove_locks(locks);
            }
            Victim::Managers => kill(&NODES, "manager"),
            Victim::Target => self.minio.server.kill(),
        }
        drop(held);
        match victim {
            Victim::Target => self.minio.server.restart(),
            // This also replaces a process that finds its port still bound.
            Victim::Agent | Victim::Managers => self.cluster.up_again().unwrap(),
        }
    }

    /// Checks that the store has exactly the expected backups, and that each has the right data.
    fn check_store(&self) {
        let stored = wait(|| self.objects.runtime.block_on(self.store.list_backups(SOURCE)), Result::is_ok).unwrap();
        let export = |name: String| {
            let digest = backup_digest(&self.cluster, (&self.minio.url(), &self.minio.credentials()), SOURCE, &name);
            (name, digest.unwrap())
        };
        assert_eq!(stored.into_iter().map(|entry| export(entry.name)).collect::<BTreeMap<_, _>>(), self.backups);
    }

    /// Attaches a volume as soon as the cluster allows it, checks that it has the source's data, and deletes it.
    fn check_and_remove(&self, volume: &str) {
        assert_eq!(wait(|| volume_digest(&self.cluster, volume), Result::is_ok).unwrap(), self.source.digest());
        self.cli(&format!("volume rm {volume} --erase --yes"));
    }

    fn interrupt_backup(&mut self, victim: Victim, at: At) {
        println!("backup: {victim:?} at {at:?}");
        self.change_source();
        let (name, held) = self.run_until(at, Self::begin_backup);
        self.crash(victim, held);
        self.finish_backup(&name);
        let volume = self.objects.runtime.block_on(self.store.volume(SOURCE)).unwrap();
        assert_eq!(volume.last_backup, Some(name));
    }

    /// Restores `backup`, which must have the source's current data.
    fn interrupt_restore(&mut self, victim: Victim, at: At, backup: &str) {
        println!("restore: {victim:?} at {at:?}");
        let volume = self.name("restored");
        let create = format!("volume create {volume} --from-backup {backup} --replicas 2 --frontend nbd --no-wait");
        let ((), held) = self.run_until(at, |world| world.cli(&create));
        self.crash(victim, held);
        self.check_and_remove(&volume);
    }

    /// Interrupts a standby volume while it applies the successor of `base`, and returns the name of that successor.
    fn interrupt_increment(&mut self, victim: Victim, at: At, base: &str) -> String {
        println!("increment: {victim:?} at {at:?}");
        let volume = self.name("standby");
        self.cli(&format!(
            "volume create {volume} --from-backup {base} --standby --replicas 2 --frontend nbd --no-wait"
        ));
        let has = |backup: &str| json!({"restore": {"phase": "standby", "restoredBackup": backup}});
        self.objects.status(&format!("volumes/{volume}"), has(base));
        self.change_source();
        let (backup, held) = self.run_until(at, |world| {
            let backup = world.backup();
            world.objects.edit("backuptargets/default", json!({"sync": backup}));
            backup
        });
        self.crash(victim, held);
        self.objects.status(&format!("volumes/{volume}"), has(&backup));
        // A forced activation does not read the store again, so it cannot correct a wrong increment.
        self.cli(&format!("volume activate {volume} --force"));
        self.check_and_remove(&volume);
        backup
    }

    /// Deletes `old`, which must have the source's current data, after a newer backup has inherited some of its
    /// blocks. Returns the name of the newer backup.
    fn interrupt_deletion(&mut self, victim: Victim, at: At, old: &str) -> String {
        println!("deletion: {victim:?} at {at:?}");
        self.change_source();
        let new = self.backup();
        let blocks = self.keys(".blk").len();
        // An earlier case may have prevented a job from removing its lock.
        self.remove_locks(self.keys(".lck"));
        let ((), held) = self.run_until(at, |world| world.cli(&format!("backup rm {old} --yes --no-wait")));
        self.crash(victim, held);
        // If the target is slow to restart, the job fails and cannot remove its lock, which the next job waits out.
        let delay = if matches!(victim, Victim::Target) { LOCK_EXPIRY } else { Duration::ZERO };
        wait_longer(delay, || self.objects.get(&format!("backups/{old}")), serde_json::Value::is_null);
        self.backups.remove(old);
        assert!(self.keys(".blk").len() <= blocks - 3, "the blocks of {old} were not collected");
        self.check_store();
        new
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn operations_survive_a_crash_in_the_middle() {
    let mut world = World::start();
    world.interrupt_backup(Victim::Agent, ("store_put_block", 2));
    let first = world.backups.keys().next().unwrap().clone();
    world.interrupt_restore(Victim::Agent, ("restore_write", 2), &first);
    world.interrupt_deletion(Victim::Target, ("store_delete_block", 1), &first);
}

mod every_step {
    use super::*;

    /// A backup writes its configuration file twice: as a marker at the start, and as the commit.
    const BACKUP: [At; 6] = [
        ("backup_started", 0),
        ("store_put_backup", 0),
        ("store_put_block", 2),
        ("store_put_backup", 1),
        ("store_put_volume", 0),
        ("backup_committed", 0),
    ];
    const RESTORE: [At; 4] =
        [("restore_started", 0), ("restore_write", 2), ("restore_flush", 0), ("restore_flushed", 0)];
    const DELETION: [At; 5] = [
        ("delete_started", 0),
        ("store_delete_backup", 0),
        ("store_delete_block", 0),
        ("store_delete_block", 2),
        ("delete_finished", 0),
    ];

    fn run(victim: Victim) {
        let mut world = World::start();
        // The standby volumes need a base from which the next change empties a block.
        world.change_source();
        let mut last = world.backup();
        for at in DELETION {
            last = world.interrupt_deletion(victim, at, &last);
        }
        for at in RESTORE {
            world.interrupt_restore(victim, at, &last);
        }
        for at in RESTORE.into_iter().chain([("restore_zero", 0)]) {
            last = world.interrupt_increment(victim, at, &last);
        }
        for at in BACKUP {
            world.interrupt_backup(victim, at);
        }
        world.check_store();
    }

    #[test]
    #[ignore = "needs ADDAX_BIN_DIR and root"]
    fn the_agent_is_killed() {
        run(Victim::Agent);
    }

    #[test]
    #[ignore = "needs ADDAX_BIN_DIR and root"]
    fn the_managers_are_killed() {
        run(Victim::Managers);
    }

    #[test]
    #[ignore = "needs ADDAX_BIN_DIR and root"]
    fn the_target_is_killed() {
        run(Victim::Target);
    }

    #[test]
    #[ignore = "needs ADDAX_BIN_DIR and root"]
    fn a_backup_resumes_on_another_replica_when_its_node_stays_dead() {
        let mut world = World::start();
        let (name, held) = world.run_until(("store_put_block", 4), World::begin_backup);
        world.cluster.kill_node(&held.node).unwrap();
        world.finish_backup(&name);
        assert_ne!(world.objects.get(&format!("backups/{name}"))["status"]["ownerID"], held.node);
        world.check_store();
    }

    #[test]
    #[ignore = "needs ADDAX_BIN_DIR and root"]
    fn a_partly_restored_volume_cannot_be_attached() {
        let mut world = World::start();
        let backup = world.backup();
        let create = format!("volume create partial --from-backup {backup} --replicas 2 --frontend nbd --no-wait");
        let ((), held) = world.run_until(("restore_write", 2), |world| world.cli(&create));
        world.minio.server.kill();
        LocalCluster::signal(&world.cluster.processes_of_role(&held.node, "agent"), Signal::SIGKILL).unwrap();
        wait(|| world.cluster.processes_of_role(&held.node, "agent"), Vec::is_empty);
        world.cluster.up_again().unwrap();
        // The ticket is added directly, because the command refuses the request by itself.
        let ticket = json!({"type": "api", "nodeID": held.node});
        world.objects.edit("volumeattachments/partial", json!({"tickets": {"early": ticket}}));
        world.cluster.cli(&["volume", "attach", "partial", "--node", &held.node, "--timeout", "3"]).unwrap_err();
        for engine in world.objects.list("engines", &json!({"spec": {"volumeName": "partial"}})) {
            assert!(engine["spec"]["allowedHosts"].as_array().is_none_or(Vec::is_empty), "{engine:#}");
        }
        world.objects.edit("volumeattachments/partial", json!({"tickets": {"early": null}}));
        world.minio.server.restart();
        world.check_and_remove("partial");
    }
}
