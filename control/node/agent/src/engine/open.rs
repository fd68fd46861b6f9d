//! Drives the mirror's opener, turning its actions into calls to the membership store, other agents and the data plane.
//!
//! [`open`] is one attempt to open a volume, from reading the record to a running mirror. [`mirror_core::Opener`] makes
//! all decisions, and this module performs the I/O.
//!
//! *Invariants.*
//! - A replica counts as fenced only when it is also connected. An in-sync replica that the data plane cannot reach
//!   therefore leaves the in-sync set, like one that cannot be fenced.
//! - A replica counts as having a metadata area if the mirror's data plane finds that namespace in this epoch's
//!   session.
//! - A reopen from the engine's log (a majority keeps serving, rule 33) continues its epoch, and never calls the
//!   membership store. The log counts the reopen and names the new process before the mirror exists.
//! - The evidence of a rollback is stored before the attempt takes its next step (rollback detection, rule 24; see
//!   [`super::evidence`]).
//! - An outdated ublk device is removed before the mirror exists, and so before the agent stores the new epoch's facts.
//! - The caller persists the engine's incarnation ID before that ID is written to the membership store.
//! - If the membership record lists a replica as in sync but the replica has never admitted an engine, its disk was
//!   wiped or replaced and it holds no data. Such a replica is not used, except in the first epoch or if no mirror has
//!   written to any in-sync replica, which means that the first open failed. That open may have fenced only some of
//!   them. This check is skipped if the record has a checkpoint for the replica, because the opener then detects the
//!   replica as rolled back (rollback detection, rule 24).
//!
//! *Failures.* The attempt fails, and everything that it attached is removed. The caller retries with a new instance. A
//! failed attempt leaves a raised epoch, which is harmless. A clean volume stays clean, unless the attempt has changed
//! the sets or its mirror may have run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use addax_api::access::Frontend;
use addax_api::facts::VolumeFacts;
use addax_api::volume::Rollback;
use addax_owner::attempt::{FailedAttempts, Plan};
use addax_owner::{hosts, stores};
use addax_proto::engine_v1 as pb;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_rpc::request::CreateOptions;
use engine_rpc::{RequestConfig, method};
use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use mirror_core::format::SUPERBLOCK_SLOTS;
use mirror_core::rollback::merge_evidence;
use mirror_core::{
    Checkpoint, Checkpoints, Config, ConfigVersion, Head, LegId, MetaUnreadable, OpenAction, OpenError, OpenEvent,
    OpenInput, OpenParams, Opener, OpenerParams, PromoteError, ReplicaFacts, ReplicaId,
};
use tokio::sync::watch;
use tokio::time::Instant;

use super::build::{self, Identity};
use super::device::Device;
use super::evidence::Evidence;
use super::log::EngineLog;
use crate::error::AgentError;
use crate::membership_store::{MembershipStore, block_size, checkpoint_to_api, config_to_mirror};
use crate::replica::{DesiredHead, Peers, Promotion};
use crate::rpc::{CreateMirror, LegParams};
use crate::state::{DesiredEngine, DesiredMember};
use crate::supervise::Plane;
use crate::supervise::process::ProcessId;

/// Inputs of one attempt to open a volume.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) plane: Arc<Plane>,
    pub(super) membership_store: Arc<dyn MembershipStore>,
    pub(super) peers: Peers,
    /// The current desired state. Replica addresses may arrive while the attempt runs.
    pub(super) desired: watch::Receiver<DesiredEngine>,
    pub(super) plan: Plan<ProcessId>,
    /// Epochs that earlier attempts raised but did not use. This attempt updates the value.
    pub(super) unserved: Arc<Mutex<FailedAttempts>>,
    pub(super) evidence: Evidence,
    pub(super) log: EngineLog,
    /// The record of a mirror that was serving the volume's ublk device, and that this agent did not start.
    pub(super) ublk_server: Option<Config>,
}

/// A running mirror.
#[derive(Clone, Debug)]
pub(super) struct Opened {
    pub(super) plane: Arc<Plane>,
    pub(super) device: Device,
    pub(super) identity: Identity,
    pub(super) config: Config,
    /// Incarnation ID of each replica's data plane when the replica was fenced.
    pub(super) planes: BTreeMap<String, String>,
    /// The replicas that were connected at another storage address than the desired state has.
    pub(super) moved: Vec<DesiredMember>,
    /// No in-sync replica is certain to hold every acknowledged write (acknowledgement, rule 1).
    pub(super) hosts_must_detach: bool,
    /// The facts about the volume (irreversible facts, rule 30).
    pub(super) facts: VolumeFacts,
    /// Whether the mirror has started to close.
    pub(super) closing: bool,
    /// Whether the stored record is known to be `config`, with no update outstanding.
    pub(super) caught_up: bool,
    /// How many earlier mirrors may have run in this epoch.
    pub(super) reopens: u8,
}

/// Why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum OpenFailure {
    /// A consistency rule prevents the open.
    #[error(transparent)]
    Rule(#[from] OpenError),
    /// The data plane failed, or the request is invalid.
    #[error(transparent)]
    Agent(#[from] AgentError),
}

/// Information about the replicas that one attempt has collected.
#[derive(Debug, Default)]
struct Known {
    /// For each in-sync replica, whether it has never admitted an engine.
    fresh: BTreeMap<String, bool>,
    /// The facts on the in-sync replicas that were fenced, as JSON.
    facts: Vec<String>,
    /// The version of the record that the attempt's last update replaced.
    replaced: Option<ConfigVersion>,
    planes: BTreeMap<String, String>,
    moved: Vec<DesiredMember>,
}

impl Attempt {
    fn volume(&self) -> String {
        self.desired.borrow().volume.clone()
    }

    fn member(&self, replica: &str) -> Option<DesiredMember> {
        self.desired.borrow().members.get(replica).cloned()
    }
}

/// Progress of an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The epoch, once this engine has acquired it.
    pub(super) raised: u64,
    /// Whether the attempt is waiting for an older engine's read lease to expire (rule 16).
    pub(super) waits_for_lease: bool,
    /// Set while the attempt waits for more in-sync replicas (a majority keeps serving, rule 33).
    pub(super) shortfall: Option<mirror_core::Shortfall>,
    /// The replicas found to be rolled back (rollback detection, rule 24).
    pub(super) rollbacks: BTreeMap<String, Rollback>,
}

/// Opens a volume.
pub(super) async fn open(attempt: &Attempt, progress: &watch::Sender<Progress>) -> Result<Opened, OpenFailure> {
    let volume = attempt.volume();
    let client = &attempt.plane.client;
    // Remove any previous engine first: the opener treats `plan.ended` as dead and does not wait for its read lease.
    build::sweep(&attempt.plane, &volume).await.map_err(AgentError::from)?;
    let steps = async {
        let (params, known) = run(attempt, progress).await?;
        if attempt.plan.reopen.is_some() {
            attempt.log.reopen(&attempt.plan).await?;
        }
        let mut may_have_mirror = false;
        let created = create(attempt, &params, &known, &mut may_have_mirror).await;
        if !may_have_mirror {
            restore_clean_flag(attempt, &params, &known).await;
        }
        created.map_err(OpenFailure::from)
    };
    let opened = tokio::select! {
        opened = steps => opened,
        // All connections ended with the data plane, so there is no point in waiting for replicas.
        () = client.closed() => Err(AgentError::Unavailable("the data plane exited while the volume was opening".to_owned()).into()),
    };
    if opened.is_err()
        && let Err(error) = build::sweep(&attempt.plane, &volume).await
    {
        // Either the next attempt cleans up, or the objects are gone with the data plane.
        tracing::warn!(volume, %error, "cannot clean up after a failed open");
    }
    opened
}

/// Undoes the last update of an attempt that has created no mirror, if that update only cleared the clean flag and the
/// replicas have confirmed the clean shutdown (a way out, rule 37). A late commit is harmless, because this epoch is
/// never served.
async fn restore_clean_flag(attempt: &Attempt, params: &OpenParams, known: &Known) {
    let clean = Config { clean: true, ..params.config.clone() };
    if params.flushed && known.replaced == Some(clean.version()) {
        let volume = attempt.volume();
        let outcome = attempt.membership_store.swap(&volume, &params.config.version(), &clean).await;
        tracing::info!(volume, ?outcome, "marking the volume as clean again after a failed open");
    }
}

struct Run<'a> {
    attempt: &'a Attempt,
    progress: &'a watch::Sender<Progress>,
    known: Arc<Mutex<Known>>,
    config: Option<Config>,
    legs: BTreeMap<LegId, ReplicaId>,
    pending: FuturesUnordered<BoxFuture<'a, OpenInput>>,
    wake_at: Duration,
    done: Option<Result<OpenParams, OpenError>>,
}

async fn run(attempt: &Attempt, progress: &watch::Sender<Progress>) -> Result<(OpenParams, Known), OpenFailure> {
    let params = opener_params(attempt)?;
    let instance = params.engine_incarnation.clone();
    let mut opener = Opener::new(params);
    let mut run = Run {
        attempt,
        progress,
        known: Arc::default(),
        config: attempt.plan.reopen.as_ref().map(|updates| updates.latest().clone()),
        legs: BTreeMap::new(),
        pending: FuturesUnordered::new(),
        wake_at: Duration::MAX,
        done: None,
    };
    let began = Instant::now();
    let mut input = OpenInput::Start;
    let mut kept = None;
    loop {
        let mut actions = Vec::new();
        let now = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        opener.apply(now, input, &mut actions);
        lock(&attempt.unserved).note(&instance, &opener, &actions);
        let found = found_evidence(&opener, run.config.as_ref(), &actions);
        if let Some(found) = found.filter(|found| kept.as_ref() != Some(found)) {
            attempt.evidence.keep(&attempt.volume(), &found, &attempt.log).await;
            kept = Some(found);
        }
        for action in actions {
            run.act(action);
        }
        if let Some(done) = run.done.take() {
            let known = std::mem::take(&mut *lock(&run.known));
            return Ok((done?, known));
        }
        let until = began.checked_add(run.wake_at).unwrap_or_else(|| began + Duration::from_secs(3600));
        input = tokio::select! {
            Some(answer) = run.pending.next() => answer,
            () = tokio::time::sleep_until(until) => OpenInput::Tick,
        };
    }
}

/// Returns the evidence of the rollbacks that the opener knows after the step that produced `actions`.
fn found_evidence(opener: &Opener, record: Option<&Config>, actions: &[OpenAction]) -> Option<Config> {
    // A reopen can find a rollback and become ready in one step, after which only the events have the evidence.
    let reported = actions.iter().filter_map(|action| match action {
        OpenAction::Event(OpenEvent::RolledBack(rollback)) => Some((rollback.replica.clone(), rollback.confirmed)),
        _ => None,
    });
    let checkpoints: Checkpoints = reported.collect();
    let reported = record.filter(|_| !checkpoints.is_empty()).map(|record| Config { checkpoints, ..record.clone() });
    merge_evidence(opener.rollback_evidence(), reported)
}

fn opener_params(attempt: &Attempt) -> Result<OpenerParams, OpenFailure> {
    let desired = attempt.desired.borrow();
    let local = desired.members.keys().filter(|replica| attempt.peers.is_local(replica));
    let local = local.map(|replica| ReplicaId::new(replica)).collect::<Result<_, _>>().map_err(OpenError::from)?;
    let unreachable = desired.unreachable.iter().filter_map(|replica| ReplicaId::new(replica).ok()).collect();
    let evidence = attempt.evidence.get(&desired.volume);
    let params = attempt.plan.opener_params(&desired.volume, block_size(), &lock(&attempt.unserved), evidence);
    Ok(OpenerParams {
        local,
        unreachable,
        min_in_sync: desired.settings.min_in_sync,
        ..params.map_err(OpenError::from)?
    })
}

impl<'a> Run<'a> {
    fn act(&mut self, action: OpenAction) {
        let attempt = self.attempt;
        match action {
            OpenAction::ReadRecord => self.pending.push(Box::pin(async move {
                let result = attempt.membership_store.read(&attempt.volume()).await;
                OpenInput::RecordRead { result }
            })),
            OpenAction::DoCas { cas, expect, next } => {
                self.config = Some(next.clone());
                lock(&self.known).replaced = Some(expect.clone());
                self.pending.push(Box::pin(async move {
                    let outcome = attempt.membership_store.swap(&attempt.volume(), &expect, &next).await;
                    OpenInput::CasAnswer { cas, outcome }
                }));
            }
            OpenAction::Promote { replica, epoch, head, member, confirmed, .. } => {
                self.promote(replica, epoch.0, head_desired(head.as_ref(), member), confirmed);
            }
            // The replica was already connected when it was fenced; see the module's invariants.
            OpenAction::Connect { leg, replica } => {
                self.legs.insert(leg, replica);
                self.pending.push(Box::pin(async move { OpenInput::Connected { leg, up: true } }));
            }
            OpenAction::ReadMeta { leg, block, blocks } => self.read_meta(leg, block, blocks),
            OpenAction::WakeAt { at } => self.wake_at = Duration::from_nanos(at),
            OpenAction::Event(event) => self.report_event(&event),
            OpenAction::Ready(params) => self.done = Some(Ok(*params)),
            OpenAction::Failed { reason } => self.done = Some(Err(reason)),
        }
    }

    fn identity(&self, config: &Config, epoch: u64) -> Identity {
        Identity {
            volume: self.attempt.volume(),
            epoch,
            instance: self.attempt.plan.instance.clone(),
            lineage: config.lineage.as_str().to_owned(),
            keys: self.attempt.desired.borrow().leg_keys.clone(),
        }
    }

    fn read_meta(&mut self, leg: LegId, block: u64, blocks: u32) {
        let device = match (&self.config, self.legs.get(&leg)) {
            (Some(config), Some(replica)) => build::meta_bdev(&self.identity(config, config.epoch.0), replica.as_str()),
            _ => return,
        };
        let client = &self.attempt.plane.client;
        self.pending.push(Box::pin(async move {
            let read = client.addax_mirror_read_metadata(&device, block, blocks).await;
            let result = read.map(Arc::from).map_err(|error| {
                tracing::warn!(device, %error, "cannot read the metadata area");
                MetaUnreadable
            });
            OpenInput::MetaRead { leg, result }
        }));
    }

    fn promote(&mut self, replica: ReplicaId, epoch: u64, head: DesiredHead, confirmed: Option<Checkpoint>) {
        let Some(config) = &self.config else { return };
        let attempt = self.attempt;
        let known = self.known.clone();
        let identity = self.identity(config, epoch);
        // Every clean close records checkpoints, so no mirror has served a clean volume that has none.
        let is_unused = epoch == 1 || (config.clean && config.checkpoints.is_empty());
        // With a confirmed checkpoint, the opener detects an emptied replica itself (rollback detection, rule 24).
        let may_be_emptied = !is_unused && confirmed.is_none() && config.in_sync.contains(&replica);
        let members: Vec<String> = config.in_sync.iter().map(|member| member.as_str().to_owned()).collect();
        self.pending.push(Box::pin(async move {
            let result =
                promote_and_attach(attempt, &identity, replica.as_str(), (&members, head, may_be_emptied), &known)
                    .await;
            OpenInput::Promoted { replica, result }
        }));
    }

    fn report_event(&self, event: &OpenEvent) {
        tracing::info!(volume = %self.attempt.volume(), ?event, "opening");
        self.progress.send_modify(|progress| match event {
            OpenEvent::EpochRaised { epoch, .. } => progress.raised = epoch.0,
            OpenEvent::LeaseWait { .. } => progress.waits_for_lease = true,
            OpenEvent::QuorumWait(shortfall) => progress.shortfall = Some(shortfall.clone()),
            OpenEvent::Promoted { .. } => progress.shortfall = None,
            OpenEvent::Decided { .. } => progress.waits_for_lease = false,
            OpenEvent::RolledBack(rollback) => {
                let found = checkpoint_to_api(rollback.found);
                let confirmed = checkpoint_to_api(rollback.confirmed);
                progress.rollbacks.insert(rollback.replica.to_string(), Rollback { found, confirmed });
            }
            _ => {}
        });
    }
}

/// Returns the head that a fenced replica must serve.
pub(super) fn head_desired(head: Option<&Head>, member: bool) -> DesiredHead {
    let text = |name: Option<String>| name.unwrap_or_default();
    DesiredHead { head: text(head.map(|h| h.id.to_string())), of: text(head.map(|h| h.of.to_string())), member }
}

async fn promote_and_attach(
    attempt: &Attempt,
    identity: &Identity,
    replica: &str,
    (members, head, may_be_emptied): (&[String], DesiredHead, bool),
    known: &Mutex<Known>,
) -> Result<ReplicaFacts, PromoteError> {
    // Treat a replica without an address as unreachable rather than unusable, because a manager may send the address
    // while this attempt runs.
    let member = attempt.member(replica).ok_or(PromoteError::Unreachable)?;
    if may_be_emptied {
        check_not_emptied(attempt, identity, &member, members, known).await?;
    }
    // Fence only after the check above, because fencing clears the `fresh` flag that identifies an emptied replica.
    let promoted = attempt.peers.promote(&member, Promotion { head: Some(head), ..identity.promotion() }).await?;
    let moved = moved_member(&attempt.desired.borrow(), &promoted);
    lock(known).moved.extend(moved.clone());
    let member = moved.unwrap_or(member);
    let volatile = promoted.volatile;
    let instance = boot_id_of(&promoted);
    let idle_ns = promoted.idle_ns;
    if members.iter().any(|name| name == replica) {
        lock(known).facts.push(promoted.facts.clone());
    }
    let plane = promoted.data_plane_incarnation;
    let has_checksums = attempt.desired.borrow().options.checksums;
    let attached = build::attach(&attempt.plane, identity, &member, &attempt.peers, has_checksums).await;
    attached.map_err(|error| {
        tracing::warn!(volume = %identity.volume, replica, %error, "the replica was fenced but cannot be connected");
        PromoteError::Unreachable
    })?;
    lock(known).planes.insert(replica.to_owned(), plane);
    Ok(ReplicaFacts { volatile, instance, idle_ns })
}

/// Whether the agent follows a replica to a new storage address by itself. Managers replace the engines of the other
/// frontends, which would remove a ublk disk.
pub(super) fn follows_replicas(desired: &DesiredEngine) -> bool {
    desired.frontend == Frontend::Ublk
}

/// Returns the member with the storage address that its agent reports, if the engine must follow it there.
pub(super) fn moved_member(desired: &DesiredEngine, found: &pb::Replica) -> Option<DesiredMember> {
    let known = desired.members.get(&found.name).filter(|_| follows_replicas(desired))?;
    let address = found.address.as_ref()?;
    let trsvcid = u16::try_from(address.trsvcid).ok()?;
    let moved = DesiredMember { traddr: address.traddr.clone(), trsvcid, ..known.clone() };
    (moved != *known).then_some(moved)
}

/// Returns the boot ID to report to the mirror for a replica. It is empty if the disk has no volatile cache
/// (acknowledgement, rule 1).
pub(super) fn boot_id_of(replica: &pb::Replica) -> String {
    if replica.volatile { replica.boot_id.clone() } else { String::new() }
}

/// Rejects an in-sync replica that has never admitted an engine, unless no mirror has written to any in-sync
/// replica. See the module's invariants.
async fn check_not_emptied(
    attempt: &Attempt,
    identity: &Identity,
    member: &DesiredMember,
    members: &[String],
    known: &Mutex<Known>,
) -> Result<(), PromoteError> {
    let decided = lock(known).fresh.get(&member.replica).copied();
    let fresh = match decided {
        Some(fresh) => fresh,
        None => {
            let found = attempt.peers.replica(member).await?;
            let fresh = found.ok_or(PromoteError::Unusable)?.fresh;
            lock(known).fresh.insert(member.replica.clone(), fresh);
            fresh
        }
    };
    if !fresh {
        return Ok(());
    }
    let written = join_all(members.iter().map(|name| was_written(attempt, identity, name, known))).await;
    if written.contains(&Some(true)) {
        tracing::error!(replica = %member.replica, "the membership record lists the replica as in sync, but it has never held data; not using it");
        // The replica was not fenced, and its original disk may return before the opener asks again.
        lock(known).fresh.remove(&member.replica);
        return Err(PromoteError::Unusable);
    }
    // A replica that has not responded yet may be the one that holds the data.
    if written.contains(&None) { Err(PromoteError::Unreachable) } else { Ok(()) }
}

/// Returns whether a mirror may have written to an in-sync replica, or `None` if that is not known yet.
async fn was_written(attempt: &Attempt, identity: &Identity, replica: &str, known: &Mutex<Known>) -> Option<bool> {
    let fresh = lock(known).fresh.get(replica).copied()?;
    if fresh {
        return Some(false);
    }
    // The result is final only once the replica is fenced.
    lock(known).planes.get(replica)?;
    // A mirror acknowledges no write before every in-sync replica has a superblock. A corrupt superblock counts as one.
    let device = build::meta_bdev(identity, replica);
    let slots = u32::try_from(SUPERBLOCK_SLOTS).ok()?;
    let bytes = attempt.plane.client.addax_mirror_read_metadata(&device, 0, slots).await.ok()?;
    Some(bytes.iter().any(|byte| *byte != 0))
}

/// Has the replicas that the mirror will rebuild preserve their contents (a way out, rule 37). The opener may have
/// activated them as in-sync replicas. A rebuild target that fails to do so gets no leg, and the owner adds it later.
async fn with_fallbacks(attempt: &Attempt, params: &OpenParams) -> Result<OpenParams, AgentError> {
    let config = &params.config;
    let mut calls = Vec::new();
    for leg in &params.legs {
        let is_rebuilt = leg.rolled_back || config.rebuilding.contains(&leg.replica);
        if is_rebuilt && let Some(member) = attempt.member(leg.replica.as_str()) {
            calls.push(async move { (&leg.replica, attempt.peers.prepare_fallback(&member, config, false).await) });
        }
    }
    let mut prepared = params.clone();
    for (replica, result) in join_all(calls).await {
        let Err(error) = result else { continue };
        if config.in_sync.contains(replica) {
            return Err(error);
        }
        tracing::warn!(%replica, %error, "cannot preserve the contents of a rebuild target yet");
        prepared.legs.retain(|leg| leg.replica != *replica);
    }
    Ok(prepared)
}

/// Removes the volume's ublk device unless it is known to have been served by the previous engine (host reconnection,
/// rule 17; irreversible facts, rule 30). The kernel keeps the cache and the queued writes of a device, even if the
/// agent has lost its state or has missed a detach.
async fn remove_outdated_ublk_device(
    attempt: &Attempt,
    desired: &DesiredEngine,
    config: &Config,
    known: &Known,
) -> Result<(), AgentError> {
    if desired.frontend != Frontend::Ublk {
        return Ok(());
    }
    let reported = stores::ReportedFacts::read(&known.facts)?;
    let server = attempt.ublk_server.as_ref();
    let is_current = reported.continues(config, &desired.facts.lineage, desired.facts.epoch)
        || server.is_some_and(|server| reported.continues(config, server.lineage.as_str(), server.epoch.0));
    if is_current {
        return Ok(());
    }
    super::frontend::withdraw(Some(&*attempt.plane), desired).await
}

/// Creates the mirror that the opener decided on. Sets `may_have_mirror` unless it is certain that none was created.
async fn create(
    attempt: &Attempt,
    params: &OpenParams,
    known: &Known,
    may_have_mirror: &mut bool,
) -> Result<Opened, AgentError> {
    let params = &with_fallbacks(attempt, params).await?;
    let desired = attempt.desired.borrow().clone();
    let config = &params.config;
    let identity = Identity {
        volume: desired.volume.clone(),
        epoch: config.epoch.0,
        instance: attempt.plan.instance.clone(),
        lineage: config.lineage.as_str().to_owned(),
        keys: desired.leg_keys.clone(),
    };
    let facts = match stores::kept_facts(&desired.facts, config).map_err(AgentError::from)? {
        Some(facts) => facts,
        None => {
            remove_outdated_ublk_device(attempt, &desired, config, known).await?;
            super::facts::merge(&*attempt.membership_store, &desired.volume, config, &known.facts).await?
        }
    };
    let leg = |leg: &mirror_core::LegInit| LegParams {
        replica: leg.replica.as_str().to_owned(),
        bdev_name: build::leg_bdev(&identity, leg.replica.as_str()),
        meta_bdev_name: build::meta_bdev(&identity, leg.replica.as_str()),
        local: leg.local,
        boot_id: leg.instance.clone(),
        changed: leg.changed,
        rolled_back: leg.rolled_back,
    };
    let hosts_must_detach = hosts::must_detach(params, desired.options.write_through);
    let reverted_regions = super::reverted::changed_regions(&attempt.peers, &desired, params).await;
    let mirror = CreateMirror {
        name: build::mirror_name(&desired.volume),
        uuid: build::mirror_uuid(&desired.uuid),
        block_size: params.block_size,
        size_bytes: params.num_blocks * u64::from(params.block_size),
        volume: desired.volume.clone(),
        config: RequestConfig(config_to_mirror(config)),
        legs: params.legs.iter().map(leg).collect(),
        dirty_regions: Some(BASE64.encode(params.meta.inherited.to_bytes())),
        served_epoch: params.meta.served.map(|epoch| epoch.0),
        reverted: params.meta.reverted,
        reverted_regions: reverted_regions.map(|regions| BASE64.encode(regions.to_bytes())),
        outdated: params.meta.outdated,
        flushed: params.flushed,
        hosts_must_detach,
        log: params.log.as_ref().map(|log| engine_rpc::UpdateLog::of(log, params.block_size)),
        options: CreateOptions {
            checksums: desired.options.checksums,
            write_through: desired.options.write_through,
            sector_size: desired.options.sector_size,
            reactors: attempt.plane.reactors_option(desired.options.reactors),
            gated_bytes: facts.loading.as_ref().map(|loading| loading.size_bytes),
            ..CreateOptions::default()
        },
    };
    let created = attempt.plane.client.request(method::addax_mirror_create.without_result(), &mirror).await;
    *may_have_mirror = !matches!(&created, Err(error) if error.code().is_some() && !error.is_already_exists());
    created?;
    // Close the connections to replicas that the opener did not select.
    let legs: BTreeSet<&str> = params.legs.iter().map(|leg| leg.replica.as_str()).collect();
    let wanted = |replica: &str, epoch| epoch == identity.epoch && legs.contains(replica);
    build::detach_others(&attempt.plane.client, &identity.volume, wanted).await?;
    Ok(Opened {
        plane: attempt.plane.clone(),
        device: Device::of(&attempt.plane, &desired.volume),
        identity: identity.clone(),
        config: config.clone(),
        planes: known.planes.clone(),
        moved: known.moved.clone(),
        hosts_must_detach,
        facts,
        closing: false,
        caught_up: attempt.plan.reopen.is_none(),
        reopens: params.log.as_ref().map_or(0, |log| log.reopens),
    })
}

fn lock<T>(shared: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
