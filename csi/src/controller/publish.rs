//! ControllerPublishVolume and ControllerUnpublishVolume, implemented with [`tickets`] or, for NFS, with [`shares`].
//!
//! *Invariants.* Publishing completes when the engine admits the node, or waits only for the node to remove an old
//! device. Unpublishing completes when the engine denies the node, so a node that is still running can no longer write.
//! An engine on an unresponsive node is not waited for, because the next engine fences it.

use std::collections::BTreeSet;

use addax_api::access::Frontend;
use addax_api::contents::ContentsVersion;
use addax_api::name::engine_name;
use addax_api::nqn::{LOCAL_HOST, csi_host_nqn};
use addax_api::volume::{CONDITION_ACCESSIBLE, CONDITION_REPLICAS_READY};
use addax_api::{Engine, Node, ResourceExt, Volume, VolumeAttachment};
use addax_host::capability::VolumeAccess;
use addax_host::format_marker::{self, Event};
use addax_host::linux::WITHOUT_KEYS;
use addax_host::linux::kernel::NoAuthentication;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::tickets::{self, PublishMode};
use super::volumes::pending_reason;
use super::{Controller, force_detach, shares};
use crate::error::to_status;
use crate::objects::Backoff;
use crate::{Abilities, Map, Result, pb, registration, required};

/// Key of the publish context that restricts the node to read-only access.
pub(crate) const READ_ONLY: &str = "readOnly";
/// Key of the publish context that makes the node mount the NFS share. The node cannot rely on its capability, because
/// the kubelet passes only the first access mode of a PersistentVolume.
pub(crate) const NFS: &str = "nfs";

/// Returns the host NQN by which an engine identifies a node.
fn host(engine: &Engine, node: &str) -> Option<String> {
    match engine.spec.frontend.is_local() {
        true => (engine.spec.node_id == node).then(|| LOCAL_HOST.to_owned()),
        false => Some(csi_host_nqn(node)),
    }
}

fn admits(engine: &Engine, node: &str) -> bool {
    engine.status.as_ref().zip(host(engine, node)).is_some_and(|(status, host)| status.allowed_hosts.contains(&host))
}

fn should_admit(engine: &Engine, node: &str) -> bool {
    host(engine, node).is_some_and(|host| engine.spec.allowed_hosts.contains(&host))
}

/// Returns the frontend through which a node uses a volume: that of its plugin, unless the volume requests RDMA.
///
/// Every node that shares a volume must be able to serve it, because the engine moves there when the others leave.
fn choose_frontend(volume: &Volume, node: &Node, of_plugin: Frontend) -> Result<Frontend> {
    if volume.spec.frontend != Frontend::Rdma {
        return Ok(of_plugin);
    }
    let lacks_fabrics = (of_plugin != Frontend::Nvmf).then(|| {
        format!(
            "frontend rdma needs NVMe over Fabrics, which the CSI plugin of node {} does not use; see its log",
            node.name_any()
        )
    });
    match node.frontend_obstacle(Frontend::Rdma).or(lacks_fabrics) {
        Some(why) => Err(Status::failed_precondition(format!("cannot publish volume {}: {why}", volume.name_any()))),
        None => Ok(Frontend::Rdma),
    }
}

/// Returns why a node cannot use a volume with TLS. Its data plane counts even if the engine runs elsewhere for now.
fn tls_obstacle(volume: &Volume, node: &Node, can: Abilities) -> Option<&'static str> {
    let reported = node.status.as_ref().filter(|status| !status.data_plane.is_empty());
    Some(if can.frontend == Frontend::Rdma {
        "frontend rdma has no TLS; set the volume's frontend to nvmf"
    } else if can.frontend != Frontend::Nvmf {
        "the node's CSI plugin does not use NVMe/TCP; see its log and its option --frontend"
    } else if reported.is_some_and(|status| !status.capabilities.iter().any(|name| name == "hostTls")) {
        "the node's data plane lacks the capability hostTls; use a node that runs addax-engine"
    } else if !can.keys {
        "the node's CSI plugin has no host keys; start it without --no-host-keys (in the chart, csi.hostKeys=true)"
    } else if !can.tls {
        "the node's CSI plugin has not registered support for TLS; use Linux 6.7 or later with CONFIG_NVME_TCP_TLS, \
         finish any upgrade of Addax, and see the plugin's log"
    } else if volume.spec.host_secrets.contains_key(&csi_host_nqn(&node.name_any())) {
        "spec.hostSecrets of the Volume overrides the node's keys; remove that entry"
    } else {
        return None;
    })
}

impl Controller {
    pub(crate) async fn publish(
        &self,
        request: pb::ControllerPublishVolumeRequest,
    ) -> Result<pb::ControllerPublishVolumeResponse> {
        let id = required("volume_id", &request.volume_id)?;
        let node = required("node_id", &request.node_id)?;
        let how = crate::capability::parse(request.volume_capability.as_ref())?;
        let tls = crate::parameters::requires_tls(&request.volume_context, &how)?;
        let _turn = self.locks.take(&[id]).await?;
        let volume = self.volume(id).await?;
        force_detach::require_released(&volume, node)?;
        let found = self.objects.get::<Node>(node).await?;
        let can = registration::abilities(&self.objects, node).await?;
        let read_only = how.read_only || request.readonly;
        let keys = [read_only.then_some(READ_ONLY), how.nfs.then_some(NFS)];
        let publish_context: Map = keys.into_iter().flatten().map(|key| (key.to_owned(), true.to_string())).collect();
        if how.nfs {
            self.add_client(&volume, &found, &VolumeAccess { read_only, ..how }, &request.volume_context).await?;
            return Ok(pb::ControllerPublishVolumeResponse { publish_context });
        }
        shares::require_inactive(&self.objects, id).await?;
        // A plugin may prefer another frontend after an upgrade, but the engine must keep serving the node's device.
        let has_local_device = volume.spec.frontend.is_local()
            && self.objects.find(id).await?.is_some_and(|attachment| tickets::host(&attachment, node) == LOCAL_HOST);
        let frontend =
            if has_local_device { volume.spec.frontend } else { choose_frontend(&volume, &found, can.frontend)? };
        let can = Abilities { frontend, ..can };
        if tls && let Some(why) = tls_obstacle(&volume, &found, can) {
            return Err(Status::failed_precondition(format!(
                "cannot publish volume {id} to node {node} with TLS: {why}"
            )));
        }
        let terms = PublishMode { block: how.block, read_only, shared: how.shared, follows: can.multipath, tls };
        self.add_ticket(&volume, node, terms, can).await?;
        let timeout = Backoff::new();
        while let Some(why) = self.publish_obstacle(id, node, can.frontend).await? {
            timeout.pause(format!("volume {id} is not attached for node {node} yet: {why}")).await?;
        }
        Ok(pb::ControllerPublishVolumeResponse { publish_context })
    }

    async fn add_ticket(&self, volume: &Volume, node: &str, terms: PublishMode, can: Abilities) -> Result<()> {
        let id = volume.name_any();
        if can.frontend == Frontend::None {
            let features = registration::kernel_features(&self.objects.0, node).await.unwrap_or_default();
            if features.authentication == Some(false) {
                let why = format!("{NoAuthentication}, or {WITHOUT_KEYS}");
                return Err(Status::failed_precondition(format!(
                    "node {node} has no frontend for accessing volumes: {why}"
                )));
            }
            let why = "has no frontend for accessing volumes; load the kernel module nvme-tcp, or the modules fuse and \
             loop, and restart its CSI plugin";
            return Err(Status::failed_precondition(format!("node {node} {why}")));
        }
        // Hold the node's lock from counting its volumes until the ticket is written.
        let _turn = match can.max_volumes {
            0 => None,
            most => {
                let turn = self.locks.take(&[&format!("node {node}")]).await?;
                let all: Vec<VolumeAttachment> = self.objects.list("").await?;
                let others = all.iter().filter(|one| one.spec.volume != id && tickets::nodes(one).contains_key(node));
                if others.count() >= most as usize {
                    return Err(Status::resource_exhausted(format!(
                        "node {node} has reached its limit of {most} volumes (--max-volumes)"
                    )));
                }
                Some(turn)
            }
        };
        let attachment = self.attachment(&id).await?;
        let ready = self.ready_nodes(&attachment, node).await?;
        if tickets::publish(&attachment, volume.uuid(), node, terms, can, &ready)?.is_some() {
            self.set_frontend(volume, can.frontend).await?;
            if tickets::nodes(&attachment).is_empty() {
                // A node plugin of version 0.1 would leave the marker on a raw block volume.
                let is_raw = terms.block && super::volumes::overhead_of(volume) == 0;
                format_marker::record(&self.objects.0, &id, if is_raw { Event::RawAccess } else { Event::Attach })
                    .await
                    .map_err(to_status)?;
            }
        }
        self.change(&id, |now| tickets::publish(now, volume.uuid(), node, terms, can, &ready)).await
    }

    async fn remove_ticket(&self, attachment: &VolumeAttachment, node: &str) -> Result<()> {
        let ready = self.ready_nodes(attachment, node).await?;
        self.change(&attachment.name_any(), |now| Ok(tickets::unpublish(now, node, &ready))).await
    }

    /// Returns the nodes that can run the engine, among `node`, the engine's node and those that have a ticket.
    async fn ready_nodes(&self, attachment: &VolumeAttachment, node: &str) -> Result<BTreeSet<String>> {
        let mut names: BTreeSet<String> = tickets::nodes(attachment).into_keys().collect();
        names.extend(tickets::user(attachment).into_iter().chain([node]).map(str::to_owned));
        let mut ready = BTreeSet::new();
        for name in names {
            if self.objects.find::<Node>(&name).await?.is_some_and(|node| node.is_operational()) {
                ready.insert(name);
            }
        }
        Ok(ready)
    }

    /// Sets the frontend of the volume's next engine.
    async fn set_frontend(&self, volume: &Volume, frontend: Frontend) -> Result<()> {
        if volume.spec.frontend != frontend {
            self.objects.patch::<Volume>(&volume.name_any(), json!({"spec": {"frontend": frontend}})).await?;
        }
        Ok(())
    }

    /// Returns why the node cannot use the volume yet, or `None` if it can.
    async fn publish_obstacle(&self, id: &str, node: &str, frontend: Frontend) -> Result<Option<String>> {
        let attachment: VolumeAttachment = self.objects.get(id).await?;
        let told = attachment.status.as_ref().and_then(|status| status.tickets.get(&tickets::ticket_name(node)));
        let engine = self.objects.find::<Engine>(&engine_name(id)).await?;
        match (told, engine) {
            (_, Some(Engine { spec, status: Some(status), .. })) if status.unsupported && spec.node_id == node => {
                // Without the ticket the engine stops, so that a retry uses the volume's options at that time.
                self.remove_ticket(&attachment, node).await?;
                Err(Status::failed_precondition(format!("node {node} cannot serve volume {id}: {}", status.message)))
            }
            (Some(told), Some(engine)) if told.satisfied && engine.spec.frontend != frontend => {
                // The engine was started earlier with another frontend. Remove the ticket, so that it stops and a retry
                // starts a new one.
                self.remove_ticket(&attachment, node).await?;
                Err(Status::unavailable(format!(
                    "volume {id} is served by another frontend and must be detached first"
                )))
            }
            (Some(told), Some(engine)) if told.satisfied && admits(&engine, node) => Ok(None),
            _ => {
                let volume: Volume = self.objects.get(id).await?;
                // Staging removes an old device, and the kubelet stages a volume only after this call has completed.
                let awaits_staging =
                    attachment.spec.has_stale_device(&csi_host_nqn(node), &ContentsVersion::of(&volume))
                        || tickets::is_withdrawn(&attachment, node);
                if awaits_staging && told.is_some_and(|told| told.satisfied) {
                    return Ok(None);
                }
                let why = pending_reason(&volume, &[CONDITION_ACCESSIBLE, CONDITION_REPLICAS_READY]);
                let first = told.map(|told| told.message.as_str()).filter(|message| !message.is_empty());
                Ok(Some(first.map_or(why, str::to_owned)))
            }
        }
    }

    /// Unpublishes a volume from `node`, or from all nodes if `node` is empty.
    pub(crate) async fn unpublish(&self, id: &str, node: &str) -> Result<pb::ControllerUnpublishVolumeResponse> {
        let _turn = self.locks.take(&[required("volume_id", id)?]).await?;
        force_detach::release(&self.objects, id, node).await?;
        if let Some(share) = shares::find_active(&self.objects, id).await? {
            self.remove_client(&share, node).await?;
            return Ok(pb::ControllerUnpublishVolumeResponse {});
        }
        let Some(attachment) = self.objects.find::<VolumeAttachment>(id).await? else {
            return Ok(pb::ControllerUnpublishVolumeResponse {});
        };
        let nodes =
            if node.is_empty() { tickets::nodes(&attachment).into_keys().collect() } else { vec![node.to_owned()] };
        if tickets::is_held_by_driver(&attachment) {
            format_marker::before_detach(&self.objects.0, id).await;
        }
        for node in &nodes {
            self.remove_ticket(&attachment, node).await?;
        }
        let timeout = Backoff::new();
        while let Some(engine) = self.objects.find::<Engine>(&engine_name(id)).await? {
            // In this case the local host that the engine admits is another client, not the driver.
            let is_foreign = engine.spec.frontend.is_local() && tickets::foreign(&attachment).is_some();
            match nodes.iter().find(|node| admits(&engine, node) || should_admit(&engine, node)) {
                Some(node) if !is_foreign => {
                    timeout.pause(format!("the engine of volume {id} still admits node {node}")).await?
                }
                _ => break,
            }
        }
        Ok(pb::ControllerUnpublishVolumeResponse {})
    }

    /// Waits for the VolumeAttachment, which a manager creates shortly after the Volume.
    pub(super) async fn attachment(&self, id: &str) -> Result<VolumeAttachment> {
        let timeout = Backoff::new();
        loop {
            match self.objects.find(id).await? {
                Some(found) => return Ok(found),
                None => timeout.pause(format!("no manager has reconciled volume {id} yet")).await?,
            }
        }
    }

    /// Applies the patch that `decide` returns to an attachment, and retries after a conflict.
    pub(super) async fn change(
        &self,
        id: &str,
        decide: impl Fn(&VolumeAttachment) -> Result<Option<Value>>,
    ) -> Result<()> {
        let timeout = Backoff::new();
        loop {
            let Some(found) = self.objects.find(id).await? else { return Ok(()) };
            let Some(patch) = decide(&found)? else { return Ok(()) };
            match self.objects.patch::<VolumeAttachment>(id, patch).await {
                Err(status) if status.code() == Code::Aborted => timeout.pause(status.message()).await?,
                other => return other.map(drop),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeSpec;
    use addax_api::node::{NodeSpec, NodeStatus};

    use super::*;

    #[test]
    fn tls_is_rejected_wherever_it_cannot_be_enforced() {
        let registration = json!({"frontend": "nvmf", "multipath": true, "keys": true, "maxVolumes": 0});
        let older: Abilities = serde_json::from_value(registration).unwrap();
        let able = Abilities { tls: true, ..older };
        let node = |capability: &str| {
            let capabilities = vec![capability.to_owned()];
            let status = NodeStatus { data_plane: "any".into(), capabilities, ..NodeStatus::default() };
            Node { status: Some(status), ..Node::new("n", NodeSpec::default()) }
        };
        let mut volume = Volume::new("v", VolumeSpec::with_size(1));
        assert_eq!(tls_obstacle(&volume, &node("hostTls"), able), None);
        for (capability, can, cause) in [
            ("rdma", able, "data plane"),
            ("hostTls", older, "has not registered"),
            ("hostTls", Abilities { keys: false, ..able }, "--no-host-keys"),
            ("hostTls", Abilities { frontend: Frontend::Ublk, ..able }, "--frontend"),
            ("hostTls", Abilities { frontend: Frontend::Rdma, ..able }, "rdma"),
        ] {
            assert!(tls_obstacle(&volume, &node(capability), can).unwrap().contains(cause), "{cause}");
        }
        volume.spec.host_secrets.insert(csi_host_nqn("n"), "other".to_owned());
        assert!(tls_obstacle(&volume, &node("hostTls"), able).is_some());
    }

    #[test]
    fn an_rdma_volume_never_falls_back_to_another_frontend() {
        let choose = |frontend, capability: &str, of_plugin| {
            let capabilities = vec![capability.to_owned()];
            let status = NodeStatus { data_plane: "addax-spdk".into(), capabilities, ..NodeStatus::default() };
            let node = Node { status: Some(status), ..Node::new("n", NodeSpec::default()) };
            let volume = Volume::new("v", VolumeSpec { frontend, ..VolumeSpec::with_size(1) });
            choose_frontend(&volume, &node, of_plugin).map_err(|status| status.code())
        };
        assert_eq!(choose(Frontend::Nvmf, "rdma", Frontend::Ublk), Ok(Frontend::Ublk));
        assert_eq!(choose(Frontend::Rdma, "rdma", Frontend::Nvmf), Ok(Frontend::Rdma));
        assert_eq!(choose(Frontend::Rdma, "rdma", Frontend::Ublk), Err(Code::FailedPrecondition));
        assert_eq!(choose(Frontend::Rdma, "pci", Frontend::Nvmf), Err(Code::FailedPrecondition));
    }
}
