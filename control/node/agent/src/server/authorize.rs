//! Authorization of gRPC calls by the identity in the caller's certificate.
//!
//! *Invariant.* Only the node's own manager can make the agent open a path or run a binary on the node. A compromised
//! node therefore cannot become root on another one. Methods that are not listed here are denied to every other caller.
//! The agent serves no manager or engine of another control plane (one control plane, rule 39).

use std::collections::BTreeMap;

use addax_credentials::{ControlPlaneId, Identity};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::watch;
use tonic::Status;

/// The keys of an agent's callers, each as the SubjectPublicKeyInfo of its certificate.
#[derive(Clone, Debug, Default)]
pub struct CallerKeys {
    /// The identity of each accepted caller. The removal of a key closes its connections.
    pub accepted: BTreeMap<Vec<u8>, Identity>,
    /// The keys that were accepted once, and no longer are. Their engines lose access to this node's replicas. A key that is
    /// merely unknown keeps that access, because `accepted` may be incomplete.
    pub revoked: Vec<Vec<u8>>,
    /// The names of the control nodes.
    pub control_nodes: Vec<String>,
}

/// The current [`CallerKeys`].
pub type Callers = watch::Receiver<CallerKeys>;

/// The request extension with the caller's key in Base64, if the agent has [`Callers`].
#[derive(Clone, Debug)]
pub(crate) struct CallerKey(pub(crate) Option<String>);

/// Whether `caller` may call the method at `path` (`/PACKAGE.SERVICE/METHOD`) on the agent of `node`.
fn is_allowed(caller: &Identity, node: &str, path: &str) -> bool {
    if path == "/addax.backup.v1.Backups/RunJob" {
        // The backup controller may run on any node. The agent checks each job against the API.
        return matches!(caller, Identity::Admin | Identity::Manager(_) | Identity::Host(_));
    }
    if path.starts_with("/addax.backup.v1.Backups/") {
        return *caller == Identity::Admin;
    }
    let Some((service, method)) = path.strip_prefix("/addax.engine.v1.").and_then(|call| call.split_once('/')) else {
        return path.starts_with("/grpc.health.v1.Health/");
    };
    match caller {
        Identity::Admin => true,
        Identity::Manager(own) | Identity::Host(own) if own == node => true,
        // Another node's manager takes over volumes and replicas while this node's manager is down.
        Identity::Manager(_) | Identity::Host(_) => {
            matches!(service, "Replicas" | "Engines" | "Events") || matches!(method, "ListDisks" | "GetIoStats")
        }
        Identity::Agent(_) => matches!(
            method,
            "ListReplicas"
                | "ActivateReplica"
                | "RecordFacts"
                | "PrepareSnapshot"
                | "SnapshotReplica"
                | "PrepareHead"
                | "DiscardHead"
                | "PrepareFallback"
                | "DeleteReplicaSnapshot"
                | "SendSnapshot"
                | "HashSnapshot"
                | "ReadSnapshotBlock"
                | "CompareSnapshots"
        ),
        Identity::CsiController => method == "CompareSnapshots",
        Identity::CsiNode(_) | Identity::Client(_) | Identity::User(_) => false,
    }
}

/// Whether a caller that has `stated` its control plane belongs to another one than `own`.
///
/// A control node that states none can belong only to the first control plane.
fn is_foreign(own: ControlPlaneId, stated: Option<ControlPlaneId>, is_control_node: bool) -> bool {
    stated.or(is_control_node.then_some(ControlPlaneId::FIRST)).is_some_and(|other| other != own)
}

/// Rejects a request unless its `Option<Identity>` extension allows it on `node`.
pub(crate) async fn authorize(
    State((node, callers)): State<(String, Option<Callers>)>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let caller = request.extensions().get::<Option<Identity>>().and_then(Option::as_ref);
    let is_control_node = match (caller, &callers) {
        (Some(Identity::Host(name)), Some(callers)) => callers.borrow().control_nodes.contains(name),
        _ => false,
    };
    let stated = ControlPlaneId::of_call(request.headers());
    // The node's own manager may learn of a handover before its agent, and would then report the node as not ready.
    let is_own_manager = caller.and_then(Identity::managed_node) == Some(node.as_str());
    if !is_own_manager && ControlPlaneId::current().is_some_and(|own| is_foreign(own, stated, is_control_node)) {
        // The error is temporary, because the nodes do not learn of a handover at the same moment.
        let message = format!(
            "node {node} belongs to another control plane than the caller; if this persists, add the outdated node again with \
             `addax join`"
        );
        return Status::unavailable(message).into_http();
    }
    let message = match caller {
        Some(caller) if is_allowed(caller, &node, path) => return next.run(request).await,
        Some(caller) => format!("{caller} may not call {path} on node {node}; only that node's manager may"),
        None => "the client certificate has no Addax identity; use a common name such as addax:host:NODE".to_owned(),
    };
    Status::permission_denied(message).into_http()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_39_only_callers_of_the_same_control_plane_are_served() {
        let first = ControlPlaneId::FIRST;
        let own = first.successor(1);
        assert!(!is_foreign(own, Some(own), true));
        for other in [first, first.successor(2), own.successor(1)] {
            assert!(is_foreign(own, Some(other), false) && is_foreign(other, Some(own), false));
        }
        // These callers state no control plane.
        assert!(!is_foreign(first, None, true) && !is_foreign(own, None, false));
        assert!(is_foreign(own, None, true));
    }

    #[test]
    fn each_identity_can_call_only_what_its_role_needs() {
        let own = || "own".to_owned();
        let other = || "other".to_owned();
        let callers = [
            Identity::Manager(own()),
            Identity::Manager(other()),
            Identity::Host(other()),
            Identity::Agent(own()),
            Identity::CsiController,
            Identity::CsiNode(own()),
        ];
        for (call, expected) in [
            ("Disks/PutDisk", "y-----"),
            ("Disks/RemoveDisk", "y-----"),
            ("Disks/ListDevices", "y-----"),
            ("DataPlanes/PutImage", "y-----"),
            ("DataPlanes/UseImage", "y-----"),
            ("DataPlanes/SetProbes", "y-----"),
            ("DataPlanes/Diagnose", "y-----"),
            ("Engines/StartEngine", "yyy---"),
            ("Replicas/DeleteReplica", "yyy---"),
            ("Replicas/ActivateReplica", "yyyy--"),
            ("Replicas/HashSnapshot", "yyyy--"),
            ("Replicas/ReadSnapshotBlock", "yyyy--"),
            ("Replicas/CompareSnapshots", "yyyyy-"),
            ("Backups/RunJob", "yyy---"),
            ("Backups/UploadImage", "------"),
            ("Backups/ReadSnapshot", "------"),
        ] {
            let package = if call.starts_with("Backups") { "backup" } else { "engine" };
            let allowed =
                callers.iter().map(|caller| is_allowed(caller, "own", &format!("/addax.{package}.v1.{call}")));
            assert_eq!(
                allowed.map(|is_allowed| if is_allowed { 'y' } else { '-' }).collect::<String>(),
                expected,
                "{call}"
            );
        }
    }
}
