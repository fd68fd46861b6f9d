//! `addax uninstall`: removes all that Addax keeps in the API, and the volumes' data as far as nodes answer.
//!
//! *Order.* Webhooks, so that nothing is refused; jobs; volumes, which managers remove with their data; the definitions, so that
//! nothing is made again; whatever still has our finalizer; disruption budgets. Managers, agents and the namespace are left to
//! whoever has installed them.
//!
//! *When things fail.* It needs no manager, and can be run again from any point. Data that no manager removes in time stays on
//! its disk, and is listed.

use std::time::Duration;

use addax_api::kubernetes::WEBHOOK;
use addax_api::{FINALIZER, GROUP, LABEL_NODE, NAMESPACE};
use anyhow::{Result, ensure};
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{all_kinds, if_there, progress, untyped};
use crate::output::{self, Format};

/// How long the API may take to forget kinds whose objects nobody holds.
const PATIENCE: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub struct UninstallArgs {
    /// Confirms that all volumes and snapshots are lost. Without it nothing is done.
    #[arg(long)]
    delete_all_data: bool,
    /// Also when volumes are attached: their hosts lose them.
    #[arg(long)]
    force: bool,
    /// Seconds that nodes get to remove their data.
    #[arg(long, default_value_t = 300)]
    timeout: u32,
}

/// The objects of some kinds, each with its kind's API.
async fn objects(client: &Client, plurals: &[&str]) -> Result<Vec<(Api<DynamicObject>, DynamicObject)>> {
    let mut all = Vec::new();
    for (_, api) in all_kinds(client).filter(|(plural, _)| plurals.contains(plural)) {
        all.extend(
            if_there(api.list(&ListParams::default()).await)?.into_iter().flatten().map(|object| (api.clone(), object)),
        );
    }
    Ok(all)
}

/// Deletes what is at a path; says whether it was there and can be deleted, as the embedded API's definitions cannot.
async fn delete(client: &Client, path: String) -> Result<bool> {
    match client.request::<Value>(http::Request::delete(path).body(Vec::new())?).await {
        Err(kube::Error::Api(status)) if status.code == 405 => Ok(false),
        answer => Ok(if_there(answer)?.is_some()),
    }
}

pub async fn run(client: &Client, args: &UninstallArgs, format: Format, quiet: bool) -> Result<()> {
    let volumes = objects(client, &["volumes"]).await?;
    ensure!(
        args.delete_all_data,
        "this deletes {} volumes with all their data: --delete-all-data confirms that",
        volumes.len()
    );
    let attached = volumes
        .iter()
        .filter(|(_, volume)| volume.data["spec"]["nodeID"].as_str().is_some_and(|node| !node.is_empty()));
    let attached: Vec<String> = attached.map(|(_, volume)| volume.name_any()).collect();
    ensure!(
        attached.is_empty() || args.force,
        "these volumes are attached: {}; detach them, or give --force",
        attached.join(", ")
    );

    for kind in ["validating", "mutating"] {
        delete(client, format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations/{WEBHOOK}")).await?;
    }
    let bar = progress(quiet, "volumes are deleted".to_owned());
    for (api, object) in objects(client, &["recurringjobs", "supportbundles", "volumes"]).await? {
        if_there(api.delete(&object.name_any(), &DeleteParams::default()).await)?;
    }
    for (api, object) in objects(client, &["volumeattachments"]).await? {
        if_there(
            api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(json!({"spec": {"tickets": null}})))
                .await,
        )?;
    }
    let until = Instant::now() + Duration::from_secs(args.timeout.into());
    while let left @ 1.. = objects(client, &["volumes"]).await?.len()
        && Instant::now() < until
    {
        bar.set_message(format!("nodes remove the data of {left} volumes"));
        tokio::time::sleep(PAUSE).await;
    }
    let left: Vec<DynamicObject> =
        objects(client, &["replicas", "orphans"]).await?.into_iter().map(|(_, object)| object).collect();

    bar.set_message("the kinds are deleted");
    let until = Instant::now() + PATIENCE;
    while let Some(what) = sweep(client).await? {
        ensure!(Instant::now() < until, "{what} does not go: has somebody else put a finalizer on it?");
        tokio::time::sleep(PAUSE).await;
    }
    let budgets = untyped(client, ("policy", "v1"), "PodDisruptionBudget", "poddisruptionbudgets");
    if_there(budgets.delete_collection(&DeleteParams::default(), &ListParams::default().labels(LABEL_NODE)).await)?;
    bar.finish_and_clear();
    if !quiet {
        eprintln!("what is left goes with the managers, the agents and the namespace {NAMESPACE}");
    }
    output::print(format, &["data that stays", "node", "disk"], &left, |copy| {
        let field = |name: &str| copy.data["spec"][name].as_str().unwrap_or_default().to_owned();
        vec![copy.name_any(), field("nodeID"), field("diskID")]
    })
}

/// Deletes the definitions, and lets go of what we hold; names something that was still there.
async fn sweep(client: &Client) -> Result<Option<String>> {
    let mut found = None;
    for (plural, _) in all_kinds(client) {
        if delete(client, format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{plural}.{GROUP}")).await? {
            found = Some(format!("{plural}.{GROUP}"));
        }
        for (api, mut object) in objects(client, &[plural]).await? {
            let name = object.name_any();
            let Some(place) = object.finalizers().iter().position(|finalizer| finalizer == FINALIZER) else { continue };
            object.finalizers_mut().remove(place);
            let patch = Patch::Merge(json!({"metadata": {"finalizers": object.finalizers()}}));
            match api.delete(&name, &DeleteParams::default()).await {
                // The embedded API's admission cannot be taken away; an image in use holds no data.
                Err(kube::Error::Api(status)) if status.code == 400 => continue,
                answer => if_there(answer)?,
            };
            if_there(api.patch(&name, &PatchParams::default(), &patch).await)?;
            found = Some(format!("{plural}/{name}"));
        }
    }
    Ok(found)
}
