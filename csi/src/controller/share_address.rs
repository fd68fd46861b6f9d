//! The stable address of a share on Kubernetes: a Service without a selector, and an EndpointSlice that names the
//! serving node. Both are called `share-VOLUME` and are deleted with the Volume.
//!
//! *Invariants.* Every controller plugin updates the EndpointSlices, so a failover does not wait for a leader election.
//! An update is a compare-and-swap that is based on a later read of the share, so it cannot undo a newer one.
//!
//! *Failures.* A failed update is retried at the share's next heartbeat.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};

use addax_api::share_manager::ShareState;
use addax_api::{Node, ObjectMeta, ResourceExt, ShareManager};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use kube::runtime::{WatchStreamExt, watcher};
use serde_json::json;
use tonic::{Code, Status};

use crate::Result;
use crate::objects::{Objects, is_deleting};

const PORT_NAME: &str = "nfs";
/// Number of heartbeats after which the objects of an unchanged share are checked again.
const RESYNC_HEARTBEATS: i64 = 20;

fn object_name(volume: &str) -> String {
    format!("share-{volume}")
}

fn metadata(share: &ShareManager) -> ObjectMeta {
    // The volume keeps the address between shares, and the share keeps it while the volume's deletion is pending.
    let owners = share.owner_references().iter().cloned().chain(kube::Resource::owner_ref(share, &()));
    let name = Some(object_name(&share.name_any()));
    ObjectMeta { name, owner_references: Some(owners.collect()), ..ObjectMeta::default() }
}

/// Returns the IP address at which other nodes reach a node.
pub fn node_address(node: &Node) -> Result<IpAddr> {
    let agent = node.status.as_ref().and_then(|status| status.agent_address.parse::<SocketAddr>().ok());
    agent.map(|address| address.ip()).ok_or_else(|| {
        Status::unavailable(format!("node {} has not reported its IP address; check its manager", node.name_any()))
    })
}

/// Creates the share's Service if it is missing, and returns its address. A recreated Service gets its previous address.
pub async fn ensure_service(objects: &Objects, share: &ShareManager) -> Result<String> {
    let volume = share.name_any();
    let port = share.spec.port.into();
    let spec = ServiceSpec {
        cluster_ip: Some(share.spec.address.clone()).filter(|address| !address.is_empty()),
        ports: Some(vec![ServicePort { name: Some(PORT_NAME.to_owned()), port, ..ServicePort::default() }]),
        ..ServiceSpec::default()
    };
    let service = match objects.find::<Service>(&object_name(&volume)).await.transpose() {
        Some(found) => found,
        None => objects.create(&Service { metadata: metadata(share), spec: Some(spec), status: None }).await,
    };
    let address = match service {
        Err(status) if status.code() == Code::NotFound => None,
        service => service?.spec.and_then(|spec| spec.cluster_ip),
    };
    address.ok_or_else(|| {
        Status::failed_precondition(format!(
            "cannot share volume {volume}: the API server does not allocate Service addresses; shared file systems \
             require Kubernetes, so use a ReadWriteOnce volume on plain hosts"
        ))
    })
}

/// Returns the node and the port of the running server.
fn server(share: &ShareManager) -> Option<(String, u16)> {
    let status = share.status.as_ref().filter(|status| status.state == ShareState::Running)?;
    Some((status.node_id.clone(), status.port))
}

/// Builds the EndpointSlice. Without a server it has no endpoint, so that connections fail promptly and are retried.
fn endpoint_slice(share: &ShareManager, server: Option<SocketAddr>) -> EndpointSlice {
    let endpoint = server.map(|server| Endpoint {
        addresses: vec![server.ip().to_string()],
        conditions: Some(EndpointConditions { ready: Some(true), ..EndpointConditions::default() }),
        ..Endpoint::default()
    });
    let port = EndpointPort {
        name: Some(PORT_NAME.to_owned()),
        port: Some(server.map_or(share.spec.port, |server| server.port()).into()),
        protocol: Some("TCP".to_owned()),
        app_protocol: None,
    };
    let labels = [
        ("kubernetes.io/service-name".to_owned(), object_name(&share.name_any())),
        ("endpointslice.kubernetes.io/managed-by".to_owned(), "csi.addax.io".to_owned()),
    ];
    EndpointSlice {
        metadata: ObjectMeta { labels: Some(labels.into()), ..metadata(share) },
        address_type: if share.spec.address.contains(':') { "IPv6" } else { "IPv4" }.to_owned(),
        endpoints: endpoint.into_iter().collect(),
        ports: Some(vec![port]),
    }
}

async fn reconcile(objects: &Objects, volume: &str) -> Result<()> {
    let found = objects.find::<EndpointSlice>(&object_name(volume)).await?;
    let share = objects.find::<ShareManager>(volume).await?;
    let Some(share) = share.filter(|share| !is_deleting(share)) else { return Ok(()) };
    let address = match server(&share) {
        Some((node, port)) => Some(SocketAddr::new(node_address(&objects.get(&node).await?)?, port)),
        None => None,
    };
    let desired = endpoint_slice(&share, address);
    match found {
        None => drop(objects.create(&desired).await?),
        Some(found) if found.endpoints == desired.endpoints && found.ports == desired.ports => {}
        Some(found) => {
            let metadata = json!({"resourceVersion": found.resource_version()});
            let patch = json!({"metadata": metadata, "endpoints": desired.endpoints, "ports": desired.ports});
            objects.patch::<EndpointSlice>(&found.name_any(), patch).await?;
        }
    }
    ensure_service(objects, &share).await.map(drop)
}

/// Keeps the Service of every share directed at its server.
pub async fn run(objects: &Objects) -> Infallible {
    let mut events = watcher(objects.api::<ShareManager>(), watcher::Config::default()).default_backoff().boxed();
    let mut reconciled = BTreeMap::new();
    while let Some(event) = events.next().await {
        match event {
            // The floating address of a share that version 0.2 created cannot be the address of a Service.
            Ok(watcher::Event::Apply(share) | watcher::Event::InitApply(share)) if !share.spec.floating => {
                let round = share.status.as_ref().map(|status| status.heartbeat / RESYNC_HEARTBEATS);
                let volume = share.name_any();
                let state = (server(&share), round);
                if reconciled.insert(volume.clone(), state.clone()) != Some(state)
                    && let Err(status) = reconcile(objects, &volume).await
                {
                    reconciled.remove(&volume);
                    // A conflict means that another controller plugin was faster.
                    if status.code() != Code::Aborted {
                        tracing::warn!(volume, "cannot update the Service of the share: {}", status.message());
                    }
                }
            }
            Ok(watcher::Event::Delete(share)) => drop(reconciled.remove(&share.name_any())),
            Ok(watcher::Event::Init) => reconciled.clear(),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot watch ShareManagers"),
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use addax_api::share_manager::ShareManagerSpec;

    use super::*;

    #[test]
    fn the_endpoint_has_the_address_and_the_actual_port_of_the_server() {
        let spec = ShareManagerSpec { address: "2001:db8::1".into(), port: 21000, ..ShareManagerSpec::default() };
        let share = ShareManager::new("v", spec);
        let slice = json!(endpoint_slice(&share, "[2001:db8::2]:21001".parse().ok()));
        assert_eq!(slice["metadata"]["labels"]["kubernetes.io/service-name"], "share-v");
        assert_eq!(slice["addressType"], "IPv6");
        assert_eq!(slice["endpoints"][0]["addresses"], json!(["2001:db8::2"]));
        assert_eq!(slice["ports"][0]["port"], 21001);
        assert!(endpoint_slice(&share, None).endpoints.is_empty());
    }
}
