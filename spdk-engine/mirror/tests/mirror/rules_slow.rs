//! Slow replicas (rule 34), with hosts that keep a fixed number of commands in flight on modeled devices.

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::{
    Action, DropReason, Event, HostId, Input, LegError, LegId, Mirror, Nanos, Op, Payload, Settings, UpdateOutcome,
};
use proptest::prelude::*;

use crate::common::{BLOCKS, MS, params, replica};

const SECOND: Nanos = 1000 * MS;
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// Period in which a rate limit grants its I/Os, as in Linux.
const SLICE: Nanos = 100 * MS;
/// Time for which a lost packet stalls a TCP connection.
const RETRANSMISSION: Nanos = 200 * MS;

/// A replica's disk and link.
#[derive(Debug, Clone, Copy, Default)]
struct Device {
    /// Mean time for which an I/O occupies the disk, which serves one at a time.
    service: Nanos,
    /// Mean time that an I/O spends on the link, regardless of the others.
    delay: Nanos,
    lost_per_mille: u64,
    /// I/Os per [`SLICE`], or 0 for no limit.
    limit: u64,
    /// Reads take no time on the disk.
    caches_reads: bool,
    /// The node stops for `stopped` at the start of each `period`, unless that is 0.
    stopped: Nanos,
    period: Nanos,
    /// Percentage of each latency that the replica reports as a wait for its share of the disk.
    queued_percent: u64,
}

const FAST: Device = Device {
    service: MS,
    delay: MS / 2,
    lost_per_mille: 0,
    limit: 0,
    caches_reads: false,
    stopped: 0,
    period: 0,
    queued_percent: 0,
};
const SSD: Device = Device { service: MS / 10, delay: MS / 5, ..FAST };
const SLOW_DISK: Device = Device { service: 10 * MS, ..FAST };

#[derive(Debug, Clone, Copy, Default)]
struct Queue {
    disk_free_at: Nanos,
    link_free_at: Nanos,
    slice_end: Nanos,
    granted: u64,
}

struct Load {
    mirror: Mirror,
    now: Nanos,
    random: u64,
    devices: Vec<Device>,
    queues: Vec<Queue>,
    agenda: BTreeMap<(Nanos, u64), Input>,
    /// The waits that replicas report, by the key of their completions in the agenda.
    queued: BTreeMap<(Nanos, u64), Nanos>,
    sequence: u64,
    wake: Option<(Nanos, u64)>,
    depth: u64,
    write_percent: u64,
    in_flight: u64,
    completed: u64,
    /// Host reads and writes that each leg was sent.
    reads: Vec<u64>,
    writes: Vec<u64>,
    drops: Vec<(LegId, DropReason)>,
    events: Vec<Event>,
    /// Decides the result of an I/O from its leg, its first block and its payload.
    result: Box<dyn FnMut(LegId, u64, Payload) -> Result<(), LegError>>,
}

impl Load {
    /// A volume with one replica for each device. The first is local.
    fn new(devices: &[Device], depth: u64, write_percent: u64, seed: u64) -> Self {
        Self::strict(devices, depth, write_percent, seed, 1)
    }

    fn strict(devices: &[Device], depth: u64, write_percent: u64, seed: u64, min_in_sync: u32) -> Self {
        let count = devices.len();
        let mut params = params(&NAMES[..count], &[], min_in_sync);
        params.legs[0].local = true;
        let mut load = Self {
            mirror: Mirror::open(params).unwrap(),
            now: 1,
            random: seed | 1,
            devices: devices.to_vec(),
            queues: vec![Queue::default(); count],
            agenda: BTreeMap::new(),
            queued: BTreeMap::new(),
            sequence: 0,
            wake: None,
            depth,
            write_percent,
            in_flight: 0,
            completed: 0,
            reads: vec![0; count],
            writes: vec![0; count],
            drops: Vec::new(),
            events: Vec::new(),
            result: Box::new(|_, _, _| Ok(())),
        };
        for leg in 0..count {
            load.queues[leg].slice_end = load.below(SLICE);
        }
        load.apply(Input::Configure(Settings { replica_count: count as u32, ..Settings::default() }));
        load
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % bound.max(1)
    }

    fn around(&mut self, mean: Nanos) -> Nanos {
        mean / 2 + self.below(mean)
    }

    /// Returns the time at which an I/O that is sent now completes.
    fn serve(&mut self, leg: usize, op: Op) -> Nanos {
        let device = self.devices[leg];
        let mut queue = self.queues[leg];
        if self.below(1000) < device.lost_per_mille {
            queue.link_free_at = queue.link_free_at.max(self.now + RETRANSMISSION);
        }
        let mut at = self.now.max(queue.link_free_at);
        if !(device.caches_reads && op == Op::Read) {
            at = at.max(queue.disk_free_at);
            if let Some(phase) = at.checked_rem(device.period) {
                at += device.stopped.saturating_sub(phase);
            }
            if device.limit > 0 && queue.granted >= device.limit {
                at = at.max(queue.slice_end);
            }
            while at >= queue.slice_end {
                queue.slice_end += SLICE;
                queue.granted = 0;
            }
            queue.granted += 1;
            at += self.around(device.service);
            queue.disk_free_at = at;
        }
        self.queues[leg] = queue;
        at + self.around(device.delay) + 1
    }

    fn schedule(&mut self, at: Nanos, input: Input) -> (Nanos, u64) {
        self.sequence += 1;
        self.agenda.insert((at, self.sequence), input);
        (at, self.sequence)
    }

    fn apply(&mut self, input: Input) {
        let mut out = Vec::new();
        self.mirror.apply(self.now, input, &mut out);
        for action in out {
            match action {
                Action::LegIo { leg, io, op, lba, payload, .. } => {
                    let index = leg.0 as usize;
                    let counts = if op == Op::Read { &mut self.reads } else { &mut self.writes };
                    counts[index] += u64::from(matches!(payload, Payload::Host(_)));
                    let at = self.serve(index, op);
                    let result = (self.result)(leg, lba, payload);
                    let key = self.schedule(at, Input::LegDone { leg, io, result });
                    let queued = (at - self.now) * self.devices[index].queued_percent / 100;
                    self.queued.extend((queued > 0).then_some((key, queued)));
                }
                Action::MetaIo { leg, io, op: mirror_core::MetaOp::Read { blocks, .. } } => {
                    let data = vec![0; blocks as usize * mirror_core::format::META_BLOCK_BYTES].into();
                    self.schedule(self.now, Input::MetaRead { leg, io, data });
                }
                Action::MetaIo { leg, io, .. } => {
                    self.schedule(self.now, Input::LegDone { leg, io, result: Ok(()) });
                }
                Action::HostDone { result, .. } => {
                    assert_eq!(result, Ok(()));
                    self.in_flight -= 1;
                    self.completed += 1;
                }
                Action::Update { update, .. } => {
                    self.schedule(self.now + 5 * MS, Input::UpdateAnswer { update, outcome: UpdateOutcome::Committed });
                }
                Action::WakeAt { at } => {
                    if let Some(earlier) = self.wake {
                        self.agenda.remove(&earlier);
                    }
                    self.wake = Some(self.schedule(at, Input::Tick));
                }
                Action::LegDrop { leg, reason } => self.drops.push((leg, reason)),
                Action::Event(event) => self.events.push(event),
                _ => {}
            }
        }
    }

    /// Runs for some seconds, and returns the number of host commands per second.
    fn run(&mut self, seconds: u64) -> u64 {
        let end = self.now + seconds * SECOND;
        let before = self.completed;
        loop {
            while self.in_flight < self.depth {
                let id = self.completed + self.in_flight;
                let op = if self.below(100) < self.write_percent { Op::Write { fua: false } } else { Op::Read };
                self.in_flight += 1;
                self.apply(Input::Host { id: HostId(id), op, lba: id % BLOCKS, blocks: 1 });
            }
            let Some(next) = self.agenda.first_entry().filter(|next| next.key().0 <= end) else { break };
            self.now = next.key().0;
            let (key, input) = next.remove_entry();
            if let (Some(queued), Input::LegDone { leg, io, .. }) = (self.queued.remove(&key), &input) {
                self.mirror.note_queued(*leg, *io, queued);
            }
            self.apply(input);
        }
        self.now = end;
        self.mirror.check_invariants().unwrap();
        (self.completed - before) / seconds
    }

    /// Runs until a leg is dropped, but for no more than `seconds`, and returns the drops.
    fn run_until_drop(&mut self, seconds: u64) -> &[(LegId, DropReason)] {
        let end = self.now + seconds * SECOND;
        while self.drops.is_empty() && self.now < end {
            self.run(1);
        }
        &self.drops
    }

    fn add(&mut self, leg: u32) {
        let replica = replica(NAMES[leg as usize]);
        self.apply(Input::AddLeg { leg: LegId(leg), replica, local: leg == 0 });
    }

    fn in_sync(&self) -> usize {
        self.mirror.config().in_sync.len()
    }

    fn reported(&self) -> Vec<u32> {
        let slow = |event: &Event| if let Event::LegSlow { leg, .. } = event { Some(leg.0) } else { None };
        self.events.iter().filter_map(slow).collect()
    }
}

/// A volume of three replicas, the last of which was ejected for being like `device`.
fn after_ejection(device: Device) -> Load {
    let mut load = Load::new(&[FAST, FAST, device], 4, 50, 1);
    load.run(25);
    assert_eq!(std::mem::take(&mut load.drops), [(LegId(2), DropReason::Slow)]);
    load
}

fn slow_device() -> impl Strategy<Value = Device> {
    prop_oneof![
        (10..40u64).prop_map(|ms| Device { service: ms * MS, ..FAST }),
        (15..40u64).prop_map(|ms| Device { service: ms * MS, caches_reads: true, ..FAST }),
        (60..200u64).prop_map(|ms| Device { delay: ms * MS, ..FAST }),
        (100..300u64).prop_map(|lost_per_mille| Device { lost_per_mille, ..FAST }),
        (2..8u64).prop_map(|limit| Device { limit, ..FAST }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(34),
        ..ProptestConfig::with_cases(24)
    })]

    #[test]
    fn rule_34_the_rate_recovers_from_one_slow_replica(
        device in slow_device(),
        slow in 0..3usize,
        depth in 1..16u64,
        write_percent in 30..=100u64,
        seed in any::<u64>(),
    ) {
        let mut load = Load::new(&[FAST; 3], depth, write_percent, seed);
        let before = load.run(2);
        load.devices[slow] = device;
        load.run(28);
        prop_assert_eq!(&load.drops, &[(LegId(slow as u32), DropReason::Slow)]);
        prop_assert!(load.run(2) * 10 >= before * 8);
    }

    /// The queue forms at one replica, whose latency is then many times that of the others.
    #[test]
    fn rule_34_replicas_of_similar_speed_all_stay(
        percents in proptest::collection::vec(100..200u64, 3..=5),
        is_limited in any::<bool>(),
        is_local_fast in any::<bool>(),
        depth in 1..32u64,
        write_percent in 30..=100u64,
        seed in any::<u64>(),
    ) {
        let device = |percent: &u64| match is_limited {
            true => Device { limit: percent / 20, ..FAST },
            false => Device { service: percent * MS / 20, ..FAST },
        };
        let mut devices: Vec<Device> = percents.iter().map(device).collect();
        if is_local_fast {
            devices[0] = Device { service: MS / 50, delay: 0, ..FAST };
        }
        let mut load = Load::new(&devices, depth, write_percent, seed);
        load.run(90);
        prop_assert_eq!(load.reported(), []);
    }

    #[test]
    fn rule_34_slowness_leaves_a_majority_and_the_minimum(
        devices in proptest::collection::vec(prop_oneof![Just(FAST), slow_device()], 1..=5),
        min_in_sync in 1..=5u32,
        seed in any::<u64>(),
    ) {
        let min_in_sync = min_in_sync.min(devices.len() as u32);
        let mut load = Load::strict(&devices, 2, 100, seed, min_in_sync);
        load.run(50);
        prop_assert!(load.in_sync() > devices.len() / 2 && load.in_sync() >= min_in_sync as usize);
        prop_assert!(load.mirror.status().leaving.is_empty());
    }
}

#[test]
fn rule_34_reads_leave_a_slow_replica_before_it_is_ejected() {
    let mut load = Load::new(&[SLOW_DISK, FAST, FAST], 4, 50, 1);
    load.run(4);
    let reads = load.reads[0];
    load.run(4);
    assert_eq!((load.reads[0], load.in_sync()), (reads, 3));
}

#[test]
fn rule_34_reads_alone_move_but_eject_nothing() {
    for slow in [vec![0], vec![0, 1]] {
        let mut load = Load::new(&[FAST; 3], 1, 0, 1);
        let before = load.run(5);
        slow.iter().for_each(|leg| load.devices[*leg] = SLOW_DISK);
        load.run(25);
        assert!(load.run(5) * 10 >= before * 8, "{slow:?}");
        assert_eq!(load.in_sync(), 3);
    }
}

#[test]
fn rule_34_bursts_and_rare_writes_eject_nothing() {
    let mut load = Load::new(&[FAST; 3], 1, 100, 1);
    for _ in 0..4 {
        load.devices[2] = SLOW_DISK;
        load.run(8);
        load.devices[2] = FAST;
        load.run(10);
    }
    load.devices[2] = SLOW_DISK;
    load.depth = 0;
    for id in 0..200 {
        load.in_flight += 1;
        load.apply(Input::Host { id: HostId(id), op: Op::Write { fua: false }, lba: 0, blocks: 1 });
        load.run(1);
    }
    assert_eq!(load.reported(), []);
    load.run(20); // The bits are cleared.
    assert!(load.agenda.is_empty(), "an idle volume has no timer");
}

#[test]
fn rule_34_two_of_five_replicas_can_leave() {
    let mut load = Load::new(&[FAST, SLOW_DISK, FAST, SLOW_DISK, FAST], 4, 50, 1);
    load.run(25);
    assert_eq!(load.in_sync(), 3);
}

#[test]
fn rule_34_a_slow_replica_that_must_stay_is_reported_until_it_recovers() {
    let slow = Device { service: 30 * MS, ..FAST };
    let mut kept = Load::new(&[FAST, FAST, slow], 2, 50, 1);
    kept.apply(Input::Configure(Settings { replica_count: 3, keep_slow: true, ..Settings::default() }));
    let strict = Load::strict(&[FAST, FAST, slow], 2, 50, 1, 3);
    let pair = Load::new(&[FAST, slow], 2, 50, 1);
    for mut load in [kept, strict, pair] {
        let last = load.devices.len() - 1;
        load.run(60);
        assert_eq!((load.reported(), load.in_sync()), (vec![last as u32], last + 1));
        load.devices[last] = FAST;
        load.run(15);
        assert_eq!(load.events.last(), Some(&Event::LegFast { leg: LegId(last as u32) }));
    }
}

#[test]
fn rule_34_a_replica_that_is_still_slow_gets_no_host_write() {
    for (device, depth) in [(SLOW_DISK, 4), (SLOW_DISK, 0), (Device { lost_per_mille: 100, ..FAST }, 4)] {
        let mut load = after_ejection(device);
        load.depth = depth;
        let writes = load.writes[2];
        load.add(2);
        load.run(5);
        assert_eq!((load.drops.as_slice(), load.writes[2]), (&[(LegId(2), DropReason::Slow)][..], writes));
        load.devices[2] = FAST;
        load.add(2);
        load.run(6);
        assert_eq!(load.in_sync(), 3);
    }
}

#[test]
fn rule_34_a_bad_sector_of_a_peer_does_not_let_a_slow_replica_rejoin() {
    let mut load = after_ejection(SLOW_DISK);
    load.depth = 0;
    load.run(1);
    let mut bad_sector = None;
    load.result = Box::new(move |leg, lba, _| {
        if leg == LegId(1) && *bad_sector.get_or_insert(lba) == lba { Err(LegError::Unreadable) } else { Ok(()) }
    });
    load.add(2);
    load.run(5);
    assert_eq!(load.drops, [(LegId(2), DropReason::Slow)]);
}

#[test]
fn rule_27_a_peer_without_space_for_the_repetition_of_a_write_keeps_that_write() {
    let mut load = Load::new(&[FAST, FAST, SLOW_DISK], 4, 100, 1);
    let mut written = BTreeSet::new();
    load.result = Box::new(move |leg, _, payload| match payload {
        Payload::Host(id) if !written.insert((leg.0, id.0)) => Err(LegError::NoSpace),
        _ => Ok(()),
    });
    load.run(30);
    assert!(load.writes[0] > load.writes[2]);
    assert!(load.drops.iter().all(|drop| *drop == (LegId(2), DropReason::Slow)));
}

#[test]
fn rule_34_a_replica_that_is_slow_only_for_writes_does_not_rejoin() {
    let mut load = after_ejection(Device { caches_reads: true, ..SLOW_DISK });
    load.add(2);
    load.run(5);
    assert_eq!(load.drops, [(LegId(2), DropReason::Slow)]);
    assert!(!load.events.iter().any(|event| matches!(event, Event::Joined { .. })));
}

#[test]
fn rule_34_a_slow_replica_rejoins_if_the_majority_needs_it() {
    let mut load = after_ejection(SLOW_DISK);
    load.apply(Input::RemoveLeg { leg: LegId(1) });
    load.run(1);
    load.add(2);
    load.run(40);
    assert_eq!(load.in_sync(), 2);
}

#[test]
fn rule_34_waiting_for_a_share_of_a_disk_ejects_no_replica() {
    let shared = |device| Device { queued_percent: 100, ..device };
    let crowded = shared(Device { service: 400 * MS, ..FAST });
    let unshared = Device { service: 2 * MS, ..FAST };
    for devices in [[FAST, FAST, shared(SLOW_DISK)], [FAST, FAST, crowded], [shared(FAST), shared(FAST), unshared]] {
        assert_eq!(Load::new(&devices, 32, 100, 1).run_until_drop(120), [], "{devices:?}");
    }
}

#[test]
fn rule_34_a_slow_replica_leaves_although_its_disk_is_shared() {
    let mut load = Load::new(&[FAST, FAST, Device { queued_percent: 30, ..SLOW_DISK }], 4, 100, 1);
    assert_eq!(load.run_until_drop(60), [(LegId(2), DropReason::Slow)]);
}

#[test]
fn rule_34_a_slow_replica_that_was_ejected_as_hung_is_tested_too() {
    let mut load = Load::new(&[FAST, FAST, Device { service: 100 * MS, ..FAST }], 32, 100, 1);
    load.run(10);
    load.add(2);
    load.run(5);
    assert_eq!(load.drops, [(LegId(2), DropReason::Lost), (LegId(2), DropReason::Slow)]);
}

#[test]
fn rule_34_a_replica_that_hung_returns_at_the_speed_at_which_it_stayed() {
    let distant = Device { delay: 5 * FAST.delay + FAST.service, ..FAST };
    let mut load = Load::new(&[FAST, FAST, distant], 1, 100, 1);
    assert_eq!(load.run_until_drop(30), []);
    load.devices[2] = Device { service: 5 * SECOND, ..distant };
    assert_eq!(load.run_until_drop(30), [(LegId(2), DropReason::Lost)]);
    load.run(10);
    load.devices[2] = SLOW_DISK;
    load.add(2);
    load.run(5);
    assert_eq!(load.in_sync(), 2);
    load.devices[2] = distant;
    load.add(2);
    load.run(10);
    assert_eq!(load.in_sync(), 3);
}

#[test]
fn rule_34_a_good_second_does_not_clear_a_replica_on_trial() {
    let mut load = Load::new(&[FAST, FAST, SLOW_DISK], 4, 100, 1);
    while load.writes[0] == load.writes[2] {
        load.run(1);
    }
    load.devices[2] = FAST;
    load.run(2);
    load.devices[2] = SLOW_DISK;
    load.run(3);
    assert_eq!(load.drops, [(LegId(2), DropReason::Slow)]);
}

#[test]
fn rule_34_a_replica_whose_link_loses_packets_leaves() {
    for lost_per_mille in [10, 20, 50, 100] {
        for depth in [1, 32] {
            let mut load = Load::new(&[SSD, SSD, Device { lost_per_mille, ..SSD }], depth, 100, 1);
            assert_eq!(load.run_until_drop(30), [(LegId(2), DropReason::Slow)], "{lost_per_mille} at depth {depth}");
        }
    }
}

/// The short periods are those of a CPU quota. With the long ones, a window can end before the stall that began in it.
#[test]
fn rule_34_a_replica_whose_node_stops_periodically_leaves() {
    for (stopped, period) in [(90, 100), (450, 500), (900, 1000), (1300, 1500), (1700, 2000), (1800, 2100)] {
        for depth in [1, 32] {
            let node = Device { stopped: stopped * MS, period: period * MS, ..FAST };
            let mut load = Load::new(&[FAST; 3], depth, 100, 1);
            // The windows then end at about the time at which the node runs.
            load.now += (stopped + period) / 2 * MS;
            load.devices[2] = node;
            assert_eq!(load.run_until_drop(40), [(LegId(2), DropReason::Slow)], "{node:?} at depth {depth}");
        }
    }
}

#[test]
fn rule_34_replicas_that_all_stall_at_different_times_stay() {
    let lossy = |lost_per_mille| Device { lost_per_mille, ..FAST };
    let stopping = |stopped, period| Device { stopped: stopped * MS, period: period * MS, ..FAST };
    for devices in [
        [FAST, lossy(10), lossy(10)],
        [FAST, lossy(100), lossy(100)],
        [stopping(40, 70), stopping(60, 110), stopping(80, 130)],
        [FAST, stopping(900, 1700), stopping(1000, 1900)],
    ] {
        for depth in [1, 32] {
            let mut load = Load::new(&devices, depth, 100, 1);
            load.run(60);
            assert_eq!((load.reported(), load.in_sync()), (vec![], 3), "{devices:?} at depth {depth}");
        }
    }
}
