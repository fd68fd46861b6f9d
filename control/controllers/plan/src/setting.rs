//! Setting: creates an object without a value for every known setting. The status reports the effective value and
//! whether it has been applied everywhere.

use addax_api::setting::{
    self, DEFAULT_ENGINE_IMAGE, ENGINE_ISOLATION, NODE_LEASE_DURATION_SECONDS, NODE_LEASE_RENEW_SECONDS,
    RECOVERY_GENERATION, REPLICA_TRAFFIC_ENCRYPTION, SETTINGS, Settings,
};
use addax_api::{NAMESPACE, ResourceExt, Setting, SettingSpec, Volume};
use jiff::Timestamp;

use crate::model::action::{Action, Object, Severity};
use crate::model::observed::Observed;
use crate::model::patch::{self, some};
use crate::upgrade;

/// Interval in seconds at which a value is checked until it has been applied.
const POLL_SECONDS: i64 = 2;

/// Plans the actions for a Setting.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.settings.get(name) else {
        return create(name);
    };
    let mut new = old.clone();
    if let Some(entry) = observed.kubernetes.settings.as_ref().map(|all| all.get(name).map_or("", String::as_str)) {
        let before = std::mem::replace(&mut new.status.get_or_insert_default().from_config_map, entry.to_owned());
        if before != entry {
            let refused = setting::validate(name, entry).err();
            // Removing a ConfigMap entry clears the value only if that entry had set it.
            if refused.is_none() && (!entry.is_empty() || before == old.spec.value) {
                entry.clone_into(&mut new.spec.value);
            }
            let event =
                refused.map(|error| patch::event(old, Severity::Warning, "InvalidConfigMap", error.to_string()));
            return patch::patches(old, &new).into_iter().chain(event).collect();
        }
    }
    let refused = setting::validate(name, &new.spec.value).err().map(|error| error.to_string());
    let waits = if refused.is_none() { waits_for(observed, name, now) } else { None };
    let held = setting::find(name).map_or("", |info| info.in_force(&old.spec.value)).to_owned();
    let status = new.status.get_or_insert_default();
    status.value = held;
    status.applied = refused.is_none() && waits.is_none();
    let waiting = waits.is_some();
    status.message = refused.or(waits).unwrap_or_default();
    let mut actions = patch::patches(old, &new);
    actions.extend(waiting.then(|| Action::RequeueAt(patch::after(now, POLL_SECONDS))));
    actions
}

fn create(name: &str) -> Vec<Action> {
    if !SETTINGS.iter().any(|info| info.name == name) {
        return Vec::new();
    }
    let mut object = Setting::new(name, SettingSpec::default());
    object.metadata.namespace = Some(NAMESPACE.to_owned());
    vec![Action::Create(Box::new(Object::Setting(object)))]
}

/// Returns what a setting is waiting for before it applies everywhere. Most settings apply as soon as the managers see
/// them.
fn waits_for(observed: &Observed, name: &str, now: Timestamp) -> Option<String> {
    let settings = observed.settings_in_force();
    match name {
        NODE_LEASE_DURATION_SECONDS => waits_for_leases(observed, &settings, now),
        NODE_LEASE_RENEW_SECONDS => {
            let most = settings.node_lease_duration_seconds;
            (settings.node_lease_renew_seconds * 3 > most).then(|| {
                format!(
                    "the value is limited to a third of {NODE_LEASE_DURATION_SECONDS}, which is {most}; raise \
                 that setting first"
                )
            })
        }
        DEFAULT_ENGINE_IMAGE => upgrade::waits_for(observed, &settings.default_engine_image, now),
        ENGINE_ISOLATION => {
            let differs = |volume: &&Volume| {
                let follows = volume.spec.isolation.is_none() && volume.spec.engine_image.is_empty();
                let wanted = crate::model::predicates::wants_own_process(volume, &settings);
                follows && observed.engine_of(&volume.name_any()).is_some_and(|engine| engine.spec.isolated != wanted)
            };
            let volumes = some(observed.volumes.iter().filter(differs).map(ResourceExt::name_any))?;
            Some(format!("attached volumes follow at their next attachment: {volumes}"))
        }
        REPLICA_TRAFFIC_ENCRYPTION => {
            let differ = observed
                .engines
                .iter()
                .filter(|engine| engine.spec.encrypt_replica_traffic != settings.replica_traffic_encryption);
            let volumes = some(differ.map(|engine| engine.spec.volume_name.clone()))?;
            Some(format!("attached volumes follow at their next attachment: {volumes}"))
        }
        RECOVERY_GENERATION => waits_for_volumes(observed, &settings),
        _ => None,
    }
}

fn waits_for_leases(observed: &Observed, settings: &Settings, now: Timestamp) -> Option<String> {
    // Skip this node's own lease, whose cached duration is deliberately shortened.
    let others = observed.live_nodes(now).filter(|node| *node != observed.this_node.name);
    let old = others.filter(|node| {
        observed.leases.get(*node).is_some_and(|lease| lease.duration.as_secs() != settings.node_lease_duration_seconds)
    });
    let nodes = some(old.map(str::to_owned))?;
    Some(format!("waiting for the next lease renewal of {nodes}"))
}

fn waits_for_volumes(observed: &Observed, settings: &Settings) -> Option<String> {
    let behind = |volume: &&Volume| crate::model::predicates::predates_restore(volume, settings.recovery_generation);
    let volumes = some(observed.volumes.iter().filter(behind).map(ResourceExt::name_any))?;
    Some(format!("volumes on hold until their membership records have been checked against all replicas: {volumes}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{at, node, observed, setting, volume};

    fn status(seen: &Observed, name: &str) -> (String, bool, String) {
        let status = seen.apply(&plan(seen, name, at(0))).settings.get(name).unwrap().status.clone().unwrap();
        (status.value, status.applied, status.message)
    }

    #[test]
    fn settings_are_created_empty_and_invalid_values_are_reported() {
        let seen = observed();
        let made = plan(&seen, "default-replica-count", at(0));
        assert!(matches!(&made[..], [Action::Create(_)]));
        assert_eq!(status(&seen.apply(&made), "default-replica-count"), ("3".to_owned(), true, String::new()));
        assert_eq!(plan(&seen, "no-such-setting", at(0)), []);
        let seen = seen.with(setting("default-replica-count", "many"));
        let (value, applied, message) = status(&seen, "default-replica-count");
        assert!(value == "3" && !applied && message.contains("from 1 to 20"), "{message}");
        let seen = seen.apply(&plan(&seen, "default-replica-count", at(0)));
        assert_eq!(plan(&seen, "default-replica-count", at(0)), []);
    }

    #[test]
    fn a_pending_value_reports_what_it_waits_for() {
        let seen = observed().with(node("n1")).with(node("n2")).with(setting(NODE_LEASE_DURATION_SECONDS, "30"));
        let (value, applied, message) = status(&seen, NODE_LEASE_DURATION_SECONDS);
        assert!(value == "30" && !applied && message.ends_with("n2"), "{message}");
        assert!(matches!(plan(&seen, NODE_LEASE_DURATION_SECONDS, at(0)).last(), Some(Action::RequeueAt(_))));
        let mut renewed = seen.clone();
        renewed.leases.get_mut("n2").unwrap().duration = jiff::SignedDuration::from_secs(30);
        assert!(status(&renewed, NODE_LEASE_DURATION_SECONDS).1);

        let seen = observed().with(setting(NODE_LEASE_RENEW_SECONDS, "9"));
        assert!(!status(&seen, NODE_LEASE_RENEW_SECONDS).1);

        let seen = (0..7).fold(observed(), |seen, index| seen.with(volume(&format!("v{index}")).in_sync(&["r"])));
        let (_, applied, message) = status(&seen.with(setting(RECOVERY_GENERATION, "1")), RECOVERY_GENERATION);
        assert!(!applied && message.ends_with("v0, v1, v2, v3, v4 and 2 more"), "{message}");
    }
}
