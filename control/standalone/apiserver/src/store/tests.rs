//! Unit and model tests of the store.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::json;

use super::{
    log::{self, FILE_MAGIC, FrameKind, HEADER_BYTES},
    *,
};

fn key(name: &str) -> Key {
    Key::new("things.test", "default", name)
}

fn object(payload: u64) -> Value {
    json!({"metadata": {}, "payload": payload})
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

fn payloads(store: &Store) -> BTreeMap<String, (u64, u64)> {
    let listing = store.list(&Scope::all(), None, None).unwrap();
    let payload = |entry: &Entry| entry.value["payload"].as_u64().unwrap();
    listing.entries.iter().map(|(key, entry)| (key.name.clone(), (entry.revision, payload(entry)))).collect()
}

#[test]
fn expectations_are_checked_and_revisions_grow() {
    run(async {
        let store = Store::in_memory(StoreOptions::default());
        let first = store.commit(key("a"), Expect::Absent, Some(object(1))).await.unwrap();
        assert_eq!(first.revision, 1);
        assert_eq!(first.value["metadata"]["resourceVersion"], "1");
        let again = store.commit(key("a"), Expect::Absent, Some(object(2))).await.unwrap_err();
        assert!(matches!(again, StoreError::Conflict { current: 1 }));
        store.commit(key("a"), Expect::Revision(1), Some(object(2))).await.unwrap();
        let stale = store.commit(key("a"), Expect::Revision(1), None).await.unwrap_err();
        assert!(matches!(stale, StoreError::Conflict { current: 2 }));
        store.commit(key("a"), Expect::Revision(2), None).await.unwrap();
        assert!(store.get(&key("a")).is_none());
        assert_eq!(store.commit(key("a"), Expect::Absent, Some(object(3))).await.unwrap().revision, 4);
    });
}

#[test]
fn a_hung_or_failed_commit_is_reported_until_the_next_change() {
    run(async {
        let store = Store::in_memory(StoreOptions::default());
        let start = Instant::now();
        let check_later = || store.check_writes(Instant::now() + COMMIT_OVERDUE);
        store.track(0, async { Err(StoreError::Conflict { current: 0 }) }).await.unwrap_err();
        check_later().unwrap();
        tokio::time::timeout(Duration::ZERO, store.track(0, std::future::pending())).await.unwrap_err();
        store.check_writes(start).unwrap();
        assert!(matches!(check_later(), Err(StoreError::Overdue(_))));

        let fail = || store.track(0, async { Err(StoreError::Write("no space".to_owned())) });
        fail().await.unwrap_err();
        assert!(matches!(store.check_writes(start), Err(StoreError::Write(_))));
        store.commit(key("a"), Expect::Absent, Some(object(1))).await.unwrap();
        check_later().unwrap();
        // This commit began before the change.
        fail().await.unwrap_err();
        check_later().unwrap();
    });
}

#[test]
fn values_without_metadata_are_refused() {
    run(async {
        let store = Store::in_memory(StoreOptions::default());
        let refused = store.commit(key("a"), Expect::Absent, Some(json!({"payload": 1}))).await;
        assert!(matches!(refused, Err(StoreError::NotAnObject)));
    });
}

#[test]
fn a_watcher_sees_each_change_once_and_in_order() {
    run(async {
        let store = Store::in_memory(StoreOptions::default());
        store.commit(key("a"), Expect::Absent, Some(object(1))).await.unwrap();
        let mut watcher = store.watch(Scope::resource("things.test", None), 1).unwrap();
        let mut elsewhere = store.watch(Scope::resource("other.test", None), 1).unwrap();
        store.commit(key("a"), Expect::Revision(1), Some(object(2))).await.unwrap();
        store.commit(key("a"), Expect::Revision(2), None).await.unwrap();
        let batch = watcher.next().await.unwrap();
        assert_eq!(batch.iter().map(|event| event.revision).collect::<Vec<_>>(), [2, 3]);
        assert!(batch[1].value.is_none());
        assert_eq!(batch[1].previous.as_ref().unwrap().value["payload"], 2);
        assert!(elsewhere.take_ready().unwrap().is_empty());
        assert_eq!(elsewhere.position(), 3, "a watcher's position moves on without events, for bookmarks");
    });
}

#[test]
fn a_watcher_that_falls_behind_expires() {
    run(async {
        let store = Store::in_memory(StoreOptions { history_events_max: 2, ..StoreOptions::default() });
        let mut watcher = store.watch(Scope::all(), 0).unwrap();
        for n in 0..4 {
            store.commit(key(&n.to_string()), Expect::Absent, Some(object(n))).await.unwrap();
        }
        assert!(matches!(watcher.next().await, Err(StoreError::Expired { asked: 0, oldest: 2, newest: 4 })));
        assert!(store.watch(Scope::all(), 2).is_ok());
        assert!(matches!(store.watch(Scope::all(), 5), Err(StoreError::Expired { .. })), "never given out");
        store.compact_history();
        assert!(matches!(store.watch(Scope::all(), 3), Err(StoreError::Expired { .. })));
    });
}

#[test]
fn the_retained_versions_level_off_in_proportion_to_the_objects() {
    run(async {
        let value = json!({"metadata": {}, "payload": "x".repeat(1000)});
        let bytes = value.to_string().len();
        let options =
            StoreOptions { history_bytes_min: 20 * bytes, history_bytes_max: 80 * bytes, ..StoreOptions::default() };
        // A change counts the old and the new version, and N changes of one object retain N + 1 versions.
        for (objects, retained) in [(1, 11), (40, 21), (200, 41)] {
            let store = Store::in_memory(options.clone());
            for n in 0..objects {
                store.commit(key(&n.to_string()), Expect::Absent, Some(value.clone())).await.unwrap();
            }
            let mut stalled = store.watch(Scope::all(), store.revision()).unwrap();
            let mut revision = 1;
            let mut versions = Vec::new();
            for _ in 0..3 {
                for _ in 0..100 {
                    let entry = store.commit(key("0"), Expect::Revision(revision), Some(value.clone())).await.unwrap();
                    revision = entry.revision;
                    versions.push(Arc::downgrade(&entry.value));
                }
                assert_eq!(versions.iter().filter(|version| version.strong_count() > 0).count(), retained);
            }
            assert!(matches!(stalled.take_ready(), Err(StoreError::Expired { .. })));
            assert_eq!(store.list(&Scope::all(), None, Some(revision - 10)).unwrap().entries.len(), objects);
        }
    });
}

#[test]
fn changes_of_other_resources_neither_wake_nor_expire_a_watcher() {
    run(async {
        let store = Store::in_memory(StoreOptions { history_events_max: 2, ..StoreOptions::default() });
        let mut quiet = store.watch(Scope::resource("other.test", None), 0).unwrap();
        let mut behind = store.watch(Scope::resource("things.test", None), 0).unwrap();
        for n in 0..4 {
            store.commit(key(&n.to_string()), Expect::Absent, Some(object(n))).await.unwrap();
        }
        assert!(matches!(behind.next().await, Err(StoreError::Expired { .. })));
        assert!(!quiet.wake.has_changed().unwrap());
        store.commit(Key::new("other.test", "", "a"), Expect::Absent, Some(object(0))).await.unwrap();
        assert!(quiet.wake.has_changed().unwrap());
        assert_eq!(quiet.next().await.unwrap()[0].revision, 5);
        assert!(!quiet.wake.has_changed().unwrap());
        store.close();
        assert!(quiet.wake.has_changed().unwrap());
        assert!(matches!(quiet.next().await, Err(StoreError::Closed)));
    });
}

#[test]
fn a_list_can_be_taken_in_the_past() {
    run(async {
        let store = Store::in_memory(StoreOptions::default());
        store.commit(key("a"), Expect::Absent, Some(object(1))).await.unwrap();
        store.commit(key("b"), Expect::Absent, Some(object(2))).await.unwrap();
        store.commit(key("a"), Expect::Revision(1), None).await.unwrap();
        store.commit(key("b"), Expect::Revision(2), Some(object(3))).await.unwrap();
        store.commit(key("c"), Expect::Absent, Some(object(4))).await.unwrap();
        let past = store.list(&Scope::all(), None, Some(2)).unwrap();
        let seen: Vec<_> = past.entries.iter().map(|(key, entry)| (key.name.as_str(), entry.revision)).collect();
        assert_eq!(seen, [("a", 1), ("b", 2)]);
        let rest = store.list(&Scope::all(), Some(&key("a")), Some(2)).unwrap();
        assert_eq!(rest.entries.len(), 1);
    });
}

#[test]
fn concurrent_commits_share_frames_and_survive_a_reopen() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    run(async {
        let store = Store::open(&path, StoreOptions::default()).unwrap();
        let keys: Vec<Key> = (0..200).map(|n| key(&n.to_string())).collect();
        let commits = keys.iter().map(|key| store.commit(key.clone(), Expect::Absent, Some(object(7))));
        for result in futures::future::join_all(commits).await {
            result.unwrap();
        }
        assert!(matches!(Store::open(&path, StoreOptions::default()), Err(StoreError::InUse(_))));
        drop(store);
        let frames = log::scan(&std::fs::read(&path).unwrap()).unwrap().frames;
        assert!(frames.len() < 150, "{} frames for 200 commits: no group commit", frames.len());
        let store = Store::open(&path, StoreOptions::default()).unwrap();
        assert_eq!(payloads(&store).len(), 200);
        assert_eq!(store.revision(), 200);
        assert!(store.watch(Scope::all(), 10).is_ok(), "the log doubles as history after a restart");
    });
}

#[test]
fn compaction_keeps_objects_and_counter_and_shrinks_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    let options = StoreOptions { compact_bytes_min: 4096, ..StoreOptions::default() };
    run(async {
        let store = Store::open(&path, options.clone()).unwrap();
        let mut revision = store.commit(key("a"), Expect::Absent, Some(object(0))).await.unwrap().revision;
        store.commit(key("gone"), Expect::Absent, Some(object(0))).await.unwrap();
        store.commit(key("gone"), Expect::Revision(2), None).await.unwrap();
        for n in 1..500 {
            revision = store.commit(key("a"), Expect::Revision(revision), Some(object(n))).await.unwrap().revision;
        }
        drop(store);
        assert!(std::fs::metadata(&path).unwrap().len() < 8192);
        let store = Store::open(&path, options).unwrap();
        assert_eq!(payloads(&store), BTreeMap::from([("a".to_owned(), (502, 499))]));
        assert_eq!(store.revision(), 502);
        assert!(matches!(store.watch(Scope::all(), 1), Err(StoreError::Expired { .. })));
        assert_eq!(store.commit(key("b"), Expect::Absent, Some(object(1))).await.unwrap().revision, 503);
    });
}

#[test]
fn a_failed_write_is_rolled_back() {
    let mut state = state::StoreState::new(StoreOptions::default(), true);
    let (staged, mut answer) = Staged::new(key("a"), Some(object(1)), None);
    state.stage(staged, Expect::Absent).unwrap();
    let batch = state.take_staged();
    let (behind, mut behind_answer) = Staged::new(key("a"), Some(object(2)), None);
    state.stage(behind, Expect::Revision(1)).unwrap();
    state.roll_back(batch.into_iter(), &StoreError::Write("disk full".to_owned()));
    assert!(matches!(answer.try_recv().unwrap(), Err(StoreError::Write(_))));
    assert!(matches!(behind_answer.try_recv().unwrap(), Err(StoreError::Write(_))), "it built on the failed one");
    let (again, _answer) = Staged::new(key("a"), Some(object(3)), None);
    state.stage(again, Expect::Absent).unwrap();
    assert_eq!(state.take_staged()[0].revision, 1);
}

/// The contents of a data file and of its second copy; `None` is a missing file.
type Files = [Option<Vec<u8>>; 2];

const NAMES: [&str; 2] = ["data", "data.copy"];

/// The files of a store with a compacted base and a log, the model of its objects, and a backup from before the compaction.
fn history() -> (Vec<u8>, Model, Vec<u8>) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    let store = Store::open(&path, StoreOptions::default()).unwrap();
    let put = |name: &str, payload: Option<u64>| {
        let expect = store.get(&key(name)).map_or(Expect::Absent, |entry| Expect::Revision(entry.revision));
        run(store.commit(key(name), expect, payload.map(object))).unwrap();
    };
    ["a", "b", "c", "deleted"].into_iter().for_each(|name| put(name, Some(1)));
    let backup = std::fs::read(&path).unwrap();
    put("deleted", None);
    // A file that is deleted while the store is open is rewritten, which also compacts it.
    std::fs::remove_file(&path).unwrap();
    [("b", Some(2)), ("b", Some(3)), ("c", None), ("d", Some(4))].into_iter().for_each(|(name, to)| put(name, to));
    let model = payloads(&store);
    drop(store);
    let bytes = std::fs::read(&path).unwrap();
    assert_eq!(bytes, std::fs::read(directory.path().join(NAMES[1])).unwrap());
    (bytes, model, backup)
}

fn flipped(bytes: &[u8], at: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[at] ^= 1;
    bytes
}

fn lay_out(files: &Files) -> (tempfile::TempDir, std::path::PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    for (name, bytes) in NAMES.iter().zip(files) {
        bytes.iter().for_each(|bytes| std::fs::write(directory.path().join(name), bytes).unwrap());
    }
    let path = directory.path().join(NAMES[0]);
    (directory, path)
}

fn values(model: &Model) -> Vec<(&str, u64)> {
    model.iter().map(|(name, (_, payload))| (name.as_str(), *payload)).collect()
}

/// Opens a store on `files`, and checks what holds for every start: no damaged file is discarded, and the next start is clean.
fn open(files: Files) -> (Model, Option<Salvage>) {
    let (directory, path) = lay_out(&files);
    let store = Store::open(&path, StoreOptions::default()).unwrap();
    let model = payloads(&store);
    let salvage = store.salvage().cloned();
    drop(store);
    if let Some(salvage) = &salvage {
        let kept: Vec<_> = salvage.kept.iter().map(|path| std::fs::read(path).unwrap()).collect();
        assert_eq!(kept, files.into_iter().flatten().collect::<Vec<_>>());
    }
    let [file, copy] = NAMES.map(|name| std::fs::read(directory.path().join(name)).unwrap());
    assert_eq!(file, copy);
    let store = Store::open(&path, StoreOptions::default()).unwrap();
    assert!(store.salvage().is_none() && payloads(&store) == model);
    (model, salvage)
}

#[test]
fn any_damage_to_the_data_file_is_detected_and_the_copy_supplies_every_object() {
    let (bytes, model, _) = history();
    let intact = salvage::recover(&[], &bytes).records;
    assert_eq!(intact.values().filter(|record| record.value.is_some()).count(), model.len());
    for at in 0..bytes.len() {
        for damaged in [&flipped(&bytes, at), &bytes[..at]] {
            assert!(salvage::check(Some(damaged), Some(&bytes)).is_err(), "byte {at}");
            assert!(!salvage::is_other_format(damaged, &bytes), "byte {at}");
            assert_eq!(salvage::recover(damaged, &bytes).records, intact, "byte {at}");
            assert!(
                salvage::check(Some(&bytes), Some(damaged)).is_ok(),
                "only the second copy is damaged at byte {at}"
            );
        }
    }
}

#[test]
fn two_files_that_are_damaged_at_different_bytes_supply_every_object() {
    let (bytes, ..) = history();
    let intact = salvage::recover(&[], &bytes).records;
    for at in 0..bytes.len() {
        for other in [at + 2, at + 40, at + 300].map(|other| other % bytes.len()) {
            let file = flipped(&bytes, at);
            let copy = flipped(&bytes, other);
            assert!(salvage::check(Some(&file), Some(&copy)).is_err(), "bytes {at} and {other}");
            assert_eq!(salvage::recover(&file, &copy).records, intact, "bytes {at} and {other}");
        }
    }
}

#[test]
fn a_damaged_missing_or_old_data_file_is_salvaged_and_kept() {
    let (bytes, model, backup) = history();
    let flips = [0, FILE_MAGIC.len() - 1, bytes.len() / 2, bytes.len() - 1].map(|at| Some(flipped(&bytes, at)));
    for file in flips.into_iter().chain([None, Some(Vec::new()), Some(backup)]) {
        let (found, salvage) = open([file, Some(bytes.clone())]);
        assert!(salvage.unwrap().is_from_intact_copy);
        assert_eq!(values(&found), values(&model));
        assert!(found.values().all(|(revision, _)| *revision > 1000), "revisions are never reused: {found:?}");
    }
}

#[test]
fn damage_without_a_usable_copy_costs_only_the_damaged_frame_and_is_reported() {
    let (bytes, ..) = history();
    let in_a = flipped(&bytes, FILE_MAGIC.len() + HEADER_BYTES);
    let in_d = flipped(&bytes, bytes.len() - 1);
    for (file, expected) in [(in_a, [("b", 3), ("d", 4)]), (in_d, [("a", 1), ("b", 3)])] {
        for copy in [None, Some(Vec::new()), Some(file.clone())] {
            let (found, salvage) = open([Some(file.clone()), copy]);
            assert!(!salvage.unwrap().is_from_intact_copy);
            assert_eq!(values(&found), expected);
        }
    }
}

#[test]
fn a_crash_or_a_damaged_copy_is_no_reason_for_a_salvage() {
    let (bytes, model, backup) = history();
    let torn = [&bytes[..], &bytes[FILE_MAGIC.len()..][..HEADER_BYTES + 3]].concat();
    let lagging = bytes[..bytes.len() - 5].to_vec();
    let cases = [(&torn, Some(&bytes)), (&torn, Some(&lagging)), (&bytes, None), (&bytes, Some(&backup))];
    for (file, copy) in cases.into_iter().chain([(&bytes, Some(&flipped(&bytes, 50)))]) {
        let (found, salvage) = open([Some(file.clone()), copy.cloned()]);
        assert!(salvage.is_none() && found == model, "{salvage:?}");
    }
}

#[test]
fn a_salvage_on_a_full_file_system_changes_nothing_and_can_be_repeated() {
    let (bytes, model, _) = history();
    let damaged = flipped(&bytes, 50);
    let (directory, path) = lay_out(&[Some(damaged.clone()), Some(bytes)]);
    // The link is removed with the partial file, which is like freeing space.
    std::os::unix::fs::symlink("/dev/full", directory.path().join("data.new")).unwrap();
    let options = StoreOptions { on_salvage: |objects, _| drop(objects.remove(&key("a"))), ..StoreOptions::default() };
    let error = Store::open(&path, options.clone()).unwrap_err().to_string();
    assert!(error.contains("No space left") && error.contains("is corrupt"), "{error}");
    assert_eq!(std::fs::read(&path).unwrap(), damaged);
    let store = Store::open(&path, options).unwrap();
    assert!(store.salvage().unwrap().kept[0].ends_with("data.damaged-1"));
    assert_eq!(values(&payloads(&store)), values(&model)[1..], "the hook's change is included");
}

#[test]
fn commits_succeed_while_the_copy_cannot_be_written() {
    let (directory, path) = lay_out(&[None, None]);
    std::os::unix::fs::symlink("/dev/full", directory.path().join("data.copy.new")).unwrap();
    let store = Store::open(&path, StoreOptions::default()).unwrap();
    run(store.commit(key("a"), Expect::Absent, Some(object(1)))).unwrap();
    drop(store);
    let store = Store::open(&path, StoreOptions::default()).unwrap();
    assert!(store.salvage().is_none() && payloads(&store).len() == 1);
}

#[test]
fn files_of_another_format_version_are_not_salvaged() {
    let newer = flipped(&history().0, FILE_MAGIC.len() - 1);
    let (_directory, path) = lay_out(&[Some(newer.clone()), Some(newer)]);
    assert!(matches!(Store::open(&path, StoreOptions::default()), Err(StoreError::OtherFormat(_))));
}

/// One step of a random program.
#[derive(Debug, Clone)]
enum Step {
    Put(u8, u64),
    Delete(u8),
    Reopen,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0_u8..6, any::<u64>()).prop_map(|(name, payload)| Step::Put(name, payload)),
        3 => (0_u8..6).prop_map(Step::Delete),
        1 => Just(Step::Reopen),
    ];
    prop::collection::vec(step, 1..40)
}

type Model = BTreeMap<String, (u64, u64)>;

/// Runs a program against a store and the model, comparing after each step. Returns the model after each revision.
async fn run_program(path: &std::path::Path, options: &StoreOptions, program: &[Step]) -> Vec<Model> {
    let mut store = Store::open(path, options.clone()).unwrap();
    let mut model = Model::new();
    let mut models = vec![model.clone()];
    for step in program {
        let (name, payload) = match step {
            Step::Put(name, payload) => (name.to_string(), Some(*payload)),
            Step::Delete(name) => (name.to_string(), None),
            Step::Reopen => {
                drop(store);
                store = Store::open(path, options.clone()).unwrap();
                assert_eq!(payloads(&store), model);
                continue;
            }
        };
        let expect = model.get(&name).map_or(Expect::Absent, |&(revision, _)| Expect::Revision(revision));
        if payload.is_none() && expect == Expect::Absent {
            continue;
        }
        let entry = store.commit(key(&name), expect, payload.map(object)).await.unwrap();
        match payload {
            Some(payload) => model.insert(name, (entry.revision, payload)),
            None => model.remove(&name),
        };
        models.push(model.clone());
        assert_eq!(entry.revision as usize, models.len() - 1);
        assert_eq!(payloads(&store), model);
    }
    models
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn the_store_behaves_as_a_map_across_reopens_and_compactions(program in steps()) {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { compact_bytes_min: 256, ..StoreOptions::default() };
        run(run_program(&directory.path().join("data"), &options, &program));
    }

    #[test]
    fn past_lists_equal_the_model_at_that_revision(program in steps()) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let models = run(run_program(&path, &StoreOptions::default(), &program));
        let store = Store::open(&path, StoreOptions::default()).unwrap();
        for (revision, model) in models.iter().enumerate() {
            let listing = store.list(&Scope::all(), None, Some(revision as u64)).unwrap();
            let seen: Model = listing.entries.iter().map(|(key, entry)| {
                (key.name.clone(), (entry.revision, entry.value["payload"].as_u64().unwrap()))
            }).collect();
            prop_assert_eq!(&seen, model);
        }
    }
}

/// Cuts the file at every byte, as a crash in the middle of any write would: what opens must be a state that was
/// acknowledged, and the newest whose frame is whole.
#[test]
fn every_truncation_opens_as_the_newest_whole_state() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    let program: Vec<Step> =
        (0..12).map(|n| if n % 4 == 3 { Step::Delete(0) } else { Step::Put(n % 3, u64::from(n)) }).collect();
    let models = run(run_program(&path, &StoreOptions::default(), &program));
    let whole = std::fs::read(&path).unwrap();
    let base = FILE_MAGIC.len() + HEADER_BYTES;
    for cut in base..=whole.len() {
        let scan = log::scan(&whole[..cut]).unwrap();
        let (_directory, path) = lay_out(&[Some(whole[..cut].to_vec()), Some(whole[..scan.good_bytes].to_vec())]);
        let store = Store::open(&path, StoreOptions::default()).unwrap();
        let expected = scan.frames.iter().filter(|frame| frame.kind == FrameKind::Log).count();
        assert_eq!(payloads(&store), models[expected], "cut at {cut}");
        assert_eq!(store.revision() as usize, expected);
    }
}

#[test]
fn a_snapshot_keeps_objects_and_revisions_and_is_a_data_file() {
    run(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshot");
        let store = Store::in_memory(StoreOptions::default());
        for name in ["c", "b", "a"] {
            store.commit(key(name), Expect::Absent, Some(object(1))).await.unwrap();
            write_snapshot(&path, &store.list(&Scope::all(), None, None).unwrap()).unwrap();
        }
        // After a deletion, no object has the revision of the store.
        store.commit(key("b"), Expect::Revision(2), None).await.unwrap();
        let written = store.list(&Scope::all(), None, None).unwrap();
        write_snapshot(&path, &written).unwrap();

        let contents = |listing: Listing| {
            let entries = listing.entries.into_iter().map(|(key, entry)| (key, entry.revision, entry.value));
            (listing.revision, entries.collect::<Vec<_>>())
        };
        assert_eq!(contents(read_snapshot(&path).unwrap()), contents(written));
        let opened = Store::open(&path, StoreOptions::default()).unwrap();
        assert!(opened.salvage().is_none());
        assert_eq!(payloads(&opened), payloads(&store));
        assert_eq!(opened.commit(key("d"), Expect::Absent, Some(object(2))).await.unwrap().revision, 5);
    });
}

#[test]
fn a_missing_truncated_or_corrupt_snapshot_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    assert!(matches!(read_snapshot(&path), Err(StoreError::Open { .. })));
    write_snapshot(&path, &Listing::restored([(key("a"), object(1)), (key("b"), object(2))].into(), 0)).unwrap();
    let intact = std::fs::read(&path).unwrap();
    for offset in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[offset] ^= 1;
        for damaged in [&intact[..offset], &flipped[..]] {
            std::fs::write(&path, damaged).unwrap();
            assert!(matches!(read_snapshot(&path), Err(StoreError::Corrupt { .. })), "damage at byte {offset}");
        }
    }
}

#[test]
fn replacing_the_objects_wakes_and_expires_every_watcher() {
    run(async {
        let store = Store::in_memory(StoreOptions::default());
        let entry = store.commit(key("a"), Expect::Absent, Some(object(1))).await.unwrap();
        let scopes = [Scope::all(), Scope::resource("things.test", None), Scope::resource("other.test", None)];
        let mut watchers = scopes.map(|scope| store.watch(scope, 1).unwrap());
        watchers.iter_mut().for_each(|watcher| watcher.wake.mark_unchanged());
        store.shared.lock().replace([(key("b"), Entry { revision: 7, ..entry })].into(), 9);

        // The caller of `replace` wakes the watchers of all resources.
        assert!(watchers[1..].iter().all(|watcher| watcher.wake.has_changed().unwrap()));
        for mut watcher in watchers {
            assert!(matches!(watcher.take_ready(), Err(StoreError::Expired { .. })));
        }
        assert_eq!(payloads(&store), BTreeMap::from([("b".to_owned(), (7, 1))]));
        assert!(matches!(store.list(&Scope::all(), None, Some(8)), Err(StoreError::Expired { .. })));
        let mut watcher = store.watch(Scope::resource("things.test", None), 9).unwrap();
        store.commit(key("b"), Expect::Revision(7), None).await.unwrap();
        assert_eq!(watcher.next().await.unwrap()[0].revision, 10);
    });
}
