//! The table of allowed and denied requests for every role, on a server with real certificates.
//!
//! A request is written as `METHOD [NAMESPACE:]RESOURCE[/NAME[/status]][?QUERY] [BODY]`, with the body in YAML. The namespace
//! defaults to that of Addax, and is empty for all namespaces. `APPLY` is a server-side apply. `PUT` sends the stored object
//! with the fields of the body.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use addax_apiserver::store::{Entry, Expect};
use addax_apiserver::{Server, ServerConfig, TlsConfig};
use addax_credentials::tls::TlsFiles;
use axum::body::BodyDataStream;
use futures::StreamExt;
use kube::config::Kubeconfig;
use kube::{Client, CustomResourceExt};
use rcgen::KeyPair;
use tokio::time::timeout;

use super::*;
use crate::{failover, kubeconfig, pki};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The callers that may make every request: the server's own machine, another control node, and a user.
const ADMINISTRATORS: [&str; 3] = ["owner", "control node", "admin"];
/// The callers whose every request fails with 401.
const REJECTED: [&str; 7] = [
    "revoked node",
    "revoked client",
    "replaced node",
    "replaced client",
    "forged node",
    "forged admin",
    "node key as admin",
];

/// The result of each request for the viewer, for the node `node-2`, and for the client `web`. `no` is 403, and `hide` is 404.
///
/// The client has the NQN `$NQN`. It was granted the volumes `data` and `free`, and an earlier volume named `reused`.
const TABLE: &str = r#"
viewer node client
# Reads
yes  yes  yes   GET volumes/data
yes  yes  no    GET volumes/other
yes  yes  yes   GET volumes?watch=true&fieldSelector=metadata.name=data
yes  yes  no    GET volumes?watch=true&fieldSelector=metadata.name=other
yes  yes  yes   GET volumeattachments/data
yes  yes  no    GET volumeattachments/other
yes  yes  no    GET replicas
yes  yes  yes   GET volumes
yes  yes  yes   GET engines?watch=true
yes  yes  yes   GET nodes/node-3
yes  yes  no    GET volumes/reused
yes  yes  no    GET leases/node-3
yes  yes  no    GET configmaps
yes  yes  no    GET backuptargets/default
yes  yes  no    GET backuptargets
yes  no   no    GET backups
yes  no   no    GET volumes/other/status
# Other namespaces, all namespaces, and kinds without a namespace
yes  no   no    GET default:volumes/data
yes  no   no    GET default:configmaps
yes  no   no    GET :volumes
yes  no   no    GET :volumes?watch=true
yes  no   no    GET :members
yes  no   no    GET :namespaces
no   no   no    POST default:volumes {metadata: {name: new}, spec: {size: 1048576}}
no   no   no    PATCH default:volumeattachments/data {metadata: {labels: {a: b}}}
no   no   no    POST :namespaces {metadata: {name: new}}
# Secrets
no   yes  yes   GET secrets/data-host-web
no   yes  yes   GET secrets?watch=true&fieldSelector=metadata.name=data-host-web
no   yes  no    GET secrets/shared
no   no   no    GET secrets/other-host-db
no   no   no    GET secrets?watch=true&fieldSelector=metadata.name=other-host-db
no   no   no    GET secrets/reused-host-web
no   no   no    GET secrets/s3
no   no   no    GET secrets
no   no   no    GET secrets?watch=true
no   no   no    GET secrets?fieldSelector=metadata.name!=data-host-web
no   no   no    GET :secrets?fieldSelector=metadata.name=data-host-web
no   no   no    GET default:secrets/data-host-web
no   no   no    POST secrets {metadata: {name: new}}
no   no   no    PATCH secrets/data-host-web {data: {dhchapKey: bmV3}}
no   no   no    PATCH secrets/shared {}
no   no   no    DELETE secrets/data-host-web
# Members
yes  yes  yes   GET members
yes  yes  yes   GET members?watch=true
yes  yes  yes   GET members/node.node-3
yes  yes  hide  GET members/node.node-2
yes  hide yes   GET members/client.web
yes  hide hide  GET members/user.ada
no   no   no    POST members {metadata: {name: user.new}, spec: {role: admin}}
no   no   no    APPLY members/user.new {spec: {role: admin}}
no   no   no    PATCH members/user.vera {spec: {role: admin}}
no   no   no    PATCH members/node.node-2 {spec: {adminKey: AAAA}}
no   no   no    PATCH members/client.web {spec: {volumes: {other: {uid: a, secret: s3}}}}
no   no   no    PATCH members/node.node-2/status {status: {etcd: Voter}}
no   yes  no    DELETE members/node.node-2
no   no   no    DELETE members/node.node-3
no   no   no    DELETE members/user.vera
no   no   no    DELETE members
# Volumes
no   yes  no    POST volumes {metadata: {name: new}, spec: {size: 1048576}}
no   yes  no    APPLY volumes/new {spec: {size: 1048576}}
no   yes  no    PATCH volumes/data {spec: {size: 2097152}}
no   yes  no    PATCH volumes/other {}
no   yes  yes   PATCH volumes/data {metadata: {annotations: {addax.io/csi-formatting: marker}}}
no   yes  no    PATCH volumes/other {metadata: {annotations: {addax.io/csi-formatting: marker}}}
no   yes  yes   PATCH volumes/data {metadata: {annotations: {addax.io/csi-freeze-response: response}}}
no   yes  no    PATCH volumes/data {metadata: {annotations: {addax.io/csi-freeze: request}}}
no   yes  no    PATCH volumes/data {metadata: {annotations: {addax.io/confirm-deletion: forged}}}
no   no   no    PUT volumes/data {spec: {size: 2097152}}
no   yes  no    PATCH volumes/data/status {status: {ownerID: node-2}}
no   yes  no    PUT volumes/data/status {status: {ownerID: node-2}}
no   yes  no    DELETE volumes/data
no   no   no    DELETE volumes
no   no   no    DELETE volumes?fieldSelector=metadata.name=data
no   yes  no    POST snapshots {metadata: {name: new}, spec: {volume: data}}
# Attachments
no   yes  yes   PATCH volumeattachments/free {spec: {tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [$NQN], hostSecrets: {$NQN: free-host-web}}}}}}
no   no   yes   PUT volumeattachments/free {spec: {tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [$NQN], hostSecrets: {$NQN: free-host-web}}}}}}
no   yes  no    PATCH volumeattachments/free {spec: {tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [$NQN], hostSecrets: {}}}}}}
no   yes  no    PATCH volumeattachments/free {spec: {tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [$NQN], hostSecrets: {$NQN: other-host-db}}}}}}
no   yes  no    PATCH volumeattachments/free {spec: {tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [nqn.a], hostSecrets: {nqn.a: free-host-web}}}}}}
no   yes  no    PATCH volumeattachments/free {spec: {tickets: {cli: {type: api, nodeID: node-9, parameters: {allowedHosts: [$NQN], hostSecrets: {$NQN: free-host-web}}}}}}
no   yes  no    PATCH volumeattachments/free {spec: {tickets: {second: {type: api, nodeID: node-2, parameters: {allowedHosts: [$NQN], hostSecrets: {$NQN: free-host-web}}}}}}
no   yes  no    PATCH volumeattachments/data {spec: {tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [$NQN], hostSecrets: {$NQN: data-host-web}}}}}}
no   yes  no    PATCH volumeattachments/reused {spec: {tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [$NQN], hostSecrets: {$NQN: reused-host-web}}}}}}
no   yes  no    APPLY volumeattachments/new {spec: {volume: new}}
no   yes  no    PATCH volumeattachments/free/status {status: {ownerID: node-2}}
no   yes  no    PATCH volumeattachments/other {}
no   yes  no    PATCH volumeattachments/other {spec: {tickets: null}}
no   yes  no    PATCH volumeattachments/data {spec: {tickets: {cli: null}}}
no   yes  no    PATCH volumeattachments/data {metadata: {finalizers: [example.org/keep]}}
no   yes  no    DELETE volumeattachments/data
# Backups
no   no   no    POST backups {metadata: {name: new}, spec: {volume: data}}
no   no   no    PATCH backuptargets/default {spec: {readOnly: true}}
no   no   no    DELETE backuptargets/default
# A node writes only its own Lease, and only the ConfigMaps of support bundles.
no   yes  no    PATCH leases/node-2 {spec: {holderIdentity: new}}
no   yes  no    DELETE leases/node-2
no   no   no    PATCH leases/node-3 {spec: {holderIdentity: new}}
no   no   no    APPLY leases/node-9 {spec: {holderIdentity: new}}
no   no   no    DELETE leases/node-3
no   yes  no    POST configmaps {metadata: {name: support.new}}
no   no   no    POST configmaps {metadata: {name: new}}
no   no   no    PATCH configmaps/addax-ca {data: {a: b}}
no   no   no    DELETE configmaps/addax-ca
# A node cannot make another node format a path.
no   yes  no    PATCH nodes/node-2 {spec: {disks: {new: {path: /dev/sda, type: block}}}}
no   yes  no    PATCH nodes/node-3 {spec: {allowScheduling: false}}
no   yes  no    PATCH nodes/node-3 {spec: {disks: {disk-1: null}}}
no   no   no    PATCH nodes/node-3 {spec: {disks: {new: {path: /dev/sda, type: block}}}}
no   no   no    PATCH nodes/node-3 {spec: {disks: {disk-1: {create: true}}}}
no   no   no    PATCH nodes/node-3 {spec: {disks: {disk-1: {erase: fingerprint}}}}
no   no   no    POST nodes {metadata: {name: node-9}, spec: {}}
no   no   no    APPLY nodes/node-9 {spec: {allowScheduling: false}}
# A node cannot read the files of another node.
no   yes  no    POST volumes {metadata: {name: new}, spec: {size: 1048576, importFrom: {url: "file:///disk", nodeID: node-2}}}
no   no   no    POST volumes {metadata: {name: new}, spec: {size: 1048576, importFrom: {url: "file:///disk", nodeID: node-3}}}
no   no   no    APPLY volumes/new {spec: {size: 1048576, importFrom: {url: "file:///disk", nodeID: node-3}}}
# A node cannot choose a binary to run, a URL to download or backups to delete.
no   yes  no    PATCH recurringjobs/daily {metadata: {labels: {a: b}}}
no   yes  no    PATCH recurringjobs/daily/status {status: {ownerID: node-2}}
no   no   no    PUT recurringjobs/daily/status {status: {ownerID: node-2}}
no   no   no    PATCH recurringjobs/daily {spec: {retain: 1}}
no   no   no    PATCH backingimages/base {spec: {allowLocalAddresses: true}}
no   yes  no    PATCH backingimages/base {spec: {sectorSize: 512}}
no   no   no    PATCH backingimages/base {spec: {sectorSize: 512, minNumberOfCopies: 3}}
no   no   no    POST backingimages {metadata: {name: new}, spec: {source: {url: "http://example.org/a"}}}
no   no   no    APPLY backingimages/new {spec: {source: {url: "http://example.org/a"}}}
no   no   no    APPLY engineimages/new {spec: {binary: /tmp/addax-engine, sha256: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa}}
"#;

/// The requests that create the objects, apart from the Members. `node-2` serves `data`, and `node-3` serves `other`.
const OBJECTS: &str = r#"
APPLY volumes/data {spec: {size: 1048576}}
APPLY volumes/other {spec: {size: 1048576}}
APPLY volumes/free {spec: {size: 1048576}}
APPLY volumes/reused {spec: {size: 1048576}}
APPLY volumeattachments/free {spec: {volume: free}}
APPLY volumeattachments/reused {spec: {volume: reused}}
APPLY secrets/reused-host-web {data: {dhchapKey: a2V5}}
APPLY default:volumes/data {spec: {size: 1048576}}
APPLY volumeattachments/data {spec: {volume: data, tickets: {cli: {type: api, nodeID: node-2, parameters: {allowedHosts: [nqn.a, nqn.b], hostSecrets: {nqn.a: data-host-web, nqn.b: shared}}}}}}
APPLY volumeattachments/other {spec: {volume: other, tickets: {cli: {type: api, nodeID: node-3, parameters: {allowedHosts: [nqn.a], hostSecrets: {nqn.a: other-host-db}}}}}}
APPLY default:volumeattachments/data {spec: {volume: data}}
APPLY secrets/data-host-web {metadata: {annotations: {copy: password}}, data: {dhchapKey: a2V5, password: a2V5}}
APPLY secrets/shared {data: {dhchapKey: a2V5}}
APPLY secrets/other-host-db {data: {dhchapKey: a2V5}}
APPLY secrets/s3 {data: {password: a2V5}}
APPLY default:secrets/data-host-web {data: {dhchapKey: a2V5}}
APPLY nodes/node-2 {spec: {allowScheduling: true}}
APPLY nodes/node-3 {spec: {disks: {disk-1: {path: /var/lib/disk, allowScheduling: false, size: 1073741824}}}}
APPLY leases/node-2 {spec: {holderIdentity: node-2}}
APPLY leases/node-3 {spec: {holderIdentity: node-3}}
APPLY configmaps/addax-ca {data: {ca: text}}
APPLY backuptargets/default {spec: {url: "vfs:///backups"}}
APPLY backingimages/base {spec: {source: {url: "http://example.org/base"}}}
APPLY recurringjobs/daily {spec: {task: backup, schedule: "@daily", retain: 7}}
"#;

/// An API server with the objects, and a client for each caller.
struct Cluster {
    server: Server,
    callers: BTreeMap<&'static str, Client>,
}

impl Cluster {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let pki = directory.path();
        pki::ensure(pki, &[pki::ADMIN, pki::API_SERVER].map(|party| (party.to_owned(), vec![]))).unwrap();
        let config = ServerConfig {
            authorizer: Some(Arc::new(Roles { admin_key: pki::key_of(pki, pki::ADMIN).unwrap() })),
            tls: Some(TlsFiles::named(pki, pki::API_SERVER).read().unwrap()),
            crds: addax_api::crds().into_iter().chain([Member::crd()]).collect(),
            ..ServerConfig::default()
        };
        let mut cluster = Self { server: Server::start(config).await.unwrap(), callers: BTreeMap::new() };
        let owner = TlsFiles::named(pki, pki::ADMIN).read().unwrap();
        cluster.add_caller("owner", &owner).await;

        let node_key = KeyPair::generate().unwrap();
        let mut keys = BTreeMap::new();
        for (caller, identity) in [
            ("control node", Identity::Admin),
            ("admin", Role::Admin.identity("ada")),
            ("viewer", Role::Viewer.identity("vera")),
            ("node", Role::Node.identity("node-2")),
            ("client", Role::Client.identity("web")),
            ("revoked node", Role::Node.identity("node-4")),
            ("revoked client", Role::Client.identity("old")),
            ("replaced node", Role::Node.identity("node-2")),
            ("replaced client", Role::Client.identity("web")),
            ("forged node", Role::Node.identity("node-3")),
            ("forged admin", Identity::Admin),
            ("node key as admin", Identity::Admin),
        ] {
            let own_key = KeyPair::generate().unwrap();
            let pair = if matches!(caller, "node" | "node key as admin") { &node_key } else { &own_key };
            let request = rcgen::CertificateParams::default().serialize_request(pair).unwrap().pem().unwrap();
            let (cert_pem, key) = pki::issue_for_member(pki, &identity, &request).unwrap();
            cluster.add_caller(caller, &TlsConfig { cert_pem, key_pem: pair.serialize_pem(), ..owner.clone() }).await;
            keys.insert(caller, key);
        }

        for line in OBJECTS.trim().lines() {
            cluster.must(line).await;
        }
        let mut grants = json!({"reused": {"uid": "an-earlier-volume", "secret": "reused-host-web"}});
        for volume in ["data", "free"] {
            let uid = cluster.must(&format!("GET volumes/{volume}")).await["metadata"]["uid"].take();
            grants[volume] = json!({"uid": uid, "secret": format!("{volume}-host-web")});
        }
        let token = json!({"digest": "digest-of-a-token", "created": 0, "lifetimeSeconds": 1});
        let control_plane = json!({"server": "https://node-3:7443", "joinService": "https://node-3:7444"});
        let register = async |name: &str, caller: &str, mut spec: Value| {
            spec["publicKey"] = json!(keys[caller]);
            spec["token"] = token.clone();
            cluster.must(&format!("POST members {}", json!({"metadata": {"name": name}, "spec": spec}))).await;
        };
        // These members had access until they were removed.
        for (name, caller, spec) in [
            ("node.node-4", "revoked node", json!({"role": "node"})),
            ("client.old", "revoked client", json!({"role": "client", "volumes": grants})),
            ("node.node-2", "replaced node", json!({"role": "node"})),
            ("client.web", "replaced client", json!({"role": "client", "volumes": grants})),
        ] {
            register(name, caller, spec).await;
            assert_eq!(cluster.send(caller, "GET members", false).await.status(), 200, "{caller}");
            cluster.must(&format!("DELETE members/{name}")).await;
        }
        register("user.ada", "admin", json!({"role": "admin"})).await;
        register("user.vera", "viewer", json!({"role": "viewer"})).await;
        register("node.node-2", "node", json!({"role": "node"})).await;
        register("client.web", "client", json!({"role": "client", "volumes": grants})).await;
        let spec = json!({"role": "node", "adminKey": keys["control node"], "controlPlane": control_plane});
        register("node.node-3", "control node", spec).await;
        cluster
    }

    async fn add_caller(&mut self, caller: &'static str, tls: &TlsConfig) {
        let url = format!("https://{}", self.server.address());
        let source =
            Kubeconfig::from_yaml(&kubeconfig::text("test", tls, std::slice::from_ref(&url), Some(Default::default())))
                .unwrap();
        self.callers.insert(caller, failover::single(&crate::config_of(source).await.unwrap(), &url).unwrap());
    }

    fn kinds(&self) -> impl Iterator<Item = &Arc<Kind>> {
        let registry = &self.server.api().registry;
        let groups =
            registry.groups().flat_map(|(group, versions)| versions.iter().map(move |version| (group, version)));
        registry.kinds_in("", "v1").chain(groups.flat_map(move |(group, version)| registry.kinds_in(group, version)))
    }

    async fn send(&self, caller: &str, line: &str, is_dry_run: bool) -> http::Response<kube::client::Body> {
        let (method, rest) = line.split_once(' ').unwrap();
        let (target, body) = rest.split_once(' ').unwrap_or((rest, "{}"));
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (namespace, path) = path.split_once(':').unwrap_or((NAMESPACE, path));
        let mut segments = path.split('/');
        let plural = segments.next().unwrap();
        let kind = self.kinds().find(|kind| kind.plural == plural).unwrap();
        let mut body: Value = serde_saphyr::from_str(body).unwrap();
        if method == "PUT" {
            let stored = self.server.api().store.get(&kind.key(namespace, segments.next().unwrap())).unwrap();
            let mut object = stored.value.as_ref().clone();
            for (part, fields) in body.as_object().unwrap() {
                fields.as_object().unwrap().iter().for_each(|(field, value)| object[part][field] = value.clone());
            }
            body = object;
        }
        if matches!(method, "POST" | "APPLY") {
            body["apiVersion"] = json!(kind.api_version());
            body["kind"] = json!(kind.kind);
        }
        let (method, media_type, body) = match method {
            "GET" | "DELETE" => (method, "application/json", String::new()),
            "PATCH" => (method, "application/merge-patch+json", body.to_string()),
            "APPLY" => ("PATCH", "application/apply-patch+yaml", body.to_string()),
            _ => (method, "application/json", body.to_string()),
        };
        let root = if kind.group.is_empty() { "api" } else { "apis" };
        let scope = if namespace.is_empty() { String::new() } else { format!("namespaces/{namespace}/") };
        let dry_run = if is_dry_run { "dryRun=All&" } else { "" };
        let uri = format!("/{root}/{}/{scope}{path}?{dry_run}fieldManager=test&{query}", kind.api_version());
        let request = http::Request::builder().method(method).uri(uri.trim_end_matches('&'));
        let request = request.header("content-type", media_type).body(body.into_bytes().into()).unwrap();
        timeout(TIMEOUT, self.callers[caller].send(request)).await.unwrap().unwrap()
    }

    /// Returns the body of the response to a request that must succeed.
    async fn read(&self, caller: &str, line: &str) -> Value {
        let (head, body) = self.send(caller, line, false).await.into_parts();
        let body = serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap();
        assert!(head.status.is_success(), "{caller}: {line}: {body}");
        body
    }

    async fn must(&self, line: &str) -> Value {
        self.read("owner", line).await
    }

    /// Opens a watch, and returns its first event and the stream of the others.
    async fn watch(&self, caller: &str, target: &str) -> (Value, BodyDataStream) {
        let response = self.send(caller, &format!("GET {target}&watch=true"), false).await;
        assert_eq!(response.status(), 200, "{caller}: {target}");
        let mut events = axum::body::Body::new(response.into_body()).into_data_stream();
        (next_event(&mut events).await, events)
    }

    fn objects(&self) -> Vec<(Key, Entry)> {
        self.server.api().store.list(&Scope::all(), None, None).unwrap().entries
    }

    /// Undoes the changes since `saved`, and returns whether there were any.
    async fn restore(&self, saved: &[(Key, Entry)]) -> bool {
        let store = &self.server.api().store;
        let current = self.objects();
        let lacks = |all: &[(Key, Entry)], entry: &Entry| all.iter().all(|(_, other)| other.revision != entry.revision);
        let revision = store.revision();
        for (key, entry) in current.iter().filter(|(_, entry)| lacks(saved, entry)) {
            store.commit(key.clone(), Expect::Revision(entry.revision), None).await.unwrap();
        }
        for (key, entry) in saved.iter().filter(|(_, entry)| lacks(&current, entry)) {
            store.commit(key.clone(), Expect::Absent, Some(entry.value.as_ref().clone())).await.unwrap();
        }
        store.revision() != revision
    }
}

/// Reads the only pending event of a watch.
async fn next_event(events: &mut BodyDataStream) -> Value {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        line.extend(timeout(TIMEOUT, events.next()).await.unwrap().unwrap().unwrap());
    }
    serde_json::from_slice(&line).unwrap()
}

#[tokio::test]
async fn every_caller_may_make_exactly_the_requests_of_the_table() {
    let cluster = Cluster::start().await;
    let nqn = json!(client::host_nqn(&stored(cluster.server.api(), "client.web").unwrap())).to_string();
    let mut wrong = Vec::new();
    for row in TABLE.trim().lines().skip(1).filter(|row| !row.starts_with('#')) {
        let words: Vec<&str> = row.split_whitespace().collect();
        let line = words[3..].join(" ").replace("$NQN", &nqn);
        let limited = ["viewer", "node", "client"].into_iter().zip(words);
        let callers = limited.chain(ADMINISTRATORS.map(|caller| (caller, "yes")));
        for (caller, expected) in callers.chain(REJECTED.map(|caller| (caller, "401"))) {
            // A dry run must not reveal more than the request itself.
            for is_dry_run in [false].into_iter().chain((!line.starts_with("GET")).then_some(true)) {
                let saved = cluster.objects();
                let (head, body) = cluster.send(caller, &line, is_dry_run).await.into_parts();
                let found = match head.status.as_str() {
                    "200" | "201" => "yes",
                    "403" => "no",
                    "404" => "hide",
                    other => other,
                };
                // Only a complete response leaves its connection usable for the next request.
                let is_open = found == "yes" && line.contains("watch=true");
                let body = if is_open { Default::default() } else { body.collect_bytes().await.unwrap() };
                let has_changed = cluster.restore(&saved).await;
                if found != expected || (has_changed && (is_dry_run || found != "yes")) {
                    wrong.push(format!(
                        "{caller}: {line}: {found}, dry run: {is_dry_run}, changed: {has_changed}, {body:?}"
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn responses_contain_only_what_the_role_may_read() {
    let cluster = Cluster::start().await;
    let selected = "secrets?fieldSelector=metadata.name=data-host-web";
    for caller in ["node", "client"] {
        for secret in [
            cluster.read(caller, "GET secrets/data-host-web").await,
            cluster.read(caller, &format!("GET {selected}")).await["items"][0].take(),
            cluster.watch(caller, selected).await.0["object"].take(),
        ] {
            assert_eq!(secret["data"], json!({"dhchapKey": "a2V5"}), "{caller}");
            assert!(!secret.to_string().contains("password"), "{caller}: {secret}");
        }
    }

    for (caller, expected) in [
        ("viewer", &["client.web", "node.node-2", "node.node-3", "user.ada", "user.vera"][..]),
        ("node", &["node.node-2", "node.node-3"]),
        ("client", &["client.web", "node.node-3"]),
    ] {
        let members = cluster.read(caller, "GET members").await;
        let names: Vec<_> = members["items"].as_array().unwrap().iter().map(|item| &item["metadata"]["name"]).collect();
        assert_eq!(json!(names), json!(expected));
        let event = cluster.watch(caller, "members?fieldSelector=metadata.name=node.node-3").await.0;
        assert!(!format!("{members} {event}").contains("digest-of-a-token"), "{caller}: {members} {event}");
    }
    for kind in ["volumes", "volumeattachments"] {
        let listed = cluster.read("client", &format!("GET {kind}")).await;
        let names: Vec<_> = listed["items"].as_array().unwrap().iter().map(|item| &item["metadata"]["name"]).collect();
        assert_eq!(names, ["data", "free"], "{kind}");
        let (_, mut events) = cluster.watch("client", &format!("{kind}?fieldSelector=metadata.name!=free")).await;
        for name in ["other", "reused", "data"] {
            cluster.must(&format!("PATCH {kind}/{name} {{metadata: {{labels: {{a: b}}}}}}")).await;
        }
        assert_eq!(next_event(&mut events).await["object"]["metadata"]["name"], "data", "{kind}");
    }
    assert!(!cluster.read("client", "GET nodes").await.to_string().contains("/var/lib/disk"));
    let control_node = cluster.read("client", "GET members/node.node-3").await;
    assert_eq!(control_node["spec"], json!({"role": "node", "controlPlane": {"server": "https://node-3:7443"}}));
}

#[tokio::test]
async fn an_open_watch_ends_with_its_right_and_reports_no_later_change() {
    let cluster = Cluster::start().await;
    for (caller, object, revocation) in [
        ("node", "volumes/data", "DELETE members/node.node-2"),
        ("node", "secrets/data-host-web", "DELETE members/node.node-2"),
        ("node", "secrets/data-host-web", "PATCH volumeattachments/data {spec: {tickets: {cli: {nodeID: node-3}}}}"),
        ("client", "volumes/data", "DELETE members/client.web"),
        ("client", "secrets/data-host-web", "PATCH members/client.web {spec: {volumes: null}}"),
        ("viewer", "volumes/data", "PATCH members/user.vera {spec: {publicKey: AAAA}}"),
        ("admin", "secrets/s3", "PATCH members/user.ada {spec: {role: viewer}}"),
        ("control node", "secrets/s3", "DELETE members/node.node-3"),
    ] {
        for has_change in [true, false] {
            // Only the change of a Member ends a watch that has no event to report.
            if !has_change && !revocation.contains("members/") {
                continue;
            }
            let saved = cluster.objects();
            let (_, events) = cluster.watch(caller, &object.replace('/', "?fieldSelector=metadata.name=")).await;
            cluster.must(revocation).await;
            if has_change {
                cluster.must(&format!("PATCH {object} {{metadata: {{labels: {{a: b}}}}}}")).await;
            }
            let later = timeout(TIMEOUT, events.map(Result::unwrap).collect::<Vec<_>>()).await;
            assert!(later.as_ref().is_ok_and(|chunks| chunks.concat().is_empty()), "{caller}: {revocation}: {later:?}");
            cluster.restore(&saved).await;
        }
    }
}

#[tokio::test]
async fn a_finalizer_does_not_delay_a_revocation() {
    let cluster = Cluster::start().await;
    cluster.must("PATCH members/node.node-2 {metadata: {finalizers: [example.org/keep]}}").await;
    cluster.must("DELETE members/node.node-2").await;
    assert_eq!(cluster.send("node", "GET volumes", false).await.status(), 401);
}

#[tokio::test]
async fn a_node_has_the_verbs_of_the_manager_and_the_agent_in_the_chart() {
    let manifests =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/manifests.yaml")).unwrap();
    let roles = manifests.split("\n---").filter(|document| document.contains("\nkind: Role\n"));
    let roles = roles.map(|document| serde_saphyr::from_str::<Value>(document).unwrap());
    let mut chart = BTreeSet::new();
    for role in roles.filter(|role| matches!(role["metadata"]["name"].as_str(), Some("addax-manager" | "addax-agent")))
    {
        for rule in role["rules"].as_array().unwrap() {
            let list = |field: &str| serde_json::from_value::<Vec<String>>(rule[field].clone()).unwrap();
            for group in list("apiGroups") {
                for resource in list("resources") {
                    chart.extend(list("verbs").into_iter().map(|verb| format!("{verb} {resource} in {group:?}")));
                }
            }
        }
    }

    let cluster = Cluster::start().await;
    let mut differences = BTreeSet::new();
    for kind in cluster.kinds() {
        for verb in ["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection"] {
            for subresource in ["", "status"] {
                let request = RequestInfo {
                    verb,
                    group: kind.group.clone(),
                    version: String::new(),
                    resource: kind.plural.clone(),
                    namespace: NAMESPACE.to_owned(),
                    name: String::new(),
                    subresource: subresource.to_owned(),
                };
                let resource = format!("{}/{subresource}", kind.plural);
                let right = format!("{verb} {} in {:?}", resource.trim_end_matches('/'), kind.group);
                let is_allowed = node::authorize(cluster.server.api(), "node-2", &request).is_ok();
                if is_allowed != chart.contains(&right) {
                    differences.insert(format!("{} {right}", if is_allowed { "may" } else { "may not" }));
                }
            }
        }
    }
    assert_eq!(
        Vec::from_iter(differences),
        [
            r#"may delete leases in "coordination.k8s.io""#,
            r#"may delete members in "standalone.addax.io""#,
            // Only Kubernetes has claims, whose events the managers count.
            "may not list events in \"\"",
        ]
    );
}
