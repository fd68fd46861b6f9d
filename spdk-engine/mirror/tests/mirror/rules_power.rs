//! Volatile caches and power (rule 1).

use std::sync::Arc;

use crate::common::{self, Bench, MS, REGION, config, params, regions, replica, set, superblock, with_bits};
use mirror_core::format::{META_BLOCK_BYTES, ReplicaState, Superblock, encode_bits};
use mirror_core::{
    Checkpoint, Config, EngineIncarnation, Epoch, Input, LegError, LegId, MetaUnreadable, OpenAction, OpenError,
    OpenEvent, OpenInput, OpenParams, OpenWaits, Opener, OpenerParams, Options, PromoteError, ReplicaFacts, StopReason,
    UpdateOutcome, VolumeId,
};

/// An opener that has activated replicas with the given boot IDs.
struct Opening {
    opener: Opener,
    now: u64,
    out: Vec<OpenAction>,
}

impl Opening {
    fn new(record: &Config, instances: &[(&str, &str)], volatile: bool) -> Self {
        let opener = Opener::new(OpenerParams {
            volume: VolumeId::new("v").unwrap(),
            block_size: 512,
            engine_incarnation: EngineIncarnation::new("e6").unwrap(),
            min_in_sync: 0,
            lineage: None,
            local: [].into(),
            unreachable: Default::default(),
            log: None,
            dead_engines: [EngineIncarnation::new("e5").unwrap()].into(),
            unserved: None,
            previous: None,
            options: Options { region_blocks: REGION, ..Options::default() },
            waits: OpenWaits::default(),
        });
        let mut b = Self { opener, now: 1, out: Vec::new() };
        b.input(OpenInput::Start);
        b.input(OpenInput::RecordRead { result: Ok(record.clone()) });
        b.commit();
        for (name, instance) in instances {
            let facts = ReplicaFacts { volatile, instance: (*instance).to_owned(), idle_ns: 0 };
            b.input(OpenInput::Promoted { replica: replica(name), result: Ok(facts) });
        }
        b
    }

    fn input(&mut self, input: OpenInput) {
        self.opener.apply(self.now, input, &mut self.out);
        self.opener.check_invariants().unwrap();
    }

    fn commit(&mut self) {
        let cas = self.out.iter().rev().find_map(|a| match a {
            OpenAction::DoCas { cas, .. } => Some(*cas),
            _ => None,
        });
        self.input(OpenInput::CasAnswer { cas: cas.unwrap(), outcome: UpdateOutcome::Committed });
    }

    /// Connects all legs and returns superblocks with the given boot IDs. A leg with `None` does not connect.
    fn connect(&mut self, recorded: &[(&str, Option<&str>)]) {
        self.connect_with(recorded, ReplicaState::Member);
    }

    fn connect_with(&mut self, recorded: &[(&str, Option<&str>)], state: ReplicaState) {
        for (leg, (_, instance)) in (0u32..).zip(recorded) {
            self.input(OpenInput::Connected { leg: LegId(leg), up: instance.is_some() });
        }
        for (leg, (name, instance)) in (0u32..).zip(recorded) {
            if let Some(instance) = instance {
                self.input(OpenInput::MetaRead { leg: LegId(leg), result: Ok(area(name, instance, state)) });
            }
        }
        self.now += 10_000 * MS;
        self.input(OpenInput::Tick);
    }

    fn proposed(&self) -> Config {
        let next = self.out.iter().rev().find_map(|a| match a {
            OpenAction::DoCas { next, .. } => Some(next.clone()),
            _ => None,
        });
        next.unwrap()
    }

    fn failed(&self) -> Option<OpenError> {
        self.out.iter().find_map(|a| match a {
            OpenAction::Failed { reason } => Some(reason.clone()),
            _ => None,
        })
    }

    fn ready(&self) -> Option<OpenParams> {
        self.out.iter().find_map(|a| match a {
            OpenAction::Ready(params) => Some((**params).clone()),
            _ => None,
        })
    }
}

/// Returns a metadata area with an empty bitmap and the given boot ID.
fn area(name: &str, instance: &str, state: ReplicaState) -> Arc<[u8]> {
    let mut bytes = vec![0; META_BLOCK_BYTES];
    bytes.extend(Superblock { state, ..superblock(name, 5, instance) }.encode().unwrap());
    encode_bits(&regions(&[]), 0, &mut bytes);
    bytes.into()
}

#[test]
fn rule_01_a_member_whose_instance_changed_is_no_source_while_one_is_unchanged() {
    let mut b = Opening::new(&config(&["a", "b"], &[], 1), &[("a", "a2"), ("b", "b1")], true);
    b.connect(&[("a", Some("a1")), ("b", Some("b1"))]);
    let next = b.proposed();
    assert_eq!((next.in_sync, next.rebuilding), (set(&["b"]), set(&["a"])), "a is copied in full");
    b.commit();
    assert!(!b.ready().unwrap().hosts_must_detach);
}

#[test]
fn rule_01_a_superblock_of_an_older_engine_is_good_enough() {
    // The engine of epoch 6 crashed before it wrote superblocks. Power was never lost.
    let record = Config { epoch: Epoch(6), ..config(&["a", "b"], &[], 1) };
    let mut b = Opening::new(&record, &[("a", "a1"), ("b", "b1")], true);
    b.connect(&[("a", Some("a1")), ("b", Some("b1"))]);
    let params = b.ready().unwrap();
    assert_eq!((params.config.in_sync, params.hosts_must_detach), (set(&["a", "b"]), false));
}

#[test]
fn rule_01_when_none_is_unchanged_hosts_must_detach() {
    let mut b = Opening::new(&config(&["a", "b"], &[], 1), &[("a", "a2"), ("b", "b2")], true);
    b.connect(&[("a", Some("a1")), ("b", Some("b1"))]);
    let params = b.ready().unwrap();
    assert!(params.hosts_must_detach && !params.flushed);
    assert_eq!(params.config.in_sync, set(&["a", "b"]));
    let told = OpenEvent::Changed { replicas: set(&["a", "b"]), hosts_must_detach: true };
    assert!(b.out.contains(&OpenAction::Event(told)));
}

#[test]
fn rule_01_a_member_that_could_not_be_asked_may_be_the_unchanged_one() {
    let mut b = Opening::new(&config(&["a", "b"], &[], 1), &[("a", "a2"), ("b", "b1")], true);
    b.connect(&[("a", Some("a1")), ("b", None)]);
    assert!(b.ready().is_none());
    assert!(b.out.contains(&OpenAction::Failed { reason: OpenError::Unread(set(&["b"])) }));
}

#[test]
fn rule_01_disks_without_a_volatile_cache_need_nothing_more() {
    let mut b = Opening::new(&config(&["a", "b"], &[], 1), &[("a", "a2"), ("b", "b2")], false);
    b.connect(&[("a", Some("a1")), ("b", Some("b1"))]);
    let params = b.ready().unwrap();
    assert_eq!((params.config.in_sync, params.hosts_must_detach), (set(&["a", "b"]), false));
}

#[test]
fn rule_01_after_a_clean_close_everything_was_flushed() {
    let record = Config { clean: true, ..config(&["a", "b"], &[], 1) };
    let mut b = Opening::new(&record, &[("a", "a2"), ("b", "b2")], true);
    b.connect(&[("a", Some("a1")), ("b", Some("b1"))]);
    b.commit();
    let params = b.ready().unwrap();
    assert!(params.flushed && !params.hosts_must_detach);
}

#[test]
fn rule_01_what_was_closed_in_order_lost_nothing_though_an_opening_failed_since() {
    // The open has failed after it marked the record unclean.
    let record = Config { epoch: Epoch(6), ..config(&["a", "b"], &[], 1) };
    let mut b = Opening::new(&record, &[("a", "a2"), ("b", "b2")], true);
    b.connect_with(&[("a", Some("a1")), ("b", Some("b1"))], ReplicaState::ClosedClean);
    let params = b.ready().unwrap();
    assert_eq!((params.config.in_sync, params.hosts_must_detach), (set(&["a", "b"]), false));
}

#[test]
fn rule_01_strict_mode_resyncs_a_changed_replica_before_serving() {
    let mut b = Opening::new(&config(&["a", "b"], &[], 2), &[("a", "a2"), ("b", "b1")], true);
    b.connect(&[("a", Some("a1")), ("b", Some("b1"))]);
    let params = b.ready().unwrap();
    assert_eq!(params.config.in_sync.len(), 2);
    let changed: Vec<_> = params.legs.iter().filter(|l| l.changed).map(|l| l.replica.clone()).collect();
    assert_eq!(changed, [replica("a")]);
    let options = Options { region_blocks: REGION, ..common::params(&["a"], &[], 1).options };
    let mut core = Bench::new(OpenParams { options, ..params });
    assert_eq!(core.core.status().inherited_regions, 16, "nobody knows where a lacks something");
    let r = core.read(5, 1);
    core.back(0);
    core.back(1);
    assert!(named(&mut core).contains(&(0, String::new())), "until it is equal it may lack something");
    let flush = core.host(mirror_core::Op::Flush, 0, 0);
    assert!(core.ios_of(flush).is_empty(), "a flush waits until a has the writes that it covers");
    let copied: Vec<u32> = core.copies().iter().map(|io| io.leg.0).collect();
    assert!(!copied.is_empty() && copied.iter().all(|leg| *leg == 1), "read from b alone: {copied:?}");
    core.settle_io();
    assert_eq!(core.result_of(r), Some(Ok(())));
    assert_eq!(core.core.status().inherited_regions, 0);
    assert!(named(&mut core).contains(&(0, "a2".to_owned())));
    core.settle_io();
    assert_eq!(core.result_of(flush), Some(Ok(())));
    for _ in 0..4 {
        let r = core.read(9, 1);
        core.settle_io();
        assert_eq!(core.result_of(r), Some(Ok(())));
    }
}

#[test]
fn rule_01_when_the_only_unchanged_member_goes_the_changed_ones_serve_nothing() {
    let mut p = with_bits(&["a", "b", "c"], &[], 2, &[]);
    p.legs[1].changed = true;
    p.legs[2].changed = true;
    let mut b = Bench::new(p);
    b.settle_meta();
    let r = b.read(5, 1);
    let reads = b.copies();
    b.finish(reads[0], Err(LegError::Media));
    assert!(b.updates.is_empty(), "before any update that makes them the set");
    assert!(matches!(b.stopped, Some(StopReason::CacheLost { .. })), "{:?}", b.events);
    assert_eq!(b.result_of(r), Some(Err(mirror_core::HostError::PathGone)));
}

#[test]
fn rule_01_a_lost_cache_stops_the_mirror_if_the_in_sync_set_is_at_its_minimum() {
    let mut b = Bench::automatic(params(&["a", "b"], &[], 2));
    let w = b.write(0, 1);
    b.reply_all(w);
    b.lose(1);
    b.input(Input::LegBack { leg: LegId(1), cache_lost: true });
    assert_eq!(b.stopped, Some(StopReason::CacheLost { leg: LegId(1) }));
}

#[test]
fn rule_01_what_an_older_engine_wrote_is_lost_with_the_cache_too() {
    let back_without_cache = |flushed: bool| {
        let mut b = Bench::new(OpenParams { flushed, ..params(&["a", "b"], &[], 1) });
        b.lose(1);
        b.input(Input::LegBack { leg: LegId(1), cache_lost: true });
        b.settle_meta();
        b.updates.len()
    };
    assert_eq!((back_without_cache(false), back_without_cache(true)), (1, 0));
}

/// Returns the boot IDs in the superblocks written since the last call.
fn named(b: &mut Bench) -> Vec<(u32, String)> {
    let mut named = Vec::new();
    while let Some(meta) = b.metas.first().cloned() {
        if let Some(superblock) = meta.superblock() {
            named.push((meta.leg.0, superblock.instance));
        }
        b.finish_meta(&meta, Ok(()));
    }
    named.sort();
    named.dedup();
    named
}

#[test]
fn rule_01_superblocks_name_the_instance_and_follow_its_changes() {
    let mut p = with_bits(&["a", "b"], &[], 1, &[]);
    p.legs[0].instance = "a1".to_owned();
    p.legs[1].instance = "b1".to_owned();
    let mut b = Bench::new(p);
    assert_eq!(named(&mut b), [(0, "a1".to_owned()), (1, "b1".to_owned())]);
    b.lose(1);
    b.input(Input::LegInstance { leg: LegId(1), instance: "b2".to_owned() });
    b.input(Input::LegBack { leg: LegId(1), cache_lost: true });
    assert!(named(&mut b).contains(&(1, "b2".to_owned())), "nothing was lost: it holds everything");
}

#[test]
fn rule_01_superblocks_name_no_instance_until_hosts_have_detached() {
    let mut p = with_bits(&["a", "b"], &[], 1, &[]);
    p.legs[0].instance = "a2".to_owned();
    p.legs[1].instance = "b2".to_owned();
    p.hosts_must_detach = true;
    let mut b = Bench::new(p);
    assert_eq!(named(&mut b), [(0, String::new()), (1, String::new())], "the next engine refuses them too");
    b.input(Input::HostsDetached);
    assert_eq!(named(&mut b), [(0, "a2".to_owned()), (1, "b2".to_owned())]);
}

#[test]
fn rule_01_a_member_that_could_not_be_asked_keeps_what_its_superblock_names() {
    let mut p = with_bits(&["a", "b"], &[], 2, &[]);
    p.legs.iter_mut().for_each(|leg| leg.instance = "now".to_owned());
    p.legs[0].changed = true;
    let mut b = Bench::new(p);
    let reads = b.metas.clone();
    for read in reads {
        let mut data = vec![0; META_BLOCK_BYTES];
        data.extend(superblock("a", 4, "then").encode().unwrap());
        b.metas.retain(|meta| meta.io != read.io);
        b.input(Input::MetaRead { leg: read.leg, io: read.io, data: data.into() });
    }
    assert_eq!(named(&mut b), [(0, "then".to_owned()), (1, "now".to_owned())]);
}

#[test]
fn rule_01_a_close_while_hosts_must_detach_is_not_clean() {
    let mut p = with_bits(&["a", "b"], &[], 1, &[]);
    p.hosts_must_detach = true;
    let mut b = Bench::new(p);
    b.settle_meta();
    b.input(Input::Close);
    for _ in 0..4 {
        b.settle_io();
        b.settle_meta();
    }
    assert!(b.closed && b.updates.is_empty(), "{:?}", b.updates);
}

/// `a` was activated and connected, but its session ended before its superblock was read.
fn read_lost() -> Opening {
    let mut b = Opening::new(&config(&["a"], &[], 1), &[("a", "a1")], true);
    b.input(OpenInput::Connected { leg: LegId(0), up: true });
    b.out.clear();
    b.input(OpenInput::MetaRead { leg: LegId(0), result: Err(MetaUnreadable) });
    b
}

impl Opening {
    /// Advances to the next attempt to read `a`, and returns whether it was reactivated.
    fn promote_again(&mut self, instance: &str) -> bool {
        self.out.clear();
        self.now += 250 * MS;
        self.input(OpenInput::Tick);
        let asked = self.out.iter().any(|a| matches!(a, OpenAction::Promote { .. }));
        let facts = ReplicaFacts { volatile: true, instance: instance.to_owned(), idle_ns: 0 };
        self.input(OpenInput::Promoted { replica: replica("a"), result: Ok(facts) });
        asked
    }

    /// Reconnects `a`, and returns whether it is read again.
    fn connect_again(&mut self) -> bool {
        self.input(OpenInput::Connected { leg: LegId(0), up: true });
        self.out.iter().any(|a| matches!(a, OpenAction::ReadMeta { .. }))
    }
}

#[test]
fn rule_01_a_superblock_whose_session_ended_is_read_again_over_a_new_promote() {
    let mut b = read_lost();
    assert!(b.ready().is_none() && b.failed().is_none(), "a late promote of this engine ended it: nothing was lost");
    assert!(b.promote_again("a1"));
    assert!(b.out.iter().any(|a| matches!(a, OpenAction::Connect { leg: LegId(0), .. })));
    assert!(b.connect_again());
    b.input(OpenInput::MetaRead { leg: LegId(0), result: Ok(area("a", "a1", ReplicaState::Member)) });
    let params = b.ready().unwrap();
    assert!(!params.hosts_must_detach && params.legs[0].up);
}

#[test]
fn rule_01_what_a_replica_says_at_the_last_promote_counts() {
    let mut b = read_lost();
    b.promote_again("a2");
    b.connect_again();
    b.input(OpenInput::MetaRead { leg: LegId(0), result: Ok(area("a", "a1", ReplicaState::Member)) });
    let params = b.ready().unwrap();
    assert!(params.hosts_must_detach, "its power was lost between the two promotes");
    assert_eq!(params.legs[0].instance, "a2");
}

#[test]
fn rule_01_an_unreadable_replica_is_not_taken_to_have_lost_its_cache() {
    let mut b = read_lost();
    for attempt in 1..4 {
        assert!(b.ready().is_none(), "attempt {attempt}");
        assert!(b.promote_again("a1") && b.connect_again());
        b.input(OpenInput::MetaRead { leg: LegId(0), result: Err(MetaUnreadable) });
    }
    assert_eq!(b.failed(), Some(OpenError::Unread(set(&["a"]))));
}

/// Opens a volume whose replica `a` fails every read, and whose replica `b` has the boot ID `instance`.
fn open_with_unreadable(record: &Config, instance: &str) -> Opening {
    let mut b = Opening::new(record, &[("a", "a1"), ("b", instance)], true);
    (0..2).for_each(|leg| b.input(OpenInput::Connected { leg: LegId(leg), up: true }));
    b.input(OpenInput::MetaRead { leg: LegId(1), result: Ok(area("b", "b1", ReplicaState::Member)) });
    b.input(OpenInput::MetaRead { leg: LegId(0), result: Err(MetaUnreadable) });
    for _ in 1..4 {
        assert!(b.promote_again("a1") && b.connect_again());
        b.input(OpenInput::MetaRead { leg: LegId(0), result: Err(MetaUnreadable) });
    }
    b
}

#[test]
fn rule_01_a_changed_replica_never_overwrites_an_unreadable_one() {
    for min_in_sync in [1, 2] {
        let unconfirmed = config(&["a", "b"], &[], min_in_sync);
        let checkpoints = [(replica("a"), Checkpoint { epoch: Epoch(5), sequence: 1 })].into();
        for record in [Config { checkpoints, ..unconfirmed.clone() }, unconfirmed] {
            let b = open_with_unreadable(&record, "b2");
            assert_eq!(b.failed(), Some(OpenError::Unread(set(&["a"]))), "{record:?}");
        }
    }
}

#[test]
fn rule_01_an_unchanged_replica_opens_without_an_unreadable_one() {
    let mut b = open_with_unreadable(&config(&["a", "b"], &[], 1), "b1");
    b.commit();
    let params = b.ready().unwrap();
    assert_eq!((params.config.in_sync, params.hosts_must_detach), (set(&["b"]), false));
}

#[test]
fn rule_01_a_replica_that_is_gone_while_its_superblock_is_read_may_be_unchanged() {
    let mut b = read_lost();
    b.now += 5_000 * MS;
    b.input(OpenInput::Tick);
    let failed = b.failed();
    assert_eq!(failed, Some(OpenError::Unread(set(&["a"]))), "not opened, and hosts are not refused: tried again");
}

#[test]
fn rule_15_a_newer_engine_is_found_when_a_superblock_is_read_again() {
    let mut b = read_lost();
    b.now += 250 * MS;
    b.input(OpenInput::Tick);
    b.input(OpenInput::Promoted { replica: replica("a"), result: Err(PromoteError::Newer) });
    assert_eq!(b.failed(), Some(OpenError::Superseded));
}
