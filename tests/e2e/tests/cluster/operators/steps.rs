//! Takes each step on the real clusters and in the model. The steps use only what the guides describe.
//!
//! *Failures.* A step panics if a command fails without a reason that the model knows, or if any data differs.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use addax_backup_store::Store;
use e2e::backups::{backup_digest, digest, with_endpoint};
use e2e::cluster::{LocalCluster, Random};
use e2e::objects::{Objects, wait};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::Step;
use super::model::{Backup, Model, Volume};

const MIB: usize = 1 << 20;
const SIZE_MIB: usize = 8;
const PAGE: usize = 4096;
const NODES: [&str; 2] = ["node-1", "node-2"];
const VOLUMES: [&str; 3] = ["db", "logs", "web"];
const BACKUPS: [&str; 4] = ["hourly", "daily", "weekly", "final"];
/// Seconds after which a command is abandoned if the model allows it to fail.
const DOUBT_SECONDS: u32 = 15;

pub struct World {
    clusters: [LocalCluster; 2],
    /// The index of the cluster that runs.
    site: usize,
    store: TempDir,
    model: Model,
    random: Random,
    /// Raised for each name that must be unique.
    serial: u32,
    /// The number of comparisons with the model, and of the failures that it has allowed, by kind.
    counts: BTreeMap<&'static str, u32>,
}

impl World {
    pub fn start(random: Random) -> Self {
        let first = LocalCluster::up(2).unwrap();
        let second = first.sibling().unwrap();
        let mut world = Self {
            clusters: [first, second],
            site: 0,
            store: tempfile::tempdir().unwrap(),
            model: Model::default(),
            random,
            serial: 0,
            counts: BTreeMap::new(),
        };
        world.add_target();
        world.take(Step::BackUp);
        world
    }

    pub fn take(&mut self, step: Step) {
        match step {
            Step::Write => {
                let name = self.regular_volume();
                self.write(&name);
            }
            Step::Move => {
                let name = self.regular_volume();
                self.move_volume(&name);
            }
            Step::BackUp => {
                let name = self.regular_volume();
                self.back_up(&name);
            }
            Step::Recreate => {
                let name = self.regular_volume();
                self.remove(&name);
                self.create(&name);
            }
            Step::RestoreToNewVolume => self.restore_to_new_volume(false),
            Step::CreateStandby => self.restore_to_new_volume(true),
            Step::RestoreInPlace => {
                let name = self.regular_volume();
                self.restore_in_place(&name);
            }
            Step::Revert => {
                let name = self.regular_volume();
                self.revert(&name);
            }
            Step::Activate => {
                if self.names(true).is_empty() {
                    self.restore_to_new_volume(true);
                    self.take(Step::BackUp);
                }
                if let Some(name) = self.names(true).first() {
                    self.activate(name);
                }
            }
            Step::Prune => self.prune(),
            Step::SkewClock => self.skew_clock(),
            Step::LoseBlock => self.lose_block(),
            Step::Adopt => self.adopt(),
            Step::LoseStatus => self.lose_status(),
            Step::RollBack => self.roll_back(),
            Step::SwitchCluster => self.switch_cluster(),
        }
    }

    /// Compares every backup and every volume of both clusters with the model.
    pub fn finish(mut self) {
        self.model.stored().into_iter().for_each(|index| self.check_backup(index));
        self.activate_all();
        self.switch_cluster();
        self.activate_all();
        println!("{:?}", self.counts);
    }

    fn activate_all(&mut self) {
        self.check_volumes();
        self.names(true).iter().for_each(|name| self.activate(name));
    }

    fn cluster(&self) -> &LocalCluster {
        &self.clusters[self.site]
    }

    fn objects(&self) -> Objects {
        Objects::of(&self.cluster().dir().join("kubeconfig")).unwrap()
    }

    fn url(&self) -> String {
        format!("vfs://{}", self.store.path().display())
    }

    fn try_cli(&self, line: &str) -> anyhow::Result<String> {
        println!("  addax {line}");
        self.cluster().cli(&line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn cli(&self, line: &str) -> String {
        self.try_cli(line).unwrap_or_else(|error| panic!("{error:#}\n{}", self.objects().get("volumes")))
    }

    /// Runs a command that must succeed unless `may_fail` is set. Returns whether it has succeeded.
    #[track_caller]
    fn attempt(&mut self, line: &str, may_fail: bool) -> bool {
        if !may_fail {
            self.cli(line);
            return true;
        }
        let outcome = self.try_cli(&format!("{line} --timeout {DOUBT_SECONDS}"));
        if let Err(error) = &outcome {
            println!("  failed, as the model allows: {error:#}");
            self.count("allowed failures");
        }
        outcome.is_ok()
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.random.below(items.len() as u64) as usize].clone()
    }

    fn volumes(&mut self) -> &mut BTreeMap<String, Volume> {
        &mut self.model.volumes[self.site]
    }

    fn volume(&mut self, name: &str) -> &mut Volume {
        self.volumes().get_mut(name).unwrap()
    }

    /// The names of the running cluster's standby volumes, or of its other volumes.
    fn names(&self, standby: bool) -> Vec<String> {
        let volumes = self.model.volumes[self.site].iter();
        volumes.filter(|(_, volume)| volume.standby_of.is_some() == standby).map(|(name, _)| name.clone()).collect()
    }

    /// Chooses a volume that hosts can use. Sources of standby volumes are preferred, so that these have backups to apply.
    fn regular_volume(&mut self) -> String {
        if self.names(false).is_empty() {
            let name = self.pick(&VOLUMES);
            self.remove(name);
            self.create(name);
        }
        let mut names = self.names(false);
        let standby = self.model.volumes.iter().flat_map(BTreeMap::values).filter_map(|volume| volume.standby_of);
        let sources = standby.map(|first| self.model.backups[first].volume.clone());
        names.extend(sources.filter(|source| names.contains(source)).collect::<Vec<_>>());
        self.pick(&names)
    }

    fn add_target(&self) {
        self.cli(&format!("backup-target create default {} --poll-interval 0", self.url()));
    }

    fn create(&mut self, name: &str) {
        self.cli(&format!("volume create {name} --size {SIZE_MIB}MiB --replicas 2 --frontend nbd --checksums"));
        let volume = self.model.new_volume(vec![0; SIZE_MIB * MIB], None);
        self.volumes().insert(name.to_owned(), volume);
        self.write(name);
    }

    fn remove(&mut self, name: &str) {
        if self.volumes().contains_key(name) {
            self.detach(name);
            self.cli(&format!("volume rm {name} --erase --yes"));
            self.volumes().remove(name);
        }
    }

    fn detach(&mut self, name: &str) {
        if self.volume(name).node.take().is_some() {
            self.cli(&format!("volume detach {name} --yes"));
        }
    }

    /// Attaches the volume unless it is attached, and returns the endpoints.
    fn attach(&mut self, name: &str) -> Value {
        let chosen = self.pick(&NODES);
        let node = *self.volume(name).node.get_or_insert(chosen);
        let endpoints =
            serde_json::from_str(&self.cli(&format!("volume attach {name} --node {node} -o json"))).unwrap();
        // After a restart of the cluster, the status has the endpoint before the engine listens again.
        wait(|| with_endpoint(&endpoints, async |_| Ok(())), Result::is_ok).unwrap();
        endpoints
    }

    fn read(&mut self, name: &str) -> Vec<u8> {
        with_endpoint(&self.attach(name), async |volume| Ok(volume.read(0, vec![0; SIZE_MIB * MIB]).await?)).unwrap()
    }

    fn check(&mut self, name: &str) {
        let found = self.read(name);
        let pages = found.chunks(PAGE).zip(self.volume(name).data.chunks(PAGE));
        assert_eq!(pages.filter(|(found, expected)| found != expected).count(), 0, "pages of volume {name} differ");
        self.count("volumes");
    }

    fn check_volumes(&mut self) {
        self.names(false).iter().for_each(|name| self.check(name));
        for name in self.names(true) {
            let attached = self.try_cli(&format!("volume attach {name} --node node-1"));
            assert!(attached.is_err(), "volume {name} is no longer a standby volume");
        }
    }

    fn check_backup(&mut self, index: usize) {
        let backup = &self.model.backups[index];
        match backup_digest(self.cluster(), (&self.url(), &BTreeMap::new()), &backup.volume, &backup.name) {
            Ok(found) => assert_eq!(found, digest(&backup.data), "backup {} differs", backup.name),
            Err(error) => return assert!(backup.may_lack_block, "{error:#}"),
        }
        self.count("backups");
    }

    /// Checks the volume, and then overwrites or trims a few ranges.
    fn write(&mut self, name: &str) {
        self.check(name);
        let endpoints = self.attach(name);
        let data = &mut self.model.volumes[self.site].get_mut(name).unwrap().data;
        let random = &mut self.random;
        with_endpoint(&endpoints, async |volume| {
            for is_trim in [true, false, false] {
                let start = random.below((data.len() / PAGE) as u64) as usize * PAGE;
                let end = data.len().min(start + (1 + random.below(256) as usize) * PAGE);
                let range = &mut data[start..end];
                if is_trim {
                    range.fill(0);
                    volume.trim(start as u64, range.len() as u64).await?;
                } else {
                    range.copy_from_slice(&random.below(u64::MAX).to_le_bytes().repeat(range.len() / 8));
                    volume.write(start as u64, range.to_vec().into()).await?;
                }
            }
            Ok(volume.flush().await?)
        })
        .unwrap();
        if self.random.below(3) == 0 {
            self.detach(name);
        }
    }

    fn move_volume(&mut self, name: &str) {
        self.attach(name);
        let node = self.volume(name).node.as_mut().unwrap();
        let other = NODES[usize::from(*node == NODES[0])];
        *node = other;
        self.cli(&format!("volume move {name} --node {other}"));
        self.write(name);
    }

    /// The Backup objects that have this name, or whose stored backup has it.
    fn backup_objects(&self, name: &str) -> Vec<Value> {
        let is_named = |backup: &Value| {
            let stored = backup["spec"]["storedName"].as_str().or(backup["metadata"]["name"].as_str());
            stored == Some(name) || backup["metadata"]["name"] == name
        };
        self.objects().list("backups", &json!({})).into_iter().filter(is_named).collect()
    }

    /// Writes to the volume and backs it up. Returns the name of the backup.
    fn back_up(&mut self, name: &str) -> &'static str {
        self.write(name);
        let backup = self.pick(&BACKUPS);
        self.cli("backup-target sync default");
        for object in self.backup_objects(backup) {
            let volume = object["spec"]["volume"].as_str().unwrap();
            self.cli(&format!("backup rm {volume}/{} --yes", object["metadata"]["name"].as_str().unwrap()));
        }
        self.model.backups.iter_mut().filter(|old| old.name == backup).for_each(|old| old.is_deleted = true);
        // An incremental backup may share a block whose loss has not been noticed. A full backup may not.
        let is_full = self.random.below(3) == 0;
        self.cli(&format!("backup create {name} --name {backup}{}", if is_full { " --full" } else { "" }));
        let mut earlier = self.model.backups.iter().filter(|old| old.volume == name && !old.is_deleted);
        let may_lack_block = !is_full && earlier.any(|old| old.may_lack_block);
        let Volume { identity, data, .. } = self.volume(name).clone();
        let made = Backup {
            name: backup.to_owned(),
            volume: name.to_owned(),
            identity,
            data,
            is_deleted: false,
            may_lack_block,
        };
        self.model.backups.push(made);
        self.check_backup(self.model.backups.len() - 1);
        backup
    }

    /// Chooses a stored backup. Returns its index and its URL.
    fn stored_backup(&mut self) -> (usize, String) {
        self.cli("backup-target sync default");
        let index = self.pick(&self.model.stored());
        let Backup { name, volume, .. } = &self.model.backups[index];
        (index, format!("{}?backup={name}&volume={volume}", self.url()))
    }

    fn restore_to_new_volume(&mut self, standby: bool) {
        let (index, url) = self.stored_backup();
        let backup = self.model.backups[index].clone();
        // After a failover, the volume usually has the name of its source.
        let is_failover = !self.volumes().values().any(|volume| volume.identity == backup.identity);
        let mut names: Vec<&str> = VOLUMES.into_iter().filter(|name| *name != backup.volume).collect();
        names.extend([backup.volume.as_str(); 3].into_iter().filter(|_| is_failover));
        let name = self.pick(&names);
        self.remove(name);
        let mode = if standby { " --standby" } else { "" };
        let may_fail = if standby { !self.model.must_follow(index) } else { backup.may_lack_block };
        if !self
            .attempt(&format!("volume create {name} --from-backup {url} --replicas 2 --frontend nbd{mode}"), may_fail)
        {
            if !self.objects().get(&format!("volumes/{name}")).is_null() {
                self.cli(&format!("volume rm {name} --erase --yes"));
            }
            return;
        }
        let volume = self.model.new_volume(if standby { Vec::new() } else { backup.data.clone() }, Some(index));
        self.volumes().insert(name.to_owned(), Volume { standby_of: standby.then_some(index), ..volume });
        if !standby {
            self.write(name);
        }
    }

    fn restore_in_place(&mut self, name: &str) {
        let (index, url) = self.stored_backup();
        let backup = self.model.backups[index].clone();
        self.detach(name);
        match self.try_cli(&format!("volume restore {name} --from-backup {url} --yes")) {
            Ok(_) => self.volume(name).data = backup.data,
            Err(error) => assert!(backup.may_lack_block, "{error:#}"),
        }
        self.write(name);
    }

    fn revert(&mut self, name: &str) {
        self.serial += 1;
        let snapshot = format!("s{}", self.serial);
        self.cli(&format!("snapshot create {name} --name {snapshot}"));
        let data = self.volume(name).data.clone();
        self.write(name);
        self.detach(name);
        self.cli(&format!("snapshot revert {name} {snapshot} --yes"));
        self.volume(name).data = data;
        self.write(name);
    }

    fn activate(&mut self, name: &str) {
        let first = self.volume(name).standby_of.unwrap();
        let is_forced = !self.attempt(&format!("volume activate {name}"), !self.model.must_follow(first));
        if is_forced {
            self.cli(&format!("volume activate {name} --force"));
        }
        let reported = self.cluster().volume(name).unwrap()["status"]["restore"]["restoredBackup"].take();
        let found = self.read(name);
        let allowed: Vec<_> = match is_forced {
            true => self.model.followed(first).collect(),
            false => self.model.newest(first).collect(),
        };
        let held = allowed.iter().find(|(_, backup)| backup.data == found && reported == backup.name);
        let Some(&(index, _)) = held else {
            let same = self.model.backups.iter().position(|backup| backup.data == found);
            let allowed: Vec<usize> = allowed.iter().map(|(index, _)| *index).collect();
            panic!("volume {name} reports backup {reported} and equals backup {same:?}, but {allowed:?} are allowed");
        };
        let node = self.volume(name).node;
        *self.volume(name) = Volume { node, ..self.model.new_volume(found, Some(index)) };
        self.count("activations");
        self.write(name);
    }

    fn prune(&mut self) {
        let name = self.regular_volume();
        self.attach(&name);
        self.objects().delete(&format!("volumes/{name}"));
        self.move_volume(&name);
        self.detach(&name);
        self.back_up(&name);
        let listed = self.cli("volume ls");
        let row = listed.lines().find(|row| row.starts_with(&format!("{name} ")));
        assert!(row.is_some_and(|row| row.contains("delet")), "{listed}");
    }

    /// The paths of the store's files that end with `suffix`.
    fn files(&self, suffix: &str) -> Vec<PathBuf> {
        let store = Store::open(&self.url(), &BTreeMap::new()).unwrap();
        let files = self.objects().runtime.block_on(store.target().list_all("backupstore")).unwrap();
        let mut paths: Vec<PathBuf> = files
            .iter()
            .filter(|file| file.key.ends_with(suffix))
            .map(|file| self.store.path().join(&file.key))
            .collect();
        paths.sort();
        paths
    }

    fn skew_clock(&mut self) {
        let name = self.regular_volume();
        let backup = self.back_up(&name);
        let year = Timestamp::now().to_zoned(TimeZone::UTC).year();
        for path in self.files(&format!("/backup_{backup}.cfg")) {
            let text = fs::read_to_string(&path).unwrap();
            fs::write(path, text.replace(&format!("\"{year}-"), &format!("\"{}-", year + 1))).unwrap();
        }
        self.cli("backup-target sync default");
    }

    fn lose_block(&mut self) {
        let path = self.pick(&self.files(".blk"));
        fs::remove_file(&path).unwrap();
        let holds = |backup: &&mut Backup| path.to_string_lossy().contains(&format!("/{}/blocks/", backup.volume));
        self.model.backups.iter_mut().filter(holds).for_each(|backup| backup.may_lack_block = true);
    }

    fn stop(&self) {
        self.cli("down");
    }

    /// Restarts the cluster without any API objects.
    fn lose_objects(&mut self) {
        self.stop();
        for file in ["objects.log", "objects.log.copy"] {
            fs::remove_file(self.cluster().dir().join("api").join(file)).unwrap();
        }
        self.cluster().up_again().unwrap();
        self.volumes().values_mut().for_each(|volume| volume.node = None);
    }

    fn adopt(&mut self) {
        self.lose_objects();
        self.add_target();
        self.cli("volume adopt --all");
        self.check_volumes();
    }

    fn lose_status(&mut self) {
        let saved = ["backuptargets", "replicas", "volumes"].map(|kind| (kind, self.objects().list(kind, &json!({}))));
        self.lose_objects();
        let objects = self.objects();
        for (kind, all) in saved {
            for object in all {
                let metadata = &object["metadata"];
                let kept =
                    BTreeMap::from(["labels", "annotations", "finalizers"].map(|field| (field, &metadata[field])));
                let path = format!("{kind}/{}", metadata["name"].as_str().unwrap());
                objects.create(&path, json!({"metadata": kept, "spec": object["spec"]}));
            }
        }
        for name in self.volumes().keys().cloned().collect::<Vec<_>>() {
            // The request is rejected until the replicas have reported that they were used.
            let has_record = || !objects.get(&format!("volumes/{name}"))["status"]["config"].is_null();
            wait(|| has_record() || self.try_cli(&format!("volume recover {name}")).is_ok(), |done| *done);
        }
        for name in self.volumes().keys() {
            let object = objects.get(&format!("volumes/{name}"));
            // Without owner references, every deletion of the volume would leave its data as orphans.
            let owner = json!({"apiVersion": object["apiVersion"], "kind": "Volume", "name": name, "uid": object["metadata"]["uid"]});
            for replica in objects.list("replicas", &json!({"spec": {"volumeName": name}})) {
                let path = format!("replicas/{}", replica["metadata"]["name"].as_str().unwrap());
                objects.patch(&path, json!({"metadata": {"ownerReferences": [owner]}}));
            }
        }
        self.await_recovery(None);
    }

    fn roll_back(&mut self) {
        let name = self.regular_volume();
        let saved = self.cluster().dir().with_file_name("saved.log");
        let before = self.volumes().clone();
        self.stop();
        fs::copy(self.cluster().dir().join("api/objects.log"), &saved).unwrap();
        self.cluster().up_again().unwrap();

        self.back_up(&name);
        self.cli("backup-target sync default");
        for standby in self.names(true) {
            if self.random.below(2) == 0 {
                self.activate(&standby);
                self.back_up(&standby);
                self.write(&standby);
            }
        }
        match self.random.below(3) {
            0 => self.revert(&name),
            1 => self.restore_in_place(&name),
            _ => self.move_volume(&name),
        }

        self.stop();
        self.cluster().restore_store(&saved).unwrap();
        self.cluster().up_again().unwrap();
        let setting = self.objects().get("settings/recovery-generation");
        let generation = setting["spec"]["value"].as_str().and_then(|value| value.parse().ok()).unwrap_or(0) + 1;
        self.objects().edit("settings/recovery-generation", json!({"value": generation.to_string()}));
        for (name, volume) in self.volumes() {
            volume.node = before[name].node;
        }
        self.await_recovery(Some(generation));
    }

    /// Waits until every volume has left its recovery hold and hosts can use it again, and checks the volumes.
    fn await_recovery(&mut self, generation: Option<u32>) {
        let objects = self.objects();
        for (name, volume) in self.volumes() {
            let is_recovered = |found: &Value| {
                let found: addax_api::Volume = serde_json::from_value(found.clone()).unwrap();
                let is_checked = found.status.as_ref().is_some_and(|status| {
                    status.config.is_some()
                        && generation.is_none_or(|generation| status.recovery_generation == generation)
                        && !addax_api::condition::is_true(
                            &status.conditions,
                            addax_api::volume::CONDITION_RECOVERY_HOLD,
                        )
                });
                is_checked && (volume.standby_of.is_some() || !found.is_restoring())
            };
            wait(|| objects.get(&format!("volumes/{name}")), is_recovered);
        }
        self.check_volumes();
    }

    fn switch_cluster(&mut self) {
        self.stop();
        self.site = 1 - self.site;
        let is_new = !self.cluster().dir().exists();
        self.cluster().up_again().unwrap();
        if is_new {
            self.add_target();
        }
        self.cli("backup-target sync default");
        self.check_volumes();
    }
}
