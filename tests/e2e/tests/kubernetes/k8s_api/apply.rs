//! Server-side apply by several field managers, interleaved with other writes. Field ownership is compared too.

use addax_api::MIB;
use serde_json::{Value, json};

use super::exchange::{Call, JSON, MERGE, Step};
use super::volumes::path;

const APPLY: &str = "application/apply-patch+yaml";

fn manifest(kind: &str, name: &str, mut rest: Value) -> Value {
    rest["apiVersion"] = json!("addax.io/v1alpha1");
    rest["kind"] = json!(kind);
    rest["metadata"]["name"] = json!(name);
    rest
}

/// `place` is the name, the subresource and the query.
fn apply(kind: &str, place: &str, rest: Value) -> Call {
    let name = place.split(['/', '?']).next().unwrap();
    Call::new(
        "PATCH",
        format!("{}/{place}", path(&format!("{}s", kind.to_lowercase()))),
        APPLY,
        &manifest(kind, name, rest),
    )
}

pub fn steps() -> Vec<Step> {
    let volume = |who: &str, rest: Value| apply("Volume", &format!("applied?fieldManager={who}"), rest);
    let spec = |who: &str, spec: Value| volume(who, json!({"spec": spec}));
    let status = |who: &str, type_: &str, reason: &str| {
        let mut condition = json!({"type": type_, "status": "True", "reason": reason, "message": ""});
        condition["lastTransitionTime"] = json!("2026-01-01T00:00:00Z");
        let rest = json!({"spec": {"size": 1}, "status": {"conditions": [condition]}});
        apply("Volume", &format!("applied/status?fieldManager={who}"), rest)
    };
    let ticket = |who: &str, name: &str| {
        let spec = json!({"volume": "applied", "tickets": {name: {"type": "api", "nodeID": "n1"}}});
        apply("VolumeAttachment", &format!("applied?fieldManager={who}"), json!({"spec": spec}))
    };
    let edit = |patch: Value| Call::new("PATCH", path("volumes") + "/applied?fieldManager=editor", MERGE, &patch);
    let first = json!({"size": MIB, "numberOfReplicas": 2, "allowedHosts": ["h1"], "nodeSelector": ["ssd"]});
    let yaml = "apiVersion: addax.io/v1alpha1\nkind: Volume\nmetadata: {name: applied}\nspec:\n  checksums: true\n";
    let posted = manifest("Volume", "posted", json!({"spec": {"size": MIB, "allowedHosts": ["h"]}}));
    vec![
        Step::bad("applied by nobody", spec("", first.clone())),
        Step::bad("status applied to nothing", status("a", "Ready", "Fine")),
        Step::good("applied as a dry run", spec("a&dryRun=All", first.clone())),
        Step::good("applied anew", spec("a", first.clone())),
        Step::good("applied again", spec("a", first)),
        Step::good("a value shared, and a set added to", spec("b", json!({"size": MIB, "allowedHosts": ["h2"]}))),
        Step::bad("a value of another", spec("b", json!({"numberOfReplicas": 1}))),
        Step::bad("a plain list of another", spec("b", json!({"nodeSelector": ["hdd"]}))),
        Step::bad("a shared value", spec("a", json!({"size": 2 * MIB}))),
        Step::good("forced", spec("b&force=true", json!({"size": 2 * MIB, "allowedHosts": ["h2"]}))),
        Step::good("left out: removed, or the default again", spec("a", json!({"snapshotMaxCount": 5}))),
        Step::bad("left out although it is required", spec("b", json!({"allowedHosts": ["h2"]}))),
        Step::bad("applied against a rule", spec("b", json!({"size": MIB}))),
        Step::good("taken over by a patch", edit(json!({"spec": {"snapshotMaxCount": 6}}))),
        Step::bad("applied against the patch", spec("a", json!({"snapshotMaxCount": 5}))),
        Step::good("metadata", volume("c", json!({"metadata": {"labels": {"x": "1"}, "finalizers": ["a.io/c"]}}))),
        Step::good("more of it", volume("d", json!({"metadata": {"labels": {"y": "1"}, "finalizers": ["a.io/d"]}}))),
        Step::good("all given up", volume("c", json!({}))),
        Step::good("removed by a patch", edit(json!({"metadata": {"labels": null}}))),
        Step::good("a condition", status("a", "Ready", "Fine")),
        Step::good("another one", status("b", "Other", "Fine")),
        Step::bad("the condition of another", status("b", "Ready", "Bad")),
        Step::good("one in place of the first", status("a", "Third", "Fine")),
        Step::good("applied as YAML", Call { body: yaml.into(), ..volume("e", json!({})) }),
        Step::bad("applied to an old version", volume("e", json!({"metadata": {"resourceVersion": "1"}}))),
        Step::bad("applied with owners", volume("e", json!({"metadata": {"managedFields": [{"manager": "x"}]}}))),
        Step::bad("applied with an unknown field", spec("e", json!({"colour": "red"}))).differs("400, not 500"),
        Step::good("a ticket", ticket("a", "one")),
        Step::good("that of another", ticket("b", "two")),
        Step::good("a ticket in place of the first", ticket("a", "three")),
        Step::good("created by name", Call::new("POST", path("volumes") + "?fieldManager=maker", JSON, &posted)),
        Step::bad(
            "applied against its maker",
            apply("Volume", "posted?fieldManager=a", json!({"spec": {"minInSync": 2}})),
        ),
    ]
}
