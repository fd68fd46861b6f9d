//! Authentication and authorization on the embedded API server (ADR 68).
//!
//! | Role | Rights |
//! |---|---|
//! | Administrator | Everything. |
//! | Viewer | Reads everything except Secrets. |
//! | Node | Those of a node under the chart; see `node`. |
//! | Client | Sees and attaches the volumes that it was granted; see [`client`]. |
//!
//! Every role can list the control nodes, so that it finds the other API servers.
//!
//! *Invariants.* A request is allowed only if a [`Member`] has the public key of its certificate. The one exception is the
//! administrator's certificate of the server's own machine, so that no change of objects locks out that machine's owner.
//! Whatever no rule allows is denied.

pub mod agents;
pub mod client;
pub mod grants;
mod node;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use addax_api::NAMESPACE;
use addax_apiserver::auth::{Authorizer, Permit, RequestInfo};
use addax_apiserver::error::ApiError;
use addax_apiserver::registry::Kind;
use addax_apiserver::rest::Api;
use addax_apiserver::store::{Key, Scope};
use addax_credentials::{Identity, public_key};
use kube::Resource;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::member::{self, Member, Role};

/// The authorizer of one API server.
#[derive(Debug)]
pub struct Roles {
    /// Public key of the administrator's certificate on this machine, encoded as in a Member.
    pub admin_key: String,
}

/// The permit of a member.
#[derive(Debug)]
struct Rights {
    /// The API without restrictions.
    api: Api,
    role: Role,
    member: Member,
    /// The Member as it was stored when the request was authorized.
    stored: Arc<Value>,
    request: Option<RequestInfo>,
}

/// The permit of the machine's own administrator.
#[derive(Debug)]
struct Owner;

/// The key under which the store keeps an object of the Addax namespace.
pub(crate) fn key<K: Resource<DynamicType = ()>>(name: &str) -> Key {
    Key::new(format!("{}.{}", K::plural(&()), K::group(&())), NAMESPACE, name)
}

/// Reads an object of the Addax namespace from the store. One that does not parse counts as absent.
fn stored<K: Resource<DynamicType = ()> + DeserializeOwned>(api: &Api, name: &str) -> Option<K> {
    K::deserialize(api.store.get(&key::<K>(name))?.value.as_ref()).ok()
}

fn is_read(request: &RequestInfo) -> bool {
    matches!(request.verb, "get" | "list" | "watch")
}

fn is_secret(group: &str, resource: &str) -> bool {
    group.is_empty() && resource == "secrets"
}

/// Finds the Member that has registered `public_key` for `identity`.
fn find_member(api: &Api, identity: &Identity, public_key: &str) -> Option<Arc<Value>> {
    let name = match identity {
        Identity::Host(name) => Role::Node.object_name(name),
        Identity::Client(name) => Role::Client.object_name(name),
        Identity::User(name) => Role::Admin.object_name(name),
        Identity::Admin => {
            let members = api.store.list(&Scope::resource(member::RESOURCE, Some(NAMESPACE.to_owned())), None, None);
            let mut members = members.ok()?.entries.into_iter().map(|(_, entry)| entry.value);
            return members.find(|member| member["spec"]["adminKey"] == public_key);
        }
        Identity::Manager(_) | Identity::Agent(_) | Identity::CsiNode(_) | Identity::CsiController => return None,
    };
    let member = api.store.get(&key::<Member>(&name))?.value;
    (member["spec"]["publicKey"] == public_key).then_some(member)
}

impl Authorizer for Roles {
    fn authorize(
        &self,
        api: &Api,
        certificate: &[u8],
        request: Option<&RequestInfo>,
    ) -> Result<Arc<dyn Permit>, ApiError> {
        let (identity, key) = Identity::from_certificate(certificate)
            .zip(public_key(certificate).map(|der| member::encode_key(&der)))
            .ok_or_else(|| ApiError::unauthorized("the client certificate has no Addax identity"))?;
        if key == self.admin_key {
            return Ok(Arc::new(Owner));
        }
        let revoked = || {
            ApiError::unauthorized(format!(
                "the certificate of {identity} was revoked, or was replaced by a newer one; ask an administrator for a new \
                 token"
            ))
        };
        let stored = find_member(api, &identity, &key).ok_or_else(revoked)?;
        let member: Member = serde::Deserialize::deserialize(stored.as_ref()).map_err(|_| revoked())?;
        // A finalizer must not delay a revocation.
        if member.metadata.deletion_timestamp.is_some() {
            return Err(revoked());
        }
        let role = if identity == Identity::Admin { Role::Admin } else { member.spec.role };
        let rights = Rights { api: api.clone(), role, member, stored, request: request.cloned() };
        rights.check().map_err(|why| ApiError::new(403, "Forbidden", why))?;
        Ok(Arc::new(rights))
    }

    fn scope(&self) -> Scope {
        Scope::resource(member::RESOURCE, None)
    }
}

impl Rights {
    /// Checks the verb, the resource and the name of the request.
    fn check(&self) -> Result<(), String> {
        let Some(request) = &self.request else { return Ok(()) };
        let is_in_namespace = request.namespace == NAMESPACE;
        let result = match self.role {
            Role::Admin => Ok(()),
            _ if request.group == member::GROUP && is_read(request) && is_in_namespace => Ok(()),
            Role::Viewer if !is_read(request) => Err("this user is read-only"),
            Role::Viewer if is_secret(&request.group, &request.resource) => Err("only an administrator may"),
            Role::Viewer => Ok(()),
            Role::Node | Role::Client if !is_in_namespace => Err("only a user may"),
            Role::Node => node::authorize(&self.api, self.member.short_name(), request),
            Role::Client => client::authorize(&self.api, &self.member, request),
        };
        result.map_err(|why| {
            let RequestInfo { verb, resource, name, .. } = request;
            let object = if name.is_empty() { resource.clone() } else { format!("{resource} {name:?}") };
            format!("{} {} may not {verb} {object}: {why}", self.role.noun(), self.member.short_name())
        })
    }

    fn view_member(&self, member: &Value) -> Option<Value> {
        let is_own = member["metadata"]["uid"] == self.stored["metadata"]["uid"];
        let is_node = member["spec"]["role"] == "node";
        if is_own || self.role == Role::Viewer || (self.role == Role::Node && is_node) {
            let mut member = member.clone();
            member["spec"].as_object_mut()?.shift_remove("token");
            return Some(member);
        }
        let mut control_plane = member["spec"]["controlPlane"].as_object()?.clone();
        control_plane.retain(|field, _| field == "server" || field == "identity");
        let metadata = &member["metadata"];
        Some(json!({
            "apiVersion": member["apiVersion"], "kind": member["kind"],
            "metadata": {"name": metadata["name"], "namespace": NAMESPACE, "resourceVersion": metadata["resourceVersion"]},
            "spec": {"role": "node", "controlPlane": control_plane},
        }))
    }
}

impl Permit for Rights {
    fn is_valid(&self) -> bool {
        let name = self.member.metadata.name.as_deref().unwrap_or_default();
        let Some(current) = self.api.store.get(&key::<Member>(name)) else { return false };
        let is_unchanged = |pointer| current.value.pointer(pointer) == self.stored.pointer(pointer);
        ["/spec", "/metadata/uid", "/metadata/deletionTimestamp"].into_iter().all(is_unchanged) && self.check().is_ok()
    }

    fn view(&self, kind: &Kind, object: Arc<Value>) -> Option<Arc<Value>> {
        match self.role {
            Role::Admin => Some(object),
            _ if kind.group == member::GROUP => self.view_member(&object).map(Arc::new),
            Role::Node | Role::Client if is_secret(&kind.group, &kind.plural) => {
                let view = Arc::new(host_keys_of(&object));
                if self.role == Role::Node { Some(view) } else { client::view(&self.api, &self.member, kind, view) }
            }
            Role::Viewer | Role::Node => Some(object),
            Role::Client => client::view(&self.api, &self.member, kind, object),
        }
    }

    fn admit(&self, kind: &Kind, old: &Value, new: &Value) -> Result<(), ApiError> {
        let result = match self.role {
            Role::Admin => Ok(()),
            Role::Viewer => Err("this user is read-only"),
            Role::Node => node::admit(self.member.short_name(), kind, old, new),
            Role::Client => client::admit(&self.api, &self.member, kind, old, new),
        };
        let name = [old, new].into_iter().find_map(|object| object["metadata"]["name"].as_str());
        result.map_err(|why| ApiError::forbidden(kind.about(name.unwrap_or_default()), why))
    }
}

/// Reduces a Secret to its version and its host keys. Annotations can repeat the other entries, so they are dropped too.
fn host_keys_of(secret: &Value) -> Value {
    use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK};
    let pick = |from: &Value, fields: &[&str]| -> Value {
        fields.iter().filter_map(|field| Some((*field, from.get(field)?.clone()))).collect()
    };
    json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": pick(&secret["metadata"], &["name", "namespace", "uid", "resourceVersion"]),
        "data": pick(&secret["data"], &[ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK]),
    })
}

impl Permit for Owner {
    fn is_valid(&self) -> bool {
        true
    }

    fn view(&self, _: &Kind, object: Arc<Value>) -> Option<Arc<Value>> {
        Some(object)
    }

    fn admit(&self, _: &Kind, _: &Value, _: &Value) -> Result<(), ApiError> {
        Ok(())
    }
}
