//! `addax uninstall`: deletes all Addax API objects, and the volume data on all nodes that respond.
//!
//! *Order.* Webhooks are deleted first, so that they reject nothing. Then come jobs; volumes, whose data the managers
//! delete; the CRDs, so that no object is recreated; objects that still have the Addax finalizer; and
//! PodDisruptionBudgets. The managers, the agents and the namespace are left to the installer.
//!
//! *Backups.* Nothing in a backup target is deleted: every backup gets the deletion policy `Retain` first.
//!
//! *Failures.* The command needs no running manager and can be repeated after an interruption. Data that is not deleted
//! in time stays on its disk and is listed in the output.

use std::time::Duration;

use addax_api::backup::{self, DeletionPolicy};
use addax_api::kubernetes::WEBHOOK;
use addax_api::{FINALIZER, GROUP, LABEL_NODE, NAMESPACE, Volume};
use anyhow::{Result, ensure};
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{all_kinds, ignore_not_found, untyped};
use crate::context::Context;
use crate::output;

/// Maximum time for the API server to delete the CRDs and their remaining objects.
const CRD_DELETION_TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub struct UninstallArgs {
    /// Confirm that all volumes and snapshots will be lost, including those in the trash. Backups are kept. Without this flag, nothing is deleted.
    #[arg(long)]
    delete_all_data: bool,
    /// Uninstall even if volumes are attached. Their hosts lose access.
    #[arg(long)]
    force: bool,
    /// Maximum time to wait for the nodes to delete their data, in seconds.
    #[arg(long, default_value_t = 300)]
    timeout: u32,
}

/// Lists the objects of the given kinds, each with the API of its kind.
async fn objects(client: &Client, plurals: &[&str]) -> Result<Vec<(Api<DynamicObject>, DynamicObject)>> {
    let mut all = Vec::new();
    for (_, api) in all_kinds(client).filter(|(plural, _)| plurals.contains(plural)) {
        all.extend(
            ignore_not_found(api.list(&ListParams::default()).await)?
                .into_iter()
                .flatten()
                .map(|object| (api.clone(), object)),
        );
    }
    Ok(all)
}

/// Deletes the resource at an API path. Returns false if it does not exist or cannot be deleted, like the CRDs of the
/// embedded API server.
async fn delete(client: &Client, path: String) -> Result<bool> {
    match client.request::<Value>(http::Request::delete(path).body(Vec::new())?).await {
        Err(kube::Error::Api(status)) if status.code == 405 => Ok(false),
        answer => Ok(ignore_not_found(answer)?.is_some()),
    }
}

pub async fn run(cx: &Context, args: &UninstallArgs) -> Result<()> {
    let client = &cx.client;
    let volumes = objects(client, &["volumes"]).await?;
    ensure!(
        args.delete_all_data,
        "this deletes {} volumes with all their data ({}), and empties the trash; pass --delete-all-data to confirm",
        volumes.len(),
        output::list(&volumes.iter().map(|(_, volume)| volume.name_any()).collect::<Vec<_>>())
    );
    let attached = volumes
        .iter()
        .filter(|(_, volume)| volume.data["spec"]["nodeID"].as_str().is_some_and(|node| !node.is_empty()));
    let attached: Vec<String> = attached.map(|(_, volume)| volume.name_any()).collect();
    ensure!(
        attached.is_empty() || args.force,
        "these volumes are attached: {}; detach them, or pass --force",
        attached.join(", ")
    );

    for kind in ["validating", "mutating"] {
        delete(client, format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations/{WEBHOOK}")).await?;
    }
    let bar = cx.progress("deleting volumes".to_owned());
    for (api, object) in
        objects(client, &["backingimages", "recurringjobs", "supportbundles", "systemrestores"]).await?
    {
        ignore_not_found(api.delete(&object.name_any(), &DeleteParams::default()).await)?;
    }
    let volumes = ignore_not_found(super::api::<Volume>(client).list(&ListParams::default()).await)?;
    for volume in volumes.into_iter().flatten() {
        super::deletion::erase(client, &volume).await?;
    }
    for (api, object) in objects(client, &["backups", "backupbackingimages", "systembackups"]).await? {
        if object.data["spec"]["deletionPolicy"] == DeletionPolicy::Delete.as_str() {
            let retain = Patch::Merge(json!({"spec": {"deletionPolicy": DeletionPolicy::Retain}}));
            ignore_not_found(api.patch(&object.name_any(), &PatchParams::default(), &retain).await)?;
        }
    }
    // Without a target, no listing creates the objects of the backups again.
    for (api, object) in objects(client, &["backuptargets"]).await? {
        ignore_not_found(api.delete(&object.name_any(), &DeleteParams::default()).await)?;
    }
    for (api, object) in objects(client, &["volumeattachments"]).await? {
        ignore_not_found(
            api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(json!({"spec": {"tickets": null}})))
                .await,
        )?;
    }
    let until = Instant::now() + Duration::from_secs(args.timeout.into());
    while let left @ 1.. =
        objects(client, &["backingimages", "volumes"]).await?.len() + super::trash::erase(client, |_| true).await?.len()
        && Instant::now() < until
    {
        bar.set_message(format!(
            "waiting for the nodes to delete the data of {left} volumes, images and replicas in the trash"
        ));
        tokio::time::sleep(PAUSE).await;
    }
    let left: Vec<DynamicObject> =
        objects(client, &["replicas", "orphans"]).await?.into_iter().map(|(_, object)| object).collect();

    bar.set_message("deleting custom resource definitions");
    let until = Instant::now() + CRD_DELETION_TIMEOUT;
    while let Some(what) = sweep(client).await? {
        ensure!(
            Instant::now() < until,
            "timed out waiting for the deletion of {what}; check whether another controller has added a \
         finalizer to it"
        );
        tokio::time::sleep(PAUSE).await;
    }
    let budgets = untyped(client, ("policy", "v1"), "PodDisruptionBudget", "poddisruptionbudgets");
    ignore_not_found(
        budgets.delete_collection(&DeleteParams::default(), &ListParams::default().labels(LABEL_NODE)).await,
    )?;
    bar.finish_and_clear();
    if !cx.quiet {
        eprintln!("to finish uninstalling, remove the managers, the agents and the namespace {NAMESPACE}");
    }
    cx.print(&["data that stays", "node", "disk"], &left, |copy| {
        let field = |name: &str| copy.data["spec"][name].as_str().unwrap_or_default().to_owned();
        vec![copy.name_any(), field("nodeID"), field("diskID")]
    })
}

/// Deletes the CRDs and removes the Addax finalizer from remaining objects. Returns the name of a resource that still
/// existed.
async fn sweep(client: &Client) -> Result<Option<String>> {
    let mut found = None;
    for (plural, _) in all_kinds(client) {
        if delete(client, format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{plural}.{GROUP}")).await? {
            found = Some(format!("{plural}.{GROUP}"));
        }
        for (api, mut object) in objects(client, &[plural]).await? {
            let name = object.name_any();
            let count = object.finalizers().len();
            object.finalizers_mut().retain(|finalizer| finalizer != FINALIZER && finalizer != backup::FINALIZER);
            if object.finalizers().len() == count {
                continue;
            }
            let patch = Patch::Merge(json!({"metadata": {"finalizers": object.finalizers()}}));
            match api.delete(&name, &DeleteParams::default()).await {
                // The embedded API server's admission checks cannot be removed, and they protect an image in use. An
                // image holds no volume data.
                Err(kube::Error::Api(status)) if status.code == 400 => continue,
                answer => ignore_not_found(answer)?,
            };
            ignore_not_found(api.patch(&name, &PatchParams::default(), &patch).await)?;
            found = Some(format!("{plural}/{name}"));
        }
    }
    Ok(found)
}
