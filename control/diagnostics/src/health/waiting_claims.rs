//! The PersistentVolumeClaims that wait for an automatic restore (ADR 114).
//!
//! Such a claim has no Volume, so the CSI controller describes it in an event, which it renews with every attempt.
//!
//! *Failures.* A caller that may not list events sees no waiting claims.

use addax_api::auto_restore::WaitingClaim;
use addax_client::api;
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim};
use kube::{Api, Client};

/// Number of claims that are looked up in Kubernetes.
const CONFIRMED_MAX: usize = 64;

/// Returns the waiting claims, in the order of their names.
pub(super) async fn observe(client: &Client, is_kubernetes: bool) -> Vec<WaitingClaim> {
    let events =
        api::<Event>(client).list(&WaitingClaim::selector()).await.map(|listed| listed.items).unwrap_or_default();
    let mut claims: Vec<_> = events.iter().filter_map(|event| WaitingClaim::of(event, Timestamp::now())).collect();
    claims.sort_by(|a, b| a.claim.cmp(&b.claim));
    if is_kubernetes {
        let mut ended = join_all(claims.iter().take(CONFIRMED_MAX).map(|one| has_ended(client, one))).await.into_iter();
        claims.retain(|_| !ended.next().unwrap_or(false));
    }
    claims
}

/// Whether the claim is known to have been deleted or bound since its last attempt.
async fn has_ended(client: &Client, waiting: &WaitingClaim) -> bool {
    let (namespace, name) = waiting.claim.split_once('/').unwrap_or_default();
    let found = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace).get_opt(name).await;
    found.is_ok_and(|claim| claim.and_then(|claim| claim.spec).is_none_or(|spec| spec.volume_name.is_some()))
}
