//! Publishing of ReadWriteMany file systems: a node to which the volume is published is a client of its ShareManager.
//!
//! *Invariants.* While a share is active, the volume's ticket belongs to the NFS server, and the controller plugin
//! writes no tickets. Publishing does not wait for the server, which cannot open an encrypted volume until a node has
//! received the passphrase. Unpublishing completes when the server denies the node or has stopped its heartbeat; its
//! successor starts with the current list of clients.

use std::time::Duration;

use addax_api::share_manager::{ShareClient, ShareManagerSpec, service_port};
use addax_api::{Node, Resource, ResourceExt, ShareManager, Volume};
use addax_host::capability::VolumeAccess;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Status;

use super::{Controller, share_address, tickets};
use crate::error::to_status;
use crate::objects::{Backoff, Objects};
use crate::parameters::Context;
use crate::{Map, Result, registration};

/// Time without a heartbeat after which unpublishing no longer waits for the server.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the share has clients, or a server that has not stopped yet.
pub fn is_active(share: &ShareManager) -> bool {
    !share.spec.clients.is_empty() || share.status.as_ref().is_some_and(|status| !status.node_id.is_empty())
}

pub async fn find_active(objects: &Objects, volume: &str) -> Result<Option<ShareManager>> {
    Ok(objects.find(volume).await?.filter(is_active))
}

/// Fails if the volume has an active share.
pub async fn require_inactive(objects: &Objects, volume: &str) -> Result<()> {
    let Some(share) = find_active(objects, volume).await? else { return Ok(()) };
    Err(Status::failed_precondition(match share.spec.clients.keys().next() {
        Some(client) => format!("volume {volume} is shared with {client} over NFS and must be unpublished there first"),
        None => format!("the NFS server of volume {volume} is still stopping; try again later"),
    }))
}

impl Controller {
    /// Allows a node to mount the volume's share, which is created if necessary.
    pub(super) async fn add_client(
        &self,
        volume: &Volume,
        node: &Node,
        how: &VolumeAccess,
        context: &Map,
    ) -> Result<()> {
        let id = volume.name_any();
        let name = node.name_any();
        let context = Context::parse(context)?;
        addax_host::mkfs::check_request(how, &context.mkfs_options).map_err(to_status)?;
        let attachment = self.attachment(&id).await?;
        let share = self.objects.find::<ShareManager>(&id).await?;
        if let Some(why) = share.as_ref().and_then(ShareManager::removed_floating_address) {
            return Err(Status::failed_precondition(why));
        }
        if let Some(user) = tickets::user(&attachment).filter(|_| !share.as_ref().is_some_and(is_active)) {
            return Err(Status::failed_precondition(format!(
                "cannot share volume {id}: it is attached to node {user} and must be detached first"
            )));
        }
        let share = match share {
            Some(share) if is_active(&share) => share,
            // The PersistentVolume may have been corrected since the share was last used.
            Some(_) => {
                let spec = json!({"fsType": how.file_system.map(|file_system| file_system.name()), "mkfsOptions": context.mkfs_options});
                self.objects.patch::<ShareManager>(&id, json!({"spec": spec})).await?
            }
            None => self.create_share(volume, how, &context).await?,
        };
        if share.spec.encrypted != context.encrypted {
            return Err(Status::failed_precondition(format!(
                "cannot publish volume {id} with encrypted: {}, because its ShareManager has the opposite value; \
                 correct the PersistentVolume or the ShareManager",
                context.encrypted
            )));
        }
        if share.spec.clients.get(&name).is_some_and(|client| client.read_only != how.read_only) {
            return Err(Status::already_exists(format!(
                "volume {id} is already published to node {name} with a different access mode"
            )));
        }
        // A node with several interfaces uses either address, depending on whether the service proxy masquerades it.
        let primary = share_address::node_address(node)?;
        let source = registration::source_address(&self.objects, &name).await?.filter(|source| *source != primary);
        let addresses = [primary].into_iter().chain(source).map(|address| address.to_string()).collect();
        let client = ShareClient { addresses, read_only: how.read_only };
        self.objects.patch::<ShareManager>(&id, json!({"spec": {"clients": {name: client}}})).await.map(drop)
    }

    async fn create_share(&self, volume: &Volume, how: &VolumeAccess, context: &Context) -> Result<ShareManager> {
        let id = volume.name_any();
        let spec = ShareManagerSpec {
            port: service_port(&id),
            fs_type: how.file_system.map(|file_system| file_system.name().to_owned()).unwrap_or_default(),
            mkfs_options: context.mkfs_options.clone(),
            encrypted: context.encrypted,
            ..ShareManagerSpec::default()
        };
        let mut share = ShareManager::new(&id, spec);
        share.owner_references_mut().extend(volume.owner_ref(&()));
        share.spec.address = share_address::ensure_service(&self.objects, &share).await?;
        self.objects.create(&share).await
    }

    /// Removes `node` from the clients of a share, or all clients if `node` is empty.
    pub(super) async fn remove_client(&self, share: &ShareManager, node: &str) -> Result<()> {
        let id = share.name_any();
        let clients = if node.is_empty() { Value::Null } else { json!({node: null}) };
        self.objects.patch::<ShareManager>(&id, json!({"spec": {"clients": clients}})).await?;
        let timeout = Backoff::new();
        let mut heartbeat = None;
        let mut changed = Instant::now();
        while let Some(share) = self.objects.find::<ShareManager>(&id).await? {
            let Some(status) = &share.status else { break };
            if heartbeat.replace(status.heartbeat) != Some(status.heartbeat) {
                changed = Instant::now();
            }
            match status.clients.iter().find(|client| node.is_empty() || *client == node) {
                Some(client) if share.admits(client) && changed.elapsed() < HEARTBEAT_TIMEOUT => {
                    timeout.pause(format!("the NFS server of volume {id} still admits node {client}")).await?;
                }
                _ => break,
            }
        }
        Ok(())
    }
}
