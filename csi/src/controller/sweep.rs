//! Garbage collection for calls that were interrupted and never retried. It removes unconfirmed and retired snapshots, snapshots of
//! completed clones and backups, incomplete volumes whose source snapshot was deleted, freeze requests, and retired volumes without
//! snapshots.
//!
//! *Invariants.* Another controller plugin may still be working on an object, so it counts as abandoned only if two
//! consecutive rounds see it. Rounds are further apart than any call can take.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use addax_api::{ResourceExt, Snapshot, Volume};

use super::{Controller, snapshots, volumes};
use crate::objects::is_deleting;
use crate::{Result, freeze, names};

const PERIOD: Duration = Duration::from_secs(600);

pub async fn run(controller: &Controller) -> Infallible {
    let mut seen = BTreeSet::new();
    loop {
        seen = round(controller, &seen).await.unwrap_or_else(|status| {
            tracing::warn!("garbage collection failed: {}", status.message());
            BTreeSet::new()
        });
        tokio::time::sleep(PERIOD).await;
    }
}

/// Runs one round, and returns the candidates for the next one.
async fn round(controller: &Controller, before: &BTreeSet<String>) -> Result<BTreeSet<String>> {
    let objects = &controller.objects;
    let mut seen = BTreeSet::new();
    let mut is_left = |what: String| {
        let again = before.contains(&what);
        seen.insert(what);
        again
    };
    for snapshot in objects.list::<Snapshot>(names::PURPOSE).await?.iter().filter(|one| !is_deleting(*one)) {
        let is_useless = !snapshots::is_confirmed(snapshot) || controller.is_spent(snapshot).await?;
        if is_useless && is_left(snapshot.uid().unwrap_or_default()) {
            controller.forget(&snapshot.name_any()).await?;
        }
    }
    for volume in objects.list::<Volume>("").await? {
        let Some(snapshot) = volumes::waits_for(&volume) else { continue };
        // The volume was never returned to the orchestrator, which therefore will not delete it.
        if objects.find::<Snapshot>(snapshot).await?.is_none() && is_left(volume.uid().unwrap_or_default()) {
            objects.delete_if_unchanged(&volume).await?;
        }
    }
    for volume in objects.list::<Volume>(freeze::NODE).await? {
        if is_left(format!("{} {:?}", volume.name_any(), freeze::request(&volume))) {
            freeze::withdraw(objects, &volume.name_any()).await?;
        }
    }
    for volume in objects.list::<Volume>(names::RETIRED).await? {
        controller.reap(&volume.name_any()).await?;
    }
    for snapshot in objects.list::<Snapshot>(names::RETIRED).await? {
        let stays = objects.find::<Volume>(&snapshot.spec.volume).await?.is_none_or(|volume| !volume.is_being_erased());
        if stays && is_left(snapshot.uid().unwrap_or_default()) {
            objects.delete_if_unchanged(&snapshot).await?;
        }
    }
    Ok(seen)
}

#[cfg(test)]
mod tests {
    use addax_apiserver::{Server, ServerConfig};
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::{Kind, Objects};

    async fn put<K: Kind>(objects: &Objects, name: &str, mut metadata: Value, spec: Value) {
        metadata["name"] = name.into();
        let object =
            json!({"apiVersion": K::api_version(&()), "kind": K::kind(&()), "metadata": metadata, "spec": spec});
        objects.create::<K>(&serde_json::from_value(object).unwrap()).await.unwrap();
    }

    async fn listed<K: Kind>(objects: &Objects, labels: &str) -> String {
        objects.list::<K>(labels).await.unwrap().iter().map(K::name_any).collect::<Vec<_>>().join(" ")
    }

    #[tokio::test]
    async fn only_abandoned_objects_are_removed_and_only_in_the_second_round() {
        let server = Server::start(ServerConfig { crds: addax_api::crds(), ..ServerConfig::default() }).await.unwrap();
        let config = kube::Config::new(format!("http://{}", server.address()).parse().unwrap());
        let objects = &Objects(config.try_into().unwrap());
        for (name, label) in [("busy", freeze::NODE), ("needed", names::RETIRED), ("spent", names::RETIRED)] {
            put::<Volume>(objects, name, json!({"labels": {label: "true"}}), json!({"size": addax_api::MIB})).await;
        }
        for (name, volume, purpose, clone, confirmed) in [
            ("good", "needed", "snapshot", "", true),
            ("half", "spent", "snapshot", "", false),
            ("in-use", "needed", "clone", "busy", true),
            ("orphan", "needed", "clone", "gone", true),
        ] {
            let labels = json!({names::PURPOSE: purpose, names::PART_OF: clone, addax_api::LABEL_VOLUME: volume});
            let annotations = if confirmed { json!({names::CONFIRMED: "true"}) } else { json!({}) };
            put::<Snapshot>(
                objects,
                name,
                json!({"labels": labels, "annotations": annotations}),
                json!({"volume": volume}),
            )
            .await;
        }
        for (name, snapshot, is_ours) in [("coming", "good", true), ("mine", "gone", false), ("vain", "gone", true)] {
            let annotations = if is_ours { json!({names::ORIGIN: r#"{"parameters": {}}"#}) } else { json!({}) };
            let spec = json!({"size": addax_api::MIB, "source": {"snapshot": snapshot}});
            put::<Volume>(objects, name, json!({"annotations": annotations}), spec).await;
        }
        put::<Snapshot>(objects, "by-hand", json!({}), json!({"volume": "busy"})).await;
        put::<Volume>(objects, "adopted", json!({"labels": {names::RETIRED: "true"}}), json!({"size": addax_api::MIB}))
            .await;
        let spec = json!({"volume": "adopted", "adoptedUUID": names::uuid("adopted").to_string()});
        put::<Snapshot>(objects, "adopted", json!({"labels": {addax_api::LABEL_VOLUME: "adopted"}}), spec).await;

        let controller = Controller::new(objects.clone());
        let mut seen = BTreeSet::new();
        for (volumes, snapshots, frozen) in [
            ("adopted busy coming mine needed spent vain", "adopted by-hand good half in-use orphan", "busy"),
            ("adopted busy coming mine needed", "adopted by-hand good in-use", ""),
        ] {
            seen = round(&controller, &seen).await.unwrap();
            assert_eq!(listed::<Volume>(objects, "").await, volumes);
            assert_eq!(listed::<Snapshot>(objects, "").await, snapshots);
            assert_eq!(listed::<Volume>(objects, freeze::NODE).await, frozen);
        }

        // The snapshots of a deleted volume are hidden, and only those that go together with the volume are kept.
        controller.delete_single("good").await.unwrap();
        assert_eq!(controller.snapshot("good").await.unwrap_err().code(), tonic::Code::NotFound);
        for retired in ["good", ""] {
            seen = round(&controller, &seen).await.unwrap();
            assert_eq!(listed::<Snapshot>(objects, names::RETIRED).await, retired);
        }
        controller.delete_single("adopted").await.unwrap();
        controller.delete_single("by-hand").await.unwrap();
        assert_eq!(listed::<Volume>(objects, names::RETIRED).await, "needed");
        assert_eq!(listed::<Snapshot>(objects, "").await, "adopted in-use");
        server.shutdown().await;
    }
}
