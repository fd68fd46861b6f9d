//! `addax disk import|set-path|release`: disks that appear under another path, name or node.
//!
//! *Invariants.* An import releases another entry only if that entry's node reports that the disk is missing from its
//! location. If the node is down or still uses the disk, only the operator can release it.

use addax_api::node::{CONDITION_CHANGE_REJECTED, CONDITION_READY, CONDITION_RELEASE_BLOCKED, DiskSpec};
use addax_api::reason::DiskReason;
use addax_api::{Node, condition};
use anyhow::{Context, Result, bail};
use kube::Client;
use serde_json::{Value, json};

use super::create::withdraw;
use super::{
    Disk, DiskName, RECHECK_INTERVAL, add, disk_of, disks_of, find, find_declared, patch, refusal, remove, wait_ready,
};
use crate::commands::limit::Limit;
use crate::commands::{api, list, merge_spec, reason_and_message, wait_until};

/// Condition reasons that mean that a disk is missing from its location.
const ABSENT: [DiskReason; 4] =
    [DiskReason::DeviceMissing, DiskReason::DiskChanged, DiskReason::DeviceChanged, DiskReason::WrongKind];

/// Condition reasons that mean that a location has no lvstore for a new disk, as after a typing error.
const NOTHING_TO_IMPORT: [DiskReason; 6] = [
    DiskReason::DeviceMissing,
    DiskReason::WrongKind,
    DiskReason::NoLvstore,
    DiskReason::NotEmpty,
    DiskReason::Unreachable,
    DiskReason::Rejected,
];

impl Disk {
    fn name(&self) -> DiskName {
        DiskName { node: self.node.clone(), name: self.name.clone() }
    }

    fn is(&self, name: &DiskName) -> bool {
        (&self.node, &self.name) == (&name.node, &name.name)
    }

    fn is_absent(&self) -> bool {
        refusal(&self.status).is_some_and(|refused| ABSENT.iter().any(|reason| refused.reason == *reason))
    }

    /// Whether the disk is missing from its location, even if it is still open.
    fn has_moved(&self) -> bool {
        let is_detached = |reason: &str| {
            matches!(DiskReason::parse(reason), Some(DiskReason::DeviceUnlinked | DiskReason::DeviceReplaced))
        };
        self.is_absent() || refusal(&self.status).is_some_and(|refused| is_detached(&refused.reason))
    }

    fn is_released(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.released)
    }

    fn is_at(&self, node: &str, place: &DiskSpec) -> bool {
        self.node == node && self.spec.as_ref().is_some_and(|spec| !spec.released && spec.place() == place.place())
    }
}

async fn all_disks(client: &Client) -> Result<Vec<Disk>> {
    let nodes = list::<Node>(client).await?;
    Ok(nodes.iter().flat_map(disks_of).collect())
}

/// Returns the merge patch that gives a disk the location of `spec`. The new location is never formatted.
fn place_patch(spec: &DiskSpec) -> Value {
    let path = Some(&spec.path).filter(|path| !path.is_empty());
    json!({"type": spec.type_, "path": path, "nvme": spec.nvme, "size": null, "create": null, "erase": null, "device": null})
}

/// Adds a disk that has an lvstore, and takes it over from the entry that had it before.
pub(super) async fn import(client: &Client, disk: &DiskName, spec: &DiskSpec, limit: Limit<'_>) -> Result<()> {
    let before = all_disks(client).await?;
    let own = before.iter().find(|other| other.is(disk) && other.spec.is_some());
    if own.is_some_and(|own| !own.is_released() && !own.is_at(&disk.node, spec)) {
        return set_path(client, disk, spec, limit).await;
    }
    let displaced = before.iter().find(|other| other.is_at(&disk.node, spec) && other.is_absent());
    // A disk that is merely missing at its own path is waited for, and keeps its claim.
    let displaced = displaced.filter(|other| !other.is(disk) || !other.status.found_uuid.is_empty());
    if let Some(displaced) = displaced {
        release(client, &displaced.name(), limit).await?;
    }
    let refused = match own.filter(|own| own.is_released() || displaced.is_some_and(|other| other.is(disk))) {
        Some(_) => {
            let mut declared = place_patch(spec);
            declared["released"] = Value::Null;
            patch(client, disk, declared).await?;
            refusal(&find(client, disk).await?.status).filter(|refused| refused.reason == DiskReason::Released)
        }
        None => add(client, disk, spec).await?,
    };
    if let Err(refused) = wait_ready(client, disk, refused.as_ref(), limit).await {
        if own.is_none() && NOTHING_TO_IMPORT.iter().any(|reason| refused.reason == *reason) {
            return withdraw(client, disk, spec, None, refused.into()).await;
        }
        let uuid = find(client, disk).await?.status.found_uuid;
        let disks = all_disks(client).await?;
        let holds = |other: &&Disk| {
            refused.reason == DiskReason::DuplicateDisk && !uuid.is_empty() && other.status.disk_uuid == uuid
        };
        let Some(holder) = disks.iter().find(holds).filter(|holder| holder.is_absent()) else {
            return Err(refused.into());
        };
        release(client, &holder.name(), limit).await?;
        wait_ready(client, disk, Some(&refused), limit).await?;
    }
    remove_vacated(client, disk, &before, limit).await
}

/// Waits for the replicas that follow an imported disk, and removes the entry that the disk had `before`.
async fn remove_vacated(client: &Client, disk: &DiskName, before: &[Disk], limit: Limit<'_>) -> Result<()> {
    let uuid = find(client, disk).await?.status.disk_uuid;
    let replicas = list::<addax_api::Replica>(client).await?;
    let followers: Vec<_> =
        replicas.iter().filter(|one| one.status.as_ref().is_some_and(|s| s.disk_uuid == uuid)).collect();
    for old in all_disks(client).await?.iter().filter(|old| old.is_released()) {
        let follows = |name: &String| followers.iter().any(|replica| replica.metadata.name.as_ref() == Some(name));
        let had_it = |was: &Disk| was.status.disk_uuid == uuid || was.status.scheduled_replicas.keys().any(follows);
        if before.iter().any(|was| was.is(&old.name()) && had_it(was))
            && old.status.scheduled_replicas.keys().all(follows)
        {
            let is_empty =
                |node: Option<&Node>| disk_of(node?, &old.name)?.status.scheduled_replicas.is_empty().then_some(());
            let vacated = wait_until(&api::<Node>(client), &old.node, limit, "vacated by its replicas", is_empty).await;
            vacated
                .with_context(|| format!("the disk was imported, but its old entry {}/{} stays", old.node, old.name))?;
            remove(client, &old.name(), limit).await?;
        }
    }
    Ok(())
}

/// Changes the location of a disk. The spec is restored if the node keeps using the disk at its old location.
pub(super) async fn set_path(client: &Client, disk: &DiskName, place: &DiskSpec, limit: Limit<'_>) -> Result<()> {
    let found = find_declared(client, disk).await?;
    if found.is_released() {
        bail!("disk {}/{} is released; `addax disk import` adds it again", disk.node, disk.name);
    }
    let old = found.spec.clone().unwrap_or_else(|| place.clone());
    let other = all_disks(client).await?.into_iter().find(|other| !other.is(disk) && other.is_at(&disk.node, place));
    if let Some(other) = other.as_ref().filter(|other| !other.has_moved()) {
        bail!("{} is the path of disk {}/{}, which has not moved", place.place(), other.node, other.name);
    }
    let nodes = api::<Node>(client);
    let assign = async |own: &DiskSpec, theirs: &DiskSpec| {
        let mut disks = json!({ disk.name.as_str(): place_patch(own) });
        other.iter().for_each(|other| disks[&other.name] = place_patch(theirs));
        merge_spec::<Node>(client, &disk.node, json!({"disks": disks})).await
    };
    assign(place, &old).await?;
    // A rejection that the status already reported may belong to an earlier change, until the node has checked again.
    let mut is_stale = condition::is_true(&found.status.conditions, CONDITION_CHANGE_REJECTED);
    let since = tokio::time::Instant::now();
    let accepted = wait_until(&nodes, &disk.node, limit, "updated by its agent", |node| {
        let status = disk_of(node?, &disk.name)?.status;
        let message = reason_and_message(&status.conditions, CONDITION_CHANGE_REJECTED).1;
        let is_rejected = condition::is_true(&status.conditions, CONDITION_CHANGE_REJECTED);
        is_stale &= is_rejected && since.elapsed() < RECHECK_INTERVAL;
        (status.location == place.place()).then_some(Ok(())).or((is_rejected && !is_stale).then_some(Err(message)))
    });
    if let Err(why) = accepted.await? {
        assign(&old, place).await?;
        bail!("the path of disk {}/{} was not changed: {why}", disk.node, disk.name);
    }
    let ready = wait_ready(client, disk, refusal(&found.status).as_ref(), limit).await;
    ready.with_context(|| format!("disk {}/{} has its new path, but is not ready", disk.node, disk.name))
}

/// Releases a disk, and waits until its node has unloaded the lvstore. A release that an attached volume blocks is
/// withdrawn.
pub(super) async fn release(client: &Client, disk: &DiskName, limit: Limit<'_>) -> Result<()> {
    find_declared(client, disk).await?;
    patch(client, disk, json!({"released": true})).await?;
    let nodes = api::<Node>(client);
    let mut ready = None;
    let released = wait_until(&nodes, &disk.node, limit, "released", |node| {
        let conditions = disk_of(node?, &disk.name)?.status.conditions;
        ready = condition::get(&conditions, CONDITION_READY).cloned();
        let ready = ready.as_ref()?;
        let is_blocked = ready.status == true.into() && condition::is_true(&conditions, CONDITION_RELEASE_BLOCKED);
        (ready.reason == DiskReason::Released || is_blocked).then_some(())
    });
    let outcome = released.await;
    match ready {
        Some(ready) if ready.reason == DiskReason::Released => Ok(()),
        Some(ready) if ready.status == true.into() && outcome.is_ok() => {
            patch(client, disk, json!({"released": null})).await?;
            bail!("disk {}/{} was not released: {}", disk.node, disk.name, ready.message)
        }
        ready => outcome.with_context(|| ready.map(|ready| ready.message).unwrap_or_default()),
    }
}
