//! Authorization of gRPC calls by the identity in the caller's certificate.
//!
//! *Invariant.* Only the node's own manager can make the agent open a path or run a binary on the node. A compromised
//! node therefore cannot become root on another one. Methods that are not listed here are denied to every other caller.

use addax_credentials::Identity;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use tonic::Status;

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
                | "SnapshotReplica"
                | "PrepareHead"
                | "DiscardHead"
                | "DeleteReplicaSnapshot"
                | "SendSnapshot"
                | "HashSnapshot"
                | "ReadSnapshotBlock"
                | "VerifySnapshot"
                | "CompareSnapshots"
        ),
        Identity::CsiController => method == "CompareSnapshots",
        Identity::CsiNode(_) | Identity::Client(_) | Identity::User(_) => false,
    }
}

/// Rejects a request unless its `Option<Identity>` extension allows it on `node`.
pub(crate) async fn authorize(State(node): State<String>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let message = match request.extensions().get::<Option<Identity>>().and_then(Option::as_ref) {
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
            ("DataPlanes/PutImage", "y-----"),
            ("DataPlanes/UseImage", "y-----"),
            ("DataPlanes/SetProbes", "y-----"),
            ("DataPlanes/Diagnose", "y-----"),
            ("Engines/StartEngine", "yyy---"),
            ("Replicas/DeleteReplica", "yyy---"),
            ("Replicas/ActivateReplica", "yyyy--"),
            ("Replicas/HashSnapshot", "yyyy--"),
            ("Replicas/ReadSnapshotBlock", "yyyy--"),
            ("Replicas/VerifySnapshot", "yyyy--"),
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
