//! `addax volume detach --force`, which takes a volume away from pods that cannot stop (a way out, rule 37).
//!
//! Removing the tickets is not enough, because Kubernetes publishes the volume again within a minute. The Volume therefore
//! lists the detached nodes in an annotation, and has a label for which the node plugins watch.
//!
//! *Invariants.* The volume is not published to a listed node. A node leaves the list when its plugin has removed the mounts
//! and the device, or when the orchestrator unpublishes the volume. The list alone never fails I/O.

use std::collections::BTreeSet;

use addax_api::{ResourceExt, Volume, VolumeAttachment};
use serde_json::json;
use tonic::{Code, Status};

use super::{Controller, shares, tickets};
use crate::Result;
use crate::objects::{Backoff, Objects};

/// Key of the label, and of the annotation with the comma-separated nodes.
pub(crate) const KEY: &str = "addax.io/csi-force-detached";

/// Returns the nodes that have not released the volume since a forced detach.
pub(crate) fn nodes(volume: &Volume) -> BTreeSet<String> {
    volume.annotations().get(KEY).into_iter().flat_map(|list| list.split(',')).map(str::to_owned).collect()
}

/// Returns the end of a message about I/O that may never complete.
pub(crate) fn advice(volume: &str) -> String {
    format!("if the volume is permanently unreachable, run `addax volume detach {volume} --force`")
}

/// Fails if `node` has not released the volume since a forced detach.
pub(super) fn require_released(volume: &Volume, node: &str) -> Result<()> {
    if nodes(volume).contains(node) {
        return Err(Status::failed_precondition(format!(
            "volume {} was forcibly detached from node {node}; delete the pods that use it there",
            volume.name_any()
        )));
    }
    Ok(())
}

async fn update(objects: &Objects, name: &str, edit: impl Fn(&mut BTreeSet<String>)) -> Result<()> {
    let timeout = Backoff::new();
    loop {
        let Some(volume) = objects.find::<Volume>(name).await? else { return Ok(()) };
        let mut listed = nodes(&volume);
        edit(&mut listed);
        if listed == nodes(&volume) {
            return Ok(());
        }
        let label = (!listed.is_empty()).then_some("true");
        let list = label.and(Some(Vec::from_iter(listed).join(",")));
        let metadata =
            json!({"resourceVersion": volume.resource_version(), "labels": {KEY: label}, "annotations": {KEY: list}});
        match objects.patch::<Volume>(name, json!({"metadata": metadata})).await {
            Err(status) if status.code() == Code::Aborted => timeout.pause(status.message()).await?,
            other => return other.map(drop),
        }
    }
}

/// Allows the volume to be published to `node` again, or to all nodes if `node` is empty.
pub(crate) async fn release(objects: &Objects, name: &str, node: &str) -> Result<()> {
    update(objects, name, |listed| listed.retain(|other| !node.is_empty() && other != node)).await
}

/// Removes the driver's tickets and all clients of the volume's share. It does not wait for the engine.
///
/// # Errors
/// Fails if an API request fails. The call can then be repeated.
pub async fn run(client: &kube::Client, name: &str) -> Result<()> {
    let objects = Objects(client.clone());
    let share = shares::find_active(&objects, name).await?;
    let attachment = objects.find::<VolumeAttachment>(name).await?;
    let mut users: BTreeSet<String> = attachment.as_ref().map(tickets::nodes).unwrap_or_default().into_keys().collect();
    if let Some(share) = &share {
        // The clients that `addax volume share` of version 0.2 added have a colon in their names, and no node plugin.
        users.extend(share.spec.clients.keys().filter(|client| !client.contains(':')).cloned());
    }
    update(&objects, name, |listed| listed.extend(users.iter().cloned())).await?;
    if share.is_some() {
        objects.patch::<addax_api::ShareManager>(name, json!({"spec": {"clients": null}})).await?;
    }
    let controller = Controller::new(objects);
    for node in &users {
        controller.change(name, |now| Ok(tickets::unpublish(now, node, &BTreeSet::new()))).await?;
    }
    Ok(())
}
