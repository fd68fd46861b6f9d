//! The upkeep of etcd, which every API server of a replicated control plane performs: membership changes, snapshots of the
//! objects, and the reclamation of space. etcd itself limits its history only by the number of revisions, not by their size.
//!
//! *Invariants.* The snapshot is at most [`SNAPSHOT_INTERVAL`] behind this server's objects. It is written at once after a
//! Member has changed, so that a recovery does not undo a revocation, and when the server stops.
//!
//! *Failures.* Every step has a deadline, and is repeated until it succeeds.

use std::collections::BTreeMap;
use std::time::Duration;

use addax_api::Node;
use addax_apiserver::store::{Scope, Store, etcd, write_snapshot};
use anyhow::{Context, Result};
use kube::api::PostParams;
use kube::{Client, ResourceExt};
use tokio::time::{Instant, sleep, timeout};

use super::etcd_calls::{self, reclaim};
use super::membership::{self, Change};
use crate::layout::Layout;
use crate::member::{self, EtcdPeer, EtcdState, Member, MemberSpec};
use crate::{api, api_error};

const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);
pub(super) const SPACE_INTERVAL: Duration = Duration::from_secs(2);
const STEP_DEADLINE: Duration = Duration::from_secs(30);

/// The state of each desired etcd member by its name, and the time at which this server first saw that state.
type States = BTreeMap<String, (EtcdState, Instant)>;

/// Runs until the future is dropped.
pub(super) async fn run(layout: &Layout, own: &EtcdPeer, etcd: etcd::Client, store: &Store, client: &Client) {
    let snapshots = async {
        loop {
            let changes = store.watch(Scope::resource(member::RESOURCE, None), store.revision());
            save_snapshot(layout, store).await;
            if let Ok(mut changes) = changes {
                let _ = timeout(SNAPSHOT_INTERVAL, changes.next()).await;
            }
        }
    };
    let space = async {
        let mut reclaimed_size = 0;
        loop {
            attempt("reclaim space in etcd", reclaim(etcd.clone(), &mut reclaimed_size)).await;
            sleep(SPACE_INTERVAL).await;
        }
    };
    let members = async {
        let mut states = States::new();
        loop {
            attempt("change the members of etcd", reconcile(own, etcd.clone(), store, client, &mut states)).await;
            sleep(MEMBERSHIP_INTERVAL).await;
        }
    };
    tokio::join!(snapshots, members, space);
}

/// Clears an alarm that would reject the writes of a starting API server.
pub(super) async fn prepare(etcd: &etcd::Client) {
    attempt("reclaim space in etcd", reclaim(etcd.clone(), &mut 0)).await;
}

pub(super) async fn attempt(what: &str, step: impl Future<Output = Result<()>>) {
    if let Err(error) = timeout(STEP_DEADLINE, step).await.context("etcd does not respond").flatten() {
        tracing::warn!("cannot {what}: {error:#}");
    }
}

/// Writes this server's objects to the snapshot file, from which a lost quorum is recovered.
pub(super) async fn save_snapshot(layout: &Layout, store: &Store) {
    let path = layout.api_snapshot();
    let saved = async {
        let objects = store.list(&Scope::all(), None, None)?;
        anyhow::Ok(tokio::task::spawn_blocking(move || write_snapshot(&path, &objects)).await??)
    };
    if let Err(error) = saved.await {
        tracing::warn!("cannot write {}: {error:#}", layout.api_snapshot().display());
    }
}

/// Makes one change of etcd's membership, or else updates the status of the Members.
async fn reconcile(
    own: &EtcdPeer,
    etcd: etcd::Client,
    store: &Store,
    client: &Client,
    states: &mut States,
) -> Result<()> {
    // etcd lists its members without asking a quorum.
    store.refresh().await?;
    let actual = etcd_calls::members(&etcd).await?;
    let nodes = member::control_nodes(client).await?;
    let desired: Vec<_> = nodes.iter().filter_map(Member::etcd_peer).cloned().collect();
    states.retain(|name, _| desired.iter().any(|peer| peer.name == *name));
    let mut unready = Vec::new();
    for (node, peer) in nodes.iter().filter_map(|node| Some((node, node.etcd_peer()?))) {
        let state = membership::status(peer, &actual).etcd.unwrap_or(EtcdState::Pending);
        let since = states.get(&peer.name).filter(|seen| seen.0 == state).map_or_else(Instant::now, |seen| seen.1);
        states.insert(peer.name.clone(), (state, since));
        // Restored Members that lack this server's member may name no current member at all.
        if desired.contains(own) && membership::is_abandoned(state, since.elapsed()) {
            return cancel_join(client, node.clone()).await;
        }
        // An operator may switch off a machine whose node has failed to start, so that machine must not have a vote.
        if state == EtcdState::Learner && !is_ready(client, node.short_name()).await? {
            unready.extend(actual.iter().filter(|member| member.name == peer.name).map(|member| member.id));
        }
    }
    let mut rejection = Ok(());
    for change in membership::changes(own, &actual, &desired) {
        if matches!(&change, Change::Promote(id) if unready.contains(id)) {
            continue;
        }
        let result = etcd_calls::change_members(&etcd, change.clone()).await;
        if result.is_ok() {
            tracing::info!(?change, "changed the members of etcd");
            return Ok(());
        }
        rejection = result.with_context(|| format!("etcd has rejected {change:?}"));
    }
    for node in nodes {
        let status = node.etcd_peer().map(|peer| membership::status(peer, &actual));
        if status.is_some() && status != node.status {
            let name = node.name_any();
            match api::<Member>(client).replace_status(&name, &PostParams::default(), &Member { status, ..node }).await
            {
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                result => drop(result.map_err(api_error)?),
            }
        }
    }
    rejection
}

async fn is_ready(client: &Client, node: &str) -> Result<bool> {
    let found = api::<Node>(client).get_opt(node).await.map_err(api_error)?;
    Ok(found.is_some_and(|node| node.is_ready()))
}

/// Makes a node whose join was abandoned an ordinary node. The next round removes its learner.
async fn cancel_join(client: &Client, mut node: Member) -> Result<()> {
    node.spec = MemberSpec { control_plane: None, admin_key: String::new(), ..node.spec };
    api::<Member>(client).replace(&node.name_any(), &PostParams::default(), &node).await.map_err(api_error)?;
    tracing::warn!(node = node.short_name(), "the node has not completed its join, and is no longer a control node");
    Ok(())
}
