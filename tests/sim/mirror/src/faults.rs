//! The fault schedule of a run. It is an explicit list generated from the seed, so that a run can be repeated with
//! fewer faults.

use crate::Rng;

/// Nanoseconds per millisecond.
pub(crate) const MS: u64 = 1_000_000;

/// One injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// Start time in nanoseconds.
    pub at: u64,
    /// Duration in nanoseconds, if the kind of fault has one.
    pub for_ns: u64,
    /// Kind of fault.
    pub kind: FaultKind,
}

/// Kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// A replica's process crashes and restarts. In-flight writes may be partially applied.
    ReplicaCrash(usize),
    /// A replica is unavailable for a long time. Meanwhile a second one is briefly unavailable and is rebuilt, and then
    /// the third one and the active engine crash. The first replica must then be rebuilt from the metadata that the
    /// second one inherited.
    StaggeredCrashes(usize),
    /// A replica's machine loses power. A disk with a volatile cache loses or tears unflushed writes.
    PowerLoss(usize),
    /// The machines of all replicas and of the active engine lose power.
    Blackout,
    /// An engine cannot reach a replica.
    Cut(usize, usize),
    /// An engine cannot reach any replica.
    CutAll(usize),
    /// A host's connection breaks. The host reconnects while commands may still be in flight on the old connection.
    HostBreak(usize),
    /// The active engine's node and one replica are partitioned from the rest. The manager opens the volume on another
    /// node.
    Partition(usize),
    /// Like `Partition`, and the new engine crashes while it is waiting to open the volume.
    PartitionAndOpenerCrash(usize),
    /// Like `Partition`, and the node is suspended for the first half of the fault.
    PartitionAndSuspend(usize),
    /// The connection of the active engine to a replica breaks once.
    Break(usize),
    /// An engine cannot reach the membership store.
    CutMembershipStore(usize),
    /// The membership store is restored from an old backup, or loses the record.
    MembershipStoreRestore,
    /// Requests to the membership store are delayed for a long time.
    SlowMembershipStore,
    /// The active engine's process crashes.
    EngineCrash,
    /// The active engine is paused, as by `SIGSTOP`, and later resumes.
    EnginePause,
    /// The manager opens the volume on another node although the engine is healthy.
    Takeover,
    /// The engine closes cleanly, and the volume is opened on another node.
    CleanSwitch,
    /// A disk does not respond.
    DiskHang(usize),
    /// Writes to a disk fail.
    WriteErrors(usize),
    /// Reads from a disk fail.
    ReadErrors(usize),
    /// A disk fails every change of data for lack of space, after doing a random part of it.
    Full(usize),
    /// Disks cannot allocate space; see `crate::space`.
    OutOfSpace {
        /// One bit for each replica.
        replicas: usize,
        /// Whether overwriting needs space too.
        copy_on_write: bool,
    },
    /// The manager is unavailable for a while.
    ManagerAway,
    /// An operator removes an in-sync replica.
    Remove(usize),
    /// An operator removes an in-sync replica and requests the deletion of its data.
    Delete(usize),
    /// An operator takes images of replicas, and restores them when the fault ends.
    Restore(Restore),
    /// The API server is down, so the manager cannot act either.
    ApiOutage {
        /// Requests hang, and may be executed when the outage ends. Otherwise they fail immediately.
        hangs: bool,
    },
    /// A replica's machine loses power, and its connections time out instead of being reset.
    MachineLoss(usize),
    /// The machine of the active engine reboots, which invalidates its update log.
    EngineReboot,
    /// The storage link of the active engine's node fails.
    EngineLink(LinkFault),
    /// The storage link of the given node fails.
    NodeLink(usize, LinkFault),
    /// The active engine's node cannot reach a replica.
    CutActive(usize),
    /// The other node cannot reach a replica.
    CutStandby(usize),
    /// The active engine's node cannot reach the membership store.
    CutActiveFromStore,
    /// Disks are about ten times slower than usual.
    Slow {
        /// One bit for each replica.
        replicas: u8,
    },
    /// Hosts issue no commands.
    HostsIdle,
}

/// How the storage link of a node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// All messages are lost.
    Down,
    /// The messages from the node are lost.
    CannotSend,
    /// The messages to the node are lost.
    CannotReceive,
    /// The link goes down and up repeatedly.
    Flapping,
}

/// How replicas are restored to earlier images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restore {
    /// The replicas, one bit each.
    pub replicas: u8,
    /// Their nodes are restored and reboot; otherwise only their disks are replaced.
    pub reboots: bool,
    /// How the engine is shut down before the restore.
    pub shutdown: Shutdown,
}

/// How the engine ends before replicas are restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// It keeps running.
    None,
    /// It is killed.
    Crash,
    /// It closes the volume.
    Clean,
}

/// Generates a restore fault, usually for one replica, and often with an image that is about one checkpoint interval
/// old.
fn draw_restore(rng: &mut Rng, until_ns: u64, replicas: usize) -> Fault {
    let some = if rng.permille(550) { 1 << rng.index(replicas) } else { rng.range(1, 1 << replicas) };
    let shutdown = [Shutdown::None, Shutdown::None, Shutdown::Crash, Shutdown::Clean][rng.index(4)];
    let restore = Restore { replicas: u8::try_from(some).unwrap_or(1), reboots: rng.permille(400), shutdown };
    let oldest = if rng.permille(500) { 60 * MS } else { 900 * MS };
    let at = if rng.permille(50) { 0 } else { rng.range(0, until_ns * 3 / 4) };
    Fault { at, for_ns: rng.range(MS, oldest), kind: FaultKind::Restore(restore) }
}

/// Generates the faults of a run.
pub(crate) fn draw(
    rng: &mut Rng,
    count: usize,
    until_ns: u64,
    (engines, replicas, hosts): (usize, usize, usize),
) -> Vec<Fault> {
    let mut faults: Vec<Fault> = (0..count)
        .map(|_| {
            let engine = rng.index(engines);
            let replica = rng.index(replicas);
            let kind = match rng.range(0, 55) {
                0..=5 => FaultKind::ReplicaCrash(replica),
                6..=8 => FaultKind::Cut(engine, replica),
                9 => FaultKind::CutAll(engine),
                10..=12 => FaultKind::Break(replica),
                13..=14 => FaultKind::CutMembershipStore(engine),
                15..=16 => FaultKind::SlowMembershipStore,
                17..=19 => FaultKind::EngineCrash,
                20..=21 => FaultKind::EnginePause,
                22..=23 => FaultKind::Takeover,
                24 => FaultKind::CleanSwitch,
                25..=26 => FaultKind::DiskHang(replica),
                27 => FaultKind::WriteErrors(replica),
                28 => FaultKind::ReadErrors(replica),
                29 => FaultKind::Full(replica),
                30 => FaultKind::Remove(replica),
                31..=33 => FaultKind::Partition(replica),
                34 => FaultKind::PartitionAndSuspend(replica),
                35..=38 => FaultKind::PowerLoss(replica),
                39 if rng.permille(500) => FaultKind::Blackout,
                40..=42 => FaultKind::MembershipStoreRestore,
                43 => FaultKind::Delete(replica),
                44..=45 => FaultKind::ManagerAway,
                46..=47 => FaultKind::PartitionAndOpenerCrash(replica),
                48..=51 => FaultKind::HostBreak(rng.index(hosts)),
                _ => FaultKind::StaggeredCrashes(replica),
            };
            let long = rng.permille(300);
            let for_ns = rng.range(2 * MS, if long { 900 * MS } else { 150 * MS });
            Fault { at: rng.range(20 * MS, until_ns), for_ns, kind }
        })
        .collect();
    if rng.permille(350) {
        faults.extend((0..rng.range(1, 4)).map(|_| draw_restore(rng, until_ns, replicas)));
    }
    faults.sort_by_key(|f| f.at);
    faults
}
