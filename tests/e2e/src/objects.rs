//! Accesses the objects of any API server as JSON, by short paths such as `volumes/v`, for tests that wait for
//! controllers.
//!
//! *Failures.* Methods panic, and the message shows the current object.

use std::time::{Duration, Instant};

use addax_api::{KINDS, NAMESPACE};
use kube::{Client, Config};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// Timeout for an expected state.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Additional kinds: the word used in paths, then API version, kind, plural and namespace.
pub const FOREIGN: [[&str; 5]; 14] = [
    ["kubenodes", "v1", "Node", "nodes", ""],
    ["pods", "v1", "Pod", "pods", NAMESPACE],
    ["pvs", "v1", "PersistentVolume", "persistentvolumes", ""],
    ["budgets", "policy/v1", "PodDisruptionBudget", "poddisruptionbudgets", NAMESPACE],
    ["kubeattachments", "storage.k8s.io/v1", "VolumeAttachment", "volumeattachments", ""],
    ["pvcs", "v1", "PersistentVolumeClaim", "persistentvolumeclaims", NAMESPACE],
    ["statefulsets", "apps/v1", "StatefulSet", "statefulsets", NAMESPACE],
    ["configmaps", "v1", "ConfigMap", "configmaps", NAMESPACE],
    ["secrets", "v1", "Secret", "secrets", NAMESPACE],
    ["events", "v1", "Event", "events", NAMESPACE],
    ["leases", "coordination.k8s.io/v1", "Lease", "leases", NAMESPACE],
    ["crds", "apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions", ""],
    [
        "validators",
        "admissionregistration.k8s.io/v1",
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
        "",
    ],
    ["previews", "addax.io/v1preview", "RecurringJob", "recurringjobs", NAMESPACE],
];

/// Whether `found` contains all fields of the pattern. Null matches an absent field, and lists must be equal.
pub fn matches(found: &Value, pattern: &Value) -> bool {
    match pattern {
        Value::Object(fields) => found.is_object() && fields.iter().all(|(name, field)| matches(&found[name], field)),
        _ => found == pattern,
    }
}

/// Polls `look` until its result satisfies `wanted`.
#[track_caller]
pub fn wait<T: std::fmt::Debug>(look: impl Fn() -> T, wanted: impl Fn(&T) -> bool) -> T {
    wait_longer(Duration::ZERO, look, wanted)
}

/// Like [`wait`], for a state that may be reached only after the product has waited for `delay`.
pub fn wait_longer<T: std::fmt::Debug>(delay: Duration, look: impl Fn() -> T, wanted: impl Fn(&T) -> bool) -> T {
    let began = Instant::now();
    loop {
        let found = look();
        if wanted(&found) {
            return found;
        }
        assert!(began.elapsed() < delay + WAIT_TIMEOUT, "it stays {found:?}");
        std::thread::sleep((began.elapsed() / 8).clamp(Duration::from_millis(25), Duration::from_millis(250)));
    }
}

/// A blocking client.
pub struct Objects {
    /// The underlying client.
    pub client: Client,
    /// The client configuration.
    pub config: Config,
    /// The runtime that drives the client.
    pub runtime: Runtime,
}

impl Objects {
    /// Creates a client for the server in `config`.
    pub fn new(runtime: Runtime, config: Config) -> anyhow::Result<Self> {
        Ok(Self { client: runtime.block_on(async { Client::try_from(config.clone()) })?, config, runtime })
    }

    /// Creates a client for the server in a kubeconfig.
    pub fn of(kubeconfig: &std::path::Path) -> anyhow::Result<Self> {
        let runtime = Runtime::new()?;
        let kubeconfig = kube::config::Kubeconfig::read_from(kubeconfig)?;
        let mut config = runtime.block_on(Config::from_custom_kubeconfig(kubeconfig, &Default::default()))?;
        config.default_retry = false;
        Self::new(runtime, config)
    }

    /// Sends one request. A body posted to `kind/name` gets that kind and name. An error is the status code and
    /// message.
    pub fn send(&self, method: &str, path: &str, mut body: Value) -> Result<Value, (u16, String)> {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let (word, mut rest) = path.split_once('/').unwrap_or((path, ""));
        let ours = KINDS.iter().map(|info| [info.plural, "addax.io/v1alpha1", info.kind, info.plural, NAMESPACE]);
        let [_, version, kind, plural, namespace] =
            ours.chain(FOREIGN).find(|names| names[0] == word).expect("no such kind");
        if method == "POST" && !rest.contains('/') {
            body["apiVersion"] = json!(version);
            body["kind"] = json!(kind);
            body["metadata"]["name"] = json!(rest);
            rest = "";
        }
        let namespace = body["metadata"]["namespace"].as_str().unwrap_or(namespace);
        let scope = if namespace.is_empty() { String::new() } else { format!("namespaces/{namespace}/") };
        let url = format!("/{}/{version}/{scope}{plural}/{rest}", if version == "v1" { "api" } else { "apis" });
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{}?{query}", url.trim_end_matches('/')))
            .header("content-type", if method == "PATCH" { "application/merge-patch+json" } else { "application/json" })
            .body(if body.is_null() { Vec::new() } else { body.to_string().into_bytes() });
        self.runtime.block_on(self.client.request(request.expect("no such path"))).map_err(|error| match error {
            kube::Error::Api(status) => (status.code, status.message),
            other => (0, other.to_string()),
        })
    }

    #[track_caller]
    fn must(&self, method: &str, path: &str, body: Value) -> Value {
        match self.send(method, path, body) {
            Ok(answer) => answer,
            Err((404, _)) if matches!(method, "GET" | "DELETE") => Value::Null,
            Err(refusal) => panic!("{method} {path}: {refusal:?}"),
        }
    }

    /// The object, or null if it does not exist.
    pub fn get(&self, path: &str) -> Value {
        let mut object = self.must("GET", path, Value::Null);
        object.get_mut("metadata").and_then(|metadata| metadata.as_object_mut()?.remove("managedFields"));
        object
    }

    /// All objects of a kind that match the pattern.
    pub fn list(&self, kind: &str, pattern: &Value) -> Vec<Value> {
        self.get(kind)["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|found| matches(found, pattern))
            .cloned()
            .collect()
    }

    /// Creates an object.
    #[track_caller]
    pub fn create(&self, path: &str, object: Value) -> Value {
        self.must("POST", path, object)
    }

    /// Sends a merge patch.
    #[track_caller]
    pub fn patch(&self, path: &str, patch: Value) -> Value {
        self.must("PATCH", path, patch)
    }

    /// Patches its spec.
    #[track_caller]
    pub fn edit(&self, path: &str, spec: Value) {
        self.patch(path, json!({ "spec": spec }));
    }

    /// Deletes it, or all of a kind, without waiting for a kubelet.
    #[track_caller]
    pub fn delete(&self, path: &str) {
        self.must("DELETE", path, json!({"gracePeriodSeconds": 0}));
    }

    /// Waits until the object [matches](matches()). With a null pattern, waits until it is deleted.
    #[track_caller]
    pub fn until(&self, path: &str, pattern: Value) -> Value {
        wait(|| Shown(self.get(path)), |found| matches(&found.0, &pattern)).0
    }

    /// Waits until the object's status matches, and returns the status.
    #[track_caller]
    pub fn status(&self, path: &str, pattern: Value) -> Value {
        self.until(path, json!({ "status": pattern }))["status"].take()
    }

    /// Waits until the object has a condition with this type and reason whose message contains `words`.
    #[track_caller]
    pub fn says(&self, path: &str, type_: &str, reason: &str, words: &str) {
        let is_it = |found: &Value| {
            found["type"] == type_ && found["reason"] == reason && found["message"].to_string().contains(words)
        };
        wait(
            || Shown(self.get(path)["status"].take()),
            |status| status.0["conditions"].as_array().is_some_and(|all| all.iter().any(is_it)),
        );
    }

    /// Waits until exactly `count` objects of a kind match.
    #[track_caller]
    pub fn count(&self, kind: &str, pattern: Value, count: usize) {
        wait(|| self.list(kind, &pattern).len(), |found| *found == count);
    }
}

/// A value whose `Debug` output is JSON.
struct Shown(Value);

impl std::fmt::Debug for Shown {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}
