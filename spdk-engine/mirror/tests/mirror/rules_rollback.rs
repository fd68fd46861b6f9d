//! Replicas that were restored to an earlier image (rule 24).

use std::collections::{BTreeMap, VecDeque};

use crate::common::{Bench, MS, REGION, opened, replica, set, warm, with_bits};
use mirror_core::format::{META_BLOCK_BYTES, ReplicaState, newest_superblock};
use mirror_core::{
    Checkpoint, Config, DropReason, EngineIncarnation, Event, Input, LegId, MetaUnreadable, Nanos, OpenAction,
    OpenError, OpenEvent, OpenInput, OpenParams, OpenWaits, Opener, OpenerParams, Options, Payload, PromoteError,
    ReplicaFacts, StopReason, UpdateOutcome, UpdateReason, VolumeId,
};

const SECOND: Nanos = 1_000 * MS;
const NAMES: [&str; 2] = ["a", "b"];

/// Returns the metadata area of a leg.
fn image(b: &Bench, leg: u32) -> Vec<u8> {
    b.disks[&LegId(leg)].clone()
}

fn checkpoint_of(image: &[u8]) -> Checkpoint {
    Checkpoint::of(newest_superblock(image).as_ref())
}

/// Advances one second, and returns whether the mirror requested that its checkpoints be recorded.
fn tick(b: &mut Bench) -> bool {
    b.events.clear();
    b.advance(SECOND);
    b.settle();
    b.events.contains(&Event::Checkpointed)
}

/// Writes, and waits until a checkpoint covers the write and the volume is idle.
fn write_and_rest(b: &mut Bench) {
    warm(b, 1);
    for _ in 0..20 {
        tick(b);
    }
}

/// Closes cleanly, and returns the record.
fn close(b: &mut Bench) -> Config {
    b.input(Input::Close);
    b.settle();
    b.asked().next.clone()
}

/// Outcome of an open.
struct Opened {
    result: Result<OpenParams, OpenError>,
    reported: Vec<String>,
}

/// Opens with the replicas that have an image. An empty image cannot be read.
fn open(record: &Config, images: &[(&str, &[u8])], facts: &ReplicaFacts) -> Opened {
    let mut opener = Opener::new(OpenerParams {
        volume: VolumeId::new("v").unwrap(),
        block_size: 512,
        engine_incarnation: EngineIncarnation::new("e6").unwrap(),
        min_in_sync: 0,
        lineage: None,
        local: [].into(),
        unreachable: Default::default(),
        log: None,
        dead_engines: [record.engine_incarnation.clone()].into(),
        unserved: None,
        previous: None,
        options: Options { region_blocks: REGION, ..Options::default() },
        waits: OpenWaits::default(),
    });
    let image = |name: &str| images.iter().find(|(of, _)| *of == name).map(|(_, image)| *image);
    let mut inputs = VecDeque::from([OpenInput::Start]);
    let mut legs = BTreeMap::new();
    let mut reported = Vec::new();
    for now in (1..10_000).map(|step| step * 10 * MS) {
        let mut out = Vec::new();
        opener.apply(now, inputs.pop_front().unwrap_or(OpenInput::Tick), &mut out);
        opener.check_invariants().unwrap();
        for action in out {
            match action {
                OpenAction::ReadRecord => inputs.push_back(OpenInput::RecordRead { result: Ok(record.clone()) }),
                OpenAction::DoCas { cas, .. } => {
                    inputs.push_back(OpenInput::CasAnswer { cas, outcome: UpdateOutcome::Committed });
                }
                OpenAction::Promote { replica, .. } => {
                    let result = image(replica.as_str()).map(|_| facts.clone()).ok_or(PromoteError::Unreachable);
                    inputs.push_back(OpenInput::Promoted { replica, result });
                }
                OpenAction::Connect { leg, replica } => {
                    legs.insert(leg, image(replica.as_str()).unwrap());
                    inputs.push_back(OpenInput::Connected { leg, up: true });
                }
                OpenAction::ReadMeta { leg, blocks, .. } => {
                    let bytes = legs[&leg].get(..blocks as usize * META_BLOCK_BYTES);
                    inputs.push_back(OpenInput::MetaRead { leg, result: bytes.map(Into::into).ok_or(MetaUnreadable) });
                }
                OpenAction::Event(OpenEvent::RolledBack(rollback)) => reported.push(rollback.replica.to_string()),
                OpenAction::Ready(params) => return Opened { result: Ok(*params), reported },
                OpenAction::Failed { reason } => return Opened { result: Err(reason), reported },
                OpenAction::Event(_) | OpenAction::WakeAt { .. } => {}
            }
        }
    }
    panic!("the opener does not finish");
}

fn facts() -> ReplicaFacts {
    ReplicaFacts::default()
}

fn blank() -> Vec<u8> {
    vec![0; 64 * META_BLOCK_BYTES]
}

#[test]
fn rule_24_every_write_is_reported_within_the_interval_and_an_idle_volume_reports_nothing() {
    let mut b = opened(&NAMES, &[]);
    let mut reports = 0;
    let mut unreported = VecDeque::new();
    for second in 0..60 {
        if second < 31 {
            warm(&mut b, second % 3);
            unreported.push_back((second, checkpoint_of(&image(&b, 0))));
        }
        if tick(&mut b) {
            reports += 1;
            unreported.retain(|(_, at)| b.core.record().checkpoints[&replica("a")] <= *at);
        }
        assert!(unreported.front().is_none_or(|(written, _)| second < written + 5), "second {second}: {unreported:?}");
    }
    assert_eq!(reports, 7, "one report for every 5 seconds with writes");
    let writes = b.core.status().meta_writes;
    assert!((0..30).all(|_| !tick(&mut b)));
    assert_eq!(b.core.status().meta_writes, writes);
}

#[test]
fn rule_24_host_writes_do_not_wait_for_a_checkpoint() {
    let mut b = opened(&NAMES, &[]);
    warm(&mut b, 1);
    b.advance(3 * SECOND);
    warm(&mut b, 1);
    b.advance(2 * SECOND);
    b.settle_io();
    assert!(b.metas.iter().any(|meta| meta.superblock().is_some()), "a checkpoint is being written");
    let write = b.write(REGION, 1);
    b.reply_all(write);
    assert_eq!(b.result_of(write), Some(Ok(())));
}

#[test]
fn rule_24_an_image_from_just_before_a_clean_close_is_detected() {
    let mut b = opened(&NAMES, &[]);
    warm(&mut b, 1);
    let old = image(&b, 0);
    let record = close(&mut b);
    for old in [old, blank()] {
        let opened = open(&record, &[("a", &old), ("b", &image(&b, 1))], &facts());
        let config = opened.result.unwrap().config;
        assert_eq!((config.in_sync, config.rebuilding, opened.reported), (set(&["b"]), set(&["a"]), vec!["a".into()]));
    }
    let untouched = open(&record, &[("a", &image(&b, 0)), ("b", &image(&b, 1))], &facts());
    assert_eq!((untouched.result.unwrap().config.in_sync, untouched.reported), (set(&NAMES), vec![]));
}

#[test]
fn rule_24_a_peer_or_the_record_alone_is_evidence_after_a_crash() {
    let mut b = opened(&NAMES, &[]);
    let stale_record = b.core.record();
    let old = [image(&b, 0), image(&b, 1)];
    write_and_rest(&mut b);
    assert_eq!(open(&stale_record, &[("a", &old[0]), ("b", &image(&b, 1))], &facts()).reported, ["a"]);
    let images: [(&str, &[u8]); 2] = [("a", &old[0]), ("b", &old[1])];
    for reachable in [&images[..], &images[..1]] {
        let refusal = open(&b.core.record(), reachable, &facts()).result.unwrap_err();
        assert!(matches!(&refusal, OpenError::RolledBack(found) if found.len() == reachable.len()), "{refusal}");
    }
}

#[test]
fn rule_24_a_crash_at_any_metadata_write_is_no_rollback_and_no_loss() {
    let mut b = Bench::with_disks(with_bits(&NAMES, &[], 1, &[]), [(LegId(0), blank()), (LegId(1), blank())].into());
    let volatile = ReplicaFacts { volatile: true, instance: "boot".to_owned(), ..facts() };
    for leg in [0, 1] {
        b.input(Input::LegInstance { leg: LegId(leg), instance: volatile.instance.clone() });
    }
    for _ in 0..40 {
        let opened = open(&b.core.record(), &[("a", &image(&b, 0)), ("b", &image(&b, 1))], &volatile);
        let params = opened.result.unwrap();
        assert_eq!((params.config.in_sync, params.hosts_must_detach, opened.reported), (set(&NAMES), false, vec![]));
        match b.metas.last().cloned() {
            Some(meta) => b.finish_meta(&meta, Ok(())),
            None if b.ios.is_empty() => {
                b.write(0, 1);
                b.advance(5 * SECOND);
            }
            None => b.settle_io(),
        }
    }
}

#[test]
fn rule_24_a_replica_that_cannot_be_verified_is_no_source_and_is_not_accused() {
    let mut b = opened(&NAMES, &[]);
    let record = close(&mut b);
    let opened = open(&record, &[("a", &[]), ("b", &image(&b, 1))], &facts());
    assert_eq!((opened.result.unwrap().config.in_sync, opened.reported), (set(&["b"]), vec![]));
    assert_eq!(open(&record, &[("a", &[])], &facts()).result.unwrap_err(), OpenError::Unread(set(&["a"])));
}

#[test]
fn rule_24_a_reboot_of_a_replica_that_ignores_flushes_is_a_lost_cache() {
    let mut b = without_flushes();
    let old = image(&b, 0);
    write_and_rest(&mut b);
    let opened = open(&b.core.record(), &[("a", &old)], &booted("2"));
    assert_eq!((opened.result.unwrap().hosts_must_detach, opened.reported), (true, vec![]));
}

/// An open volume whose replicas ignore flushes.
fn without_flushes() -> Bench {
    let mut params = with_bits(&NAMES, &[], 1, &[]);
    params.legs.iter_mut().for_each(|leg| leg.instance = booted("1").instance);
    let mut b = Bench::new(params);
    b.start();
    b
}

fn booted(boot: &str) -> ReplicaFacts {
    ReplicaFacts { volatile: true, instance: mirror_core::instance_ignoring_flushes(boot), ..facts() }
}

#[test]
fn rule_28_replicas_that_ignore_flushes_are_resynchronized_after_a_reboot_despite_a_clean_close() {
    let mut b = without_flushes();
    write_and_rest(&mut b);
    let record = close(&mut b);
    let reopened = |boot| {
        let params = open(&record, &[("a", &image(&b, 0)), ("b", &image(&b, 1))], &booted(boot)).result.unwrap();
        assert!(!params.hosts_must_detach);
        Bench::new(params).core.status().inherited_regions
    };
    assert_eq!((reopened("1"), reopened("2")), (0, crate::common::geometry().regions()));
}

#[test]
fn rule_28_a_replica_that_ignores_flushes_leaves_after_a_reboot_and_is_copied_in_full() {
    let mut b = without_flushes();
    write_and_rest(&mut b);
    let rebooted = |leg| Input::LegInstance { leg: LegId(leg), instance: booted("2").instance };
    b.lose(1);
    b.input(rebooted(1));
    b.input(Input::LegBack { leg: LegId(1), cache_lost: true });
    b.settle();
    b.commit();
    assert_eq!(b.drops, [(LegId(1), DropReason::CacheLost)]);

    b.disks.insert(LegId(2), image(&b, 1));
    b.input(Input::AddLeg { leg: LegId(2), replica: replica("b"), local: false });
    b.input(rebooted(2));
    b.commit();
    b.settle_meta();
    assert_eq!(b.core.status().rebuilds[0].total, crate::common::BLOCKS);
}

#[test]
fn rule_24_in_strict_mode_the_replica_stays_unread_and_writes_wait_for_its_rebuild() {
    let mut first = Bench::new(with_bits(&NAMES, &[], 2, &[]));
    first.start();
    let old = image(&first, 0);
    let record = close(&mut first);
    let params = open(&record, &[("a", &old), ("b", &image(&first, 1))], &facts()).result.unwrap();
    assert_eq!(params.config.in_sync, set(&NAMES));
    let mut b = Bench::with_disks(params, [(LegId(0), old.clone()), (LegId(1), image(&first, 1))].into());
    b.start();
    let superblock = newest_superblock(&image(&b, 0)).unwrap();
    assert_eq!((superblock.checkpoint, superblock.state), (checkpoint_of(&old), ReplicaState::Rebuilding));
    let write = b.write(0, 1);
    while b.result_of(write).is_none() {
        assert!(b.ios_of(write).is_empty() || b.core.status().inherited_regions == 0);
        let io = b.ios[0];
        assert!(io.leg == LegId(1) || io.op != mirror_core::Op::Read, "{io:?}");
        b.finish(io, Ok(()));
        b.settle_meta();
    }
    b.settle();
    assert!(checkpoint_of(&image(&b, 0)) > record.checkpoints[&replica("a")]);
}

/// Restores a leg while the engine runs, within the grace window.
fn restore(b: &mut Bench, leg: u32, image: Vec<u8>) {
    b.lose(leg);
    b.disks.insert(LegId(leg), image);
    b.back(leg);
}

#[test]
fn rule_24_a_replica_that_reconnects_behind_its_checkpoint_leaves() {
    let mut b = opened(&NAMES, &[]);
    let old = image(&b, 0);
    write_and_rest(&mut b);
    restore(&mut b, 0, old);
    let reads = [b.read(0, 1), b.read(0, 1)];
    b.settle_meta();
    assert!(reads.iter().all(|read| !b.legs_of(*read).contains(&0)));
    assert_eq!((b.asked().reason, &b.asked().next.in_sync), (UpdateReason::Leave, &set(&["b"])));
    b.commit();
    assert_eq!(b.drops, [(LegId(0), DropReason::RolledBack)]);
}

#[test]
fn rule_24_the_core_stops_when_the_replica_cannot_leave() {
    let mut b = opened(&["a"], &[]);
    let old = image(&b, 0);
    write_and_rest(&mut b);
    restore(&mut b, 0, old);
    b.settle_meta();
    assert_eq!(b.stopped, Some(StopReason::RolledBack { leg: LegId(0) }));
}

#[test]
fn rule_24_writes_after_the_last_checkpoint_are_copied_to_a_replica_that_reconnects() {
    let mut b = opened(&NAMES, &[]);
    write_and_rest(&mut b);
    let old = image(&b, 0);
    warm(&mut b, 3);
    restore(&mut b, 0, old);
    b.start();
    let copies = |b: &Bench| b.copies().iter().map(|io| (io.leg.0, io.lba / REGION)).collect::<Vec<_>>();
    assert_eq!(copies(&b), [(1, 3)], "the region is read from the replica that stayed");
    b.settle();
    assert!(b.updates.is_empty() && !b.has_event(|event| matches!(event, Event::RolledBack { .. })));
}

#[test]
fn rule_24_the_generations_of_a_rolled_back_rebuild_target_are_not_trusted() {
    for rolled_back in [false, true] {
        let mut b = opened(&NAMES, &[]);
        let old = image(&b, 1);
        write_and_rest(&mut b);
        b.lose(1);
        b.advance(SECOND);
        b.agree();
        b.commit();
        b.settle();
        if rolled_back {
            b.disks.insert(LegId(1), old);
        }
        b.input(Input::AddLeg { leg: LegId(1), replica: replica("b"), local: false });
        b.commit();
        b.start();
        assert_eq!(b.has_event(|event| matches!(event, Event::RolledBack { .. })), rolled_back);
        let compares = !b.hashes.is_empty()
            || b.ios.iter().any(|io| matches!(io.payload, Payload::Copy(_)) && io.lba == 0 && io.blocks > 0);
        assert_eq!(compares, rolled_back, "region 0 was never written");
    }
}
