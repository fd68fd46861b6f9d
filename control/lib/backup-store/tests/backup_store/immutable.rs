//! Stores with object lock: random histories with an attacker against a model, and particular attacks.
//!
//! The attacker has the credentials and the key, and can backdate versions. The tests play the controller's part: they
//! remember the ID and the lock of each backup, and extend a lock when half of the period remains.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use addax_backup_store::target::Scope;
use addax_backup_store::testing::{MemoryTarget, MemoryVolume};
use addax_backup_store::{
    BackingImageReference, BackupInfo, BackupRequest, EncryptionKey, Error, KnownBackup, LockMode, Mode, ObjectLock,
    Options, Store, SystemBackupInfo, Target, TargetError, Transfer,
};
use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;
use proptest::sample::Index;
use tokio::time::sleep;

use crate::support::*;
use crate::versioned::{Bucket, now};

const HOUR: u64 = 3600;
const PERIOD: i64 = 24 * 3600;

/// A backup, and the times as of which it must restore.
struct Made {
    known: KnownBackup,
    content: Vec<u8>,
    completed: Timestamp,
    /// The last moment before the first attack after its completion, or before its deletion.
    end: Option<Timestamp>,
    is_retained: bool,
}

struct World {
    bucket: Arc<Bucket>,
    key: Option<EncryptionKey>,
    mode: LockMode,
    volume: MemoryVolume,
    backups: Vec<Made>,
}

impl World {
    fn new(is_encrypted: bool, blocks: &str) -> Self {
        let key = is_encrypted.then(|| EncryptionKey::generate().expect("key"));
        let volume = MemoryVolume::new(content(blocks));
        Self { bucket: Bucket::new(), key, mode: LockMode::Compliance, volume, backups: Vec::new() }
    }

    /// A client that locks nothing, such as the attacker's.
    fn client(&self) -> Store {
        let store = Store::new(self.bucket.clone(), Options { clock: now, ..Options::default() });
        self.key.clone().map_or_else(|| store.clone(), |key| store.with_key(key))
    }

    fn agent(&self) -> Store {
        let until = ((now().as_second() + PERIOD) / (PERIOD / 2) + 1) * (PERIOD / 2);
        let until = Timestamp::from_second(until).expect("a valid time");
        self.client().with_object_lock(ObjectLock { mode: self.mode, until })
    }

    fn known(&self) -> Vec<KnownBackup> {
        self.backups.iter().rev().filter(|made| made.is_retained).map(|made| made.known.clone()).collect()
    }

    fn next_name(&self) -> String {
        format!("b{}", self.backups.len())
    }

    async fn back_up_with(&mut self, edit: impl FnOnce(&mut BackupRequest)) -> BackupInfo {
        let name = self.next_name();
        self.volume.snapshot(&name);
        let mut request = BackupRequest { known: self.known(), ..request(&name) };
        edit(&mut request);
        let agent = self.agent();
        let info = agent.backup(&request, &self.volume, &Transfer::default()).await.expect("backup");
        let known = KnownBackup { name, id: info.id.clone(), lock: agent.object_lock() };
        self.backups.push(Made {
            known,
            content: self.volume.content(),
            completed: now(),
            end: None,
            is_retained: true,
        });
        info
    }

    async fn back_up(&mut self) -> BackupInfo {
        self.back_up_with(|_| {}).await
    }

    /// Lets time pass, and extends the locks that are due.
    async fn wait(&mut self, hours: u64) {
        for _ in 0..hours {
            sleep(Duration::from_secs(HOUR)).await;
            for index in (0..self.backups.len()).rev() {
                let Made { known, is_retained, .. } = &self.backups[index];
                let is_due = known.lock.is_some_and(|lock| lock.until.as_second() - now().as_second() <= PERIOD / 2);
                if *is_retained && is_due {
                    let agent = self.agent();
                    agent.lock_backup(VOLUME, known, &self.known(), &Transfer::default()).await.expect("extend");
                    self.backups[index].known.lock = agent.object_lock();
                }
            }
        }
    }

    async fn begin_attack(&mut self) {
        for made in &mut self.backups {
            made.end.get_or_insert(now());
        }
        sleep(Duration::from_secs(1)).await;
    }

    /// Stores a valid backup of other data under a name, and claims the snapshot of that name.
    async fn forge(&self, name: &str, data: Vec<u8>) {
        for key in self.bucket.keys(&format!("/backup_{name}.cfg")) {
            self.bucket.add(&key, None, None, now());
        }
        backup(&self.client(), name, &MemoryVolume::new(data)).await.expect("forgery");
    }

    /// Covers every version with garbage and a delete marker of the same time. Then adds a whole store, with a data key
    /// of its own and a forgery of the newest backup, at the time of that backup.
    async fn backdate(&self) {
        for key in self.bucket.keys("") {
            for version in self.bucket.versions(&key, Scope::Object, now()).await.expect("list").versions {
                self.bucket.add(&key, Some(b"backdated"), None, version.object.modified);
                self.bucket.add(&key, None, None, version.object.modified);
            }
        }
        let newest = self.backups.last().expect("a backup");
        let other = MemoryTarget::new();
        let forger = self.key.clone().map_or_else(|| store(&other), |key| store(&other).with_key(key));
        backup(&forger, &newest.known.name, &MemoryVolume::new(content("w"))).await.expect("forgery");
        for key in other.keys("") {
            self.bucket.add(&key, Some(&other.get(&key, u64::MAX).await.expect("read")), None, newest.completed);
        }
    }

    /// Destroys all that can be destroyed, and checks every backup whose lock has not expired.
    async fn destroy_and_check(&mut self) {
        self.begin_attack().await;
        self.bucket.purge();
        self.backdate().await;
        for (number, key) in self.bucket.keys("").iter().enumerate() {
            self.bucket.add(key, Some(b"ransom"), None, now());
            if number.is_multiple_of(2) {
                self.bucket.add(key, None, None, now());
            }
        }
        for Made { known, content, completed, end, is_retained } in &self.backups {
            if known.lock.is_none_or(|lock| lock.until <= now()) {
                assert!(!is_retained, "the lock of {} has expired", known.name);
                continue;
            }
            let end = end.expect("the attack has begun");
            for time in [*completed, *completed + end.duration_since(*completed) / 2, end] {
                let view = self.client().as_of(time);
                let is_forged = self.backups.last().is_some_and(|newest| newest.known == *known);
                match view.backup_info(VOLUME, &known.name).await {
                    Ok(info) => assert!(info.id == known.id && !is_forged, "{} as of {time}", known.name),
                    Err(Error::Ambiguous { choices, .. }) => {
                        assert!(choices.len() > 1 && choices.values().any(|id| *id == known.id), "{choices:?}");
                    }
                    Err(error) => panic!("{} as of {time}: {error}", known.name),
                }
                let found = restored_by_id(&view, known).await;
                assert!(
                    found.as_ref().is_ok_and(|data| data == content),
                    "{} as of {time}: {:?}",
                    known.name,
                    found.err()
                );
                assert_eq!(view.list_volumes().await.expect("volumes"), [VOLUME]);
                view.volume(VOLUME).await.expect("volume.cfg");
                assert!(view.list_backups(VOLUME).await.expect("list").iter().any(|entry| entry.name == known.name));
            }
        }
    }
}

async fn restored_by_id(store: &Store, backup: &KnownBackup) -> Result<Vec<u8>, Error> {
    let image = store.identified_image(VOLUME, &backup.name, &backup.id).await?;
    let sink = MemoryVolume::new(vec![0; image.size() as usize]);
    store.restore(&image, None, &sink, Mode::Empty, false, &Transfer::default()).await?;
    Ok(sink.content())
}

/// Returns the names under which the versions can be read that an operation has refused to choose from.
#[track_caller]
fn aliases<T>(result: Result<T, Error>) -> Vec<String> {
    match result.err() {
        Some(Error::Ambiguous { choices, .. }) => choices.into_keys().collect(),
        other => panic!("the versions were not refused: {other:?}"),
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Fills a block with one of a few bytes, so that contents recur after they were collected.
    Write(Index, u8),
    Backup {
        full: bool,
    },
    /// Deletes a backup other than the newest, as retention does.
    Delete(Index),
    Wait(u64),
    Lifecycle,
    RotateKey,
    Attack(Attack),
}

#[derive(Clone, Debug)]
enum Attack {
    Purge,
    OverwriteBlock(Index),
    HideBlock(Index),
    ForgeBackup(Index),
    /// Stores the next backup in advance without locks, with the right data or with other data.
    PlantBackup(bool),
}

fn step() -> impl Strategy<Value = Step> {
    let attack = prop_oneof![
        Just(Attack::Purge),
        any::<Index>().prop_map(Attack::OverwriteBlock),
        any::<Index>().prop_map(Attack::HideBlock),
        any::<Index>().prop_map(Attack::ForgeBackup),
        any::<bool>().prop_map(Attack::PlantBackup),
    ];
    prop_oneof![
        5 => (any::<Index>(), 0..5u8).prop_map(|(block, byte)| Step::Write(block, byte)),
        5 => prop::bool::weighted(0.2).prop_map(|full| Step::Backup { full }),
        3 => any::<Index>().prop_map(Step::Delete),
        4 => (1..40u64).prop_map(Step::Wait),
        2 => Just(Step::Lifecycle),
        1 => Just(Step::RotateKey),
        4 => attack.prop_map(Step::Attack),
    ]
}

async fn run(steps: Vec<Step>, is_encrypted: bool, is_append_only: bool) {
    let mut world = World::new(is_encrypted, "abc.");
    world.bucket.is_append_only.store(is_append_only, Ordering::Relaxed);
    world.back_up().await;
    for step in steps {
        match step {
            Step::Write(block, byte) => world.volume.edit(|data| data[block.index(4) * BLOCK..][..BLOCK].fill(byte)),
            Step::Backup { full } => drop(world.back_up_with(|request| request.full = full).await),
            Step::Delete(index) => {
                let agent = world.agent();
                let Some((_, older)) = world.backups.split_last_mut().filter(|(_, older)| !older.is_empty()) else {
                    continue;
                };
                let made = index.get_mut(older);
                made.is_retained = false;
                made.end.get_or_insert(now());
                sleep(Duration::from_secs(1)).await;
                let deleted = agent.delete_backups(VOLUME, &names(&[&made.known.name])).await;
                assert_eq!(deleted.is_err(), is_append_only, "{deleted:?}");
            }
            Step::Wait(hours) => world.wait(hours).await,
            Step::Lifecycle => world.bucket.expire(),
            Step::RotateKey if is_encrypted => {
                let new = EncryptionKey::generate().expect("key");
                world.agent().add_key(&new).await.expect("add the key");
                world.key = Some(new);
                world.agent().remove_other_keys().await.expect("remove the old key");
            }
            Step::RotateKey => {}
            Step::Attack(attack) => {
                world.begin_attack().await;
                let blocks = world.bucket.keys(".blk");
                match attack {
                    Attack::Purge => world.bucket.purge(),
                    Attack::OverwriteBlock(_) | Attack::HideBlock(_) if blocks.is_empty() => {}
                    Attack::OverwriteBlock(index) => {
                        world.bucket.purge();
                        world.bucket.add(index.get::<String>(&blocks), Some(b"foreign"), None, now());
                    }
                    Attack::HideBlock(index) => world.bucket.add(index.get::<String>(&blocks), None, None, now()),
                    Attack::ForgeBackup(index) => {
                        world.forge(&index.get(&world.backups).known.name, content("wxyz")).await
                    }
                    Attack::PlantBackup(is_right) => {
                        let data = if is_right { world.volume.content() } else { content("wxyz") };
                        world.forge(&world.next_name(), data).await;
                    }
                }
            }
        }
    }
    world.destroy_and_check().await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_locked_backup_restores_as_of_any_time_before_an_attack(
        steps in prop::collection::vec(step(), 1..25),
        is_encrypted in any::<bool>(),
        is_append_only in prop::bool::weighted(0.25),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.expect("runtime").block_on(run(steps, is_encrypted, is_append_only));
    }
}

#[tokio::test(start_paused = true)]
async fn old_blocks_cost_requests_only_when_the_expiry_time_changes() {
    let mut world = World::new(false, "abcdefgh");
    world.back_up().await;
    // The second backup uploads one block. The third also lists and locks the seven others, but downloads none.
    for (hours, byte, expected) in [(0, b'x', 1), (12, b'y', 1 + 2 * 7)] {
        sleep(Duration::from_secs(hours * HOUR)).await;
        world.volume.edit(|data| data[..BLOCK].fill(byte));
        world.bucket.block_requests.store(0, Ordering::Relaxed);
        assert!(world.back_up().await.incremental);
        let requests = world.bucket.block_requests.load(Ordering::Relaxed);
        // A block that was uploaded before the volume's lock settled is looked up once more.
        assert!((expected..=expected + 1).contains(&requests), "{requests} requests after {hours} hours");
    }
    world.destroy_and_check().await;
}

#[tokio::test(start_paused = true)]
async fn blocks_that_were_replaced_after_their_lock_expired_are_uploaded_again() {
    let mut world = World::new(false, "abc");
    world.back_up().await;
    sleep(Duration::from_secs(48 * HOUR)).await;
    for key in world.bucket.keys(".blk") {
        world.bucket.add(&key, Some(b"foreign"), None, now());
    }
    world.bucket.expire();
    let lost = world.agent().lock_backup(VOLUME, &world.backups[0].known, &[], &Transfer::default()).await;
    assert!(matches!(lost, Err(Error::MissingBlock { offset: 0, .. })), "{lost:?}");
    assert!(world.back_up().await.incremental);
    world.backups[0].is_retained = false;
    world.destroy_and_check().await;
}

#[tokio::test(start_paused = true)]
async fn a_lifecycle_rule_reclaims_the_blocks_of_a_deleted_backup() {
    let mut world = World::new(true, "abc");
    world.back_up().await;
    world.volume.edit(|data| *data = content("ayz"));
    world.back_up().await;
    world.backups[0].is_retained = false;
    assert_eq!(world.agent().delete_backups(VOLUME, &names(&["b0"])).await.expect("delete").deleted_blocks, 2);
    for (hours, blocks) in [(1, 5), (40, 3)] {
        world.wait(hours).await;
        world.bucket.expire();
        assert_eq!(world.bucket.keys(".blk").len(), blocks);
    }
    world.destroy_and_check().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_to_compliance_mode_copies_the_shared_objects() {
    let mut world = World::new(true, "abc");
    world.mode = LockMode::Governance;
    world.back_up().await;
    world.mode = LockMode::Compliance;
    assert!(world.back_up().await.incremental);
    for key in [world.bucket.keys(".blk"), world.bucket.keys("/key.bin"), world.bucket.keys("/volume.cfg")].concat() {
        let listed = world.bucket.versions(&key, Scope::Object, now()).await.expect("list");
        let lock = world.bucket.version_lock(&key, &listed.versions[0].id).await.expect("lock");
        assert_eq!(lock.map(|lock| lock.mode), Some(LockMode::Compliance), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn neither_undeletable_nor_forged_lock_files_stop_backups() {
    let mut world = World::new(true, "abc");
    world.bucket.is_append_only.store(true, Ordering::Relaxed);
    let began = now();
    world.back_up().await;
    let files = world.bucket.keys("");
    let denied = world.agent().delete_backups(VOLUME, &names(&["b0"])).await;
    assert!(matches!(denied, Err(Error::Target(TargetError::Denied(_)))), "{denied:?}");
    assert_eq!(world.bucket.keys(""), files);
    world.agent().add_key(&EncryptionKey::generate().expect("key")).await.expect("add a key");
    world.back_up().await;
    assert!(now().duration_since(began) < SignedDuration::from_secs(60), "an operation waited for a lock to expire");

    // A file with a time in the future stands for one that the attacker keeps refreshing.
    let key = world.bucket.keys("/volume.cfg")[0].replace("volume.cfg", "locks/lock-forged.lck");
    world.bucket.add(&key, Some(b"unreadable"), None, now() + SignedDuration::from_hours(1000));
    world.back_up().await;
    world.destroy_and_check().await;
}

#[tokio::test(start_paused = true)]
async fn a_backup_locks_the_authentic_map_of_its_backing_image() {
    let transfer = Transfer::default();
    let mut world = World::new(false, "abc");
    let image = MemoryVolume::new(content("abc"));
    world.volume.snapshot("image");
    let stored = world.client().backup_backing_image("base", "id", 0, &image, &transfer).await.expect("image");
    let reference = BackingImageReference { name: stored.name.clone(), checksum: stored.checksum.clone() };
    let based = |request: &mut BackupRequest| request.backing_image = Some((reference.clone(), "image".to_owned()));
    world.back_up_with(based).await;

    // The forgery has the blocks of another image, and claims the identity and the checksum of the first.
    world.begin_attack().await;
    let other = MemoryVolume::new(content("xyz"));
    let forged = world.client().backup_backing_image("other", "other", 0, &other, &transfer).await.expect("image");
    let confirmed = world.client().confirm_image_contents(&forged, &image, &transfer).await;
    assert!(matches!(confirmed, Err(Error::Conflict(_))), "{confirmed:?}");
    let file = world.bucket.get(&world.bucket.keys("/other/backing-image.cfg")[0], u64::MAX).await.expect("map");
    let file = String::from_utf8_lossy(&file).replace(&forged.checksum, &stored.checksum);
    world.bucket.add(&world.bucket.keys("/base/backing-image.cfg")[0], Some(file.as_bytes()), None, now());
    world.back_up_with(based).await;

    let view = world.client().as_of(now());
    assert_eq!(aliases(view.backing_image("base").await).len(), 2);
    let chosen = view.identified_backing_image("base", &stored.checksum).await.expect("open the image");
    view.restore_backing_image(&chosen, &MemoryVolume::new(content("...")), &transfer).await.expect("checksum");

    world.wait(48).await;
    world.begin_attack().await;
    world.bucket.purge();
    for made in &world.backups {
        let view = world.client().as_of(made.completed);
        let sink = MemoryVolume::new(content("..."));
        let file = view.backing_image("base").await.expect("open the image");
        view.restore_backing_image(&file, &sink, &transfer).await.expect("restore the image");
        assert!(sink.content() == content("abc"));
    }
}

#[tokio::test(start_paused = true)]
async fn versions_that_no_id_distinguishes_are_read_under_their_aliases() {
    let mut world = World::new(false, "abc");
    let original = world.back_up().await;
    let key = &world.bucket.keys("/backup_b0.cfg")[0];
    let map = world.bucket.get(key, u64::MAX).await.expect("map");
    let forged = String::from_utf8_lossy(&map).replace(r#""SectorSize":""#, r#""SectorSize":"1"#);
    world.bucket.add(key, Some(forged.as_bytes()), None, now());
    let info = SystemBackupInfo { name: "all".into(), created_at: now(), version: "1".into(), labels: [].into() };
    for document in [b"authentic", b"falsified"] {
        world.agent().replace_system_backup(&info, document).await.expect("system backup");
    }

    let view = world.client().as_of(now());
    let mut originals = 0;
    for alias in aliases(view.identified_image(VOLUME, "b0", &original.id).await) {
        world.bucket.add(&key.replace("_b0.cfg", &format!("_{alias}.cfg")), Some(forged.as_bytes()), None, now());
        let image = view.identified_image(VOLUME, &alias, &original.id).await.expect("open the version");
        originals += usize::from(image.info().sector_size == original.sector_size);
    }
    assert_eq!(originals, 1);
    let mut documents = Vec::new();
    for alias in aliases(view.get_system_backup("all").await) {
        documents.push(view.get_system_backup(&alias).await.expect("read the version").1);
    }
    documents.sort();
    assert_eq!(documents, [b"authentic", b"falsified"]);
}

#[tokio::test(start_paused = true)]
async fn backdated_versions_do_not_take_the_lock_from_the_key_file() {
    let mut world = World::new(true, "abc");
    world.back_up().await;
    // This client has the data key already, so it does not notice the attack.
    let client = world.client();
    client.list_volumes().await.expect("volumes");
    world.bucket.add(&world.bucket.keys("/key.bin")[0], Some(b"backdated"), None, world.backups[0].completed);
    let lock = ObjectLock { mode: world.mode, until: now() + SignedDuration::from_hours(100) };
    let known = &world.backups[0].known;
    client.with_object_lock(lock).lock_backup(VOLUME, known, &[], &Transfer::default()).await.expect("extend");
    sleep(Duration::from_secs(72 * HOUR)).await;
    world.bucket.purge();
    assert!(restored(&world.client().as_of(now()), "b0").await.expect("restore") == content("abc"));
}

#[tokio::test(start_paused = true)]
async fn a_target_without_versions_is_refused() {
    let store = store(&MemoryTarget::new());
    assert!(matches!(store.check_object_lock().await, Err(Error::Target(TargetError::Invalid(_)))));
    assert!(matches!(store.as_of(Timestamp::now()).list_volumes().await, Err(Error::Target(TargetError::Invalid(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_view_reports_a_recorded_block_only_without_an_intact_version_and_the_record_is_not_locked() {
    let world = World::new(false, "a");
    backup(&world.client(), "b0", &world.volume).await.expect("backup");
    let view = world.client().as_of(now());
    sleep(Duration::from_secs(1)).await;
    world.bucket.add(&world.bucket.keys(".blk")[0], Some(b"corrupt"), None, now());
    assert!(restored(&world.client(), "b0").await.is_err());
    assert!(view.has_bad_blocks(VOLUME).await.expect("record"));
    assert_eq!(view.backup_info(VOLUME, "b0").await.expect("describe").bad_blocks, 0);

    world.bucket.add(&world.bucket.keys("bad-blocks.json")[0], None, None, now());
    world.bucket.expire();
    assert!(restored(&world.agent(), "b0").await.is_err());
    assert_eq!(view.backup_info(VOLUME, "b0").await.expect("describe").bad_blocks, 1);
    world.bucket.purge();
    assert!(world.bucket.keys("bad-blocks.json").is_empty());
}
