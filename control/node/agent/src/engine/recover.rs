//! Replaces a volume's membership record, by force or by rebuilding it from the replicas (lineage, rule 11; missing
//! record, rule 21).
//!
//! [`Engines::recover`] works on a volume that no engine serves. [`mirror_core::recover`] and [`mirror_core::force`]
//! make the decisions, and this module performs the I/O, as `open` does:
//! ```text
//! read record ─▶ query every replica's agent ─▶ CAS to a higher epoch ─▶ fence ─▶ read superblocks ─▶ decide ─▶ commit
//! ```
//! *Invariants.*
//! - The epoch is raised in the membership store first (if there is a record), then on the replicas, and only then are
//!   superblocks read. An older engine can therefore neither commit a membership update nor write one to a replica that
//!   was read.
//! - A record that may be stale is not marked clean until the replicas confirm a clean shutdown, so their write-intent
//!   bitmaps are consulted whatever happens next.
//! - The record, the history entry and the quarantine list change in one update, and only if the record is still the
//!   one on which the decision was based. Each request is executed at most once.
//! - An unreachable older engine may still serve reads from unfenced (quarantined or lost) replicas until its read
//!   lease expires (read lease, rule 16). The next engine does not wait for that lease if it can fence all in-sync
//!   replicas. The recovery therefore waits for one lease period after it has fenced the last replica, and only then
//!   commits the new record. After a clean shutdown, there is no such engine.
//! - Replicas that were declared lost leave the record, unless no in-sync replica with data would remain. The
//!   volume is then faulted, and keeps its lineage, so that an engine notices if a lost replica returns with a newer record.
//! - A forced open treats the replicas that its request declares lost as unreachable, even if they are running.
//! - In recovery hold or without a record, a forced open is decided from the newest record on the reachable replicas.
//! - No data changes before the new record is committed. A rebuild target that is forced open then returns to its
//!   fallback snapshot (a way out, rule 37). Unused or quarantined replicas are not fenced.
//! - If the recovery history shows that a replica's lineage has been superseded, the recovery treats that replica as
//!   empty.
//!
//! *Failures.* A rejected or failed request leaves the record unchanged, except for the epoch. The caller may retry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use addax_api::Time;
use addax_api::description::VolumeDescription;
use addax_api::facts::VolumeFacts;
use addax_api::name;
use addax_api::recovery::{
    self as api, RecordSummary, RecoveryAction, RecoveryHistoryEntry, RecoveryOutcome, RecoveryPoint,
};
use addax_proto::engine_v1 as pb;
use futures::future::join_all;
use jiff::Timestamp;
use mirror_core::format::{ReplicaState, SUPERBLOCK_SLOTS, Superblock, newest_superblock};
use mirror_core::opener::force::{ForceEvidence, ForceRefusal, Forced, Found, force_open};
use mirror_core::opener::recover::{
    Evidence, ManualRecoveryReason, Recovery, ReplicaView, Report, fence_epoch, recover, with_checkpoints,
};
use mirror_core::{
    Checkpoint, Config, ConfigError, ConfigNumber, EngineIncarnation, Epoch, Head, HeadId, Lineage, OpenWaits, Options,
    PromoteError, RecordError, ReplicaId, Rollback, SnapshotId, Tree, TreeVersion, UpdateOutcome,
};
use tokio::time::Instant;
use uuid::Uuid;

use super::build::{self, Identity};
use super::{EngineContext, Engines, invalid, parse_member};
use crate::error::AgentError;
use crate::keys::Keys;
use crate::membership_store::{Conclusion, History, WriteOutcome, config_to_record};
use crate::replica::Promotion;
use crate::state::{BLOCK_SIZE, DesiredMember};
use crate::supervise::Plane;

/// Overall deadline of a recovery, including the wait for an old engine's read lease.
const DEADLINE: Duration = Duration::from_secs(55);
/// Number of attempts to fence a replica, because draining may outlast one call.
const FENCE_ATTEMPTS: u32 = 4;
/// Number of attempts of a membership update whose outcome is unknown.
const UPDATE_ATTEMPTS: u32 = 4;
/// Delay between attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of replicas in a request, including quarantined ones.
const REPLICAS_MAX: usize = 40;
const NO_SUPERBLOCK: &str = "it has no superblock";
/// The result of a recovery that confirms the membership record.
const RECORD_IS_CURRENT: &str = "the membership record is current: no replica has newer metadata";

/// A validated recovery request.
#[derive(Clone, Debug)]
struct Request {
    volume: String,
    id: String,
    action: RecoveryAction,
    /// The replica from which a forced open recovers the volume.
    chosen: Option<ReplicaId>,
    /// All known replicas, with their addresses if they have any.
    replicas: BTreeMap<ReplicaId, Option<DesiredMember>>,
    lost: BTreeSet<ReplicaId>,
    /// Whether a forced open accepts a partly rebuilt replica.
    allow_inconsistent: bool,
    /// Replicas that the manager knows to be rolled back. The agent cannot check this in advance: reading a superblock
    /// fences the replica, and a rejected request must fence nothing.
    rolled_back: Vec<String>,
    requested_by: String,
    generation: u32,
    not_after: Option<Timestamp>,
}

impl Request {
    /// Rejects an expired request, because the operator who confirmed it may no longer be waiting.
    fn check_time(&self) -> Result<(), AgentError> {
        match self.not_after.filter(|time| *time < Timestamp::now()) {
            Some(time) => Err(AgentError::Forbidden(format!("the request expired at {time}; submit it again"))),
            None => Ok(()),
        }
    }
}

/// Context of one recovery.
struct Work<'a> {
    context: &'a EngineContext,
    plane: &'a Plane,
    request: &'a Request,
    history: &'a History,
    author: EngineIncarnation,
    lineage: Lineage,
}

impl Engines {
    /// Replaces a volume's membership record; see the module documentation and the proto file.
    ///
    /// # Errors
    /// [`AgentError::Forbidden`] with the reason if the recovery is not allowed or not needed.
    pub async fn recover(&self, request: pb::RecoverVolumeRequest) -> Result<pb::RecoverVolumeResponse, AgentError> {
        let request = parse(request)?;
        if self.handle(&request.volume).is_some() {
            let text = format!("this node runs an engine of volume '{}': detach the volume first", request.volume);
            return Err(AgentError::Forbidden(text));
        }
        let context = self.context.clone();
        // Use a separate task, so that connections are closed even if the caller cancels.
        let task = tokio::spawn(async move {
            let late = || AgentError::Unavailable(format!("the recovery timed out after {DEADLINE:?}"));
            let result = tokio::time::timeout(DEADLINE, run(&context, &request)).await.unwrap_or_else(|_| Err(late()));
            clean_up(&context, &request.volume).await;
            result
        });
        let ended = task.await.map_err(|error| AgentError::Internal(format!("the recovery task failed: {error}")))?;
        ended.map(|message| pb::RecoverVolumeResponse { message })
    }
}

/// Closes all remaining connections to the volume's replicas.
async fn clean_up(context: &EngineContext, volume: &str) {
    let plane = context.plane.borrow().plane.clone();
    if let Some(plane) = plane
        && let Err(error) = build::detach_others(&plane.client, volume, |_, _| false).await
    {
        tracing::warn!(volume, %error, "cannot close the recovery's connections; the next open will close them");
    }
}

fn parse(request: pb::RecoverVolumeRequest) -> Result<Request, AgentError> {
    name::validate_volume_name(&request.volume).map_err(|error| invalid("volume", &request.volume, error))?;
    let id = |field: &'static str, value: &str| ReplicaId::new(value).map_err(|error| invalid(field, value, error));
    if request.id.is_empty() || request.id.len() > 64 {
        return Err(invalid("id", &request.id, "1 to 64 bytes are allowed"));
    }
    if request.replicas.is_empty() || request.replicas.len() > REPLICAS_MAX {
        return Err(invalid("replicas", request.replicas.len(), format!("1 to {REPLICAS_MAX} are allowed")));
    }
    let (action, chosen) = match request.action() {
        pb::RecoverAction::ForceOpen => (RecoveryAction::ForceOpen, Some(id("replica", &request.replica)?)),
        pb::RecoverAction::Recover => (RecoveryAction::Recover, None),
        pb::RecoverAction::Unspecified => {
            return Err(invalid("action", request.action, "FORCE_OPEN or RECOVER is allowed"));
        }
    };
    let mut replicas = BTreeMap::new();
    for member in request.replicas {
        let replica = id("replicas", &member.replica)?;
        let place = member.address.is_some().then(|| parse_member(member)).transpose()?;
        replicas.insert(replica, place);
    }
    let lost = request.lost.iter().map(|replica| id("lost", replica)).collect::<Result<BTreeSet<_>, _>>()?;
    if let Some(unknown) = lost.iter().find(|replica| !replicas.contains_key(*replica)) {
        let known = replicas.keys().map(ReplicaId::as_str).collect::<Vec<_>>().join(", ");
        return Err(invalid("lost", unknown, format!("must be one of the volume's replicas: {known}")));
    }
    if let Some(chosen) = chosen.as_ref().filter(|chosen| lost.contains(*chosen)) {
        return Err(invalid("lost", chosen, "must not be the replica from which the volume is forced open"));
    }
    let not_after = match request.not_after_unix_ms {
        0 => None,
        ms => Some(Timestamp::from_millisecond(ms).map_err(|error| invalid("not_after_unix_ms", ms, error))?),
    };
    Ok(Request {
        rolled_back: request.rolled_back,
        volume: request.volume,
        id: request.id,
        action,
        chosen,
        replicas,
        lost,
        allow_inconsistent: request.allow_inconsistent,
        requested_by: request.requested_by,
        generation: request.generation,
        not_after,
    })
}

async fn run(context: &EngineContext, request: &Request) -> Result<String, AgentError> {
    request.check_time()?;
    let plane = context.plane.borrow().plane.clone();
    let plane = plane.ok_or_else(|| AgentError::Unavailable("the data plane of this node is down".to_owned()))?;
    let mut history = context.membership_store.read_history(&request.volume).await.map_err(|error| match error {
        RecordError::NotFound => AgentError::NotFound { kind: "volume", name: request.volume.clone() },
        RecordError::Unavailable => AgentError::Unavailable("the API server does not respond".to_owned()),
    })?;
    if let Some(entry) = api::find(&history.accounts, &request.id) {
        return match entry.outcome {
            RecoveryOutcome::Done => Ok(entry.message.clone()),
            RecoveryOutcome::Rejected => Err(AgentError::Forbidden(entry.message.clone())),
        };
    }
    // A forced open without a record, as during an adoption, is decided from the superblocks too.
    history.is_held |= history.record.is_none() && request.chosen.is_some();
    let text = Uuid::new_v4().to_string();
    let internal = |error: mirror_core::ConfigError| AgentError::Internal(error.to_string());
    let author = EngineIncarnation::new(&format!("recovery-{text}")).map_err(internal)?;
    let lineage = Lineage::new(&Uuid::new_v4().to_string()).map_err(internal)?;
    let work = Work { context, plane: &plane, request, history: &history, author, lineage };
    match &request.chosen {
        Some(chosen) => work.force(chosen).await,
        None => work.rebuild().await,
    }
}

impl Work<'_> {
    // --- forced open ---

    async fn force(&self, chosen: &ReplicaId) -> Result<String, AgentError> {
        let record = &match &self.history.record {
            Some(record) => record.clone(),
            None => self.placeholder(chosen).await?,
        };
        self.check_not_repeated().await?;
        let mut found = self.query_replicas().await;
        // A replica that its node does not list may be on a released or moved disk, so it must be quarantined too.
        for (_, other) in found.iter_mut().filter(|(name, other)| *name != chosen && matches!(other, Found::Gone)) {
            *other = Found::Unreachable;
        }
        found.extend(self.request.lost.iter().map(|replica| (replica.clone(), Found::Unreachable)));
        // Validate before raising the epoch, so that a rejected request fences nothing unless the superblocks must decide.
        match self.decide_force(record, &found, BTreeMap::new(), chosen, None) {
            Ok(_) => {}
            Err(ForceRefusal::NotNeeded(_) | ForceRefusal::MemberReachable { .. }) if self.is_in_doubt(record) => {}
            Err(refusal) => return Err(self.rejection(&refusal, record, &found)),
        }
        let epoch = match self.history.is_held {
            true => fence_epoch(self.epochs(&found)),
            false => self.epochs(&found).max().unwrap_or_default().next(),
        };
        let raised = match &self.history.record {
            Some(record) => self.raise(record, epoch).await?,
            None => Config { epoch, ..record.clone() },
        };
        let knows = self
            .fence_and_read(chosen, epoch)
            .await
            .map_err(|reason| AgentError::Unavailable(format!("replica {chosen} cannot be used: {reason}")))?;
        let mut stored = self.read_peers(record, chosen, &mut found, epoch).await;
        stored.extend(knows.as_ref().map(|superblock| (chosen.clone(), superblock.record.clone())));
        let fenced = Instant::now();
        let record = &self.newest_record(record, &stored);
        let reachable = found.clone();
        let refused = |refusal: ForceRefusal| self.rejection(&refusal, record, &reachable);
        // Validate again before the chosen replica is told to return to its fallback snapshot.
        self.decide_force(record, &found, stored.clone(), chosen, None).map_err(refused)?;
        let rolled_back = Rollback::detect(chosen, Checkpoint::of(knows.as_ref()), &record.checkpoints).is_some();
        let rebuilding = knows.as_ref().filter(|superblock| superblock.state == ReplicaState::Rebuilding);
        // A superblock shows a rebuild until shortly after the join has been recorded.
        let is_current = record.in_sync.contains(chosen)
            && !rolled_back
            && rebuilding.is_none_or(|superblock| superblock.record.config_number < record.config_number);
        let member = self.request.replicas.get(chosen).and_then(Option::as_ref);
        let member = member.ok_or_else(|| refused(ForceRefusal::Unreachable(chosen.clone())))?;
        let fallback = match is_current {
            true => pb::PrepareFallbackResponse::default(),
            false => self.context.peers.prepare_fallback(member, &raised, true).await?,
        };
        let is_inconsistent = match fallback.state() {
            _ if is_current => false,
            pb::FallbackState::Kept => false,
            pb::FallbackState::Lost => true,
            pb::FallbackState::Unneeded => rebuilding.is_some(),
            pb::FallbackState::Unspecified => rebuilding.is_some() || record.rebuilding.contains(chosen),
        };
        // A replica without preserved contents also returns to its earlier head ID and facts, because it may be unchanged.
        let restores = matches!(fallback.state(), pb::FallbackState::Kept | pb::FallbackState::Lost);
        let rolled_back = rolled_back || restores || is_inconsistent;
        let incomplete = is_inconsistent && !self.request.allow_inconsistent;
        found.insert(chosen.clone(), Found::Used { promoted: epoch, incomplete, rolled_back });
        let replica = self.query(chosen).await?;
        let held = match restores {
            true => parse_head(chosen, &fallback.head, &fallback.head_parent)?,
            false => parse_head(chosen, &replica.head, &replica.head_parent)?,
        };
        let mut base = Config { epoch, ..record.clone() };
        // A record that was restored from a backup lacks later expansions, snapshots and reverts (missing record,
        // rule 21).
        if let Some(known) = stored.get(chosen) {
            base.size_blocks = base.size_blocks.max(known.size_blocks);
            if known.tree.version > base.tree.version {
                base.tree = known.tree.clone();
            }
        }
        let mut forced = self.decide_force(&base, &found, stored, chosen, held).map_err(refused)?;
        // Only a current record shows that the missing replicas have not continued alone.
        forced.lossless &= !self.history.is_held;
        let message = forced_open_message(chosen, record, knows.as_ref(), &forced, restores, is_inconsistent);
        let quarantined = forced.discarded.iter().map(|replica| replica.as_str().to_owned()).collect();
        let replaced = (record.lineage != self.lineage).then_some(record);
        let mut entry = self.history_entry(message, replaced, &forced.config, quarantined);
        let known = knows.as_ref().map(|superblock| &superblock.record);
        let latest = base.tree.version.0;
        entry.point = match restores {
            _ if forced.lossless => None,
            true => recovery_point(&fallback.facts, None, fallback.tree_version, latest),
            false => recovery_point(
                &replica.facts,
                known.map(|known| known.epoch.0),
                known.map(|known| known.tree.version.0),
                latest,
            ),
        };
        if !record.clean {
            self.wait_for_lease_expiry(fenced).await;
        }
        let head = Some(super::open::head_desired(forced.config.tree.head.as_ref(), true));
        let promotion = Promotion { head, ..self.identity(epoch)?.promotion() };
        let message = self.conclude(self.history.record.is_some().then_some(&raised), forced.config, entry).await?;
        if restores && let Err(error) = self.context.peers.promote(member, promotion).await {
            tracing::warn!(replica = %chosen, %error, "cannot restore the fallback snapshot yet; the next open will");
        }
        Ok(message)
    }

    /// Returns a substitute for a missing record, which is never stored. It lists no replica and is older than every
    /// superblock. Its other fields come from the chosen replica's label, because there may be no superblock (ADR 59).
    async fn placeholder(&self, chosen: &ReplicaId) -> Result<Config, AgentError> {
        let replica = self.query(chosen).await?;
        let description = VolumeDescription::parse(replica.description());
        let version = description.snapshots.values().map(|entry| entry.tree_version).max().unwrap_or(0);
        let head = parse_head(chosen, &replica.head, &replica.head_parent)?;
        Ok(Config {
            lineage: self.lineage.clone(),
            epoch: Epoch(0),
            engine_incarnation: self.author.clone(),
            config_number: ConfigNumber(0),
            in_sync: BTreeSet::new(),
            rebuilding: BTreeSet::new(),
            min_in_sync: description.spec.map_or(1, |spec| spec.min_in_sync),
            size_blocks: replica.size_bytes / u64::from(BLOCK_SIZE),
            clean: false,
            tree: Tree { version: TreeVersion(version), last: None, head },
            checkpoints: Default::default(),
        })
    }

    /// Returns whether the volume may be unable to open although its in-sync replicas are running: it is on hold, its
    /// latest epoch has reached no checkpoint, or an operator has declared one of these replicas lost.
    fn is_in_doubt(&self, record: &Config) -> bool {
        let served = record.checkpoints.values().map(|checkpoint| checkpoint.epoch).max();
        let latest = self.history.accounts.iter().rfind(|entry| entry.to.is_some());
        let is_declared_lost = |member: &ReplicaId| {
            latest.is_some_and(|entry| entry.quarantined.iter().any(|name| name == member.as_str()))
        };
        self.history.is_held
            || served.is_some_and(|epoch| epoch < record.epoch)
            || record.in_sync.iter().any(is_declared_lost)
    }

    /// Returns the records of the other replicas that may know of an ejection of the chosen one (a majority keeps
    /// serving, rule 33). A replica that cannot be read becomes unreachable in `found`, because no engine could use it
    /// either.
    async fn read_peers(
        &self,
        record: &Config,
        chosen: &ReplicaId,
        found: &mut BTreeMap<ReplicaId, Found>,
        epoch: Epoch,
    ) -> BTreeMap<ReplicaId, Config> {
        let mut peers = Vec::new();
        let mut reads = Vec::new();
        for peer in self.request.replicas.keys() {
            let may_be_in_sync = record.in_sync.contains(peer) || (self.history.is_held && self.must_read(peer));
            if peer != chosen && may_be_in_sync && matches!(found.get(peer), Some(Found::Used { .. })) {
                peers.push(peer.clone());
                reads.push(self.fence_and_read(peer, epoch));
            }
        }
        let results = join_all(reads).await;
        let mut stored = BTreeMap::new();
        for (peer, result) in peers.into_iter().zip(results) {
            match result {
                Ok(superblock) => stored.extend(superblock.map(|superblock| (peer, superblock.record))),
                Err(reason) => {
                    tracing::warn!(replica = %peer, reason, "the forced open treats a running replica as unreachable");
                    found.insert(peer, Found::Unreachable);
                }
            }
        }
        stored
    }

    /// Returns the record from which a forced open is decided. In recovery hold, a superblock may have a newer one.
    fn newest_record(&self, record: &Config, stored: &BTreeMap<ReplicaId, Config>) -> Config {
        if !self.history.is_held {
            return record.clone();
        }
        let valid = stored.iter().filter(|(replica, known)| self.must_read(replica) && !self.is_superseded(known));
        match valid.map(|(_, known)| known).max_by_key(|known| (known.epoch, known.config_number)) {
            Some(known) if known.config_number > record.config_number => updated(record, known),
            _ => Config { clean: false, ..record.clone() },
        }
    }

    /// Describes a rejected forced open, with the command that applies instead.
    fn rejection(&self, refusal: &ForceRefusal, record: &Config, found: &BTreeMap<ReplicaId, Found>) -> AgentError {
        let command = format!("addax volume recover {}", self.request.volume);
        AgentError::Forbidden(match refusal {
            ForceRefusal::NotNeeded(member) if self.history.is_held => {
                let is_missing = |replica: &&ReplicaId| {
                    self.must_read(replica) && found.get(*replica).is_none_or(|state| missing_text(*state).is_some())
                };
                let named = found.keys().chain(&record.in_sync).chain(&record.rebuilding);
                let missing: BTreeSet<&str> = named.filter(is_missing).map(ReplicaId::as_str).collect();
                let command = missing.iter().fold(command, |command, name| format!("{command} --lost {name}"));
                format!(
                    "replica {member} is in sync and can be reached: no force is needed; to end the recovery hold, run `{command}`"
                )
            }
            ForceRefusal::NotNeeded(member) | ForceRefusal::MemberReachable { member, .. } => {
                let mut running = record.in_sync.clone();
                running.retain(|replica| matches!(found.get(replica), Some(Found::Used { rolled_back: false, .. })));
                running.insert(member.clone());
                let mut text = refusal.to_string();
                if record.in_sync.len() > 1 {
                    text = format!("{text}; if one replica keeps the volume closed, run `{command} --lost REPLICA`");
                }
                let is_in_sync = self.request.chosen.as_ref().is_some_and(|chosen| running.remove(chosen));
                if !is_in_sync || matches!(refusal, ForceRefusal::MemberReachable { .. }) {
                    let lost = running.iter().map(ReplicaId::as_str).collect::<Vec<_>>().join(" --lost ");
                    text = format!("{text}; if no in-sync replica is usable, add `--lost {lost}` to the forced open");
                }
                text
            }
            ForceRefusal::Incomplete(chosen) => format!(
                "replica {chosen} was being rebuilt, and holds a mixture of old and new data if it was written meanwhile: \
                 choose another replica, export a snapshot, or restore a backup; as a last resort, repeat the command with \
                 --allow-inconsistent, and check the data"
            ),
            _ => refusal.to_string(),
        })
    }

    /// Rejects a forced open that the replicas remember although the recovery history does not (irreversible facts,
    /// rule 30).
    async fn check_not_repeated(&self) -> Result<(), AgentError> {
        let members = self.request.replicas.values().flatten();
        for found in join_all(members.map(|member| self.context.peers.replica(member))).await {
            if let Some(facts) = found.ok().flatten().and_then(|replica| VolumeFacts::parse(&replica.facts)) {
                facts.check_forced_open(&self.request.id)?;
            }
        }
        Ok(())
    }

    async fn query(&self, replica: &ReplicaId) -> Result<pb::Replica, AgentError> {
        let place = self.request.replicas.get(replica).and_then(Option::as_ref);
        let found = match place {
            Some(member) => self.context.peers.replica(member).await.ok().flatten(),
            None => None,
        };
        found.ok_or_else(|| AgentError::Unavailable(format!("replica {replica} cannot be reached")))
    }

    /// Waits until an older engine's read lease has expired, so that it cannot serve stale data under the new record.
    async fn wait_for_lease_expiry(&self, fenced: Instant) {
        let lease = Options::default().lease_ns;
        let margin = OpenWaits::default().lease_margin_ns;
        let over = fenced + Duration::from_nanos(lease.saturating_add(margin));
        tracing::info!(volume = self.request.volume, "waiting for the previous engine's read lease to expire");
        tokio::time::sleep_until(over).await;
    }

    fn decide_force(
        &self,
        record: &Config,
        found: &BTreeMap<ReplicaId, Found>,
        stored: BTreeMap<ReplicaId, Config>,
        chosen: &ReplicaId,
        held: Option<Head>,
    ) -> Result<Forced, ForceRefusal> {
        force_open(&ForceEvidence {
            record: record.clone(),
            replicas: found.clone(),
            stored,
            chosen: chosen.clone(),
            held,
            new_lineage: self.lineage.clone(),
            author: self.author.clone(),
        })
    }

    // --- recovery from the replicas' superblocks ---

    async fn rebuild(&self) -> Result<String, AgentError> {
        let found = self.query_replicas().await;
        self.check_all_reachable(&found)?;
        let lost: Vec<String> = self.request.lost.iter().map(|replica| replica.as_str().to_owned()).collect();
        if let Some(record) = self.unused(&found) {
            let message = "the membership record is current: no replica was ever used".to_owned();
            let (next, message) = self.without_lost(record, &found).unwrap_or((record.clone(), message));
            let entry = self.history_entry(message, Some(record), &next, lost);
            return self.conclude(Some(record), next, entry).await;
        }
        let epoch = fence_epoch(self.epochs(&found));
        let raised = match &self.history.record {
            Some(record) => Some(self.raise(record, epoch).await?),
            None => None,
        };
        let (reports, reasons) = self.read_all(&found, epoch).await;
        let fenced = Instant::now();
        let evidence = self.evidence(raised.as_ref(), &reports);
        let keep = |raised: &Config| {
            with_checkpoints(Config { clean: self.is_clean(&reports), ..raised.clone() }, &raised.lineage, &evidence)
        };
        let (next, message) = match (&raised, recover(&evidence)) {
            (Some(raised), Recovery::Keep) => (keep(raised), RECORD_IS_CURRENT.to_owned()),
            // Nothing contradicts the record: the replicas are older, or the operator has excluded them.
            (Some(raised), Recovery::Ask(ManualRecoveryReason::NoData)) if self.is_ahead(raised, &found, &reports) => {
                (keep(raised), "the membership record was kept: no replica that was read contradicts it".to_owned())
            }
            // The record is current, but its epoch must be raised because a replica was fenced with a higher one.
            (_, Recovery::Raise(config)) => (*config, RECORD_IS_CURRENT.to_owned()),
            (_, Recovery::Keep) => {
                return Err(AgentError::Internal("cannot keep a membership record that does not exist".to_owned()));
            }
            (_, Recovery::Rebuild(config)) => {
                let message = format!(
                    "the membership record was rebuilt from the replicas (in sync: {}; configuration {})",
                    names(&config.in_sync),
                    config.config_number
                );
                (*config, message)
            }
            (_, Recovery::Wait(unread)) => return Err(AgentError::Forbidden(unread_text(&unread, &reasons))),
            (_, Recovery::Ask(reason)) => {
                let undecided = || AgentError::Forbidden(self.undecided_message(&reason, &reports, &found));
                (
                    self.faulted(&reason, &evidence, epoch).ok_or_else(undecided)?,
                    "the newest known membership record applies".to_owned(),
                )
            }
        };
        let (next, mut message) = self.without_lost(&next, &found).unwrap_or((next, message));
        if next.in_sync.is_subset(&self.request.lost) {
            message = format!(
                "{message}; all in-sync replicas ({}) were declared lost; {}",
                names(&next.in_sync),
                self.last_resort(&found)
            );
        }
        let mut entry = self.history_entry(message, self.history.record.as_ref(), &next, lost);
        if entry.from.is_none() {
            // The old record is missing, so use the newest one stored on the replicas.
            entry.from = newest_known(&reports);
        }
        // Without lost replicas, all replicas were read and therefore fenced, so no wait is needed.
        if !self.request.lost.is_empty() && !self.is_clean(&reports) {
            self.wait_for_lease_expiry(fenced).await;
        }
        self.conclude(raised.as_ref(), next, entry).await
    }

    /// Returns the newest known record if all its in-sync replicas were declared lost, and the API server accepts it.
    fn faulted(&self, reason: &ManualRecoveryReason, evidence: &Evidence, epoch: Epoch) -> Option<Config> {
        let known = evidence.replicas.values().filter_map(|report| match report {
            Report::Knows(knows) => Some(&knows.record),
            Report::Unread | Report::Empty => None,
        });
        let newest = known.max_by_key(|known| (known.epoch, known.config_number));
        let next = match (reason, &evidence.record, newest) {
            (ManualRecoveryReason::NoData, Some(record), _) => record.clone(),
            (ManualRecoveryReason::MembersGone(_), None, Some(newest)) if self.history.is_held => newest.clone(),
            // Within a lineage, only a replica that the record names can become in sync.
            (ManualRecoveryReason::MembersGone(_), Some(record), Some(newest))
                if newest.lineage != record.lineage
                    || newest.in_sync.is_subset(&(&record.in_sync | &record.rebuilding)) =>
            {
                updated(record, newest)
            }
            _ => return None,
        };
        let lineage = next.lineage.clone();
        let next = Config { epoch, engine_incarnation: self.author.clone(), clean: false, ..next };
        next.in_sync.is_subset(&self.request.lost).then(|| with_checkpoints(next, &lineage, evidence))
    }

    /// Names the command that continues without any in-sync replica.
    fn last_resort(&self, found: &BTreeMap<ReplicaId, Found>) -> String {
        let volume = &self.request.volume;
        let mut used: BTreeSet<ReplicaId> = found.keys().cloned().collect();
        used.retain(|replica| matches!(found.get(replica), Some(Found::Used { .. })));
        match used.is_empty() {
            true => format!("bring back or repair a replica, or, if none is left, run `addax volume rm {volume}`"),
            false => format!(
                "to continue from a running replica ({}), run `addax volume force-open {volume} --replica REPLICA`",
                names(&used)
            ),
        }
    }

    fn undecided_message(
        &self,
        reason: &ManualRecoveryReason,
        reports: &BTreeMap<ReplicaId, Report>,
        found: &BTreeMap<ReplicaId, Found>,
    ) -> String {
        let remedy = match reason {
            ManualRecoveryReason::NoData | ManualRecoveryReason::MembersGone(_) => self.last_resort(found),
            _ => "to exclude a replica, pass it with --lost".to_owned(),
        };
        format!("{reason}: {}; {remedy}", reports_text(reports))
    }

    /// Removes the lost replicas from a record that would otherwise be kept, and describes the result. An open needs half
    /// of the in-sync set (a majority keeps serving, rule 33), and would wait for them. The lineage is new, because
    /// they may have continued the old one.
    fn without_lost(&self, record: &Config, found: &BTreeMap<ReplicaId, Found>) -> Option<(Config, String)> {
        let lost = &self.request.lost;
        let is_unused = record.epoch == Epoch(0);
        let has_data = |replica: &ReplicaId| match found.get(replica) {
            Some(Found::Used { rolled_back, .. }) => !rolled_back,
            Some(Found::Fresh) => is_unused,
            _ => false,
        };
        let names_lost = !record.in_sync.is_disjoint(lost) || !record.rebuilding.is_disjoint(lost);
        if !names_lost || !record.in_sync.difference(lost).any(has_data) {
            return None;
        }
        let mut next = Config {
            lineage: self.lineage.clone(),
            config_number: record.config_number.next(),
            in_sync: &record.in_sync - lost,
            rebuilding: &record.rebuilding - lost,
            clean: record.clean && is_unused,
            ..record.clone()
        };
        next.checkpoints.retain(|replica, _| !lost.contains(replica));
        let message = format!(
            "the lost replicas were removed from the membership record (in sync: {}; configuration {})",
            names(&next.in_sync),
            next.config_number
        );
        Some((next, message))
    }

    /// Rejects the request, before anything changes, if a required replica cannot be read.
    fn check_all_reachable(&self, found: &BTreeMap<ReplicaId, Found>) -> Result<(), AgentError> {
        let missing = found.iter().filter(|(replica, _)| self.must_read(replica)).filter_map(|(replica, found)| {
            let reason = missing_text(*found)?;
            Some((replica.clone(), reason.to_owned()))
        });
        let reasons: BTreeMap<ReplicaId, String> = missing.collect();
        let unread: BTreeSet<ReplicaId> = reasons.keys().cloned().collect();
        if unread.is_empty() {
            return Ok(());
        }
        let mut text = unread_text(&unread, &reasons);
        if found.values().all(|state| *state == Found::Gone) {
            let volume = &self.request.volume;
            text = format!(
                "{text}; if the volume was deleted after its object was backed up, run `addax volume rm {volume}`"
            );
        }
        Err(AgentError::Forbidden(text))
    }

    /// Returns whether the replica must be read: it is neither quarantined nor declared lost.
    fn must_read(&self, replica: &ReplicaId) -> bool {
        let is_quarantined = self.history.quarantined.iter().any(|old| old.replica == replica.as_str());
        !is_quarantined && !self.request.lost.contains(replica)
    }

    /// Returns the record if it and all in-sync replicas that are not lost show that the volume was never opened.
    fn unused(&self, found: &BTreeMap<ReplicaId, Found>) -> Option<&Config> {
        let record = self.history.record.as_ref().filter(|record| record.epoch == Epoch(0))?;
        let fresh = |member: &ReplicaId| found.get(member) == Some(&Found::Fresh);
        let is_unused = record.in_sync.iter().any(fresh) && record.in_sync.difference(&self.request.lost).all(fresh);
        is_unused.then_some(record)
    }

    fn evidence(&self, raised: Option<&Config>, reports: &BTreeMap<ReplicaId, Report>) -> Evidence {
        Evidence {
            record: raised.cloned(),
            replicas: reports.clone(),
            new_lineage: self.lineage.clone(),
            author: self.author.clone(),
        }
    }

    /// Returns whether the record is ahead of the replicas: an in-sync replica exists and has been used, but every
    /// replica counts as empty. This happens if a recovery created the record and no engine has opened the volume
    /// since, or if replicas without superblocks were declared lost.
    fn is_ahead(
        &self,
        record: &Config,
        found: &BTreeMap<ReplicaId, Found>,
        reports: &BTreeMap<ReplicaId, Report>,
    ) -> bool {
        let is_there = |member: &ReplicaId| matches!(found.get(member), Some(Found::Used { .. }));
        reports.values().all(|report| *report == Report::Empty) && record.in_sync.iter().any(is_there)
    }

    /// Returns whether the record and all of its in-sync replicas show a clean shutdown.
    fn is_clean(&self, reports: &BTreeMap<ReplicaId, Report>) -> bool {
        let Some(record) = &self.history.record else { return false };
        let shows_clean = |member: &ReplicaId| {
            let knows = match reports.get(member) {
                Some(Report::Knows(knows)) => knows,
                _ => return false,
            };
            let knows = &knows.record;
            knows.clean && knows.config_number == record.config_number && knows.lineage == record.lineage
        };
        record.clean && record.in_sync.iter().all(shows_clean)
    }

    /// Fences and reads every required replica. Returns the reports, and the reasons for unreadable replicas.
    async fn read_all(
        &self,
        found: &BTreeMap<ReplicaId, Found>,
        epoch: Epoch,
    ) -> (BTreeMap<ReplicaId, Report>, BTreeMap<ReplicaId, String>) {
        let is_quarantined =
            |replica: &ReplicaId| self.history.quarantined.iter().any(|old| old.replica == replica.as_str());
        let asked = found.iter().filter(|(replica, _)| !is_quarantined(replica));
        let reads = asked.map(|(replica, found)| async move {
            let report = match found {
                _ if self.request.lost.contains(replica) => Ok(Some(Report::Empty)),
                Found::Fresh => Ok(Some(Report::Empty)),
                Found::Used { .. } => self.report(replica, epoch).await,
                missing => Err(missing_text(*missing).unwrap_or_default().to_owned()),
            };
            (replica.clone(), report)
        });
        let mut reports = BTreeMap::new();
        let mut reasons = BTreeMap::new();
        let read = join_all(reads).await;
        let known = read.iter().filter_map(|(_, report)| match report {
            Ok(Some(Report::Knows(knows))) => Some(&knows.record),
            _ => None,
        });
        let confirmed: BTreeSet<ReplicaId> =
            known.chain(&self.history.record).flat_map(|record| record.checkpoints.keys().cloned()).collect();
        for (replica, report) in read {
            // A replica with a confirmed checkpoint once had a superblock. If it has none now, it was rolled back to
            // its unused state and counts as empty (rollback detection, rule 24).
            let emptied = confirmed.contains(&replica).then_some(Report::Empty);
            let report = report.and_then(|report| report.or(emptied).ok_or_else(|| NO_SUPERBLOCK.to_owned()));
            let report = report.unwrap_or_else(|reason| {
                reasons.insert(replica.clone(), reason);
                Report::Unread
            });
            reports.insert(replica, report);
        }
        (reports, reasons)
    }

    /// Fences the replica and reads its superblock. Returns `None` if it has no superblock.
    async fn report(&self, replica: &ReplicaId, epoch: Epoch) -> Result<Option<Report>, String> {
        let Some(superblock) = self.fence_and_read(replica, epoch).await? else { return Ok(None) };
        if self.is_superseded(&superblock.record) {
            return Ok(Some(Report::Empty));
        }
        Ok(Some(Report::Knows(Box::new(ReplicaView::of(&superblock, epoch)))))
    }

    /// Returns whether an earlier recovery has replaced the lineage of a superblock's record.
    fn is_superseded(&self, known: &Config) -> bool {
        let present = self.history.record.as_ref().map(|record| record.lineage.as_str());
        let found = known.lineage.as_str();
        let replaced = |entry: &RecoveryHistoryEntry| entry.from.as_ref().is_some_and(|from| from.lineage == found);
        present.is_some_and(|present| present != found) && self.history.accounts.iter().any(replaced)
    }

    // --- I/O ---

    /// Queries every replica's agent without changing anything.
    async fn query_replicas(&self) -> BTreeMap<ReplicaId, Found> {
        let asks = self.request.replicas.iter().map(|(replica, place)| async move {
            let found = match place {
                Some(member) => self.context.peers.replica(member).await,
                None => Err(PromoteError::Unreachable),
            };
            let found = match found {
                Ok(Some(found)) if found.volume != self.request.volume => Found::Gone,
                Ok(Some(found)) if found.fresh => Found::Fresh,
                Ok(Some(found)) if found.state() == pb::State::Running => {
                    let rolled_back = self.request.rolled_back.iter().any(|name| name == replica.as_str());
                    Found::Used { promoted: Epoch(found.activated_epoch), incomplete: false, rolled_back }
                }
                Ok(None) => Found::Gone,
                Ok(Some(_)) | Err(_) => Found::Unreachable,
            };
            (replica.clone(), found)
        });
        join_all(asks).await.into_iter().collect()
    }

    /// All epochs that are known.
    fn epochs(&self, found: &BTreeMap<ReplicaId, Found>) -> impl Iterator<Item = Epoch> {
        let promoted = found.values().filter_map(|found| match found {
            Found::Used { promoted, .. } => Some(*promoted),
            _ => None,
        });
        let recorded = self.history.record.as_ref().map(|record| record.epoch);
        promoted.chain(recorded)
    }

    /// Acquires a new epoch for the recovery, which supersedes any current or concurrently opening engine.
    async fn raise(&self, record: &Config, epoch: Epoch) -> Result<Config, AgentError> {
        // A larger step means that the record may be stale.
        let clean = record.clean && epoch == record.epoch.next();
        let next = Config { epoch, engine_incarnation: self.author.clone(), clean, ..record.clone() };
        for _ in 0..UPDATE_ATTEMPTS {
            match self.context.membership_store.swap(&self.request.volume, &record.version(), &next).await {
                UpdateOutcome::Committed => return Ok(next),
                UpdateOutcome::Refused { .. } => {
                    return Err(AgentError::Superseded(
                        "the membership record has changed concurrently; retry the request".to_owned(),
                    ));
                }
                UpdateOutcome::Unknown => tokio::time::sleep(PAUSE).await,
            }
        }
        Err(AgentError::Unavailable(
            "the API server did not confirm that the epoch was raised; retry the request".to_owned(),
        ))
    }

    fn identity(&self, epoch: Epoch) -> Result<Identity, AgentError> {
        Ok(Identity {
            volume: self.request.volume.clone(),
            epoch: epoch.0,
            instance: self.author.as_str().to_owned(),
            lineage: self.lineage.as_str().to_owned(),
            // The session only reads superblocks, so it needs no encryption.
            keys: Keys::generate_seed(false).map_err(|error| AgentError::Internal(error.to_string()))?,
        })
    }

    /// Fences a replica and reads its superblock over the new session. Returns `None` if it has none.
    async fn fence_and_read(&self, replica: &ReplicaId, epoch: Epoch) -> Result<Option<Superblock>, String> {
        let Some(Some(member)) = self.request.replicas.get(replica) else {
            return Err("it cannot be reached".to_owned());
        };
        let identity = self.identity(epoch).map_err(|error| error.to_string())?;
        self.promote(member, &identity).await.map_err(|error| format!("it cannot be fenced: {error}"))?;
        let attached = build::attach(self.plane, &identity, member, &self.context.peers, true).await;
        attached.map_err(|error| format!("the connection to it failed: {error}"))?;
        let client = &self.plane.client;
        let device = build::meta_bdev(&identity, replica.as_str());
        let slots = u32::try_from(SUPERBLOCK_SLOTS).unwrap_or(u32::MAX);
        let bytes = client.addax_mirror_read_metadata(&device, 0, slots).await;
        if let Err(error) = build::detach(client, &identity, replica.as_str()).await {
            tracing::warn!(volume = %identity.volume, %replica, %error, "cannot detach from the replica yet");
        }
        let superblock = newest_superblock(&bytes.map_err(|error| format!("its superblock cannot be read: {error}"))?);
        let own = |s: &Superblock| s.volume.as_str() == identity.volume && s.replica == *replica;
        match superblock {
            Some(superblock) if !own(&superblock) => {
                let volume = superblock.volume;
                let other = superblock.replica;
                Err(format!("its superblock is that of replica {other} of volume {volume}"))
            }
            other => Ok(other),
        }
    }

    async fn promote(&self, member: &DesiredMember, identity: &Identity) -> Result<pb::Replica, PromoteError> {
        let mut left = FENCE_ATTEMPTS;
        loop {
            left -= 1;
            match self.context.peers.promote(member, identity.promotion()).await {
                // Its sessions may still be draining.
                Err(PromoteError::Unreachable) if left > 0 => tokio::time::sleep(PAUSE).await,
                outcome => return outcome,
            }
        }
    }

    fn history_entry(
        &self,
        message: String,
        from: Option<&Config>,
        to: &Config,
        quarantined: Vec<String>,
    ) -> RecoveryHistoryEntry {
        let summary = |config: &Config| RecordSummary::from(&config_to_record(config));
        RecoveryHistoryEntry {
            id: self.request.id.clone(),
            action: self.request.action,
            outcome: RecoveryOutcome::Done,
            message,
            requested_by: self.request.requested_by.clone(),
            at: Time(Timestamp::now()),
            from: from.map(summary),
            to: Some(summary(to)),
            quarantined,
            point: None,
            event_emitted: false,
        }
    }

    async fn conclude(
        &self,
        expect: Option<&Config>,
        config: Config,
        entry: RecoveryHistoryEntry,
    ) -> Result<String, AgentError> {
        self.request.check_time()?;
        let volume = self.request.volume.as_str();
        let message = entry.message.clone();
        tracing::warn!(volume, request = %entry.id, by = %entry.requested_by, action = entry.action.as_str(),
            lineage = %config.lineage, epoch = config.epoch.0, config_number = config.config_number.0,
            in_sync = ?config.in_sync, quarantined = ?entry.quarantined, "replacing the membership record: {message}");
        let conclusion = Conclusion { config, account: entry, generation: self.request.generation };
        let expect = expect.map(Config::version);
        for _ in 0..UPDATE_ATTEMPTS {
            match self.context.membership_store.conclude(volume, expect.as_ref(), &conclusion).await {
                WriteOutcome::Done => return Ok(message),
                WriteOutcome::Refused => {
                    let text = "the membership record has changed concurrently, or the request was already completed; \
                     retry the request";
                    return Err(AgentError::Superseded(text.to_owned()));
                }
                WriteOutcome::Unknown => tokio::time::sleep(PAUSE).await,
            }
        }
        Err(AgentError::Unavailable(
            "the API server did not confirm that the membership record was written; check the volume's status"
                .to_owned(),
        ))
    }
}

/// Returns the record `known` of a superblock as a successor of the stale `record`.
fn updated(record: &Config, known: &Config) -> Config {
    Config {
        config_number: known.config_number.max(record.config_number.next()),
        size_blocks: known.size_blocks.max(record.size_blocks),
        // Superblocks do not store the last snapshot.
        tree: if known.tree.version > record.tree.version { known.tree.clone() } else { record.tree.clone() },
        clean: false,
        ..known.clone()
    }
}

/// Parses the head that a replica has reported.
fn parse_head(replica: &ReplicaId, head: &str, parent: &str) -> Result<Option<Head>, AgentError> {
    if head.is_empty() {
        return Ok(None);
    }
    let damaged = |error: ConfigError| AgentError::Damaged(format!("replica {replica}: {error}"));
    Ok(Some(Head { id: HeadId::new(head).map_err(damaged)?, of: SnapshotId::new(parent).map_err(damaged)? }))
}

// --- messages ---

/// Returns the newest record stored on any replica.
fn newest_known(reports: &BTreeMap<ReplicaId, Report>) -> Option<RecordSummary> {
    let known = reports.values().filter_map(|report| match report {
        Report::Knows(knows) => Some(knows),
        Report::Unread | Report::Empty => None,
    });
    let names = |set: &BTreeSet<ReplicaId>| set.iter().map(|replica| replica.as_str().to_owned()).collect();
    known.max_by_key(|knows| knows.record.config_number).map(|knows| RecordSummary {
        lineage: knows.record.lineage.as_str().to_owned(),
        epoch: knows.promoted.0,
        config_number: knows.record.config_number.0,
        in_sync: names(&knows.record.in_sync),
        rebuilding: names(&knows.record.rebuilding),
    })
}

/// Returns the reason why a replica cannot be read, if any.
fn missing_text(found: Found) -> Option<&'static str> {
    match found {
        Found::Gone => Some("its node does not have it"),
        Found::Unreachable => Some("it cannot be reached"),
        Found::Fresh | Found::Used { .. } => None,
    }
}

fn names(replicas: &BTreeSet<ReplicaId>) -> String {
    match replicas.is_empty() {
        true => "none".to_owned(),
        false => replicas.iter().map(ReplicaId::as_str).collect::<Vec<_>>().join(", "),
    }
}

fn forced_open_message(
    chosen: &ReplicaId,
    record: &Config,
    knows: Option<&Superblock>,
    forced: &Forced,
    restores: bool,
    is_inconsistent: bool,
) -> String {
    let knew = match knows {
        _ if is_inconsistent => "may hold a mixture of old and new data, which you must check".to_owned(),
        _ if restores => "returned to its contents from before its unfinished rebuild".to_owned(),
        Some(s) if s.record.lineage == record.lineage => format!("was at configuration {}", s.record.config_number),
        Some(s) => format!("was at configuration {} of another lineage, {}", s.record.config_number, s.record.lineage),
        None => "had no superblock".to_owned(),
    };
    let loss = match forced.lossless {
        true => "it was in sync, so nothing is lost",
        false => "acknowledged writes that it missed are lost",
    };
    format!(
        "the volume was recovered from replica {chosen}; {loss}. Quarantined replicas: {}. The replica {knew}, and the \
         membership record was at configuration {}",
        names(&forced.discarded),
        record.config_number
    )
}

/// Describes the contents of a replica from its facts, and from the epoch and tree version in its superblock. The next
/// engine overwrites both. Returns `None` if neither shows when the replica was last in sync.
fn recovery_point(facts: &str, epoch: Option<u64>, tree_version: Option<u64>, latest: u64) -> Option<RecoveryPoint> {
    let facts = VolumeFacts::parse(facts).unwrap_or_default();
    let epoch = if facts.are_lost() { epoch? } else { facts.epoch };
    let sources = [
        facts.partial.map(|partial| partial.backup_id),
        Some(facts.backup_id),
        facts.loading.map(|loading| loading.source_id),
        facts.loaded.map(|loaded| loaded.source_id),
    ];
    let source_id = sources.into_iter().flatten().find(|id| !id.is_empty()).unwrap_or_default();
    Some(RecoveryPoint { epoch, tree_version: tree_version.unwrap_or(latest), latest_tree_version: latest, source_id })
}

fn unread_text(unread: &BTreeSet<ReplicaId>, reasons: &BTreeMap<ReplicaId, String>) -> String {
    let why = |replica: &ReplicaId| format!("{replica}: {}", reasons.get(replica).map_or("not read", String::as_str));
    let why: Vec<String> = unread.iter().map(why).collect();
    format!("every replica must be read, or declared lost with --lost; cannot read {}", why.join("; "))
}

fn reports_text(reports: &BTreeMap<ReplicaId, Report>) -> String {
    let knows = reports.iter().map(|(replica, report)| match report {
        Report::Unread => format!("{replica} was not read"),
        Report::Empty => format!("{replica} counts as empty"),
        Report::Knows(knows) => {
            let record = &knows.record;
            format!("{replica} has configuration {} of lineage {}", record.config_number, record.lineage)
        }
    });
    let knows: Vec<String> = knows.collect();
    knows.join(", ")
}
