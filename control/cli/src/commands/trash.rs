//! `addax trash ls|restore|rm`: lists, restores and erases deleted volumes.
//!
//! The list includes the volumes that the CSI driver has retired. They enter the trash only with their last VolumeSnapshot,
//! but their users have deleted them too.
//!
//! *Invariants.* A command never chooses between several volumes of one name. `rm` erases only the volumes that it has listed,
//! and no replica that a restore has taken out of the trash since.
//!
//! *Failures.* An interrupted command can be repeated.

use std::time::Duration;

use addax_api::claim::ClaimName;
use addax_api::orphan::CONDITION_RETAINED;
use addax_api::volume::{CONDITION_RECOVERY_HOLD, VolumeState};
use addax_api::{Orphan, Snapshot, Time, Volume};
use addax_plan::trash::csi::{self, Binding, Claim};
use addax_plan::trash::{Entry, entries};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::json;

use super::limit::Work;
use super::{api, api_error, ignore_not_found, list, prompt, reason_and_message, wait_until, with_reason};
use crate::claims::NamespaceFilter;
use crate::context::Context;
use crate::output::{self, Format};

/// Maximum number of attempts to patch an orphan that a manager changes concurrently.
const ATTEMPTS: usize = 10;

#[derive(Debug, Subcommand)]
pub enum TrashCommand {
    /// List the deleted volumes that can be restored, oldest first.
    #[command(after_help = "Example: addax trash ls")]
    Ls(NamespaceFilter),
    /// Restore a deleted volume and its snapshots.
    ///
    /// If the volume was deleted with its PersistentVolumeClaim, the command prints the manifests of a PersistentVolume and
    /// the claim. Repeat the command to print them again.
    #[command(after_help = "Example: addax trash restore shop/data > claim.yaml")]
    Restore {
        /// Name of the volume, or NAMESPACE/NAME of its PersistentVolumeClaim.
        name: String,
        /// UUID of the volume, if the trash holds several volumes of that name.
        #[arg(long)]
        uuid: Option<String>,
        /// PersistentVolumeClaim to use in the manifests. Defaults to the original claim.
        #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_claim)]
        claim: Option<Claim>,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
        timeout: u64,
    },
    /// Permanently erase a deleted volume and its snapshots.
    #[command(after_help = "Example: addax trash rm data")]
    Rm {
        /// Name of the volume, or NAMESPACE/NAME of its PersistentVolumeClaim.
        #[arg(required_unless_present = "all")]
        name: Option<String>,
        /// UUID of the volume, if the trash holds several volumes of that name.
        #[arg(long)]
        uuid: Option<String>,
        /// Erase all volumes in the trash, except those that still have VolumeSnapshots.
        #[arg(long, conflicts_with_all = ["name", "uuid"])]
        all: bool,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

fn parse_claim(text: &str) -> Result<Claim, String> {
    let parts = text.split_once('/').filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
    let (namespace, name) = parts.ok_or_else(|| format!("{text:?} is not NAMESPACE/NAME"))?;
    Ok(Claim { namespace: namespace.to_owned(), name: name.to_owned() })
}

/// A deleted volume, as it is printed.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Deleted {
    name: String,
    uuid: String,
    size: i64,
    snapshots: usize,
    /// `NAMESPACE/NAME`; empty if the volume was not deleted with a claim.
    claim: String,
    /// Both times are absent while the Volume object exists.
    deleted_at: Option<Time>,
    expires_at: Option<Time>,
    /// Whether an in-sync replica remains.
    restorable: bool,
    #[serde(skip)]
    volume: Volume,
}

const HEADER: [&str; 7] = ["volume", "uuid", "size", "snapshots", "claim", "deleted", "expires"];

impl Deleted {
    fn new(volume: Volume, snapshots: usize) -> Self {
        let claim = Binding::of(&volume).map(|binding| binding.claim_ref);
        Self {
            name: volume.name_any(),
            uuid: volume.uuid().to_owned(),
            size: volume.spec.size,
            snapshots,
            claim: claim.map(|claim| format!("{}/{}", claim.namespace, claim.name)).unwrap_or_default(),
            deleted_at: None,
            expires_at: None,
            restorable: true,
            volume,
        }
    }

    fn of(entry: Entry<'_>) -> Self {
        Self {
            deleted_at: Some(Time(entry.deleted_at)),
            expires_at: Some(Time(entry.expires_at)),
            restorable: entry.is_complete,
            ..Self::new(entry.volume, entry.snapshots)
        }
    }

    fn matches(&self, name: &str, uuid: Option<&str>) -> bool {
        !name.is_empty()
            && (self.name == addax_mounts::mount::plugin::volume_name(name) || self.claim == name)
            && uuid.is_none_or(|uuid| uuid == self.uuid)
    }

    fn row(&self) -> Vec<String> {
        let expires = match &self.expires_at {
            time if !self.restorable => format!("{} (only stale replicas)", output::time(time.as_ref())),
            None => "after its VolumeSnapshots".to_owned(),
            time => output::time(time.as_ref()),
        };
        let size = output::bytes(self.size);
        let deleted = output::time(self.deleted_at.as_ref());
        vec![
            self.name.clone(),
            self.uuid.clone(),
            size,
            self.snapshots.to_string(),
            self.claim.clone(),
            deleted,
            expires,
        ]
    }
}

/// Returns the only volume with this name or claim.
fn select(mut all: Vec<Deleted>, name: &str, uuid: Option<&str>) -> Result<Deleted> {
    all.retain(|one| one.matches(name, uuid));
    let uuids = output::printable(&output::list(&all.iter().map(|one| one.uuid.as_str()).collect::<Vec<_>>()));
    ensure!(
        all.len() < 2,
        "several deleted or restored volumes match {name}; see `addax trash ls`, and pass --uuid with one of {uuids}"
    );
    all.pop().with_context(|| format!("volume {name} is not in the trash; see `addax trash ls` and `addax volume ls`"))
}

pub async fn run(cx: &Context, command: TrashCommand) -> Result<()> {
    let client = &cx.client;
    let volumes: Vec<Volume> = list(client).await?;
    let orphans: Vec<Orphan> = list(client).await?;
    let snapshots: Vec<Snapshot> = list(client).await?;
    let mut deleted: Vec<Deleted> = entries(&orphans).into_iter().map(Deleted::of).collect();
    // The replicas enter the trash one at a time, and the Volume goes last.
    deleted.retain(|one| one.restorable || volumes.iter().all(|volume| volume.uuid() != one.uuid));
    let mut restored = Vec::new();
    for volume in volumes.into_iter().filter(|volume| !volume.is_being_erased()) {
        if csi::is_retired(&volume) {
            let name = volume.name_any();
            deleted.push(Deleted::new(volume, snapshots.iter().filter(|one| one.spec.volume == name).count()));
        } else if volume.spec.adoption.is_some() || csi::was_deleted(&volume) {
            restored.push(Deleted::new(volume, 0));
        }
    }
    match command {
        TrashCommand::Ls(filter) => {
            deleted.retain(|one| filter.matches(ClaimName::parse(&one.claim)));
            cx.print(&HEADER, &deleted, Deleted::row)
        }
        TrashCommand::Restore { name, uuid, claim, timeout } => {
            // A repeated command must find the restored volume, and not silently choose another one with the same claim.
            restored.retain(|one| deleted.iter().all(|other| other.uuid != one.uuid));
            deleted.extend(restored);
            let chosen = select(deleted, &name, uuid.as_deref())?;
            restore(cx, &chosen, claim, Duration::from_secs(timeout)).await
        }
        TrashCommand::Rm { name: Some(name), uuid, yes, .. } => {
            let chosen = select(deleted, &name, uuid.as_deref())?;
            ensure!(
                chosen.expires_at.is_some(),
                "volume {0} was not erased, because it holds the data of VolumeSnapshots; delete them first, or erase their \
                 data too with `addax volume rm {0} --erase`",
                chosen.name
            );
            remove(cx, &[chosen], &name, yes).await
        }
        TrashCommand::Rm { all, yes, .. } => {
            deleted.retain(|one| all && one.expires_at.is_some());
            remove(cx, &deleted, "all", yes).await
        }
    }
}

async fn restore(cx: &Context, chosen: &Deleted, claim: Option<Claim>, limit: Duration) -> Result<()> {
    let client = &cx.client;
    let volumes = api::<Volume>(client);
    let Deleted { name, uuid, volume, .. } = chosen;
    let binding = Binding::of(volume);
    ensure!(claim.is_none() || binding.is_some(), "volume {name} was not deleted with a claim; omit --claim");
    let bar = cx.progress(format!("{name}: restoring the volume"));
    let mut existing = volumes.get_opt(name).await.map_err(api_error)?;
    if let Some(leaving) = existing.take_if(|found| found.is_being_erased()) {
        addax_client::volume::wait_gone(client, &leaving, limit.into()).await?;
    }
    match existing {
        Some(found) if found.uuid() != uuid => bail!(
            "volume {name} was not restored, because another volume has its name; first move that volume to the trash \
             with `addax volume rm {name}`, and run `addax trash restore {name} --uuid {uuid}`"
        ),
        Some(found) if csi::is_retired(&found) => {
            let patch = Patch::Merge(json!({"metadata": {"uid": found.uid(), "labels": {csi::RETIRED: null}}}));
            volumes.patch(name, &PatchParams::default(), &patch).await.map_err(api_error)?;
        }
        Some(_) => {}
        None => {
            ensure!(chosen.expires_at.is_some(), "volume {name} has just been deleted; run this command again");
            volumes.create(&PostParams::default(), volume).await.map_err(api_error)?;
        }
    }
    let mut why = String::new();
    let waited = wait_until(&volumes, name, limit, "restored", |found| {
        let found = found.filter(|found| found.uuid() == uuid && !found.is_being_erased())?;
        let status = found.status.as_ref()?;
        let (reason, message) = reason_and_message(&status.conditions, CONDITION_RECOVERY_HOLD);
        why = message;
        if !chosen.restorable && reason == "AdoptionBlocked" {
            return Some(false);
        }
        (!found.is_adopting() && status.state != VolumeState::Creating).then_some(true)
    })
    .await;
    let is_restored = waited.map_err(|error| with_reason(error, Some(&why)))?;
    ensure!(is_restored, "volume {name} was taken out of the trash, but is in recovery hold: {why}");
    let release = Patch::Merge(csi::release_patch());
    for snapshot in
        list::<Snapshot>(client).await?.iter().filter(|one| one.spec.volume == *name && csi::is_retired(*one))
    {
        ignore_not_found(api::<Snapshot>(client).patch(&snapshot.name_any(), &PatchParams::default(), &release).await)?;
    }
    bar.finish_and_clear();
    let Some(mut binding) = binding else { return super::volume::print_some(cx, &[name.as_str()]).await };
    if let Some(claim) = claim {
        binding.claim_ref = claim;
    }
    match cx.format {
        Format::Json => println!("{:#}", binding.manifests()),
        Format::Table | Format::Yaml => print!("{}", serde_saphyr::to_string(&binding.manifests())?),
    }
    if !cx.quiet {
        let namespace = output::printable(&binding.claim_ref.namespace);
        eprintln!("volume {name} is restored; create namespace {namespace} if it is missing, and apply the manifests");
    }
    for secret in binding.secrets() {
        eprintln!(
            "note: the PersistentVolume needs Secret {}, which the trash does not keep",
            output::printable(&secret)
        );
    }
    Ok(())
}

/// Asks the user to type `word` unless `yes` is set, and erases the volumes.
async fn remove(cx: &Context, chosen: &[Deleted], word: &str, yes: bool) -> Result<()> {
    if !yes && !chosen.is_empty() {
        eprintln!("{}", output::table(&HEADER, chosen.iter().map(Deleted::row)));
        let typed = prompt(&format!("Erase the data above permanently? Type {word:?}: "))?;
        ensure!(typed == word, "nothing was erased");
    }
    let bar = cx.progress("erasing the data".to_owned());
    let erasing = erase(&cx.client, |uuid| chosen.iter().any(|one| one.uuid == uuid)).await?;
    wait_erased(&cx.client, &erasing).await?;
    bar.finish_and_clear();
    Ok(())
}

/// Requests the erasure of the volumes in the trash whose UUIDs are chosen, and returns their orphans.
pub(super) async fn erase(client: &Client, is_chosen: impl Fn(&str) -> bool) -> Result<Vec<Orphan>> {
    let orphans = api::<Orphan>(client);
    for _ in 0..ATTEMPTS {
        let all = ignore_not_found(orphans.list(&ListParams::default()).await)?.into_iter().flatten();
        let chosen: Vec<Orphan> = all.filter(|one| one.trash().is_some_and(|trash| is_chosen(&trash.uuid))).collect();
        let mut has_conflict = false;
        for orphan in chosen.iter().filter(|orphan| !orphan.spec.delete_data) {
            let patch =
                json!({"metadata": {"resourceVersion": orphan.resource_version()}, "spec": {"deleteData": true}});
            match orphans.patch(&orphan.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await {
                Err(kube::Error::Api(status)) if status.code == 409 => has_conflict = true,
                answer => _ = ignore_not_found(answer)?,
            }
        }
        if !has_conflict {
            return Ok(chosen);
        }
    }
    bail!("the trash was not erased completely, because its Orphan objects keep changing; run this command again")
}

/// Waits until the orphans are gone, and names those that cannot be erased yet.
pub(super) async fn wait_erased(client: &Client, orphans: &[Orphan]) -> Result<()> {
    for orphan in orphans {
        let node = &orphan.spec.node_id;
        let limit = Work::Disk(node, None).limit(None, 60);
        let name = orphan.name_any();
        let mut why = String::new();
        let waited = wait_until(&api::<Orphan>(client), &name, limit, "erased", |found| {
            let Some(found) = found else { return Some(false) };
            let (reason, message) = reason_and_message(&found.status.as_ref()?.conditions, CONDITION_RETAINED);
            why = output::printable(&message);
            matches!(reason.as_str(), "Cloned" | "NodeDown" | "DiskNotReady").then_some(true)
        })
        .await;
        if waited.map_err(|error| with_reason(error, Some(&why)))? {
            eprintln!("note: replica {name} will be erased later: {why}");
        }
    }
    Ok(())
}

/// Names the volumes in the trash that cannot be restored without this node or disk. Returns whether there are any.
pub(super) async fn warn_of_removal(client: &Client, node: &str, disk: Option<&str>) -> bool {
    // A removal must not depend on the permission to list orphans.
    let orphans: Vec<Orphan> = list(client).await.unwrap_or_default();
    let stays = |one: &&Orphan| one.spec.node_id != node || disk.is_some_and(|disk| one.spec.disk_id != disk);
    let remaining = entries(orphans.iter().filter(stays));
    let mut lost = entries(&orphans);
    lost.retain(|entry| {
        entry.is_complete && !remaining.iter().any(|other| other.uuid == entry.uuid && other.is_complete)
    });
    let kind = if disk.is_some() { "disk" } else { "node" };
    for name in lost.iter().map(|entry| output::printable(entry.name)) {
        eprintln!("warning: volume {name} is in the trash, and cannot be restored without this {kind}");
    }
    !lost.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_name_or_claim_selects_nothing() {
        let one = |(name, uuid, claim): (&str, &str, &str)| Deleted {
            uuid: uuid.to_owned(),
            claim: claim.to_owned(),
            ..Deleted::new(Volume::new(name, addax_api::VolumeSpec::with_size(1)), 0)
        };
        for (name, uuid, expected) in [
            ("a", None, None),
            ("a", Some("2"), Some("2")),
            ("a", Some("3"), None),
            ("b", None, Some("3")),
            ("shop/data", None, None),
            ("shop/data", Some("3"), Some("3")),
            ("", None, None),
        ] {
            let all = [("a", "1", ""), ("a", "2", "shop/data"), ("b", "3", "shop/data")].map(one);
            assert_eq!(select(all.into(), name, uuid).ok().map(|found| found.uuid).as_deref(), expected, "{name}");
        }
    }
}
