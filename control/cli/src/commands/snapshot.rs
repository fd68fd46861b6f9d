//! `addax snapshot create|set|list|tree|revert|delete`: updates API objects and waits for the result.

use std::fmt::Write as _;
use std::time::Duration;

use addax_api::backup::LABEL_SNAPSHOT_FOR;
use addax_api::claim::Claims;
use addax_api::reason::SnapshotReason;
use addax_api::recovery::{RecoveryHistoryEntry, is_discarded_snapshot};
use addax_api::revert::{RevertPhase, RevertRequest, RevertStatus};
use addax_api::scoped_name::{Names, Scoped, spec_name};
use addax_api::snapshot::{CONDITION_COMPLETE, CONDITION_DELETION_BLOCKED, CONDITION_READY};
use addax_api::volume::SnapshotTree;
use addax_api::{ConditionStatus, LABEL_VOLUME, Snapshot, SnapshotSpec, SnapshotStatus, Time, Volume, condition, name};
use addax_client::backups::claims;
use addax_plan::recurring::LABEL_TEMPORARY;
use anyhow::{Result, bail};
use clap::Subcommand;
use jiff::{SignedDuration, Timestamp};
use kube::api::{DeleteParams, Preconditions};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::json;

use super::limit::{Limit, Work};
use super::{
    api, api_error, existing, list, merge_spec, names, prompt, reason_and_message, request_id, wait_until, with_reason,
};
use crate::claims::{NamespaceFilter, cell};
use crate::context::Context;
use crate::output::{self, Format};

/// Maximum length of a description, in characters.
const DESCRIPTION_MAX: usize = 256;

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of an attached or detached volume, and wait until every in-sync replica has it.
    #[command(after_help = "Example: addax snapshot create data --name before-upgrade")]
    Create {
        /// Name of the volume.
        volume: String,
        /// Name of the snapshot, unique within the volume: up to 63 lower-case letters, digits and '-'. Defaults to a
        /// generated name.
        #[arg(long)]
        name: Option<String>,
        /// Description of the snapshot, up to 256 characters.
        #[arg(long, default_value = "")]
        description: String,
        /// Take a droppable snapshot. It reserves no space, but a disk deletes it if a write would otherwise fail.
        #[arg(long)]
        droppable: bool,
        /// Request the snapshot and do not wait for it.
        #[arg(long)]
        no_wait: bool,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Make a snapshot droppable or guaranteed.
    ///
    /// A snapshot is guaranteed once all its disks have reserved its space. `addax snapshot list` shows when that is the case.
    #[command(after_help = "Example: addax snapshot set data/before-upgrade --droppable true")]
    Set {
        /// Name of the snapshot, or VOLUME/NAME or NAMESPACE/CLAIM/NAME if several volumes have a snapshot of that name.
        name: String,
        /// Whether the snapshot is droppable. It then reserves no space, but a disk deletes it if a write would otherwise fail.
        #[arg(long, required = true, action = clap::ArgAction::Set)]
        droppable: bool,
    },
    /// List the snapshots of one volume or of all volumes.
    ///
    /// ALLOCATED is the data that a snapshot stores, which later snapshots and the volume can share. Deleting the snapshot
    /// frees the space under FREES on each disk, and releases at least the promised space under RELEASES.
    #[command(after_help = "Example: addax snapshot list data -o json")]
    List {
        /// Name of the volume.
        volume: Option<String>,
        #[command(flatten)]
        filter: NamespaceFilter,
    },
    /// Show the snapshots of a volume as a tree, including the volume head.
    #[command(after_help = "Example: addax snapshot tree data")]
    Tree {
        /// Name of the volume.
        volume: String,
    },
    /// Revert a volume to a snapshot. Later writes are lost unless another snapshot contains them.
    ///
    /// The volume must be detached, or attached without any hosts. Its attachment state and its snapshots are
    /// preserved.
    #[command(
        after_help = "Example: addax snapshot revert data before-upgrade --yes\n\nExits with 0 if the volume was reverted, \
     and with 1 if the revert was rejected, failed or timed out."
    )]
    Revert {
        /// Name of the volume.
        volume: String,
        /// Name of the snapshot.
        snapshot: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=86400))]
        timeout: u64,
    },
    /// Delete a snapshot. Data that later snapshots or the volume still need is kept.
    ///
    /// If the snapshot has several children, as after a revert, its space is freed when only one of them remains.
    /// `addax snapshot tree` shows that space.
    #[command(after_help = "Example: addax snapshot delete data/before-upgrade --yes")]
    Delete {
        /// Name of the snapshot, or VOLUME/NAME or NAMESPACE/CLAIM/NAME if several volumes have a snapshot of that name.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        /// Request the deletion and do not wait for it.
        #[arg(long)]
        no_wait: bool,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 60 seconds without progress.
        #[arg(long)]
        timeout: Option<u64>,
    },
}

pub async fn run(cx: &Context, command: SnapshotCommand) -> Result<()> {
    let client = &cx.client;
    match command {
        SnapshotCommand::Create { volume, name, description, droppable, no_wait, timeout } => {
            let name = name.unwrap_or_else(|| generate_name(&volume));
            let kind = if droppable { Kind::Droppable } else { Kind::Guaranteed };
            let object = create(client, &volume, &name, description, kind).await?;
            if !no_wait {
                let bar = cx.progress(format!("{name}: taking the snapshot"));
                wait_taken(client, &object, Duration::from_secs(timeout), "").await?;
                bar.finish_and_clear();
            }
            let found = api::<Snapshot>(client).get(&object).await.map_err(api_error)?;
            let all = of(client, Some(&volume)).await?;
            print(cx, &[found], &all, &claims(client).await?)
        }
        SnapshotCommand::Set { name, droppable } => {
            let (found, shown) = names::find::<Snapshot>(client, &name, None).await?;
            if found.is_dropped() {
                bail!("snapshot {shown} was dropped, and cannot be recovered; remove it with `addax snapshot delete`");
            }
            if found.labels().contains_key(LABEL_SNAPSHOT_FOR) {
                bail!(
                    "snapshot {shown} belongs to a backup, so Addax decides whether it is droppable; take another snapshot"
                );
            }
            let changed = merge_spec::<Snapshot>(client, &found.name_any(), json!({ "droppable": droppable })).await?;
            let all = of(client, Some(&found.spec.volume)).await?;
            print(cx, &[changed], &all, &claims(client).await?)
        }
        SnapshotCommand::List { volume, filter } => {
            if let Some(volume) = &volume {
                existing::<Volume>(client, volume).await?;
            }
            let claims = claims(client).await?;
            let mut found = of(client, volume.as_deref()).await?;
            found.retain(|snapshot| filter.matches(claims.of_volume(&snapshot.spec.volume)));
            print(cx, &found, &found, &claims)
        }
        SnapshotCommand::Tree { volume } => {
            let found = existing::<Volume>(client, &volume).await?;
            let status = found.status.unwrap_or_default();
            let mut record = status.config.unwrap_or_default().snapshots;
            if let Some(deleted) = status.deleted_snapshots.get(&record.head_parent) {
                record.head_parent.clone_from(&deleted.parent);
            }
            let volumes = list::<Volume>(client).await?;
            let snapshots = of(client, Some(&volume)).await?;
            let mut tree = tree(&snapshots, &record, &status.recoveries);
            add_clones(&mut tree, &volumes);
            show_names(&mut tree, &Names::new(&snapshots));
            match cx.format {
                Format::Table => print!("{}{}", draw(&volume, &tree), retained_note(status.retained_bytes)),
                _ => cx.print(&[], &tree, |_| Vec::new())?,
            }
            Ok(())
        }
        SnapshotCommand::Revert { volume, snapshot, yes, timeout } => {
            existing::<Volume>(client, &volume).await?;
            let (target, snapshot) = names::find::<Snapshot>(client, &snapshot, Some(&volume)).await?;
            let question = format!(
                "Revert volume {volume} to snapshot {snapshot}? Writes made since the snapshot will be \
                 lost. Type the name of the volume to continue: "
            );
            if !yes && prompt(&question)? != volume {
                bail!("{volume}: not reverted");
            }
            let bar = cx.progress(format!("{volume}: reverting to {snapshot}"));
            let found = revert(client, &volume, &target, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            cx.print(&REVERT_HEADER, &[found], |revert| revert_row(&volume, &snapshot, revert))
        }
        SnapshotCommand::Delete { name, yes, no_wait, timeout } => {
            let (found, shown) = names::find::<Snapshot>(client, &name, None).await?;
            let volume = &found.spec.volume;
            let question = format!("Delete snapshot {shown} of volume {volume} from all replicas? Type its name: ");
            if !yes && ![&name, &shown].contains(&&prompt(&question)?) {
                bail!("{name}: not deleted");
            }
            let bar = cx.progress(format!("{name}: deleting from all replicas"));
            let limit = (!no_wait).then(|| Work::Volume(&found.spec.volume).limit(timeout, 60));
            delete_found(client, &found, limit).await?;
            bar.finish_and_clear();
            Ok(())
        }
    }
}

/// Explains the space that deleted snapshots still occupy, if any.
fn retained_note(bytes: i64) -> String {
    if bytes == 0 {
        return String::new();
    }
    let size = output::bytes(bytes);
    format!(
        "\nDeleted snapshots still hold {size} that several branches share. It is freed when only one branch needs it.\n"
    )
}

/// Generates a snapshot name that is a valid label even for the longest volume name.
pub(super) fn generate_name(volume: &str) -> String {
    let random = uuid::Uuid::new_v4().simple().to_string();
    format!("{volume}-s-{}", &random[..name::REPLICA_SUFFIX_LEN])
}

/// How long a new snapshot must last.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The snapshot reserves its space.
    Guaranteed,
    /// A disk deletes the snapshot if a write would otherwise fail.
    Droppable,
    /// The snapshot is droppable, and the command deletes it. The retention of recurring jobs ignores it.
    Temporary,
}

/// Requests a snapshot, and returns the name of its object.
pub(super) async fn create(
    client: &Client,
    volume: &str,
    snapshot: &str,
    description: String,
    kind: Kind,
) -> Result<String> {
    name::validate_label("snapshot name", snapshot, name::MAX_LABEL)?;
    let length = description.chars().count();
    if length > DESCRIPTION_MAX {
        bail!("--description: {length} characters; at most {DESCRIPTION_MAX} are allowed");
    }
    let found = existing::<Volume>(client, volume).await?;
    if found.is_being_erased() {
        bail!("volume {volume} is being removed");
    }
    let droppable = kind != Kind::Guaranteed;
    let spec = SnapshotSpec { volume: volume.to_owned(), description, droppable, ..SnapshotSpec::default() };
    let build = |object_name: &str| {
        let mut object =
            Snapshot::new(object_name, SnapshotSpec { name: spec_name(object_name, snapshot), ..spec.clone() });
        object.metadata.labels = Some([(LABEL_VOLUME.to_owned(), volume.to_owned())].into());
        if kind == Kind::Temporary {
            object.labels_mut().insert(LABEL_TEMPORARY.to_owned(), "true".to_owned());
        }
        object
    };
    Ok(names::create::<Snapshot>(client, (volume, snapshot), |_| true, build).await?.name_any())
}

/// Waits until the snapshot is ready. After a timeout the request remains. If Addax cannot make space for it, the
/// request is withdrawn, and the error ends with `space_advice`. A lost or dropped snapshot fails immediately.
pub(super) async fn wait_taken(client: &Client, snapshot: &str, limit: Duration, space_advice: &str) -> Result<()> {
    const FINAL: [SnapshotReason; 3] = [SnapshotReason::NoSpace, SnapshotReason::Lost, SnapshotReason::Dropped];
    let mut has_explained = false;
    let mut reason = String::new();
    let mut message = String::new();
    let mut name = snapshot.to_owned();
    let waited = wait_until(&api::<Snapshot>(client), snapshot, limit, "taken", |found| {
        name = format!("{}/{}", found?.volume_name(), found?.given_name());
        let status = found?.status.as_ref()?;
        (reason, message) = reason_and_message(&status.conditions, CONDITION_READY);
        if reason == SnapshotReason::WaitingForSpace && !has_explained {
            has_explained = true;
            eprintln!("snapshot {name} is not taken yet: {}", output::printable(&message));
        }
        (status.ready || FINAL.iter().any(|last| reason == *last)).then_some(())
    })
    .await;
    if reason == SnapshotReason::NoSpace {
        delete(client, snapshot, None).await?;
        bail!("snapshot {name} was not taken: {message}{space_advice}");
    }
    if reason == SnapshotReason::Dropped {
        bail!(
            "snapshot {name} was dropped because its disks ran out of space; free or add space, and take a new snapshot"
        );
    }
    if reason == SnapshotReason::Lost {
        bail!("snapshot {name} is lost: {message}; choose another one from `addax snapshot list`");
    }
    let cancel = format!("to cancel the pending snapshot, run `addax snapshot delete {name}`");
    let why = format!("{reason}: {message}; {cancel}");
    waited.map_err(|error| with_reason(error, Some(&why).filter(|_| !reason.is_empty()).map(String::as_str)))
}

/// Deletes the snapshot with this object name, and waits unless `limit` is `None`.
pub(super) async fn delete(client: &Client, snapshot: &str, limit: Option<Duration>) -> Result<()> {
    delete_found(client, &existing::<Snapshot>(client, snapshot).await?, limit.map(Limit::from)).await
}

/// Time after which a deletion says what it is waiting for.
const SILENT_WAIT: Duration = Duration::from_secs(5);

/// Deletes this snapshot, and never a later one with its object name.
async fn delete_found(client: &Client, target: &Snapshot, limit: Option<Limit<'_>>) -> Result<()> {
    let snapshots = api::<Snapshot>(client);
    let snapshot = target.object_name();
    let volume = target.volume_name();
    let owner = api::<Volume>(client).get_opt(volume).await.map_err(api_error)?;
    if owner.is_some_and(|owner| owner.needs_restore_point(snapshot)) {
        bail!(
            "snapshot {} holds the last complete contents of volume {volume}; wait until its restore has ended",
            target.given_name()
        );
    }
    let preconditions = Some(Preconditions { uid: target.uid(), resource_version: None });
    snapshots.delete(snapshot, &DeleteParams { preconditions, ..DeleteParams::default() }).await.map_err(api_error)?;
    let Some(limit) = limit else { return Ok(()) };
    let wait = async |limit: Limit<'_>| {
        let mut reason = String::new();
        let waited = wait_until(&snapshots, snapshot, limit, "gone", |found| {
            let found = found.filter(|found| found.uid() == target.uid());
            let conditions = found.and_then(|found| found.status.clone()).unwrap_or_default().conditions;
            let blocked = condition::get(&conditions, CONDITION_DELETION_BLOCKED);
            reason = blocked.map(|blocked| blocked.message.clone()).unwrap_or_default();
            found.is_none().then_some(())
        });
        (waited.await, reason)
    };
    if limit.time > SILENT_WAIT {
        let (Err(_), reason) = wait(SILENT_WAIT.into()).await else { return Ok(()) };
        if !reason.is_empty() {
            eprintln!("snapshot {volume}/{} is not deleted yet: {}", target.given_name(), output::printable(&reason));
        }
    }
    let time = if limit.time > SILENT_WAIT { limit.time - SILENT_WAIT } else { limit.time };
    let (waited, reason) = wait(Limit { time, ..limit }).await;
    waited.map_err(|error| with_reason(error, Some(&reason)))
}

/// Requests a revert and waits for the status with the same ID.
async fn revert(client: &Client, volume: &str, target: &Snapshot, limit: Duration) -> Result<RevertStatus> {
    let snapshot = target.given_name();
    let volumes = api::<Volume>(client);
    let found = existing::<Volume>(client, volume).await?;
    if let Some(other) = found.status.as_ref().and_then(|status| status.reverting()) {
        bail!("volume {volume} is already being reverted to snapshot {}: {}", other.snapshot, other.message);
    }
    addax_client::volume::require_no_clients(client, volume).await?;
    let id = request_id();
    let until = SignedDuration::try_from(limit).unwrap_or(SignedDuration::MAX);
    let not_after = Some(Time(Timestamp::now().checked_add(until).unwrap_or(Timestamp::MAX)));
    let request = RevertRequest { id: id.clone(), snapshot: target.name_any(), not_after };
    merge_spec::<Volume>(client, volume, json!({ "revert": request })).await?;
    let mut last = String::from("the request has not been processed yet");
    let waited = wait_until(&volumes, volume, limit, "reverted", |found| {
        let revert = found?.status.as_ref()?.revert.clone().filter(|revert| revert.id == id)?;
        last = format!("{}: {}", revert.phase.as_str(), revert.message);
        (!revert.is_under_way()).then_some(revert)
    });
    let waited = waited.await;
    let revert = waited.map_err(|error| error.context(format!("the revert may still succeed ({last})")))?;
    match revert.phase {
        RevertPhase::Rejected | RevertPhase::Failed => {
            bail!("cannot revert volume {volume} to snapshot {snapshot}: {}. The volume is unchanged", revert.message)
        }
        RevertPhase::Reverting | RevertPhase::Reverted => Ok(revert),
    }
}

const REVERT_HEADER: [&str; 4] = ["volume", "snapshot", "state", "attempts"];

fn revert_row(volume: &str, snapshot: &str, revert: &RevertStatus) -> Vec<String> {
    let phase = revert.phase.as_str().to_owned();
    let attempts = revert.attempts.to_string();
    vec![volume.to_owned(), snapshot.to_owned(), phase, attempts]
}

/// Returns the snapshots of one volume or of all volumes, in the order in which they were taken. Pending snapshots come
/// last.
async fn of(client: &Client, volume: Option<&str>) -> Result<Vec<Snapshot>> {
    let mut all = list::<Snapshot>(client).await?;
    all.retain(|snapshot| volume.is_none_or(|volume| snapshot.spec.volume == volume));
    all.sort_by_cached_key(|snapshot| {
        let version = snapshot.status.as_ref().filter(|status| status.is_taken()).map(|status| status.tree_version);
        (snapshot.spec.volume.clone(), version.unwrap_or(u64::MAX), snapshot.name_any())
    });
    Ok(all)
}

const HEADER: [&str; 12] = [
    "name",
    "volume",
    "claim",
    "state",
    "taken",
    "parent",
    "allocated",
    "frees",
    "releases",
    "droppable",
    "replicas",
    "description",
];

/// Prints some of `all` snapshots of their volumes.
fn print(cx: &Context, snapshots: &[Snapshot], all: &[Snapshot], claims: &Claims) -> Result<()> {
    let names = Names::new(all);
    cx.print(&HEADER, snapshots, |snapshot| row(snapshot, &names, claims))
}

fn row(snapshot: &Snapshot, names: &Names<Snapshot>, claims: &Claims) -> Vec<String> {
    let status = snapshot.status.clone().unwrap_or_default();
    let copies = copies(&status);
    vec![
        names.shown(snapshot.object_name()).to_owned(),
        snapshot.spec.volume.clone(),
        cell(claims.of_volume(&snapshot.spec.volume)),
        state(snapshot),
        output::time(status.created_at.as_ref()),
        names.shown(&status.parent).to_owned(),
        output::bytes(status.allocated_bytes),
        output::bytes(status.frees_bytes),
        output::bytes(status.releases_bytes),
        droppability(snapshot.spec.droppable, &status),
        copies,
        snapshot.spec.description.clone(),
    ]
}

/// Says whether a disk can drop the snapshot, and how many have done so.
fn droppability(is_requested: bool, status: &SnapshotStatus) -> String {
    let answer = match (is_requested, status.droppable) {
        (true, _) => "yes",
        (false, true) => "until reserved",
        (false, false) => "no",
    };
    match status.dropped_by.len() {
        0 => answer.to_owned(),
        count => format!("{answer}, dropped by {count}"),
    }
}

/// Formats the number of replicas that have the snapshot, and names those that still lack it.
fn copies(status: &SnapshotStatus) -> String {
    let missing = condition::get(&status.conditions, CONDITION_COMPLETE)
        .filter(|complete| complete.status == ConditionStatus::False && status.ready);
    let count = status.replicas.len();
    missing.map_or_else(|| count.to_string(), |missing| format!("{count}, {}", missing.message))
}

/// Returns `Taken`, or the reason why the snapshot is not ready.
fn state(snapshot: &Snapshot) -> String {
    let conditions = snapshot.status.as_ref().map_or(&[][..], |status| &status.conditions);
    condition::get(conditions, CONDITION_READY).map_or_else(|| "Pending".to_owned(), |ready| ready.reason.clone())
}

/// A node of the snapshot tree: a snapshot with its children, the volume head, or a clone.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Branch {
    /// Name of the snapshot, or `None` for the head or a clone.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// Whether this node is the volume head.
    live: bool,
    /// Name of the volume that was cloned from the parent snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    uuid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    state: String,
    allocated_bytes: i64,
    children: Vec<Branch>,
}

/// Builds the tree of the snapshots that have been taken. The head's parent is the latest snapshot since the last
/// revert, or otherwise the snapshot to which the volume was reverted.
fn tree(snapshots: &[Snapshot], record: &SnapshotTree, recoveries: &[RecoveryHistoryEntry]) -> Vec<Branch> {
    let taken: Vec<&Snapshot> =
        snapshots.iter().filter(|snapshot| snapshot.status.as_ref().is_some_and(|status| status.is_taken())).collect();
    let mut kept = taken.iter().filter(|snapshot| snapshot.metadata.deletion_timestamp.is_none());
    let is_ancestor = |status: &SnapshotStatus| {
        status.head == record.head && !is_discarded_snapshot(recoveries, status.tree_version, u64::MAX)
    };
    let since = kept.clone().rfind(|snapshot| snapshot.status.as_ref().is_some_and(is_ancestor));
    let reverted_to =
        || kept.find(|snapshot| snapshot.status.as_ref().is_some_and(|status| status.uuid == record.head_parent));
    let last = since.or_else(reverted_to).map(|snapshot| snapshot.name_any()).unwrap_or_default();
    let known = |name: &str| taken.iter().any(|snapshot| snapshot.name_any() == name);
    let root = |snapshot: &&&Snapshot| !known(&parent(snapshot));
    let mut roots: Vec<Branch> = taken.iter().filter(root).map(|snapshot| branch(snapshot, &taken, &last)).collect();
    if last.is_empty() {
        roots.push(live());
    }
    roots
}

fn parent(snapshot: &Snapshot) -> String {
    snapshot.status.as_ref().map(|status| status.parent.clone()).unwrap_or_default()
}

fn branch(snapshot: &Snapshot, all: &[&Snapshot], last: &str) -> Branch {
    let name = snapshot.name_any();
    let status = snapshot.status.clone().unwrap_or_default();
    // A parent always has a lower version than its child, so the recursion ends even if the objects form a cycle.
    let later = |other: &&&Snapshot| {
        let version = other.status.as_ref().map_or(0, |status| status.tree_version);
        parent(other) == name && version > status.tree_version
    };
    let mut children: Vec<Branch> = all.iter().filter(later).map(|child| branch(child, all, last)).collect();
    if name == last {
        children.push(live());
    }
    let state = state(snapshot);
    Branch {
        name: Some(name),
        live: false,
        volume: None,
        uuid: status.uuid,
        state,
        allocated_bytes: status.allocated_bytes,
        children,
    }
}

fn live() -> Branch {
    Branch {
        name: None,
        live: true,
        volume: None,
        uuid: String::new(),
        state: String::new(),
        allocated_bytes: 0,
        children: Vec::new(),
    }
}

/// Adds each clone under its source snapshot.
fn add_clones(branches: &mut [Branch], volumes: &[Volume]) {
    for branch in branches {
        add_clones(&mut branch.children, volumes);
        let began =
            |volume: &&Volume| volume.spec.source.as_ref().map(|source| &source.snapshot) == branch.name.as_ref();
        let clones = volumes
            .iter()
            .filter(|volume| volume.spec.source.is_some() && !super::flatten::is_complete(volume))
            .filter(began);
        let clone = |volume: &Volume| Branch { live: false, volume: Some(volume.name_any()), ..live() };
        let mut clones: Vec<Branch> = clones.map(clone).collect();
        // Clones come first, so that the volume's own chain is drawn straight down.
        clones.append(&mut branch.children);
        branch.children = clones;
    }
}

/// Replaces the object names in a tree with the names that users see.
fn show_names(branches: &mut [Branch], names: &Names<Snapshot>) {
    for branch in branches {
        branch.name = branch.name.as_deref().map(|name| names.shown(name).to_owned());
        show_names(&mut branch.children, names);
    }
}

/// The depth from which an only child is not indented further, so that a chain of hundreds of snapshots fits a terminal.
const INDENT_DEPTH_MAX: usize = 12;

/// Draws the tree, one line per entry. Beyond [`INDENT_DEPTH_MAX`], an only child is marked `↓` in its parent's column.
fn draw(volume: &str, roots: &[Branch]) -> String {
    let mut out = format!("{volume}\n");
    draw_below(roots, "", 0, &mut out);
    out
}

fn draw_below(branches: &[Branch], indent: &str, depth: usize, out: &mut String) {
    let is_chain = depth >= INDENT_DEPTH_MAX && branches.len() == 1;
    for (index, branch) in branches.iter().enumerate() {
        let is_last = index + 1 == branches.len();
        let (corner, more) = match (is_chain, is_last) {
            (true, _) => ("↓ ", ""),
            (false, true) => ("└─ ", "   "),
            (false, false) => ("├─ ", "│  "),
        };
        // Writing to a string does not fail.
        let _ = match (&branch.name, &branch.volume) {
            (_, Some(volume)) => writeln!(out, "{indent}{corner}(volume {volume})"),
            (Some(name), _) => {
                let size = output::bytes(branch.allocated_bytes);
                writeln!(out, "{indent}{corner}{name}  {}, {size}", branch.state)
            }
            (None, None) => writeln!(out, "{indent}{corner}(volume head)"),
        };
        draw_below(&branch.children, &format!("{indent}{more}"), depth + 1, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::VolumeSpec;
    use addax_api::volume::VolumeSource;

    fn taken(name: &str, version: u64, parent: &str) -> Snapshot {
        let mut snapshot = Snapshot::new(name, SnapshotSpec { volume: "v".to_owned(), ..SnapshotSpec::default() });
        let mut status = SnapshotStatus { uuid: name.to_owned(), tree_version: version, ..SnapshotStatus::default() };
        status.parent = parent.to_owned();
        condition::set(&mut status.conditions, CONDITION_READY, true, "Created", "", jiff::Timestamp::UNIX_EPOCH);
        snapshot.status = Some(status);
        snapshot
    }

    #[test]
    fn a_long_chain_is_not_indented_without_limit() {
        let chain: Vec<_> = (1..250).map(|n| taken(&format!("s{n}"), n, &format!("s{}", n - 1))).collect();
        let text = draw("v", &tree(&chain, &SnapshotTree::default(), &[]));
        assert_eq!(text.lines().count(), 251);
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn the_head_follows_the_latest_snapshot() {
        let never = SnapshotTree::default();
        assert_eq!(draw("v", &tree(&[], &never, &[])), "v\n└─ (volume head)\n");
        let chain = [taken("a", 1, ""), taken("b", 2, "a")];
        let text = draw("v", &tree(&chain, &never, &[]));
        assert_eq!(text, "v\n└─ a  Created, 0 B\n   └─ b  Created, 0 B\n      └─ (volume head)\n");
        let fork = [taken("a", 1, ""), taken("b", 2, "a"), taken("c", 3, "a")];
        let text = draw("v", &tree(&fork, &never, &[]));
        assert_eq!(
            text,
            "v\n└─ a  Created, 0 B\n   ├─ b  Created, 0 B\n   └─ c  Created, 0 B\n      └─ (volume head)\n"
        );
    }

    #[test]
    fn after_a_revert_the_head_follows_the_revert_target_until_the_next_snapshot() {
        let mut record = SnapshotTree { head: "h".to_owned(), head_parent: "a".to_owned(), ..SnapshotTree::default() };
        let mut all = vec![taken("a", 1, ""), taken("b", 2, "a")];
        let text = draw("v", &tree(&all, &record, &[]));
        assert_eq!(text, "v\n└─ a  Created, 0 B\n   ├─ b  Created, 0 B\n   └─ (volume head)\n");
        let mut since = taken("c", 4, "a");
        since.status.as_mut().unwrap().head = "h".to_owned();
        all.push(since);
        assert!(draw("v", &tree(&all, &record, &[])).ends_with("└─ c  Created, 0 B\n      └─ (volume head)\n"));
        // The snapshot to which the volume was reverted has been deleted.
        record = SnapshotTree { head: "i".to_owned(), head_parent: "gone".to_owned(), ..record };
        assert!(draw("v", &tree(&all, &record, &[])).ends_with("\n└─ (volume head)\n"));
    }

    #[test]
    fn clones_are_shown_under_their_source_snapshots() {
        let mut tree = tree(&[taken("a", 1, ""), taken("b", 2, "a")], &SnapshotTree::default(), &[]);
        let volume = |name: &str, snapshot: Option<&str>| {
            let source = snapshot.map(|snapshot| VolumeSource { snapshot: snapshot.to_owned(), full: false });
            Volume::new(name, VolumeSpec { source, ..VolumeSpec::with_size(1 << 20) })
        };
        add_clones(&mut tree, &[volume("c", Some("a")), volume("v", None), volume("w", Some("other"))]);
        let text = draw("v", &tree);
        assert_eq!(text, "v\n└─ a  Created, 0 B\n   ├─ (volume c)\n   └─ b  Created, 0 B\n      └─ (volume head)\n");
    }

    #[test]
    fn missing_parents_and_cycles_are_tolerated() {
        let odd = [
            taken("a", 2, "gone"),
            taken("b", 1, "c"),
            taken("c", 3, "b"),
            Snapshot::new("d", SnapshotSpec::default()),
        ];
        let text = draw("v", &tree(&odd, &SnapshotTree::default(), &[]));
        assert!(text.contains("a  Created") && !text.contains("d  "), "{text}");
    }

    #[test]
    fn a_snapshot_is_shown_as_guaranteed_only_when_its_space_is_reserved() {
        let mut status = SnapshotStatus::default();
        assert_eq!(droppability(false, &status), "no");
        status.droppable = true;
        assert_eq!(droppability(false, &status), "until reserved");
        status.dropped_by.push("v-r-1".to_owned());
        assert_eq!(droppability(true, &status), "yes, dropped by 1");
    }

    #[test]
    fn a_generated_name_is_a_valid_label() {
        let name = generate_name(&"a".repeat(name::MAX_VOLUME_NAME));
        name::validate_label("snapshot name", &name, name::MAX_LABEL).unwrap();
    }
}
