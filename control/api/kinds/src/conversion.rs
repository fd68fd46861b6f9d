//! The second served version, `v1preview`, which groups the fields of a RecurringJob, and its conversion.
//!
//! *Invariants.* The version only relocates fields (`MOVES`), so a round trip is lossless. It is never stored, and
//! its name sorts after `v1alpha1`. As a result, `kubectl`, the garbage collector and the managers never request it and
//! never wait for a conversion (ADR 24).

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceConversion, CustomResourceDefinition, JSONSchemaProps, ServiceReference, ValidationRule,
    WebhookClientConfig, WebhookConversion,
};
use serde_json::{Value, json};

use crate::kubernetes::WEBHOOK;
use crate::{GROUP, NAMESPACE, VERSION};

/// Name of the preview version.
pub const PREVIEW: &str = "v1preview";
/// Name of the CRD that serves the preview version.
pub const DEFINITION: &str = "recurringjobs.addax.io";
/// Relocated spec fields: the stored name, and the group and name in the preview version.
const MOVES: [(&str, &str, &str); 4] = [
    ("schedule", "when", "cron"),
    ("timeZone", "when", "timeZone"),
    ("retain", "retention", "count"),
    ("retainSeconds", "retention", "seconds"),
];

/// Converts a RecurringJob to `api_version`. Returns `None` if the object is not a RecurringJob or either version is
/// unknown.
pub fn convert(object: &Value, api_version: &str) -> Option<Value> {
    let is_preview = |text: &str| match text.split_once('/')? {
        (GROUP, VERSION) => Some(false),
        (GROUP, PREVIEW) => Some(true),
        _ => None,
    };
    let from = is_preview(object["apiVersion"].as_str()?)?;
    let to = is_preview(api_version)?;
    let mut object = Some(object).filter(|object| object["kind"] == "RecurringJob")?.clone();
    object["apiVersion"] = api_version.into();
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut).filter(|_| from != to) else {
        return Some(object);
    };
    for (stored, group, name) in MOVES {
        if to && let Some(value) = spec.shift_remove(stored) {
            spec.entry(group).or_insert(json!({})).as_object_mut()?.insert(name.to_owned(), value);
        } else if from && let Some(value) = spec.get(group).and_then(|group| group.get(name)).cloned() {
            spec.insert(stored.to_owned(), value);
        }
    }
    spec.retain(|name, _| to || MOVES.iter().all(|(_, group, _)| group != name));
    Some(object)
}

/// Adds the preview version to the RecurringJob CRD.
pub(crate) fn serve_preview(crd: &mut CustomResourceDefinition) {
    let mut version = crd.spec.versions[0].clone();
    version.name = PREVIEW.to_owned();
    version.storage = false;
    for column in version.additional_printer_columns.iter_mut().flatten() {
        if let Some((_, group, name)) = MOVES.iter().find(|(stored, ..)| column.json_path == format!(".spec.{stored}"))
        {
            column.json_path = format!(".spec.{group}.{name}");
        }
    }
    let root = version.schema.get_or_insert_default().open_api_v3_schema.get_or_insert_default();
    group_fields(root.properties.get_or_insert_default().entry("spec".to_owned()).or_default());
    crd.spec.versions.push(version);
    let service = ServiceReference {
        namespace: NAMESPACE.to_owned(),
        name: WEBHOOK.to_owned(),
        path: Some("/convert".to_owned()),
        port: Some(443),
    };
    let client_config = Some(WebhookClientConfig { service: Some(service), ..WebhookClientConfig::default() });
    let webhook = Some(WebhookConversion { client_config, conversion_review_versions: vec!["v1".to_owned()] });
    crd.spec.conversion = Some(CustomResourceConversion { strategy: "Webhook".to_owned(), webhook });
}

fn group_fields(spec: &mut JSONSchemaProps) {
    let fields = spec.properties.get_or_insert_default();
    for (group, description, required) in
        [("when", "Schedule of the job.", Some("cron")), ("retention", "Snapshot retention policy.", None)]
    {
        let moved = MOVES.iter().filter(|(_, to, _)| *to == group);
        let schema = JSONSchemaProps {
            type_: Some("object".to_owned()),
            description: Some(description.to_owned()),
            properties: moved.map(|(stored, _, name)| Some(((*name).to_owned(), fields.remove(*stored)?))).collect(),
            required: required.map(|name| vec![name.to_owned()]),
            ..JSONSchemaProps::default()
        };
        fields.insert(group.to_owned(), schema);
    }
    spec.required = Some(vec!["task".to_owned(), "when".to_owned()]);
    let rule = "(self.task in ['snapshot', 'snapshot-delete', 'backup', 'system-backup']) == (has(self.retention) && \
        ((has(self.retention.count) && self.retention.count > 0) || (has(self.retention.seconds) && self.retention.seconds > 0)))";
    let message = Some(
        "retention is required for the tasks snapshot, snapshot-delete, backup and system-backup, and not allowed for other tasks".to_owned(),
    );
    spec.x_kubernetes_validations =
        Some(vec![ValidationRule { rule: rule.to_owned(), message, ..ValidationRule::default() }]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_is_lossless_for_any_set_of_fields() {
        for present in 0..1 << MOVES.len() {
            let mut job = json!({"apiVersion": "addax.io/v1alpha1", "kind": "RecurringJob", "spec": {"later": 1}, "status": {"run": 2}});
            let moves = || MOVES.iter().enumerate().filter(|(index, _)| present >> index & 1 == 1);
            moves().for_each(|(index, (stored, ..))| job["spec"][stored] = index.into());
            let preview = convert(&job, "addax.io/v1preview").unwrap();
            for (index, (stored, group, name)) in moves() {
                assert!(preview["spec"][group][name] == index && preview["spec"].get(stored).is_none());
            }
            assert_eq!(convert(&preview, "addax.io/v1preview").as_ref(), Some(&preview));
            assert_eq!(convert(&preview, "addax.io/v2"), None);
            assert_eq!(convert(&preview, "addax.io/v1alpha1"), Some(job));
        }
    }
}
