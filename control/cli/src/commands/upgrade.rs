//! `addax pre-upgrade` and `addax post-upgrade`, both run with the new release. The checks are in
//! [`addax_plan::upgrade`].

use std::sync::Arc;
use std::time::Duration;

use addax_cluster_controller::Rollout;
use addax_plan::model::action::Kind;
use addax_plan::model::observed::{Observed, Tabled};
use addax_plan::upgrade::removed::{self, StoredObjects};
use addax_plan::upgrade::{self, Check};
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{all_kinds, api_error, ignore_not_found};
use crate::context::Context;
use crate::output::{self, Format};

const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Parses an object and adds it to `observed`.
fn parse_into(observed: &mut Observed, kind: Kind, object: DynamicObject) -> Result<()> {
    let unreadable = format!("this release cannot read {} {}", kind.as_str(), object.name_any());
    addax_plan::with_kind!(kind, K => {
        K::table_mut(observed).put(Arc::new(object.try_parse().context(unreadable)?));
    });
    Ok(())
}

/// Reads all objects of these kinds. Kinds that are new in this release may be missing.
async fn observe(client: &Client, kinds: &[Kind]) -> Result<Observed> {
    let mut observed = Observed::default();
    for (info, (_, objects)) in addax_api::KINDS.iter().zip(all_kinds(client)) {
        let Some(kind) = kinds.iter().find(|kind| kind.as_str() == info.kind) else { continue };
        for object in ignore_not_found(objects.list(&ListParams::default()).await)?.into_iter().flatten() {
            parse_into(&mut observed, *kind, object)?;
        }
    }
    Ok(observed)
}

pub(super) fn report(checks: &[Check], format: Format) -> Result<()> {
    output::print(format, &["check", "result"], checks, |check| {
        vec![
            check.check.to_owned(),
            check.failed.as_ref().map_or_else(|| "ok".to_owned(), |who| format!("FAILED: {who}")),
        ]
    })?;
    let failed = checks.iter().filter(|check| check.failed.is_some()).count();
    ensure!(failed == 0, "{failed} of {} checks for release {RELEASE} have failed", checks.len());
    Ok(())
}

/// Checks that no agent pod is left to replace or verify.
async fn agent_pods(rollout: &mut Rollout) -> Result<Check> {
    // The embedded API server has no DaemonSets.
    let failed = ignore_not_found(rollout.pending().await).context("cannot read the rollout of the agent pods")?;
    Ok(Check { check: "no agent pod rollout is in progress", failed: failed.flatten() })
}

/// Fails if an installed CRD lacks a field of this release, which a migration would remove from the stored objects.
async fn require_definitions(client: &Client) -> Result<()> {
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    for wanted in addax_api::crds() {
        let name = wanted.name_any();
        let installed = definitions.get_opt(&name).await.map_err(api_error);
        let installed = installed.with_context(|| format!("cannot read CustomResourceDefinition {name}"))?;
        let schema = |definition: &CustomResourceDefinition| {
            let stored = definition.spec.versions.iter().find(|version| version.storage);
            json!(stored)["schema"]["openAPIV3Schema"].take()
        };
        ensure!(
            installed.is_some_and(|installed| has_fields(&schema(&installed), &schema(&wanted))),
            "CustomResourceDefinition {name} is missing or lacks fields of release {RELEASE}; run `kubectl apply \
             --server-side --force-conflicts -f deploy/crds` with the files of this release, or `addax upgrade` on plain hosts"
        );
    }
    Ok(())
}

/// Whether the schema `installed` has every field of the schema `wanted`.
fn has_fields(installed: &Value, wanted: &Value) -> bool {
    let mut fields = wanted["properties"].as_object().into_iter().flatten();
    !wanted.is_object()
        || (installed.is_object()
            && fields.all(|(name, field)| has_fields(&installed["properties"][name], field))
            && ["items", "additionalProperties"].iter().all(|key| has_fields(&installed[key], &wanted[key])))
}

/// Runs the checks that must pass before an upgrade to this release.
///
/// An object that this release cannot parse fails one check, and does not prevent the others. If a removed value is the
/// cause, the check for that removal therefore names the object too, together with the remedy.
pub(super) async fn checks_before(client: &Client) -> Result<Vec<Check>> {
    let mut stored = StoredObjects::default();
    let mut observed = Observed::default();
    let mut unreadable = Vec::new();
    for (info, (_, objects)) in addax_api::KINDS.iter().zip(all_kinds(client)) {
        let kind = Kind::ALL.into_iter().find(|kind| kind.as_str() == info.kind);
        for object in ignore_not_found(objects.list(&ListParams::default()).await)?.into_iter().flatten() {
            stored.insert(info.kind, &object.name_any(), serde_json::to_value(&object)?);
            if let Some(Err(error)) = kind.map(|kind| parse_into(&mut observed, kind, object)) {
                unreadable.push(format!("{error:#}"));
            }
        }
    }
    let mut checks = upgrade::before(&observed, RELEASE);
    checks.extend(removed::checks(&stored));
    let failed = (!unreadable.is_empty()).then(|| unreadable.join("\n"));
    checks.push(Check { check: "all objects are readable", failed });
    Ok(checks)
}

pub async fn before(cx: &Context) -> Result<()> {
    let mut of_pods = super::list::<addax_api::Volume>(&cx.client).await.unwrap_or_default();
    of_pods.retain(|volume| {
        volume.claim().is_some() && volume.node().is_some() && volume.frontend() == addax_api::access::Frontend::Nbd
    });
    for volume in &of_pods {
        let name = crate::output::printable(&volume.display_name());
        eprintln!("warning: a pod uses volume {name} through NBD; the rollout will wait until you restart that pod");
    }
    let is_of_pod = |name: &str| of_pods.iter().any(|volume| volume.metadata.name.as_deref() == Some(name));
    super::hosts::warn_of_nbd_clients(&cx.client, |engine| !is_of_pod(&engine.volume_name)).await;
    let checks = checks_before(&cx.client).await?;
    report(&checks, cx.format)
}

pub async fn after(cx: &Context, seconds: u32) -> Result<()> {
    let bar = cx.progress(String::new());
    let until = Instant::now() + Duration::from_secs(seconds.into());
    let mut rollout = Rollout::new(cx.client.clone());
    let checks = loop {
        let mut checks = vec![agent_pods(&mut rollout).await?];
        // A check of a pending rollout can list all volumes.
        let interval = Duration::from_secs(if checks[0].failed.is_some() { 5 } else { 1 });
        checks.extend(upgrade::after(&observe(&cx.client, &[Kind::Node, Kind::InstanceManager]).await?, RELEASE));
        match checks.iter().find_map(|check| Some((check.check, check.failed.as_ref()?))) {
            None => break checks,
            Some(_) if Instant::now() >= until => return report(&checks, cx.format),
            Some((check, failed)) => bar.set_message(format!("waiting until {check}: {failed}")),
        }
        tokio::time::sleep(interval).await;
    };
    require_definitions(&cx.client).await?;
    // An empty patch makes the API server store the object with the current schema and defaults. Unchanged objects are
    // not written.
    for (plural, objects) in all_kinds(&cx.client) {
        bar.set_message(format!("migrating {plural}"));
        let all = objects.list_metadata(&ListParams::default()).await.map_err(api_error);
        for object in all.with_context(|| format!("cannot list {plural}"))? {
            ignore_not_found(
                objects.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(json!({}))).await,
            )?;
        }
    }
    bar.finish_and_clear();
    report(&checks, cx.format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installed_schema_may_have_more_fields_but_not_fewer() {
        for container in ["items", "additionalProperties"] {
            let schema = |fields: Value| json!({"properties": {"status": {container: {"properties": fields}}}});
            let old = schema(json!({"state": {}}));
            let new = schema(json!({"state": {}, "trash": {}}));
            assert!(has_fields(&new, &old));
            assert!(!has_fields(&old, &new));
        }
    }
}
