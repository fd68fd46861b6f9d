//! Checks requested disks, engine images and backup jobs against the objects in the API.
//!
//! *Invariant.* The agent formats a path, runs a binary or opens a backup target only if the API declares it. A stolen
//! or forged certificate therefore does not give root on the node.

use addax_api::backing_image::{LABEL_BACKING_IMAGE, image_of_copy};
use addax_api::backup_target::BackupTargetSpec;
use addax_api::restore::RestoreStatus;
use addax_api::{BackupTarget, EngineImage, NAMESPACE, Node, Replica, ResourceExt, Snapshot, Volume};
use addax_proto::engine_v1 as pb;
use kube::api::{ListParams, ObjectMeta};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::AgentError;
use crate::membership_store::READ_DEADLINE;

/// A [`BackupTarget`] that keeps the fields of its spec which this release does not know.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = BackupTarget)]
struct Target {
    metadata: ObjectMeta,
    spec: TargetSpec,
}

#[derive(Clone, Debug, Deserialize)]
struct TargetSpec {
    #[serde(flatten)]
    known: BackupTargetSpec,
    #[serde(flatten)]
    unknown: serde_json::Map<String, serde_json::Value>,
}

/// A replica that has a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its name.
    pub replica: String,
    /// `host:port` of its agent.
    pub agent: String,
}

/// What the API declares for one node.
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
    /// Reads an object, or returns `None` if it does not exist.
    pub async fn get<K>(&self, name: &str) -> Result<Option<K>, AgentError>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + std::fmt::Debug,
    {
        let api = Api::<K>::namespaced(self.client.clone(), NAMESPACE);
        let kind = K::kind(&());
        let unavailable = |error: String| AgentError::Unavailable(format!("cannot read {kind} {name:?}: {error}"));
        let read = tokio::time::timeout(READ_DEADLINE, api.get_opt(name)).await;
        read.map_err(|late| unavailable(late.to_string()))?.map_err(|error| unavailable(error.to_string()))
    }

    async fn require<K>(&self, name: &str, subject: &str, declares: impl FnOnce(&K) -> bool) -> Result<K, AgentError>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + std::fmt::Debug,
    {
        let object = self.get::<K>(name).await?;
        let kind = K::kind(&());
        let refusal =
            || AgentError::Forbidden(format!("{kind} {name:?} does not declare {subject}; change its spec first"));
        object.filter(declares).ok_or_else(refusal)
    }

    /// Fails unless the Node's spec lists the disk at the requested path and permits each requested option that cannot be
    /// undone.
    pub(crate) async fn require_disk(&self, request: &pb::PutDiskRequest) -> Result<(), AgentError> {
        let pb::PutDiskRequest { name, path, create, erase, .. } = request;
        self.require(&self.node, &format!("disk {name:?} as requested"), |node: &Node| {
            let disk = node.spec.disks.get(name).filter(|disk| disk.path == *path);
            let disk = disk.filter(|disk| request.delete_damaged.iter().all(|id| disk.delete_damaged.contains(id)));
            disk.is_some_and(|disk| (disk.create || !create) && (erase.is_empty() || disk.erase == *erase))
        })
        .await
        .map(drop)
    }

    /// Fails unless the EngineImage has the requested digest. The path is not checked, because the digest identifies
    /// the binary.
    pub(crate) async fn require_image(&self, request: &pb::PutImageRequest) -> Result<(), AgentError> {
        self.require(&request.name, "that digest", |image: &EngineImage| image.spec.sha256 == request.sha256)
            .await
            .map(drop)
    }

    /// Fails unless the BackupTarget has the requested URL and is not suspended. Returns whether the target is read-only.
    ///
    /// It also fails if the spec has a field of a later release, because that field may protect the backups.
    pub async fn require_backup_target(&self, name: &str, url: &str, is_encrypted: bool) -> Result<bool, AgentError> {
        let declares = |Target { spec, .. }: &Target| {
            let spec = &spec.known;
            spec.url == url && spec.is_encrypted() == is_encrypted && !spec.suspend
        };
        let encryption = if is_encrypted { " with encryption" } else { "" };
        let declared = format!("the URL {}{encryption}", addax_api::redact::url(url));
        let spec = self.require(name, &declared, declares).await?.spec;
        match spec.unknown.keys().next() {
            None => Ok(spec.known.read_only),
            Some(field) => Err(AgentError::Unavailable(format!(
                "BackupTarget {name:?} sets spec.{field}, which this release does not know; upgrade Addax on node {}",
                self.node
            ))),
        }
    }

    /// Fails unless the Volume's status announces an incomplete restore of that backup. Returns that status.
    pub async fn require_restore(&self, volume: &str, backup: &str) -> Result<RestoreStatus, AgentError> {
        let declares = |volume: &Volume| {
            let restore = volume.status.as_ref().and_then(|status| status.restore.as_ref());
            restore.is_some_and(|restore| restore.incomplete && restore.backup == backup)
        };
        let volume = self.require(volume, &format!("a restore of backup {backup:?}"), declares).await?;
        Ok(*volume.status.and_then(|status| status.restore).unwrap_or_default())
    }

    /// Fails unless the Volume asks for an instant restore, and its status names that backup.
    pub async fn require_instant_restore(&self, volume: &str, backup: &str) -> Result<(), AgentError> {
        let declares = |volume: &Volume| {
            let restore = volume.status.as_ref().and_then(|status| status.restore.as_ref());
            volume.spec.instant_restore && restore.is_some_and(|restore| restore.backup == backup)
        };
        self.require(volume, &format!("an instant restore of backup {backup:?}"), declares).await.map(drop)
    }

    /// Fails unless the Volume is imported from this URL, on any node or on this one, and accepts this fingerprint.
    pub async fn require_import_source(&self, volume: &str, url: &str, accepted: &str) -> Result<(), AgentError> {
        let declares = |volume: &Volume| {
            let source =
                volume.spec.import_from.as_ref().filter(|source| {
                    source.url == url && (accepted.is_empty() || source.accepted_fingerprint == accepted)
                });
            source.is_some_and(|source| source.node_id.is_empty() || source.node_id == self.node)
        };
        let subject = format!("an import of {} on node {}", addax_api::redact::url(url), self.node);
        self.require(volume, &subject, declares).await.map(drop)
    }

    /// Fails unless an operator has given up the Volume's source.
    pub async fn require_abandoned_source(&self, volume: &str) -> Result<(), AgentError> {
        self.require(volume, "that its source is abandoned", Volume::abandons_source).await.map(drop)
    }

    /// Returns the BackingImage, and fails unless this node is to import its source file.
    pub async fn require_import(&self, name: &str, uid: &str) -> Result<addax_api::BackingImage, AgentError> {
        let declares = |image: &addax_api::BackingImage| {
            (image.metadata.name.as_deref(), image.metadata.uid.as_deref()) == (Some(name), Some(uid))
                && image.is_importing()
                && image.import_status().is_some_and(|import| import.node_id == self.node)
        };
        self.require(name, "an import on this node", declares).await
    }

    /// Fails unless the Volume exists and has this UUID.
    pub async fn require_volume_uuid(&self, volume: &str, uuid: &str) -> Result<(), AgentError> {
        self.require(volume, &format!("a volume with UUID {uuid}"), |found: &Volume| found.uuid() == uuid)
            .await
            .map(drop)
    }

    /// Returns whether a Snapshot of the volume has this UUID and lists the replica as a holder. An lvol with the
    /// snapshot's name on any other replica may have been taken too late, and may hold other data (consistent
    /// snapshots, rule 19).
    pub async fn holds_snapshot(&self, volume: &str, replica: &str, uuid: &str) -> Result<bool, AgentError> {
        Ok(self.holders(volume, uuid).await?.iter().any(|holder| holder == replica))
    }

    /// Returns the replicas from which `replica` may repair a snapshot or a backing image, or `None` if it is not a holder.
    pub async fn repair_sources(
        &self,
        volume: &str,
        replica: &str,
        uuid: &str,
    ) -> Result<Option<Vec<Holder>>, AgentError> {
        let mut holders: Vec<Replica> = Vec::new();
        if let Some(image) = image_of_copy(replica) {
            holders = self.list(LABEL_BACKING_IMAGE, image).await?;
            holders.retain(|copy| {
                copy.holds_image() && copy.spec.image_copy.as_ref().is_some_and(|of| of.snapshot == uuid)
            });
        } else {
            for name in self.holders(volume, uuid).await? {
                holders.extend(self.get::<Replica>(&name).await?);
            }
            let config = self.get::<Volume>(volume).await?.and_then(|volume| volume.status?.config);
            holders.retain(|holder| config.as_ref().is_none_or(|config| !holder.is_rolled_back(config)));
        }
        let Some(own) = holders.iter().position(|holder| holder.name_any() == replica) else { return Ok(None) };
        holders.remove(own);
        let mut sources = Vec::new();
        for holder in &holders {
            sources.extend(self.with_agent(holder).await?);
        }
        Ok(Some(sources))
    }

    async fn with_agent(&self, replica: &Replica) -> Result<Option<Holder>, AgentError> {
        let status = self.get::<Node>(&replica.spec.node_id).await?.and_then(|node| node.status);
        Ok(status.map(|status| Holder { replica: replica.name_any(), agent: status.agent_address }))
    }

    async fn list<K>(&self, label: &str, value: &str) -> Result<Vec<K>, AgentError>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + std::fmt::Debug,
    {
        let api = Api::<K>::namespaced(self.client.clone(), NAMESPACE);
        let params = ListParams::default().labels(&format!("{label}={value}"));
        let kind = K::kind(&());
        let unavailable =
            |error: String| AgentError::Unavailable(format!("cannot list the {kind}s of {value:?}: {error}"));
        let read = tokio::time::timeout(READ_DEADLINE, api.list(&params)).await;
        Ok(read.map_err(|late| unavailable(late.to_string()))?.map_err(|error| unavailable(error.to_string()))?.items)
    }

    async fn holders(&self, volume: &str, uuid: &str) -> Result<Vec<String>, AgentError> {
        let all = self.list::<Snapshot>(addax_api::LABEL_VOLUME, volume).await?;
        let statuses = all.into_iter().filter_map(|snapshot| snapshot.status).filter(|status| status.uuid == uuid);
        Ok(statuses.flat_map(|status| status.replicas.into_keys()).collect())
    }
}
