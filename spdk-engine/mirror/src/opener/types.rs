//! Inputs, actions, parameters and errors of the opener.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::LEGS_MAX;
use crate::events::{LegId, Nanos, UpdateId, UpdateOutcome};
use crate::membership::log::UpdateLog;
use crate::membership::record::{
    Config, ConfigError, ConfigNumber, ConfigVersion, EngineIncarnation, Epoch, Head, Lineage, ReplicaId, VolumeId,
};
use crate::mirror::params::{OpenParams, Options};
use crate::rollback::{Checkpoint, Rollback};

/// Timeouts of the opener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenWaits {
    /// Time to wait for the other in-sync replicas after the first is activated, before they are removed from `S`.
    pub promote_wait_ns: Nanos,
    /// Delay before an activation or a membership update is retried.
    pub retry_ns: Nanos,
    /// Connect timeout, after which the mirror starts without the leg.
    pub connect_wait_ns: Nanos,
    /// Timeout for reading the bitmaps of connected replicas, including retries.
    pub bits_wait_ns: Nanos,
    /// Timeout of the whole attempt. It must exceed `Options::lease_ns` plus the margin.
    pub give_up_ns: Nanos,
    /// Margin for clock drift, added to `Options::lease_ns` when waiting for the old engine's lease.
    pub lease_margin_ns: Nanos,
}

impl Default for OpenWaits {
    fn default() -> Self {
        Self {
            promote_wait_ns: 2_000_000_000,
            retry_ns: 250_000_000,
            connect_wait_ns: 2_000_000_000,
            bits_wait_ns: 5_000_000_000,
            give_up_ns: 60_000_000_000,
            lease_margin_ns: 500_000_000,
        }
    }
}

/// Parameters of an opener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenerParams {
    /// The volume.
    pub volume: VolumeId,
    /// Block size in bytes.
    pub block_size: u32,
    /// Incarnation ID of this engine. It must not have been used before.
    pub engine_incarnation: EngineIncarnation,
    /// If set, a record of another lineage is rejected.
    pub lineage: Option<Lineage>,
    /// Replicas on this node.
    pub local: BTreeSet<ReplicaId>,
    /// Replicas whose nodes are believed to be unreachable. They are tried like the others, but the opener waits for
    /// them only if it cannot open the volume without them.
    pub unreachable: BTreeSet<ReplicaId>,
    /// If set, the owner reopens the volume in its epoch, without the membership store (a majority keeps serving,
    /// rule 33). `engine_incarnation` must then be the one in the log, and the previous mirror must have terminated.
    pub log: Option<UpdateLog>,
    /// Engines that are known to have terminated, *together with all engines before them*. If one of them owns the
    /// record, the opener does not wait for a read lease to expire (rule 16). A terminated engine qualifies if it
    /// served I/O, because all older engines were then fenced everywhere or their lease had expired. It also qualifies
    /// if it never served but directly followed a qualifying engine ([`crate::Opener::follows_dead`]). No other engine
    /// qualifies, because one of its predecessors may still be serving reads.
    pub dead_engines: BTreeSet<EngineIncarnation>,
    /// Epoch that the driver's previous attempts raised without serving I/O; see [`UnservedEpoch`].
    pub unserved: Option<UnservedEpoch>,
    /// The last record of the driver's previous mirror ([`crate::Mirror::record`]), merged with the evidence of failed
    /// attempts since then ([`crate::Opener::rollback_evidence`]). It may list checkpoints that never reached the
    /// membership store (rollback detection, rule 24).
    pub previous: Option<Config>,
    /// See [`crate::Settings::min_in_sync`]. A value below the recorded one is recorded together with the new epoch,
    /// because the volume may be unable to open otherwise. A higher value is left to the mirror.
    pub min_in_sync: u32,
    /// Limits and timeouts of the mirror.
    pub options: Options,
    /// Timeouts of the opener.
    pub waits: OpenWaits,
}

/// State left by a failed open: the record has an epoch whose engine never served I/O.
///
/// A replica's bitmap is trusted only if its superblock was written by the last engine that served I/O. This value
/// identifies that engine to the driver's next attempt ([`crate::Opener::unserved_epoch`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnservedEpoch {
    /// Epoch of the last engine that may have served.
    pub served: Epoch,
    /// Epoch to which the failed attempt raised the record.
    pub raised: Epoch,
    /// Whether the engine of `served` recorded a clean close.
    pub clean: bool,
}

/// Too few replicas of an in-sync set can be used to rule out that they were ejected (rule 33).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{needed} of the in-sync replicas {} are required after an unclean shutdown, but only [{}] can be used: \
     bring back another one, or force the volume open and accept that recent writes may be lost",
    names(.in_sync),
    names(.usable)
)]
pub struct Shortfall {
    /// The newest in-sync set that is known.
    pub in_sync: BTreeSet<ReplicaId>,
    /// Its replicas that are fenced, readable and not rolled back.
    pub usable: BTreeSet<ReplicaId>,
    /// Number of required replicas.
    pub needed: usize,
}

pub(super) fn names(replicas: &BTreeSet<ReplicaId>) -> String {
    replicas.iter().map(ReplicaId::as_str).collect::<Vec<_>>().join(", ")
}

/// A metadata area could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the metadata area cannot be read")]
pub struct MetaUnreadable;

/// Why the record could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The membership store has no record of this volume.
    #[error("no record")]
    NotFound,
    /// The membership store did not respond. The read is retried.
    #[error("membership store unavailable")]
    Unavailable,
}

/// Reason why a replica was not activated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PromoteError {
    /// The replica did not respond. The request is retried.
    #[error("unreachable")]
    Unreachable,
    /// The replica has a newer epoch.
    #[error("a newer epoch exists")]
    Newer,
    /// The replica has no data of this volume and lineage, or cannot serve it.
    #[error("unusable")]
    Unusable,
}

/// Properties that a replica reports when it is activated.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaFacts {
    /// Whether its disk has a volatile cache, so that unflushed writes are lost with power (acknowledgement, rule 1).
    pub volatile: bool,
    /// Boot ID, which changes whenever unflushed writes may have been lost. It identifies the boot of the node and, for
    /// in-process devices, the process. At most [`crate::format::INSTANCE_BYTES_MAX`] bytes.
    pub instance: String,
    /// A lower bound of the time since the replica last completed a command of any engine, measured after the older
    /// sessions were drained. It shortens the wait for their read lease (rule 16). 0 if it is unknown.
    pub idle_ns: Nanos,
}

/// Why opening failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// There is no membership record. A missing record does not imply a new volume (rule 21).
    #[error("the membership store has no record of the volume")]
    NoMembershipRecord,
    /// The record violates an invariant.
    #[error("the record is invalid: {0}")]
    BadRecord(#[from] ConfigError),
    /// The record is of another lineage.
    #[error("the record has lineage {found}, expected {expected}")]
    Lineage {
        /// Expected lineage.
        expected: Lineage,
        /// Lineage of the record.
        found: Lineage,
    },
    /// The record lists more replicas than a mirror supports.
    #[error("the record names {0} replicas: at most {LEGS_MAX} are allowed")]
    TooManyReplicas(usize),
    /// Another engine has a newer epoch.
    #[error("superseded by a newer epoch")]
    Superseded,
    /// Too few in-sync replicas were activated in time.
    #[error("only {promoted} in-sync replicas were activated in time: {needed} are required")]
    NoMember {
        /// Number of activated replicas.
        promoted: usize,
        /// Number of required replicas.
        needed: usize,
    },
    /// Too few replicas of the newest in-sync set can be used.
    #[error(transparent)]
    NoQuorum(Shortfall),
    /// The owner's log ends with an update that only the membership store can settle.
    #[error("the volume cannot be reopened without the membership store: a close, revert or expansion is unsettled")]
    LogNeedsStore,
    /// Activated replicas could not be read, so it is unknown whether they lost acknowledged writes.
    #[error("in-sync replicas {0:?} could not be read, so it is unknown whether they hold every acknowledged write")]
    Unread(BTreeSet<ReplicaId>),
    /// Every in-sync replica that was reached has been restored to an earlier image (rollback detection, rule 24).
    #[error("every reachable in-sync replica was rolled back to an earlier image: {}", list(.0))]
    RolledBack(Vec<Rollback>),
    /// The membership record is older than a replica's superblock and must be recovered first (rule 21).
    #[error("replica {replica} has config_number {found}, but the record has {recorded}: the record is stale")]
    StaleRecord {
        /// The replica.
        replica: ReplicaId,
        /// Configuration number in the replica's superblock.
        found: ConfigNumber,
        /// Configuration number of the record.
        recorded: ConfigNumber,
    },
    /// The membership store did not respond in time.
    #[error("the membership store did not respond in time")]
    MembershipStoreTimeout,
}

fn list(rollbacks: &[Rollback]) -> String {
    rollbacks.iter().map(Rollback::to_string).collect::<Vec<_>>().join(", ")
}

/// Input to the opener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpenInput {
    /// Starts the open. Send it exactly once.
    Start,
    /// Response to [`OpenAction::ReadRecord`].
    RecordRead {
        /// The record.
        result: Result<Config, RecordError>,
    },
    /// Response to [`OpenAction::DoCas`].
    CasAnswer {
        /// ID of the membership update.
        cas: UpdateId,
        /// Outcome of the update.
        outcome: UpdateOutcome,
    },
    /// Response to [`OpenAction::Promote`].
    Promoted {
        /// The replica.
        replica: ReplicaId,
        /// `Ok` once the epoch and the incarnation ID are durable and older sessions have been ended and drained
        /// (single session, rule 13).
        result: Result<ReplicaFacts, PromoteError>,
    },
    /// Response to [`OpenAction::Connect`].
    Connected {
        /// The leg.
        leg: LegId,
        /// Whether the leg is connected.
        up: bool,
    },
    /// Response to [`OpenAction::ReadMeta`].
    MetaRead {
        /// The leg.
        leg: LegId,
        /// Content of the requested blocks.
        result: Result<Arc<[u8]>, MetaUnreadable>,
    },
    /// Time passed.
    Tick,
}

/// Request from the opener to its driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpenAction {
    /// Read the membership record.
    ReadRecord,
    /// Replace the record of version `expect` by `next`.
    DoCas {
        /// ID of the update, to be returned in the response.
        cas: UpdateId,
        /// Expected version of the stored record.
        expect: ConfigVersion,
        /// The new record.
        next: Config,
    },
    /// Fence older engines on a replica and activate it for this epoch.
    Promote {
        /// The replica.
        replica: ReplicaId,
        /// The new epoch.
        epoch: Epoch,
        /// The new owner.
        engine_incarnation: EngineIncarnation,
        /// Head to serve from now on, or `None` if the volume was never reverted. An in-sync replica switches to this
        /// head, or fails with [`PromoteError::Unusable`] if it has not prepared the head.
        head: Option<Head>,
        /// Whether the replica is in `S`. Any other replica is overwritten by its rebuild, so it may rename its current
        /// head if it lacks the requested one.
        member: bool,
        /// The checkpoint that the record lists for the replica. A replica that is behind this checkpoint will be
        /// rebuilt (rollback detection, rule 24), so it may also rename its head.
        confirmed: Option<Checkpoint>,
    },
    /// Open a session at the new epoch. The activation has ended any earlier session on this leg.
    Connect {
        /// ID of the leg.
        leg: LegId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Read the metadata area of a connected leg, in blocks of [`crate::format::META_BLOCK_BYTES`].
    ReadMeta {
        /// The leg.
        leg: LegId,
        /// First block.
        block: u64,
        /// Number of blocks.
        blocks: u32,
    },
    /// Send `Tick` at this time. Replaces the previous request.
    WakeAt {
        /// The deadline.
        at: Nanos,
    },
    /// An event to report.
    Event(OpenEvent),
    /// Start a mirror with these parameters.
    Ready(Box<OpenParams>),
    /// The open has failed. Close all connections.
    Failed {
        /// The reason.
        reason: OpenError,
    },
}

/// Informational event of the opener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpenEvent {
    /// This engine now owns the epoch.
    EpochRaised {
        /// The new epoch.
        epoch: Epoch,
        /// Whether the previous engine closed cleanly.
        was_clean: bool,
    },
    /// A replica was activated.
    Promoted {
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica could not be activated.
    NotPromoted {
        /// The replica.
        replica: ReplicaId,
        /// The error.
        error: PromoteError,
    },
    /// Not all of `S` was activated, so an older engine may serve reads until its lease expires (read lease, rule 16).
    LeaseWait {
        /// Expiry time of the lease. A replica that is activated later can postpone it.
        until: Nanos,
    },
    /// The opener waits for more replicas of the newest in-sync set (a majority keeps serving, rule 33).
    QuorumWait(Shortfall),
    /// The bitmap of an in-sync replica was read.
    BitsRead {
        /// The replica.
        replica: ReplicaId,
        /// Number of dirty regions.
        set: u32,
        /// Whether the last engine wrote the bitmap. If not, every region counts as dirty.
        trusted: bool,
    },
    /// In-sync replicas may lack acknowledged writes because their nodes lost power (acknowledgement, rule 1).
    Changed {
        /// The affected replicas.
        replicas: BTreeSet<ReplicaId>,
        /// All activated replicas are affected, so previously attached hosts must detach first.
        hosts_must_detach: bool,
    },
    /// An in-sync replica was restored to an earlier image (rollback detection, rule 24).
    RolledBack(Rollback),
    /// The opener has chosen the new in-sync and rebuilding sets.
    Decided {
        /// The new record.
        config: Config,
        /// Replicas removed from `S` because they were not activated, or because the last engine had ejected them.
        dropped: BTreeSet<ReplicaId>,
    },
}
