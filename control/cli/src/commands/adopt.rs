//! `addax volume adopt`: creates a Volume with `spec.adoption` for data that is already on disks, and waits for the
//! result.
//!
//! The Volume carries a recovery request from the start, so that the replicas named by `--lost` are never used, and the
//! volume's history records who adopted it.
//!
//! *Failures.* No data is deleted. A volume whose adoption was rejected stays on hold, and the command can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_api::instance_manager::InstanceKind;
use addax_api::node::CONDITION_READY;
use addax_api::recovery::{RecoveryAction, RecoveryOutcome};
use addax_api::volume::{Adoption, CONDITION_RECOVERY_HOLD, LvolReference, VolumeState};
use addax_api::{InstanceManager, Node, Orphan, Replica, Volume, VolumeSpec, condition, name};
use addax_plan::adoption::FoundVolume;
use addax_plan::missing::Survey;
use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt;
use kube::api::{DeleteParams, PostParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::lost_nodes::{self, CONCURRENCY};
use super::recovery::{self, RecoveryParams};
use super::{api, api_error, list, reason_and_message};
use crate::context::Context;
use crate::output;

/// Maximum wait for disks that are still being opened and searched.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum wait while nothing has been found: a disk is reported as ready a moment before its replicas are.
const SEARCH_MIN: Duration = Duration::from_secs(3);
const SEARCH_POLL: Duration = Duration::from_millis(250);

#[derive(Debug, Default, clap::Args)]
pub struct AdoptArgs {
    /// Name of the volume.
    name: Option<String>,
    /// Adopt all volumes that are found.
    #[arg(long, conflicts_with = "name")]
    all: bool,
    /// UUID of the volume, if the disks hold several volumes of that name.
    #[arg(long, requires = "name")]
    uuid: Option<String>,
    /// Permanently lost replica to exclude. Writes that only this replica has are lost. May be repeated.
    #[arg(long, group = "exclusion", requires = "name", conflicts_with = "all", value_name = "REPLICA")]
    lost: Vec<String>,
    /// Permanently lost node whose replicas are excluded. The command asks before it risks any write. May be repeated.
    #[arg(long, group = "exclusion", value_name = "NODE", value_delimiter = ',')]
    lost_node: Vec<String>,
    /// Confirm in a script, by repeating the volume's name for --lost, or the comma-separated nodes for --lost-node.
    #[arg(long, requires = "exclusion", value_name = "NAME")]
    yes_i_lose_writes: Option<String>,
    /// Head of a replica that has lost its label, as listed by `addax disk show`. It is renamed, and so are its snapshots.
    #[arg(long, requires = "name", conflicts_with_all = ["uuid", "lost", "lost_node"], value_name = "NODE/DISK/LVOL", value_parser = parse_lvol)]
    lvol: Option<LvolReference>,
    /// Number of replicas of a volume that is adopted from an lvol, 1 to 20. Defaults to 1.
    #[arg(long, requires = "lvol", value_parser = clap::value_parser!(u32).range(1..=20))]
    replicas: Option<u32>,
    /// Logical sector size: 512 or 4096. Defaults to the block size of the lvol, or to the size that the replicas record.
    #[arg(long, requires = "name", value_name = "BYTES", value_parser = super::volume::parse_sector_size)]
    sector_size: Option<u32>,
    /// Maximum time to wait for each volume, in seconds.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
    timeout: u64,
}

impl AdoptArgs {
    /// The arguments that recreate this volume from its replicas.
    pub(super) fn of(volume: &Volume, timeout: u64) -> Self {
        Self { name: Some(volume.name_any()), uuid: Some(volume.uuid().to_owned()), timeout, ..Self::default() }
    }
}

fn parse_lvol(text: &str) -> Result<LvolReference, String> {
    match text.splitn(3, '/').map(str::to_owned).collect::<Vec<_>>().try_into() {
        Ok::<[String; 3], _>([node, disk, name]) if ![&node, &disk, &name].iter().any(|part| part.is_empty()) => {
            Ok(LvolReference { node, disk, name })
        }
        _ => Err(format!("{text:?} is not NODE/DISK/LVOL")),
    }
}

/// A volume that was found, as it is printed.
#[derive(Debug, Serialize)]
struct Listed {
    name: String,
    uuid: String,
    size: i64,
    snapshots: usize,
    replicas: Vec<ListedReplica>,
}

#[derive(Debug, Serialize)]
struct ListedReplica {
    name: String,
    /// `NODE/DISK`; empty for a replica that is missing.
    disk: String,
    role: &'static str,
}

const HEADER: [&str; 5] = ["volume", "uuid", "size", "snapshots", "replicas"];

impl Listed {
    fn of(found: &FoundVolume<'_>) -> Self {
        let present = found.replicas.iter().map(|replica| ListedReplica {
            name: replica.name.to_owned(),
            disk: format!("{}/{}", replica.orphan.spec.node_id, replica.orphan.spec.disk_id),
            role: found.role(replica).as_str(),
        });
        let missing = |name: &str| ListedReplica { name: name.to_owned(), disk: String::new(), role: "missing" };
        Self {
            name: found.name.to_owned(),
            uuid: found.uuid.to_owned(),
            size: found.volume().spec.size,
            snapshots: found.snapshots().len(),
            replicas: present.chain(found.missing().into_iter().map(missing)).collect(),
        }
    }

    fn row(&self) -> Vec<String> {
        let line = |ListedReplica { name, disk, role }: &ListedReplica| format!("{name}  {role:10}  {disk}");
        let uuid = if self.uuid.is_empty() { "unknown" } else { &self.uuid };
        let replicas = self.replicas.iter().map(line).collect::<Vec<_>>().join("\n");
        vec![self.name.clone(), uuid.to_owned(), output::bytes(self.size), self.snapshots.to_string(), replicas]
    }
}

pub async fn run(cx: &Context, args: AdoptArgs) -> Result<()> {
    let client = &cx.client;
    let timeout = Duration::from_secs(args.timeout);
    args.name.as_deref().map(name::validate_volume_name).transpose()?;
    if let Some((name, lvol)) = args.name.as_deref().zip(args.lvol.clone()) {
        let bar = cx.progress(format!("{name}: adopting lvol {}", lvol.name));
        adopt_lvol(client, name, lvol, args.replicas.unwrap_or(1), args.sector_size, timeout).await?;
        bar.finish_and_clear();
        return super::volume::print_some(cx, &[name]).await;
    }
    let bar = cx.progress("searching the disks".to_owned());
    let orphans = search(client).await?;
    bar.finish_and_clear();
    let volumes: Vec<Volume> = list(client).await?;
    let existing = |name: &str| volumes.iter().find(|volume| volume.name_any() == name);
    let mut found = FoundVolume::all(&orphans);
    // A leftover replica of a volume that exists is not a volume to adopt.
    found.retain(|found| existing(found.name).is_none_or(|v| v.is_adopting() || !["", v.uuid()].contains(&found.uuid)));
    found.retain(|found| args.name.as_ref().is_none_or(|name| name == found.name));
    found.retain(|found| args.uuid.as_ref().is_none_or(|uuid| uuid == found.uuid));
    let listed: Vec<Listed> = found.iter().map(Listed::of).collect();
    match &args.name {
        None if !args.all => return cx.print(&HEADER, &listed, Listed::row),
        Some(name) if found.is_empty() && existing(name).is_some_and(|volume| !volume.is_adopting()) => {
            let has_orphans = orphans.iter().any(|orphan| orphan.spec.volume_name == *name && orphan.trash().is_none());
            let hint = if has_orphans { "; `addax orphan ls` shows how to use or delete its orphans" } else { "" };
            bail!("volume {name} exists already, and no other volume of that name was found{hint}")
        }
        Some(name) if found.is_empty() => {
            bail!(
                "no replica of volume {name} was found; import its disks with `addax disk import`, and see `addax orphan ls` \
                 and `addax trash ls`"
            )
        }
        _ if cx.quiet || !args.lost_node.is_empty() => {}
        _ => eprintln!("{}\n", output::table(&HEADER, listed.iter().map(Listed::row))),
    }
    if let Some(name) = args.name.as_ref().filter(|_| !args.lost.is_empty()) {
        let warning =
            format!("Volume {name} is adopted without {}. Writes that only they have are lost.", args.lost.join(", "));
        addax_client::prompt::confirm(name, &warning, args.yes_i_lose_writes.clone())?;
    }
    let exclusions = if args.lost_node.is_empty() {
        found.iter().map(|_| Ok(args.lost.clone())).collect()
    } else {
        let surveys: Vec<Survey> = found.iter().map(Survey::of_found).collect();
        lost_nodes::decide(cx, "adopt", &surveys, &args.lost_node, args.yes_i_lose_writes.clone()).await?
    };
    adopt_images(client, &orphans, &found, args.name.is_none()).await?;
    let bar = cx.progress(format!("adopting {} volumes", found.len()));
    let found = &found;
    let sector_size = args.sector_size;
    let adoptions = futures::stream::iter(found.iter().zip(exclusions)).map(|(one, lost)| async move {
        let adopted = async {
            let lost = &lost?;
            check(one, found, existing(one.name), lost)?;
            let mut volume = one.volume();
            volume.spec.sector_size = sector_size.or(one.sector_size()).unwrap_or(volume.spec.sector_size);
            if let Some(recorded) = one.sector_size() {
                super::volume::warn_of_sector_size(one.name, volume.spec.sector_size, "its replicas record", recorded);
            }
            adopt(client, volume, existing(one.name).is_some(), lost, timeout).await
        };
        (one.name, adopted.await)
    });
    let outcomes: Vec<(&str, Result<()>)> = adoptions.buffered(CONCURRENCY).collect().await;
    bar.finish_and_clear();
    lost_nodes::report(cx, "adopted", &outcomes).await
}

/// Rejects an adoption that needs a decision of the operator.
fn check(found: &FoundVolume<'_>, all: &[FoundVolume<'_>], existing: Option<&Volume>, lost: &[String]) -> Result<()> {
    let name = found.name;
    let uuid = found.uuid;
    let is_resumed = |volume: &Volume| {
        let adoption = volume.spec.adoption.as_ref().filter(|_| volume.is_adopting());
        adoption.is_some_and(|adoption| ["", uuid].contains(&adoption.uuid.as_str()))
    };
    ensure!(
        existing.is_none_or(is_resumed),
        "another volume has that name; clone it if you need its data, and remove it with `addax volume rm {name}`, which \
         leaves these replicas alone"
    );
    ensure!(
        all.iter().filter(|other| other.name == name).count() == 1,
        "the disks hold several volumes of that name; for this one, run `addax volume adopt {name} --uuid {uuid}`"
    );
    let missing = found.missing();
    ensure!(
        missing.iter().all(|replica| lost.iter().any(|lost| lost == replica)),
        "replica {} was not found and may hold newer writes; import its disk, or, if it is lost, run \
         `addax volume adopt {name} --lost {}`, or `addax volume adopt --all --lost-node NODE` for all volumes of a lost node",
        missing.join(", "),
        missing.join(" --lost ")
    );
    Ok(())
}

/// Creates the volume unless it `exists`, requests the recovery of its membership record, and waits for the outcome.
async fn adopt(client: &Client, mut volume: Volume, exists: bool, lost: &[String], limit: Duration) -> Result<()> {
    let volumes = api::<Volume>(client);
    let name = volume.name_any();
    let ask = RecoveryParams {
        volume: name.clone(),
        action: RecoveryAction::Recover,
        replica: String::new(),
        lost: lost.to_vec(),
        allow_inconsistent: false,
        limit,
    };
    let request = recovery::request(&ask);
    if exists {
        recovery::put(&volumes, &name, &json!(request)).await?;
    } else {
        volume.spec.recovery = Some(request.clone());
        volumes.create(&PostParams::default(), &volume).await.map_err(api_error)?;
    }
    let outcome = recovery::outcome(&volumes, &ask, &request.id).await;
    let volume = volumes.get(&name).await.map_err(api_error)?;
    if !volume.is_adopting() {
        let is_settled =
            |found: Option<&Volume>| (found?.status.as_ref()?.state != VolumeState::Creating).then_some(());
        return super::wait_until(&volumes, &name, limit, "ready", is_settled).await;
    }
    let conditions = volume.status.map(|status| status.conditions).unwrap_or_default();
    let account = outcome.with_context(|| reason_and_message(&conditions, CONDITION_RECOVERY_HOLD).1)?;
    ensure!(account.outcome == RecoveryOutcome::Done, "{}", account.message);
    Ok(())
}

async fn adopt_lvol(
    client: &Client,
    name: &str,
    lvol: LvolReference,
    replicas: u32,
    sector_size: Option<u32>,
    limit: Duration,
) -> Result<()> {
    super::volume::require_absent(client, name).await?;
    let LvolReference { node, disk, name: lvol_name } = &lvol;
    let found = api::<Node>(client).get_opt(node).await.map_err(api_error)?;
    let status = found.and_then(|found| found.status?.disk_status.remove(disk));
    let status = status.with_context(|| format!("there is no disk {node}/{disk}; add it with `addax disk import`"))?;
    ensure!(
        condition::is_true(&status.conditions, CONDITION_READY),
        "disk {node}/{disk} is not ready; `addax disk show {node} {disk}` shows why"
    );
    if is_replica_head(lvol_name) {
        eprintln!(
            "warning: lvol {lvol_name} has the name of a replica, but no label that shows whether it is complete. If an \
             import, a restore or a rebuild was in progress, the data that was not copied reads as zeroes; check the \
             volume before you use it"
        );
    }
    let adoption = Some(Adoption { lvol: Some(lvol), ..Adoption::default() });
    let sector_size = sector_size.unwrap_or(status.block_size);
    let spec =
        VolumeSpec { adoption, sector_size, number_of_replicas: replicas, ..VolumeSpec::with_size(addax_api::MIB) };
    let adopted = adopt(client, Volume::new(name, spec), false, &[], limit).await;
    if adopted.is_err() {
        cancel(client, name, limit).await?;
    }
    adopted
}

/// Whether an lvol is named like the head of a replica, before or after a revert.
fn is_replica_head(lvol: &str) -> bool {
    name::volume_of_replica(lvol).is_some() || lvol.contains("-head-")
}

/// Removes a volume unless its adoption has completed, because deleting it then would delete its data.
async fn cancel(client: &Client, name: &str, limit: Duration) -> Result<()> {
    let volumes = api::<Volume>(client);
    while let Some(volume) = volumes.get_opt(name).await.map_err(api_error)?.filter(Volume::is_adopting) {
        let preconditions = kube::api::Preconditions { resource_version: volume.resource_version(), uid: volume.uid() };
        match volumes.delete(name, &DeleteParams::default().preconditions(preconditions)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => sleep(SEARCH_POLL).await,
            Err(error) => return Err(api_error(error)),
            Ok(_) => {
                return super::wait_until(&volumes, name, limit, "removed", |found| found.is_none().then_some(()))
                    .await;
            }
        }
    }
    Ok(())
}

/// The orphans, once those of disks that were just imported have appeared.
async fn search(client: &Client) -> Result<Vec<Orphan>> {
    let began = Instant::now();
    let mut before = None;
    loop {
        let nodes: Vec<Node> = list(client).await?;
        let ready = nodes.iter().filter_map(|node| node.status.as_ref());
        let mut disks = ready
            .filter(|node| condition::is_true(&node.conditions, CONDITION_READY))
            .flat_map(|node| node.disk_status.values());
        let is_opening = disks.any(|status| {
            let is_unclaimed = |lvol: &String| lvol.strip_suffix("-meta").and_then(name::volume_of_replica).is_some();
            let is_settled = condition::is_true(&status.conditions, CONDITION_READY) || status.failure().is_some();
            !is_settled || status.unmanaged.keys().any(is_unclaimed)
        });
        let managers: Vec<InstanceManager> = list(client).await?;
        let instances = managers.into_iter().filter_map(|manager| manager.status).flat_map(|status| status.instances);
        let reported: BTreeSet<String> =
            instances.filter(|(_, one)| one.kind == InstanceKind::Replica).map(|(name, _)| name).collect();
        let orphans: Vec<Orphan> = list(client).await?;
        let replicas: Vec<Replica> = list(client).await?;
        let read = orphans.iter().filter(|orphan| {
            orphan.trash().is_some() || orphan.status.as_ref().is_some_and(|status| status.label.is_some())
        });
        let known: BTreeSet<String> =
            read.map(ResourceExt::name_any).chain(replicas.iter().map(ResourceExt::name_any)).collect();
        let is_complete = !is_opening && reported.is_subset(&known) && before.as_ref() == Some(&known);
        if (is_complete && (orphans.iter().any(|orphan| orphan.trash().is_none()) || began.elapsed() >= SEARCH_MIN))
            || began.elapsed() >= SEARCH_TIMEOUT
        {
            return Ok(orphans);
        }
        before = Some(known);
        sleep(SEARCH_POLL).await;
    }
}

/// Recreates the missing backing images that back these volumes, and with `all` also the unused ones.
async fn adopt_images(client: &Client, orphans: &[Orphan], volumes: &[FoundVolume<'_>], all: bool) -> Result<()> {
    let replicas = volumes.iter().flat_map(|volume| &volume.replicas);
    let sources: BTreeSet<&String> =
        replicas.flat_map(|replica| &replica.description.sources).map(|source| &source.replica).collect();
    // The disks may also hold an earlier image of the same name, so the copies that are in use come first.
    let (used, unused): (Vec<&Orphan>, Vec<&Orphan>) =
        orphans.iter().partition(|orphan| sources.contains(&orphan.name_any()));
    let copies = used.into_iter().chain(unused.into_iter().filter(|_| all));
    for image in copies.filter_map(addax_plan::image::adopting).collect::<Vec<_>>() {
        match api::<addax_api::BackingImage>(client).create(&PostParams::default(), &image).await {
            Ok(_) => eprintln!("adopted backing image {}", image.name_any()),
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => return Err(api_error(error)),
        }
    }
    Ok(())
}

/// Points out that the disks hold an earlier volume with the name of one that was just created.
pub(super) async fn warn_of_orphans(client: &Client, volume: &str) {
    let is_earlier = |orphan: &Orphan| orphan.spec.volume_name == volume && orphan.trash().is_none();
    if list::<Orphan>(client).await.is_ok_and(|orphans| orphans.iter().any(is_earlier)) {
        eprintln!(
            "note: the disks hold replicas of an earlier volume named {volume}. If that volume was ever attached, the new one \
             waits until they are deleted (see `addax orphan ls`). To get the earlier volume back, remove the new one and run \
             `addax volume adopt {volume}`."
        );
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_head_of_a_replica_is_recognized_without_its_label() {
        assert_eq!(["data-r-tgs10rz8", "0a1b-head-2c3d", "data"].map(super::is_replica_head), [true, true, false]);
    }
}
