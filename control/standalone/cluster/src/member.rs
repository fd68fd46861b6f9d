//! Member: a node, a client or a user that may use a cluster without Kubernetes (ADR 68).
//!
//! Only the embedded API server serves this kind. The object of a node is named `node.NAME`, that of a client
//! `client.NAME`, and that of a user `user.NAME`.
//!
//! *Invariants.* A certificate is accepted only while a Member has its public key. Deleting the Member therefore revokes
//! the certificate, a name that is used again does not revive it, and the CA's key alone grants no access.

// Every `printcolumn` of kube's derive repeats `type_`, which the lint mistakes for a duplicate.
#![allow(clippy::duplicated_attributes)]

use std::collections::BTreeMap;

use addax_credentials::{ControlPlaneId, Identity};
use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::stream::BoxStream;
use futures::{StreamExt, future};
use kube::api::{DeleteParams, ListParams};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, reflector};
use kube::{Client, CustomResource, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{api, api_error};

/// The API group of Members.
pub const GROUP: &str = "standalone.addax.io";
/// The name under which the store keeps Members.
pub const RESOURCE: &str = "members.standalone.addax.io";
/// The field selector for the Members of control nodes.
pub const CONTROL_NODES: &str = "spec.controlPlane.server!=";

/// The role and the key of the member.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "standalone.addax.io",
    version = "v1alpha1",
    kind = "Member",
    namespaced,
    status = "MemberStatus",
    derive = "PartialEq",
    selectable = ".spec.role",
    selectable = ".spec.controlPlane.server",
    doc = "A node, a client or a user that may use the cluster. Deleting the object revokes its access.",
    printcolumn(name = "Role", type_ = "string", json_path = ".spec.role"),
    printcolumn(name = "Server", type_ = "string", json_path = ".spec.controlPlane.server"),
    printcolumn(name = "Etcd", type_ = "string", json_path = ".status.etcd"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct MemberSpec {
    /// Role of the member, which determines its rights.
    pub role: Role,
    /// Public key of the member's certificate, as a SubjectPublicKeyInfo in Base64. It is empty until a token was used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub public_key: String,
    /// Public key of the administrator's certificate on a control node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub admin_key: String,
    /// The unused token with which a machine can register its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// The services of a control node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_plane: Option<ControlPlane>,
    /// The volumes that a client may use, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Grant>,
}

/// Role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A user who may do everything.
    Admin,
    /// A user who may read everything except keys and credentials.
    Viewer,
    /// A storage node.
    Node,
    /// A machine that may see and attach only the volumes that it was granted.
    #[default]
    Client,
}

/// A token that has not been used yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Token {
    /// SHA-256 digest of the token's secret.
    pub digest: String,
    /// Time of creation, in seconds since 1970.
    pub created: i64,
    /// Time for which the token is valid, in seconds.
    pub lifetime_seconds: u32,
    /// Whether the token makes a node a control node.
    #[serde(default)]
    pub control_plane: bool,
}

/// The services of a control node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ControlPlane {
    /// URL of the API server.
    pub server: String,
    /// URL of the join service.
    #[serde(default)]
    pub join_service: String,
    /// SHA-256 digest of the cluster's CA certificate.
    #[serde(default)]
    pub ca_digest: String,
    /// Identity of the control plane. It is unset until its first change.
    #[serde(default, skip_serializing_if = "ControlPlaneId::is_first")]
    #[schemars(with = "u64")]
    pub identity: ControlPlaneId,
    /// The node's etcd member. It is unset while a single API server keeps the objects in a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdPeer>,
}

/// The etcd member that a control node should have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EtcdPeer {
    /// Name of the etcd member. Every join chooses a new one.
    pub name: String,
    /// URL at which the other members reach it.
    pub url: String,
}

/// A client's right to use one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Grant {
    /// UID of the Volume. The grant does not apply to another volume of the same name.
    pub uid: String,
    /// Name of the Secret with the client's keys for this volume.
    pub secret: String,
}

/// Observed state of a control node's etcd member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// State of the etcd member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdState>,
    /// The list of members with which a new etcd member must start. It is set while the state is `Added`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub initial_cluster: String,
}

/// State of a control node's etcd member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum EtcdState {
    /// It has not been added to etcd yet.
    Pending,
    /// It was added, and has not started yet.
    Added,
    /// It is copying the data, and does not count toward the quorum.
    Learner,
    /// It counts toward the quorum.
    Voter,
}

impl Role {
    /// What a member of this role is called: `user`, `node` or `client`.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Admin | Self::Viewer => "user",
            Self::Node => "node",
            Self::Client => "client",
        }
    }

    /// The name of the Member object of the user, node or client `name`.
    pub fn object_name(self, name: &str) -> String {
        format!("{}.{name}", self.noun())
    }

    /// The identity in the certificate of the user, node or client `name`.
    pub fn identity(self, name: &str) -> Identity {
        let name = name.to_owned();
        match self {
            Self::Admin | Self::Viewer => Identity::User(name),
            Self::Node => Identity::Host(name),
            Self::Client => Identity::Client(name),
        }
    }
}

impl Member {
    /// The name of the user, node or client.
    pub fn short_name(&self) -> &str {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        name.split_once('.').map_or(name, |(_, short)| short)
    }

    /// The etcd member that this node should have.
    pub fn etcd_peer(&self) -> Option<&EtcdPeer> {
        self.spec.control_plane.as_ref()?.etcd.as_ref()
    }

    /// Whether this is a control node whose join is complete.
    pub fn is_control_node(&self) -> bool {
        self.spec.control_plane.is_some() && self.etcd_state().is_none_or(|state| state == EtcdState::Voter)
    }

    /// The state of this node's etcd member.
    pub fn etcd_state(&self) -> Option<EtcdState> {
        self.etcd_peer().map(|_| self.status.as_ref().and_then(|status| status.etcd).unwrap_or(EtcdState::Pending))
    }
}

/// Encodes a SubjectPublicKeyInfo as a Member stores it.
pub fn encode_key(der: &[u8]) -> String {
    STANDARD.encode(der)
}

/// The inverse of [`encode_key`]. Returns `None` for an empty or malformed text.
pub fn decode_key(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok().filter(|der| !der.is_empty())
}

/// Returns the Members of the control nodes. The list is empty on a Kubernetes API server.
pub async fn control_nodes(client: &Client) -> Result<Vec<Member>> {
    match api::<Member>(client).list(&ListParams::default().fields(CONTROL_NODES)).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        result => Ok(result.map_err(api_error)?.items),
    }
}

/// Revokes a user, a node or a client by deleting its Member. Returns whether the Member existed.
pub async fn revoke(client: &Client, role: Role, name: &str) -> Result<bool> {
    match api::<Member>(client).delete(&role.object_name(name), &DeleteParams::default()).await {
        // Kubernetes does not serve the kind, and may deny the request before it says so.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
        Err(kube::Error::Api(status)) if status.code == 403 && !is_served(client).await => Ok(false),
        result => result.map(|_| true).map_err(api_error),
    }
}

/// Whether the API server is the embedded one, which has Members. A server that does not respond counts as embedded.
pub async fn is_served(client: &Client) -> bool {
    let resources = client.list_api_group_resources(&format!("{GROUP}/v1alpha1")).await;
    !matches!(resources, Err(kube::Error::Api(status)) if status.code == 404)
}

/// Yields the Members of all nodes, sorted by name, once they are listed and after every change. Never ends.
pub fn watch_nodes(client: &Client) -> BoxStream<'static, Vec<Member>> {
    let (cache, writer) = reflector::store();
    let events = watcher::watcher(api::<Member>(client), watcher::Config::default().fields("spec.role=node"));
    let events = reflector::reflector(writer, events).default_backoff();
    let lists = events.filter_map(move |event| {
        let is_complete = matches!(event, Ok(Event::InitDone | Event::Apply(_) | Event::Delete(_)));
        future::ready(is_complete.then(|| {
            let mut nodes: Vec<Member> = cache.state().iter().map(|node| node.as_ref().clone()).collect();
            nodes.sort_by_key(ResourceExt::name_any);
            nodes
        }))
    });
    lists.boxed()
}
