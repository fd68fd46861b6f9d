//! Changes the identity of the control plane when etcd grows beyond one voter, or shrinks to one (one control plane,
//! rule 39; ADR 87).
//!
//! The image of a sole voter needs no quorum, so it must never have the identity of a control plane with several voters. Each
//! control node derives the same next identity from etcd's committed membership, and one that was down catches up.
//!
//! *Invariants.* A server presents the certificate of an identity before it stores or publishes that identity.
//!
//! *Failures.* Every step is repeated until it succeeds. Clients use the other API servers in the meantime.

use std::time::Duration;

use addax_agent::state::system_disk;
use addax_apiserver::store::Scope;
use addax_apiserver::{Etcd, Server};
use addax_credentials::ControlPlaneId;
use anyhow::Result;
use kube::Client;
use tokio::time::timeout;

use super::{register, superseded, upkeep};
use crate::layout::Layout;
use crate::{member, pki};

/// Time between two checks while no Member changes.
const INTERVAL: Duration = Duration::from_secs(5);
/// Number of handovers that a joining node may have missed. A Member that is further ahead was edited, or was restored from
/// another control plane.
const MISSED_MAX: u64 = 16;

/// Runs until the future is dropped.
pub(super) async fn run(layout: &Layout, etcd: Etcd, server: &Server, client: &Client) {
    let store = &server.api().store;
    loop {
        let changes = store.watch(Scope::resource(member::RESOURCE, None), store.revision());
        upkeep::attempt("update the identity of the control plane", Box::pin(step(layout, &etcd, server, client)))
            .await;
        if let Ok(mut changes) = changes {
            let _ = timeout(INTERVAL, changes.next()).await;
        }
    }
}

/// Returns the identity that a control node must have, given those that the Members have `published`.
fn target(own: ControlPlaneId, published: &[u64], has_several_voters: bool) -> ControlPlaneId {
    let plausible = published.iter().copied().filter(|id| *id <= own.0 + MISSED_MAX);
    ControlPlaneId(plausible.fold(own.0, u64::max)).for_voters(has_several_voters)
}

async fn step(layout: &Layout, etcd: &Etcd, server: &Server, client: &Client) -> Result<()> {
    let store = &server.api().store;
    // etcd lists its members without asking a quorum. That list must not be older than the published identities.
    store.refresh().await?;
    let members = store.list(&Scope::resource(member::RESOURCE, None), None, None)?.entries;
    let published: Vec<_> =
        members.iter().filter_map(|(_, member)| member.value["spec"]["controlPlane"]["identity"].as_u64()).collect();
    let has_several_voters = !superseded::is_only_voter(&layout.require()?, Some(etcd)).await?;
    let mut cluster = layout.require()?;
    let identity = target(cluster.control_plane(), &published, has_several_voters);
    if identity == cluster.control_plane() || cluster.etcd.is_none() {
        return Ok(());
    }
    cluster.advance_control_plane(identity);
    let address = cluster.api_address().ip();
    let identities = cluster.control_planes.clone();
    write(layout, move |layout| pki::name_api_server(&layout.pki(), address, &identities)).await?;
    server.set_tls(&layout.tls(pki::API_SERVER).read()?)?;
    // `addax up` holds the directory's lock while it waits for this server. If it overwrites the change, the next step repeats it.
    let saved = cluster.clone();
    write(layout, move |layout| layout.save(&saved)).await?;
    tracing::info!(%identity, has_several_voters, "the control plane has a new identity");
    register(client, layout, &cluster).await
}

/// Changes files of the directory without blocking the API server on a hung disk.
async fn write(layout: &Layout, change: impl FnOnce(&Layout) -> Result<()> + Send + 'static) -> Result<()> {
    let layout = layout.clone();
    let directory = layout.pki();
    let work = move || change(&layout).map_err(std::io::Error::other);
    Ok(tokio::task::spawn_blocking(move || system_disk::write(&directory, work)).await??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_39_several_voters_never_have_the_identity_of_a_sole_voter() {
        for sole in [ControlPlaneId::FIRST, ControlPlaneId::FIRST.successor(7), ControlPlaneId(1).successor(8)] {
            assert_eq!(target(sole, &[sole.0], false), sole);
            let grown = target(sole, &[sole.0], true);
            let shrunk = target(grown, &[grown.0], false);
            let regrown = target(shrunk, &[shrunk.0], true);
            assert!(sole < grown && grown < shrunk && shrunk < regrown);
            assert_eq!(target(sole, &[regrown.0], true), regrown, "a node catches up");
            assert_eq!(target(grown, &[sole.0, u64::MAX], true), grown, "edited Members change nothing");
        }
    }
}
