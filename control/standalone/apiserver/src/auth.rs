//! The interface through which the server asks what the holder of a client certificate may do.
//!
//! *Flow.* The server brings its store up to date, and asks the [`Authorizer`] for a [`Permit`] before each request. The
//! permit then filters the objects that the request reads, and reviews each change before it is committed.
//!
//! *Invariants.* A watch checks its permit before it sends events, and whenever an object in [`Authorizer::scope`] changes.
//! It therefore sends no change that was committed after a revocation.

use std::{fmt, sync::Arc};

use serde_json::Value;

use crate::{error::ApiError, registry::Kind, rest::Api, store::Scope};

/// The attributes of a request that an [`Authorizer`] decides about.
#[derive(Debug, Clone)]
pub struct RequestInfo {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or `deletecollection`.
    pub verb: &'static str,
    /// API group, empty for core.
    pub group: String,
    /// API version.
    pub version: String,
    /// The plural.
    pub resource: String,
    /// Empty for cluster-scoped objects and for all namespaces.
    pub namespace: String,
    /// The name in the path, or the one that the field selector of a list or watch requires. Otherwise empty.
    pub name: String,
    /// `status` or empty.
    pub subresource: String,
}

/// Decides about the requests of clients.
pub trait Authorizer: fmt::Debug + Send + Sync {
    /// Returns the permit for one request. `certificate` is in DER, and was verified against the CA. `request` is `None`
    /// for discovery, OpenAPI, the version and health checks. `api` reads all objects.
    ///
    /// # Errors
    /// 401 if the certificate is not accepted, and 403 if its holder may not make the request.
    fn authorize(
        &self,
        api: &Api,
        certificate: &[u8],
        request: Option<&RequestInfo>,
    ) -> Result<Arc<dyn Permit>, ApiError>;

    /// The objects whose changes can revoke a permit.
    fn scope(&self) -> Scope;
}

/// The rights of one request.
pub trait Permit: fmt::Debug + Send + Sync {
    /// Whether the request would still be authorized with the same rights.
    fn is_valid(&self) -> bool;

    /// Returns the part of an object that the client may read, or `None` if the object is hidden from it.
    fn view(&self, kind: &Kind, object: Arc<Value>) -> Option<Arc<Value>>;

    /// Reviews a write, including one of a status. `old` is null for a creation, and `new` is null for a deletion. Both
    /// are in the stored version.
    ///
    /// # Errors
    /// 403 if the write is forbidden.
    fn admit(&self, kind: &Kind, old: &Value, new: &Value) -> Result<(), ApiError>;
}

impl Api {
    /// Returns the part of an object that the client of this API may read.
    pub(crate) fn view(&self, kind: &Kind, object: Arc<Value>) -> Option<Arc<Value>> {
        match &self.permit {
            Some(permit) => permit.view(kind, object),
            None => Some(object),
        }
    }

    /// Fails with 403 unless the client of this API may make the change.
    pub(crate) fn check_permit(&self, kind: &Kind, old: &Value, new: &Value) -> Result<(), ApiError> {
        self.permit.as_ref().map_or(Ok(()), |permit| permit.admit(kind, old, new))
    }

    /// Whether the client of this API has lost the rights with which its request was authorized.
    pub(crate) fn is_revoked(&self) -> bool {
        self.permit.as_ref().is_some_and(|permit| !permit.is_valid())
    }
}
