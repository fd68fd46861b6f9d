//! The registration of a node plugin: the ConfigMap `addax-csi-NODE`, which lists what the node supports.
//!
//! The ConfigMap belongs to the Node and is deleted with it. The Secret of the same name holds the node's host keys.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use addax_api::kubernetes::csi_object_name;
use addax_api::{Node, ObjectMeta, Resource, ResourceExt};
use addax_host::Abilities;
use addax_host::linux::kernel::{self, Features};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;
use tonic::Status;

use crate::Result;
use crate::objects::Objects;

/// The entry of the ConfigMap that holds [`Abilities`] as JSON.
const ENTRY: &str = "capabilities";
/// The entry that holds the IP address from which the node connects to Services. It is empty outside Kubernetes.
const SOURCE_ENTRY: &str = "serviceSourceAddress";
/// The entry that holds the [`Features`] of the node's kernel as JSON.
const KERNEL_ENTRY: &str = "kernel";

/// Creates or updates the ConfigMap.
pub async fn register(objects: &Objects, node: &str, abilities: Abilities) -> Result<()> {
    let name = csi_object_name(node);
    let owner = objects.find::<Node>(node).await?.and_then(|found| found.owner_ref(&()));
    let owner_references = owner.clone().map(|owner| vec![owner]);
    let source = local_source_address().map(|address| address.to_string()).unwrap_or_default();
    let features = tokio::task::spawn_blocking(|| kernel::local().features()).await.unwrap_or_default();
    let data =
        [(ENTRY, json!(abilities).to_string()), (SOURCE_ENTRY, source), (KERNEL_ENTRY, json!(features).to_string())];
    let desired = ConfigMap {
        metadata: ObjectMeta { name: Some(name.clone()), owner_references, ..ObjectMeta::default() },
        data: Some(data.map(|(entry, text)| (entry.to_owned(), text)).into()),
        ..ConfigMap::default()
    };
    let Some(found) = objects.find::<ConfigMap>(&name).await? else { return objects.create(&desired).await.map(drop) };
    if found.data != desired.data || owner.is_some_and(|owner| !found.owner_references().contains(&owner)) {
        objects.patch::<ConfigMap>(&name, json!(desired)).await?;
    }
    Ok(())
}

/// The features that `node` has registered, or `NOT_FOUND`.
pub async fn abilities(objects: &Objects, node: &str) -> Result<Abilities> {
    let found = objects.find::<ConfigMap>(&csi_object_name(node)).await?;
    found.and_then(|found| serde_json::from_str(found.data?.get(ENTRY)?).ok()).ok_or_else(|| {
        Status::not_found(format!("node {node:?} has no registered CSI plugin; start `addax csi node` on it"))
    })
}

/// Returns the kernel features that the plugin of `node` has registered, or `None` if they cannot be read.
pub async fn kernel_features(client: &kube::Client, node: &str) -> Option<Features> {
    let found = Objects(client.clone()).find::<ConfigMap>(&csi_object_name(node)).await.ok()??;
    let data = found.data?;
    serde_json::from_str(data.get(KERNEL_ENTRY)?).ok()
}

/// Returns the source address of this node's route to Services. Connecting a UDP socket sends no packet.
fn local_source_address() -> Option<IpAddr> {
    let service: IpAddr = std::env::var("KUBERNETES_SERVICE_HOST").ok()?.parse().ok()?;
    let any: IpAddr = if service.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((service, 443)).ok()?;
    // With IPVS, every node has the Service's address, which therefore identifies none of them.
    Some(socket.local_addr().ok()?.ip()).filter(|source| *source != service)
}

/// Returns the address from which `node` connects to Services, if it has registered one.
pub async fn source_address(objects: &Objects, node: &str) -> Result<Option<IpAddr>> {
    let found = objects.find::<ConfigMap>(&csi_object_name(node)).await?;
    Ok(found.and_then(|found| found.data?.get(SOURCE_ENTRY)?.parse().ok()))
}
