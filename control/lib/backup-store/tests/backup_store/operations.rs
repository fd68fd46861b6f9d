//! The behavior of single operations: what they transfer, how they wait, and how they treat an operator's changes.

use std::sync::Arc;
use std::time::Duration;

use addax_backup_store::testing::{Fault, MemoryTarget, MemoryVolume, Method};
use addax_backup_store::{BackupRequest, Compression, Error, Mode, Options, Sink, SystemBackupInfo, Target, Transfer};
use tokio::time::{Instant, sleep, timeout};

use crate::support::*;

const SECOND: Duration = Duration::from_secs(1);

async fn plant_lock(target: &MemoryTarget, content: &'static str) {
    target.put(&key(target, "locks/lock-0.lck"), content.into()).await.expect("put");
}

async fn replace(target: &MemoryTarget, file: &str, old: &str, new: &str) {
    let text = String::from_utf8(target.get(&key(target, file), u64::MAX).await.expect("get").to_vec()).expect("text");
    assert!(text.contains(old), "{text}");
    target.put(&key(target, file), text.replace(old, new).into()).await.expect("put");
}

/// Returns a client that waits before each request of one method for a key with the suffix.
fn slow(target: &MemoryTarget, slow_method: Method, suffix: &'static str, delay: Duration) -> Arc<MemoryTarget> {
    let client = target.client();
    client
        .inject(move |_, method, key| (method == slow_method && key.ends_with(suffix)).then_some(Fault::Delay(delay)));
    client
}

#[tokio::test(start_paused = true)]
async fn only_distinct_changed_blocks_are_transferred() {
    let (target, volume) = chain(&["abcdef"]).await;
    advance(&volume, "b2", "axx.ea");
    let info = backup(&store(&target), "b2", &volume).await.expect("backup");
    assert_eq!((info.incremental, info.stored_size), (true, 5 * BLOCK as u64));
    assert_eq!(block_requests(&target, Method::Put), 1);

    let old = store(&target).image(VOLUME, "b1").await;
    let new = store(&target).image(VOLUME, "b2").await;
    let old = old.expect("open");
    let new = new.expect("open");
    for (mode, before, downloads) in [
        (Mode::Empty, "......", 3),
        (Mode::Increment(&old), "abcdef", 2),
        (Mode::Compare, "ax.zea", 1),
        (Mode::Overwrite, "ax.zea", 1),
    ] {
        let client = target.client();
        let sink = MemoryVolume::new(content(before));
        let transfer = Transfer::default();
        store(&client).restore(&new, None, &sink, mode, false, &transfer).await.expect("restore");
        assert!(sink.content() == content("axx.ea"));
        assert_eq!(block_requests(&client, Method::Get), downloads, "{mode:?}");
        assert_eq!(transfer.progress.done(), transfer.progress.total());
    }

    let client = target.client();
    let full = BackupRequest { full: true, ..request("b3") };
    store(&client).backup(&full, &volume, &Transfer::default()).await.expect("backup");
    assert_eq!(block_requests(&client, Method::Put), 3);
}

/// Two replicas. Reads use the first one, and fail for the second block.
struct Mirror([MemoryVolume; 2]);

#[async_trait::async_trait]
impl Sink for Mirror {
    async fn write(&self, offset: u64, data: bytes::Bytes) -> std::io::Result<()> {
        self.0[0].write(offset, data.clone()).await?;
        self.0[1].write(offset, data).await
    }

    async fn zero(&self, range: std::ops::Range<u64>) -> std::io::Result<()> {
        self.0[0].zero(range.clone()).await?;
        self.0[1].zero(range).await
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> std::io::Result<Vec<u8>> {
        if offset == BLOCK as u64 {
            return Err(std::io::Error::other("the block is lost"));
        }
        Sink::read(&self.0[0], offset, buffer).await
    }

    async fn extents(&self) -> std::io::Result<Vec<std::ops::Range<u64>>> {
        Sink::extents(&self.0[0]).await
    }

    async fn flush(&self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn overwriting_repairs_every_replica_and_blocks_that_cannot_be_read() {
    let (target, _) = chain(&["abc"]).await;
    let image = store(&target).image(VOLUME, "b1").await.expect("open");
    let mirror = Mirror(["axc", "xxx"].map(|blocks| MemoryVolume::new(content(blocks))));
    let client = target.client();
    store(&client).restore(&image, None, &mirror, Mode::Overwrite, false, &Transfer::default()).await.expect("restore");
    assert!(mirror.0.iter().all(|replica| replica.content() == content("abc")));
    assert_eq!(block_requests(&client, Method::Get), 1);
}

#[tokio::test(start_paused = true)]
async fn a_protected_image_fails_deletions_at_once_so_that_no_backup_queues_behind_them() {
    let (target, volume) = chain(&["ab"]).await;
    let store = store(&target);
    let lock = store.load_lock(VOLUME, "reader").expect("name");
    let protection = tokio::spawn(async move { lock.hold(std::future::pending(), drop).await });
    sleep(600 * SECOND).await;
    let refused = timeout(10 * SECOND, store.delete_backups(VOLUME, &names(&["b1"]))).await.expect("no wait");
    assert!(matches!(refused, Err(Error::Locked { .. })));
    advance(&volume, "b2", "ac");
    timeout(60 * SECOND, backup(&store, "b2", &volume)).await.expect("no wait").expect("backup");

    // The lock outlives its reader, and the next reader of the same volume releases it.
    protection.abort();
    sleep(100 * SECOND).await;
    store.load_lock(VOLUME, "another").expect("name").release().await;
    assert!(matches!(store.delete_backups(VOLUME, &names(&["b1"])).await, Err(Error::Locked { .. })));
    let lock = store.load_lock(VOLUME, "reader").expect("name");
    lock.hold(sleep(SECOND), drop).await;
    lock.release().await;
    store.delete_backups(VOLUME, &names(&["b1"])).await.expect("delete");
}

#[tokio::test(start_paused = true)]
async fn an_increment_can_change_the_block_size() {
    let (target, volume) = chain(&["ab.c"]).await;
    let store = store(&target);
    let transfer = Transfer::default();
    let old = store.image(VOLUME, "b1").await.expect("open");
    for key in target.keys("") {
        target.delete(&key).await.expect("delete");
    }
    advance(&volume, "b2", "a...");
    store
        .backup(&BackupRequest { block_size: 2 * BLOCK as u64, ..request("b2") }, &volume, &transfer)
        .await
        .expect("backup");
    let new = store.image(VOLUME, "b2").await.expect("open");
    let sink = MemoryVolume::new(content("ab.c"));
    store.restore(&new, None, &sink, Mode::Increment(&old), false, &transfer).await.expect("restore");
    assert!(sink.content() == content("a..."));
}

#[tokio::test(start_paused = true)]
async fn a_namesake_is_neither_opened_nor_deleted_in_place_of_a_backup() {
    let (target, volume) = chain(&["ab"]).await;
    let store = store(&target);
    let old = store.backup_info(VOLUME, "b1").await.expect("describe").id;
    store.delete_backups(VOLUME, &names(&["b1"])).await.expect("delete");
    advance(&volume, "b1", "ac");
    let new = backup(&store, "b1", &volume).await.expect("backup").id;
    assert!(matches!(store.identified_image(VOLUME, "b1", &old).await, Err(Error::NotFound(_))));
    for (id, is_kept) in [(old, true), (String::new(), true), (new.clone(), false)] {
        store.delete_identified(VOLUME, &names(&["b1"]), &[("b1".to_owned(), id)].into()).await.expect("delete");
        assert_eq!(store.identified_image(VOLUME, "b1", &new).await.is_ok(), is_kept);
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_backup_follows_the_sequence_numbers_whatever_the_times_are() {
    let (target, volume) = chain(&[]).await;
    let store = store(&target);
    let origin = vec![addax_backup_store::Ancestor { volume_uid: "other".to_owned(), sequence: 1 }];
    // The third backup is of an old snapshot. Before the fourth, the volume's cluster was rolled back.
    for (name, second, sequence, is_newest, last) in
        [("b1", 90, 5, true, "b1"), ("b2", 10, 6, true, "b2"), ("b3", 50, 4, false, "b2"), ("b4", 5, 2, true, "b4")]
    {
        advance(&volume, name, "ab");
        let snapshot_created_at = jiff::Timestamp::from_second(second).expect("time");
        let ancestors = if name == "b1" { origin.clone() } else { Vec::new() };
        let request = BackupRequest { snapshot_created_at, sequence, is_newest, ancestors, ..request(name) };
        let info = store.backup(&request, &volume, &Transfer::default()).await.expect("backup");
        assert_eq!(info.ancestors == origin, is_newest, "{name}");
        assert_eq!(store.volume(VOLUME).await.expect("volume").last_backup.as_deref(), Some(last));
    }
    store.delete_backups(VOLUME, &names(&["b4"])).await.expect("delete");
    assert_eq!(store.volume(VOLUME).await.expect("volume").last_backup.as_deref(), Some("b2"));
}

#[tokio::test(start_paused = true)]
async fn a_resumed_backup_keeps_its_blocks_and_its_snapshot() {
    let (target, volume) = chain(&["a..."]).await;
    advance(&volume, "b2", "abcd");
    let failing = block_key(&target, "d");
    target.inject(move |_, _, key| (key == failing).then_some(Fault::Full));
    backup(&store(&target), "b2", &volume).await.expect_err("the target is full");

    let client = target.client();
    let other = BackupRequest { snapshot: "other".to_owned(), ..request("b2") };
    for uploads in [1, 1] {
        let refused = store(&client).backup(&other, &volume, &Transfer::default()).await;
        assert!(matches!(refused, Err(Error::Conflict(_))), "{refused:?}");
        backup(&store(&client), "b2", &volume).await.expect("backup");
        assert_eq!(block_requests(&client, Method::Put), uploads);
    }
    assert_restores(&target, "b2", "abcd").await;
    backup(&store(&client), "b1", &volume).await.expect("a repeated request");
    assert_eq!(store(&client).volume(VOLUME).await.expect("volume").last_backup.as_deref(), Some("b2"));
}

#[tokio::test(start_paused = true)]
async fn a_backup_whose_snapshot_was_dropped_resumes_with_another_snapshot() {
    let (target, volume) = chain(&["a..."]).await;
    advance(&volume, "b2", "abcd");
    let failing = block_key(&target, "d");
    target.inject(move |_, _, key| (key == failing).then_some(Fault::Full));
    backup(&store(&target), "b2", &volume).await.expect_err("the target is full");

    let client = target.client();
    let mut repeated = request("b2");
    // The second repetition finds that the first one has completed the backup.
    for (snapshot, contents) in [("second", "abce"), ("third", "abcf")] {
        advance(&volume, snapshot, contents);
        let dropped = std::mem::replace(&mut repeated.snapshot, snapshot.to_owned());
        repeated.dropped_snapshots.push(dropped);
        let info = store(&client).backup(&repeated, &volume, &Transfer::default()).await.expect("backup");
        assert_eq!(info.snapshot, "second");
        assert_eq!(block_requests(&client, Method::Put), 1);
    }
    assert_restores(&target, "b2", "abce").await;
}

#[tokio::test(start_paused = true)]
async fn missing_and_bad_blocks_are_not_inherited() {
    let (target, volume) = chain(&["abcb"]).await;
    let store = store(&target);
    let transfer = Transfer::default();
    target.put(&block_key(&target, "b"), vec![0; 4 * BLOCK].into()).await.expect("put");
    let image = store.image(VOLUME, "b1").await.expect("open");
    let sink = MemoryVolume::new(content("zzzz"));
    let report = store.restore(&image, None, &sink, Mode::Compare, true, &transfer).await.expect("restore");
    assert_eq!(report.bad_offsets, [BLOCK as u64, 3 * BLOCK as u64]);
    assert!(sink.content() == content("a.c."));
    assert_eq!(store.backup_info(VOLUME, "b1").await.expect("info").bad_blocks, 2);

    target.delete(&block_key(&target, "c")).await.expect("delete");
    assert!(backup(&store, "b2", &volume).await.expect("backup").incremental);
    assert_restores(&target, "b2", "abcb").await;
    assert_eq!(store.backup_info(VOLUME, "b1").await.expect("info").bad_blocks, 0);
}

#[tokio::test(start_paused = true)]
async fn a_large_base_is_sampled() {
    let target = MemoryTarget::new();
    let volume = MemoryVolume::new(vec![0; 256 * BLOCK]);
    volume.edit(|data| (0..256).for_each(|index| data[index * BLOCK..][..2].copy_from_slice(&[1, index as u8])));
    volume.snapshot("b1");
    backup(&store(&target), "b1", &volume).await.expect("backup");

    let client = target.client();
    let store = store(&client).with_options(Options { audit_blocks: 64, ..Options::default() });
    backup(&store, "b2", &volume).await.expect("backup");
    assert!(!client.requests().iter().any(|(_, key)| key.ends_with("/blocks") || key.ends_with(".blk")));
    for key in target.keys(".blk") {
        target.delete(&key).await.expect("delete");
    }
    backup(&store, "b3", &volume).await.expect("backup");
    assert!(restored(&store, "b3").await.expect("restore") == volume.content());
}

#[tokio::test(start_paused = true)]
async fn verification_repairs_what_the_source_holds_and_records_the_rest() {
    let (target, volume) = chain(&["abc", "adc"]).await;
    for block in ["a", "b"] {
        target.put(&block_key(&target, block), "damaged".into()).await.expect("put");
    }
    let reader = target.client();
    let transfer = Transfer::default();
    reader.inject(|_, _, _| Some(Fault::ReadOnly));
    let report = store(&reader).verify(VOLUME, None, Some(&volume), &transfer).await.expect("verify");
    assert_eq!((report.checked_blocks, report.repaired_blocks, report.bad_blocks, report.recorded), (4, 0, 2, false));

    let report = store(&target).verify(VOLUME, None, Some(&volume), &transfer).await.expect("verify");
    assert_eq!((report.repaired_blocks, report.bad_blocks, report.recorded), (1, 1, true));
    assert_eq!(report.damaged, [("b1".to_owned(), vec![BLOCK as u64])].into());
    assert_eq!(store(&target).backup_info(VOLUME, "b1").await.expect("info").bad_blocks, 1);
    assert_restores(&target, "b2", "adc").await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_with_a_backing_image_lists_its_zeroes() {
    let (target, volume) = chain(&["a.."]).await;
    replace(&target, "volume.cfg", r#""BackingImageName":"\"\"""#, r#""BackingImageName":"\"base\"""#).await;
    let info = backup(&store(&target), "b2", &volume).await.expect("backup");
    assert_eq!((info.stored_size, info.backing_image), (3 * BLOCK as u64, None));
    assert_restores(&target, "b2", "a..").await;
}

#[tokio::test(start_paused = true)]
async fn an_altered_map_is_refused_and_suspends_collection() {
    let (target, _) = chain(&["a.b.", "c..."]).await;
    replace(&target, "backups/backup_b1.cfg", r#""Offset":16384"#, r#""Offset":24576"#).await;
    assert!(matches!(store(&target).image(VOLUME, "b1").await, Err(Error::BadBackupCfg { .. })));
    let report = store(&target).delete_backups(VOLUME, &names(&["b2"])).await.expect("delete");
    assert_eq!((report.deleted_blocks, report.skipped.is_some()), (0, true));
    assert_eq!(store(&target).delete_backups(VOLUME, &names(&["b1"])).await.expect("delete").deleted_blocks, 3);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_frees_a_full_target() {
    let (target, _) = chain(&["ab", "ac"]).await;
    let observer = target.client();
    target.inject(move |_, _, _| (!observer.keys("backup_b2.cfg").is_empty()).then_some(Fault::Full));
    assert_eq!(store(&target).delete_backups(VOLUME, &names(&["b2"])).await.expect("delete").deleted_blocks, 1);
    assert_eq!(store(&target).volume(VOLUME).await.expect("volume").last_backup.as_deref(), Some("b1"));
}

#[tokio::test(start_paused = true)]
async fn operations_wait_for_live_locks_by_the_clock_of_the_server() {
    const SHARED: &str = r#"{"Name":"lock-0","Type":1,"Acquired":true}"#;
    const DELETION: &str = r#"{"Name":"lock-0","Type":2,"Acquired":true}"#;
    for (lock, backup_waits) in [(SHARED, false), (DELETION, true), ("{", true)] {
        let (target, volume) = chain(&["ab"]).await;
        let store = store(&target);
        let start = Instant::now();
        plant_lock(&target, lock).await;
        assert_restores(&target, "b1", "ab").await;
        let impatient = store.with_options(Options { lock_wait: 10 * SECOND, ..Options::default() });
        assert!(matches!(impatient.delete_backups(VOLUME, &[]).await, Err(Error::Locked { .. })));
        backup(&store, "b2", &volume).await.expect("backup");
        assert_eq!(start.elapsed() >= 149 * SECOND, backup_waits, "{lock}");
        store.delete_backups(VOLUME, &names(&["b1"])).await.expect("delete");
        assert!((149..160).contains(&start.elapsed().as_secs()), "{lock}");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_backups_and_deletions_take_turns() {
    for delay in (0..24).map(|step| step * SECOND / 2) {
        let (target, volume) = chain(&["abc", "dec", "fgc"]).await;
        // Only the first backup, which is being deleted, can be the base.
        volume.delete_snapshot("b2");
        volume.delete_snapshot("b3");
        advance(&volume, "b4", "abdh");
        let delete = async |name: &str, after: Duration| {
            sleep(after).await;
            store(&slow(&target, Method::Delete, ".blk", 3 * SECOND)).delete_backups(VOLUME, &names(&[name])).await
        };
        let create = async {
            sleep(delay).await;
            backup(&store(&slow(&target, Method::Put, ".blk", 50 * SECOND)), "b4", &volume).await
        };
        let (first, second, created) = tokio::join!(delete("b1", 2 * SECOND), delete("b2", 2 * SECOND), create);
        assert_eq!((first.expect("delete").skipped, second.expect("delete").skipped), (None, None));
        created.expect("backup");
        assert_restores(&target, "b3", "fgc").await;
        assert_restores(&target, "b4", "abdh").await;
        assert_eq!(target.keys(".lck"), names(&[]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_collection_during_the_settle_time_is_detected() {
    for (base_is_deleted, lost) in [(true, "a"), (false, "c")] {
        let (target, volume) = chain(&["ab"]).await;
        advance(&volume, "b2", "ac");
        let collect = async {
            sleep(SECOND).await;
            assert_eq!(block_requests(&target, Method::Put), 1, "the upload does not wait for the lock");
            if base_is_deleted {
                target.delete(&key(&target, "backups/backup_b1.cfg")).await.expect("delete");
            }
            target.delete(&block_key(&target, lost)).await.expect("delete");
        };
        let store = store(&target);
        tokio::join!(backup(&store, "b2", &volume), collect).0.expect("backup");
        assert_restores(&target, "b2", "ac").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_not_refreshed_stops_commits_and_collections() {
    for refreshed in [true, false] {
        let (target, volume) = chain(&["abcdef", "ghijkl"]).await;
        advance(&volume, "b3", "mnopqr");
        let client = || {
            let client = target.client();
            let start = Instant::now();
            client.inject(move |_, method, key| match method {
                Method::Put | Method::Delete if key.ends_with(".blk") => Some(Fault::Delay(50 * SECOND)),
                Method::Put if key.ends_with(".lck") && !refreshed && start.elapsed() > 5 * SECOND => Some(Fault::Hang),
                _ => None,
            });
            store(&client).with_options(Options { concurrency: 1, ..Options::default() })
        };
        let deleted = client().delete_backups(VOLUME, &names(&["b1"])).await;
        assert_eq!(matches!(deleted, Err(Error::LockLost { .. })), !refreshed, "{deleted:?}");
        assert_eq!(target.keys(".blk").len(), if refreshed { 6 } else { 10 });
        let created = backup(&client(), "b3", &volume).await;
        assert_eq!(matches!(created, Err(Error::LockLost { .. })), !refreshed, "{created:?}");
        assert_eq!(store(&target).image(VOLUME, "b3").await.is_ok(), refreshed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_backup_releases_its_lock() {
    let (target, volume) = chain(&["a"]).await;
    advance(&volume, "b2", "b");
    let store = store(&slow(&target, Method::Put, ".blk", 50 * SECOND));
    let transfer = Transfer::default();
    let request = request("b2");
    let cancel = async {
        sleep(10 * SECOND).await;
        assert_eq!(target.keys(".lck").len(), 1);
        transfer.cancel.cancel();
    };
    assert!(matches!(tokio::join!(store.backup(&request, &volume, &transfer), cancel).0, Err(Error::Cancelled)));
    assert_eq!(target.keys(".lck"), names(&[]));
    timeout(10 * SECOND, backup(&store, "b2", &volume)).await.expect_err("the backup is dropped");
    sleep(SECOND).await;
    assert_eq!(target.keys(".lck"), names(&[]));
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_removed_only_after_its_write_has_finished() {
    let (target, volume) = chain(&["a"]).await;
    advance(&volume, "b2", "b");
    let store = store(&slow(&target, Method::Put, ".lck", 4 * SECOND));
    let request = request("b2");
    // The second write begins after the settle time of two seconds.
    for (cancelled, written) in [(1, 4), (7, 10)] {
        let transfer = Transfer::default();
        let start = Instant::now();
        let cancel = async {
            sleep(cancelled * SECOND).await;
            transfer.cancel.cancel();
        };
        assert!(matches!(tokio::join!(store.backup(&request, &volume, &transfer), cancel).0, Err(Error::Cancelled)));
        assert!(start.elapsed() >= written * SECOND);
        assert_eq!(target.keys(".lck"), names(&[]));
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_keep_the_bandwidth_limit() {
    let store = store(&MemoryTarget::new());
    let volume = MemoryVolume::new(content("abcdefghij"));
    let transfer = Transfer { bandwidth: Some(BLOCK as u64), ..Transfer::default() };
    let start = Instant::now();
    store
        .backup(&BackupRequest { compression: Compression::None, ..request("b1") }, &volume, &transfer)
        .await
        .expect("backup");
    assert_eq!((start.elapsed().as_secs(), transfer.progress.transferred()), (10, 10 * BLOCK as u64));
    let image = store.image(VOLUME, "b1").await.expect("open");
    store
        .restore(&image, None, &MemoryVolume::new(content("..........")), Mode::Empty, false, &transfer)
        .await
        .expect("restore");
    assert_eq!(start.elapsed().as_secs(), 20);
}

#[tokio::test(start_paused = true)]
async fn system_backups_are_verified_and_never_overwritten() {
    let target = MemoryTarget::new();
    let store = store(&target);
    let info = SystemBackupInfo {
        name: "weekly".to_owned(),
        created_at: jiff::Timestamp::UNIX_EPOCH,
        version: "1.0.0".to_owned(),
        labels: [("job".to_owned(), "two\nlines".to_owned())].into(),
    };
    for _ in 0..2 {
        store.put_system_backup(&info, b"one\ntwo").await.expect("put");
    }
    assert!(matches!(store.put_system_backup(&info, b"other").await, Err(Error::Conflict(_))));
    assert_eq!(store.get_system_backup("weekly").await.expect("get"), (info, b"one\ntwo".to_vec()));
    assert_eq!(store.list_system_backups().await.expect("list"), ["weekly"]);
    let key = &target.keys(".gz")[0];
    target.put(key, target.get(key, u64::MAX).await.expect("get").slice(..60)).await.expect("put");
    assert!(matches!(store.get_system_backup("weekly").await, Err(Error::BadBackupCfg { .. })));
    store.delete_system_backup("weekly").await.expect("delete");
    assert!(matches!(store.system_backup_info("weekly").await, Err(Error::NotFound(_))));
}

/// Controllers run operations as tasks, which requires futures that are `Send`.
#[tokio::test(start_paused = true)]
async fn operations_can_be_spawned() {
    let task = async {
        let (target, volume) = chain(&["a"]).await;
        let store = store(&target);
        let image = store.image(VOLUME, "b1").await?;
        image.read_at(0, &mut [0]).await?;
        restored(&store, "b1").await?;
        store.verify(VOLUME, None, Some(&volume), &Transfer::default()).await?;
        store.delete_backups(VOLUME, &names(&["b1"])).await?;
        store.list_system_backups().await?;
        store.list_volumes().await
    };
    assert_eq!(tokio::spawn(task).await.expect("join").expect("run"), names(&[VOLUME]));
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_changes_only_the_record_makes_the_next_backup_repair_a_block() {
    let (target, volume) = chain(&["ab"]).await;
    target.put(&block_key(&target, "a"), "corrupt".into()).await.expect("put");
    for records_bad_blocks in [false, true] {
        let client = target.client();
        let reader = store(&client).with_options(Options { read_only: true, records_bad_blocks, ..Options::default() });
        assert!(restored(&reader, "b1").await.is_err());
        let changes =
            client.requests().into_iter().filter(|(method, _)| matches!(method, Method::Put | Method::Delete));
        let changes = changes.filter(|(_, key)| !(records_bad_blocks && key.contains("/addax-bad-blocks/locks/")));
        assert_eq!(changes.count(), usize::from(records_bad_blocks));
    }
    advance(&volume, "b2", "ac");
    backup(&store(&target), "b2", &volume).await.expect("backup");
    assert_restores(&target, "b2", "ac").await;
}

#[tokio::test(start_paused = true)]
async fn the_lock_of_a_load_is_written_again_right_after_a_request_that_hung() {
    let (target, _) = chain(&["ab"]).await;
    target.inject(|number, _, _| (number == 0).then_some(Fault::Hang));
    store(&target).load_lock(VOLUME, "reader").expect("name").hold(sleep(65 * SECOND), drop).await;
    assert_eq!(target.keys("reader.lck").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_jobs_keep_each_others_bad_blocks() {
    let (target, _) = chain(&["ab"]).await;
    for key in target.keys(".blk") {
        target.delete(&key).await.expect("delete");
    }
    let fails = async |offset: u64| {
        let client = slow(&target, Method::Put, "bad-blocks.json", 10 * SECOND);
        let image = store(&client).image(VOLUME, "b1").await.expect("image");
        image.read_at(offset, &mut [0; 1]).await.is_err()
    };
    assert_eq!(tokio::join!(fails(0), fails(BLOCK as u64)), (true, true));
    assert_eq!(store(&target).backup_info(VOLUME, "b1").await.expect("info").bad_blocks, 2);
    assert!(target.keys(".lck").is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_lock_of_a_load_reports_its_failure_once_and_then_its_recovery() {
    for (fault, seconds) in [(Fault::ReadOnly, 65), (Fault::Hang, 125)] {
        let target = MemoryTarget::new();
        target.inject(move |number, _, _| (number < 2).then(|| fault.clone()));
        let lock = store(&target).load_lock(VOLUME, "reader").expect("name");
        let mut failures = Vec::new();
        lock.hold(sleep(Duration::from_secs(seconds)), |error| failures.push(error.is_some())).await;
        assert_eq!(failures, [true, false]);
    }
}
