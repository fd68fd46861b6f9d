//! Checks requested disks and engine images against the Node and EngineImage objects in the API.
//!
//! *Invariant.* The agent formats a path or runs a binary only if the API declares it for this node. A stolen or forged
//! certificate therefore does not give root on the node.

use addax_api::{EngineImage, NAMESPACE, Node};
use addax_proto::engine_v1 as pb;
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;

use crate::error::AgentError;
use crate::membership_store::READ_DEADLINE;

/// The disks and engine images that the API declares for one node.
#[derive(Clone)]
pub struct Declarations {
    pub(crate) client: Client,
    pub(crate) node: String,
}

impl std::fmt::Debug for Declarations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Declarations").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Declarations {
    async fn require<K>(&self, name: &str, subject: &str, declares: impl FnOnce(K) -> bool) -> Result<(), AgentError>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + std::fmt::Debug,
    {
        let (api, kind) = (Api::<K>::namespaced(self.client.clone(), NAMESPACE), K::kind(&()));
        let unavailable = |error: String| AgentError::Unavailable(format!("cannot read {kind} {name:?}: {error}"));
        let read = tokio::time::timeout(READ_DEADLINE, api.get_opt(name)).await;
        let object =
            read.map_err(|late| unavailable(late.to_string()))?.map_err(|error| unavailable(error.to_string()))?;
        let refusal =
            || AgentError::Forbidden(format!("{kind} {name:?} does not declare {subject}; change its spec first"));
        object.is_some_and(declares).then_some(()).ok_or_else(refusal)
    }

    /// Fails unless the Node's spec lists the disk at the requested path and permits the requested `create` and `erase`
    /// options.
    pub(super) async fn require_disk(&self, request: &pb::PutDiskRequest) -> Result<(), AgentError> {
        let pb::PutDiskRequest { name, path, create, erase, .. } = request;
        self.require(&self.node, &format!("disk {name:?} as requested"), |node: Node| {
            let disk = node.spec.disks.get(name).filter(|disk| disk.path == *path);
            disk.is_some_and(|disk| (disk.create || !create) && (erase.is_empty() || disk.erase == *erase))
        })
        .await
    }

    /// Fails unless the EngineImage has the requested digest. The path is not checked, because the digest identifies
    /// the binary.
    pub(super) async fn require_image(&self, request: &pb::PutImageRequest) -> Result<(), AgentError> {
        self.require(&request.name, "that digest", |image: EngineImage| image.spec.sha256 == request.sha256).await
    }
}
