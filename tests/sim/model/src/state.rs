//! The state of the model, and its normal form.
//!
//! *What it is.* Plain, bounded values: the membership record and the updates that may still reach it, two engines,
//! three replicas, and the hosts' observations. There is one block of data, and writes are increasing numbers.
//!
//! *Normal form.* No rule depends on the names of replicas or engines. [`State::normal`] renames them, so that states
//! that differ only in names are merged. It also drops information that can no longer matter: requests whose expected
//! record is obsolete, epochs older than those of all running engines, and the data of a replica that is in no record's
//! `S` and has not been copied to. The last reduction is pessimistic: such a replica is assumed to have the oldest
//! data.
//!
//! *Not modeled.* Superblocks (the membership record is never lost here), region generations (every rebuild is a full
//! copy), volatile caches (every applied write is durable), multiple blocks, expansion and snapshots.

use std::hash::{Hash, Hasher};

use crate::set::{REPLICAS, Set};

/// Maximum number of engines that run concurrently.
pub const ENGINES: usize = 2;
/// Maximum number of in-flight requests to the membership store that may still take effect.
pub const QUEUE_MAX: usize = 4;

/// The version that a compare-and-swap compares. Versions are ordered like the records that have them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version {
    /// Epoch `g`.
    pub epoch: u8,
    /// Configuration number `k`.
    pub number: u8,
    /// Engine instance `e` that owns the epoch.
    pub owner: u8,
}

/// The membership record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Record {
    /// `g`, `e`, `k`.
    pub version: Version,
    /// In-sync set `S`.
    pub in_sync: Set,
    /// Rebuilding set `R`.
    pub rebuilding: Set,
}

/// An in-flight membership update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Request {
    /// Expected version of the record.
    pub expect: Version,
    /// The new record.
    pub next: Record,
}

/// A replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Replica {
    /// Value of the block.
    pub data: u8,
    /// A write that the disk has received but not yet applied, or 0 for none.
    pub disk: u8,
    /// An undrained write of an older session (only when rule 13 is broken), or 0 for none.
    pub ghost: u8,
    /// Epoch at which the replica was last fenced. An epoch has one owner, so it determines the engine instance.
    pub promoted: u8,
    /// Owner of the open session: the engine's index plus one, or 0 for none.
    pub session: u8,
    /// The write-intent bit.
    pub bit: bool,
}

impl Replica {
    /// Whether an engine's session is open.
    #[must_use]
    pub fn serves(&self, engine: usize) -> bool {
        usize::from(self.session) == engine + 1
    }
}

/// Lifecycle phase of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Phase {
    /// There is no process.
    #[default]
    Off,
    /// The engine has read the record and is requesting the next epoch.
    Raising,
    /// The engine owns the epoch and is fencing replicas.
    Promoting,
    /// The engine is ejecting the in-sync replicas that it did not fence.
    Deciding,
    /// The engine is serving host I/O.
    Serving,
}

/// Reason for a membership update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The epoch is raised (rule 15).
    Raise,
    /// In-sync replicas that were not fenced are ejected (rule 15).
    Decide,
    /// A failed replica is ejected (rule 6).
    Leave,
    /// A replica starts rebuilding (rule 8).
    Start,
    /// A rebuilt replica joins (rule 10).
    Join,
}

/// A membership update that an engine has not yet settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pending {
    /// Reason for the update.
    pub reason: Reason,
    /// The requested record.
    pub next: Record,
}

/// The operation that holds the block's range lock. There is at most one (overlap, rule 2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Job {
    /// The lock is free.
    #[default]
    None,
    /// A host's write.
    Write {
        /// The number written.
        value: u8,
        /// The write-intent bits are durable and the data has been sent (rule 18).
        sent: bool,
        /// A newer engine was already serving when the write began, so it must never be acknowledged.
        replaced: bool,
    },
    /// A copy to a rebuild target.
    Copy {
        /// Value read from the source.
        value: u8,
    },
    /// A resync after an unclean shutdown (rule 18).
    Resync {
        /// Value read from the source.
        value: u8,
    },
}

/// An engine process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Engine {
    /// Unique instance number, or 0 when the engine is off.
    pub instance: u8,
    /// Lifecycle phase.
    pub phase: Phase,
    /// The engine's view of the membership record.
    pub config: Record,
    /// Instance that owned the previous epoch.
    pub previous_owner: u8,
    /// The unsettled membership update, if any (rule 7).
    pub pending: Option<Pending>,
    /// Replicas that were fenced during the open.
    pub promoted: Set,
    /// Fenced replicas whose write-intent bit was set when it was read after fencing.
    pub bits_read: Set,
    /// No older engine can still hold a lease (rule 16).
    pub waited: bool,
    /// The in-sync replicas may differ and need a resync (rule 18).
    pub inherited: bool,
    /// Replicas with a leg: the in-sync replicas, and the rebuild targets that were not dropped.
    pub legs: Set,
    /// Rebuild targets whose copy is complete.
    pub copied: Set,
    /// Replicas whose session has ended, but that confirmed this engine less than T ago (rule 16).
    pub fresh: Set,
    /// The operation that holds the range lock.
    pub job: Job,
    /// Target replicas of the job.
    pub need: Set,
    /// Replicas that have completed the job.
    pub done: Set,
}

impl Engine {
    /// Returns the replicas that are in sync in the committed record or in the pending one (rules 7 and 10).
    #[must_use]
    pub fn required(&self) -> Set {
        self.pending.map_or(self.config.in_sync, |p| self.config.in_sync.or(p.next.in_sync))
    }

    /// Returns the replicas that the pending update ejects. They are no longer used as sources.
    #[must_use]
    pub fn leaving(&self) -> Set {
        self.pending.map_or(Set::EMPTY, |p| self.config.in_sync.minus(p.next.in_sync))
    }

    /// Returns the rebuild targets that receive every write.
    #[must_use]
    pub fn mirrored(&self) -> Set {
        self.config.rebuilding.and(self.legs).minus(self.config.in_sync)
    }

    /// Returns whether the engine is serving host I/O.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }
}

/// A violation of a safety property.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Violation {
    /// A read returned an older value than one that was acknowledged or read before it began.
    StaleRead,
    /// A write was acknowledged by an engine that had been superseded before the write began.
    ReplacedEngineAcknowledged,
    /// The engine that owns the epoch read from a replica outside the recorded `S`.
    SourceOutsideInSync,
    /// A record with an empty `S` was accepted.
    EmptyInSync,
    /// `S` shrank below `minInSync`.
    BelowMinimum,
    /// The sets changed and `k` did not rise.
    NumberStays,
}

/// The global state of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State {
    /// The record in the membership store.
    pub record: Record,
    /// Requests that may still reach the membership store.
    pub queue: [Option<Request>; QUEUE_MAX],
    /// The engines.
    pub engines: [Engine; ENGINES],
    /// The replicas.
    pub replicas: [Replica; REPLICAS],
    /// The highest value acknowledged.
    pub acknowledged: u8,
    /// The highest value acknowledged or read. No later read may return a lower one.
    pub floor: u8,
    /// The highest value assigned to a write.
    pub written: u8,
    /// The highest instance number assigned to an engine.
    pub instances: u8,
    /// Set by a step that violates a property. Such a state has no successors.
    pub violation: Option<Violation>,
}

/// Hashes eight bytes at a time, because hashing field by field takes a quarter of a check's run time.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let mut word = |bytes: [u8; 8]| hasher.write_u64(u64::from_le_bytes(bytes));
        let [a, b, c, d, e] = self.record.bytes();
        word([a, b, c, d, e, self.acknowledged, self.floor, self.written]);
        for request in self.queue {
            let Request { expect, next } = request.unwrap_or_default();
            let [a, b, c, d, e] = next.bytes();
            word([a, b, c, d, e, expect.epoch, expect.number, expect.owner]);
        }
        for engine in &self.engines {
            engine.words().into_iter().for_each(&mut word);
        }
        for replica in &self.replicas {
            let Replica { data, disk, ghost, promoted, session, bit } = *replica;
            word([data, disk, ghost, promoted, session, bit.into(), 0, 0]);
        }
        let violation = self.violation.map_or(0, |v| v as u8 + 1);
        word([self.instances, violation, 0, 0, 0, 0, 0, 0]);
    }
}

impl Record {
    fn bytes(&self) -> [u8; 5] {
        let Version { epoch, number, owner } = self.version;
        [epoch, number, owner, self.in_sync.bits(), self.rebuilding.bits()]
    }
}

impl Engine {
    /// Packs all fields for hashing.
    fn words(&self) -> [[u8; 8]; 4] {
        let [a, b, c, d, e] = self.config.bytes();
        let (reason, next) = self.pending.map_or((0, Record::default()), |p| (p.reason as u8 + 1, p.next));
        let [f, g, h, i, j] = next.bytes();
        let (kind, value, flags) = match self.job {
            Job::None => (0, 0, 0),
            Job::Write { value, sent, replaced } => (1, value, u8::from(sent) | u8::from(replaced) << 1),
            Job::Copy { value } => (2, value, 0),
            Job::Resync { value } => (3, value, 0),
        };
        let flags = flags | u8::from(self.waited) << 2 | u8::from(self.inherited) << 3;
        [
            [a, b, c, d, e, self.instance, self.phase as u8, self.previous_owner],
            [f, g, h, i, j, reason, kind, value],
            [flags, self.promoted.bits(), self.bits_read.bits(), self.legs.bits(), self.copied.bits(), 0, 0, 0],
            [self.fresh.bits(), self.need.bits(), self.done.bits(), 0, 0, 0, 0, 0],
        ]
    }
}

impl State {
    /// Returns the normal form of the state: canonical names, without information that can no longer matter.
    #[must_use]
    pub fn normal(mut self) -> Self {
        self.order_engines();
        self.order_queue();
        self.forget();
        let keys: [_; REPLICAS] = std::array::from_fn(|r| (self.replicas[r], self.memberships(r)));
        let mut order: [usize; REPLICAS] = std::array::from_fn(|r| r);
        order.sort_by_key(|r| std::cmp::Reverse(keys[*r]));
        if order != std::array::from_fn(|r| r) {
            let old = self.replicas;
            self.replicas = std::array::from_fn(|r| old[order[r]]);
            self.each_set(|set| *set = set.renamed(order));
            self.order_queue();
        }
        self
    }

    /// Puts the newer engine first. Instances are unique, so two engines are equal only when both are off.
    fn order_engines(&mut self) {
        if self.engines[0].instance < self.engines[1].instance {
            self.engines.swap(0, 1);
            for replica in &mut self.replicas {
                replica.session = match replica.session {
                    1 => 2,
                    2 => 1,
                    other => other,
                };
            }
        }
    }

    fn forget(&mut self) {
        let mut asked = self.record.in_sync;
        self.queue.iter().flatten().for_each(|request| asked = asked.or(request.next.in_sync));
        let mut oldest = self.record.version.epoch;
        for engine in self.engines.iter_mut().filter(|e| e.phase != Phase::Off) {
            asked = asked.or(engine.required()).or(engine.copied);
            oldest = oldest.min(engine.config.version.epoch);
            engine.fresh = engine.fresh.and(engine.required());
        }
        for (r, replica) in self.replicas.iter_mut().enumerate() {
            if replica.promoted < oldest {
                replica.promoted = 0;
            }
            if !asked.has(r) {
                replica.data = 0;
                replica.bit = false;
            }
        }
    }

    /// Sorts the queue, and drops requests whose expected version is obsolete. They can never match, because versions
    /// only rise.
    fn order_queue(&mut self) {
        let current = self.record.version;
        for slot in &mut self.queue {
            *slot = slot.filter(|request| request.expect >= current);
        }
        self.queue.sort_by_key(|slot| std::cmp::Reverse(*slot));
    }

    /// Returns one bit per set in the state, indicating whether it contains `replica`.
    fn memberships(&mut self, replica: usize) -> u64 {
        let mut bits = 0;
        self.each_set(|set| bits = bits << 1 | u64::from(set.has(replica)));
        bits
    }

    fn each_set(&mut self, mut f: impl FnMut(&mut Set)) {
        let mut record = |record: &mut Record| {
            f(&mut record.in_sync);
            f(&mut record.rebuilding);
        };
        record(&mut self.record);
        self.queue.iter_mut().flatten().for_each(|request| record(&mut request.next));
        for engine in &mut self.engines {
            record(&mut engine.config);
            if let Some(pending) = &mut engine.pending {
                record(&mut pending.next);
            }
        }
        for engine in &mut self.engines {
            let sets = [
                &mut engine.promoted,
                &mut engine.bits_read,
                &mut engine.legs,
                &mut engine.copied,
                &mut engine.fresh,
                &mut engine.need,
                &mut engine.done,
            ];
            sets.into_iter().for_each(&mut f);
        }
    }
}
