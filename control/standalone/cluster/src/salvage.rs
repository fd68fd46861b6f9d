//! Puts a local cluster into recovery hold when the API server's data file was salvaged (missing record, rule 21).
//!
//! Salvaged membership records may be older than the replicas, as after a restore from a backup. The salvage therefore raises
//! the setting `recovery-generation` and records an event, in the same atomic write that replaces the data file.

use std::collections::BTreeMap;

use addax_api::setting::RECOVERY_GENERATION;
use addax_api::{NAMESPACE, Resource, Setting, SettingSpec, Volume};
use addax_apiserver::store::{Key, Salvage, StoreOptions};
use jiff::Timestamp;
use serde_json::{Value, json};
use uuid::Uuid;

/// The options with which a local cluster's store is opened.
pub fn store_options() -> StoreOptions {
    StoreOptions {
        on_salvage: |objects, salvage| hold(objects, "StoreSalvaged", &message(salvage)),
        ..StoreOptions::default()
    }
}

/// Describes what happened and what the operator should do.
pub fn message(salvage: &Salvage) -> String {
    format!(
        "{salvage} Each volume stays in recovery hold until its membership record has been checked against all of its \
         replicas, which happens automatically. Check `addax volume ls`, and `addax volume adopt` for data whose volume is missing."
    )
}

fn resource<K: Resource<DynamicType = ()>>() -> String {
    format!("{}.{}", K::plural(&()), K::group(&()))
}

/// Puts every volume into recovery hold, and adds a warning event with this reason and message.
pub(crate) fn hold(objects: &mut BTreeMap<Key, Value>, reason: &str, message: &str) {
    let now = format!("{:.0}", Timestamp::now());
    let metadata =
        |name: &str| json!({"name": name, "namespace": NAMESPACE, "uid": Uuid::new_v4(), "creationTimestamp": now});
    // The setting itself may be lost or out of date, so the generations that the volumes have reached count too.
    let volumes = objects.iter().filter(|(key, _)| key.resource == resource::<Volume>());
    let reached = volumes.filter_map(|(_, volume)| volume["status"]["recoveryGeneration"].as_u64()).max();
    let setting = objects.entry(Key::new(resource::<Setting>(), NAMESPACE, RECOVERY_GENERATION)).or_insert_with(|| {
        let mut setting = json!(Setting::new(RECOVERY_GENERATION, SettingSpec { value: String::new() }));
        setting["metadata"] = metadata(RECOVERY_GENERATION);
        setting
    });
    let current = setting["spec"]["value"].as_str().and_then(|value| value.parse().ok());
    setting["spec"]["value"] = json!((current.max(reached).unwrap_or(0) + 1).to_string());
    setting["metadata"]["generation"] = json!(setting["metadata"]["generation"].as_u64().unwrap_or(0) + 1);

    let name = format!("recovery-hold.{}", Uuid::new_v4().simple());
    let event = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": metadata(&name),
        "type": "Warning", "reason": reason, "message": message,
        "firstTimestamp": now, "lastTimestamp": now, "count": 1,
        "involvedObject": {
            "apiVersion": setting["apiVersion"], "kind": setting["kind"], "namespace": NAMESPACE, "name": RECOVERY_GENERATION,
            "uid": setting["metadata"]["uid"],
        },
    });
    objects.insert(Key::new("events", NAMESPACE, name), event);
}

#[cfg(test)]
mod tests {
    use addax_api::volume::VolumeStatus;
    use addax_apiserver::store::Damage;

    use super::*;

    #[test]
    fn the_generation_rises_above_that_of_every_volume_even_if_the_setting_was_lost() {
        let status = VolumeStatus { recovery_generation: 4, ..VolumeStatus::default() };
        let mut objects = BTreeMap::from([(Key::new("volumes.addax.io", NAMESPACE, "v"), json!({"status": status}))]);
        let salvage =
            Salvage { path: "f".into(), damage: Damage::Missing, objects: 1, is_from_intact_copy: true, kept: vec![] };
        for expected in ["5", "6"] {
            (store_options().on_salvage)(&mut objects, &salvage);
            let setting = objects[&Key::new("settings.addax.io", NAMESPACE, RECOVERY_GENERATION)].clone();
            assert_eq!(serde_json::from_value::<Setting>(setting).unwrap().spec.value, expected);
        }
    }
}
