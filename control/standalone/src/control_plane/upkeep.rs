//! The upkeep of etcd, which every API server of a replicated control plane performs: membership changes, snapshots of the
//! objects, and defragmentation. etcd compacts its history by itself.
//!
//! *Invariants.* The snapshot is at most [`SNAPSHOT_INTERVAL`] behind this server's objects. It is written at once after a
//! Member has changed, so that a recovery does not undo a revocation, and when the server stops.
//!
//! *Failures.* Every step has a deadline, and is repeated until it succeeds.

use std::time::Duration;

use addax_apiserver::store::{Scope, Store, write_snapshot};
use anyhow::{Context, Result};
use etcd_client::{AlarmAction, AlarmOptions, AlarmType, MemberAddOptions};
use kube::api::PostParams;
use kube::{Client, ResourceExt};
use tokio::time::{sleep, timeout};

use super::membership::{self, Actual, Change};
use crate::layout::Layout;
use crate::member::{self, EtcdPeer, Member};
use crate::{api, api_error};

const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);
const DEFRAGMENT_INTERVAL: Duration = Duration::from_secs(600);
const STEP_DEADLINE: Duration = Duration::from_secs(30);
/// Unused bytes in etcd's database above which it is defragmented, if they are also more than the used ones.
const UNUSED_BYTES_MAX: i64 = 128 << 20;

/// Runs until the future is dropped.
pub(super) async fn run(layout: &Layout, own: &EtcdPeer, etcd: etcd_client::Client, store: &Store, client: &Client) {
    let snapshots = async {
        loop {
            let changes = store.watch(Scope::resource(member::RESOURCE, None), store.revision());
            save_snapshot(layout, store).await;
            if let Ok(mut changes) = changes {
                let _ = timeout(SNAPSHOT_INTERVAL, changes.next()).await;
            }
        }
    };
    tokio::join!(
        snapshots,
        repeat("change the members of etcd", MEMBERSHIP_INTERVAL, || reconcile(own, etcd.clone(), store, client)),
        repeat("defragment etcd", DEFRAGMENT_INTERVAL, || defragment(etcd.clone())),
    );
}

async fn repeat<F: Future<Output = Result<()>>>(what: &str, interval: Duration, step: impl Fn() -> F) {
    loop {
        if let Err(error) = timeout(STEP_DEADLINE, step()).await.context("etcd does not respond").flatten() {
            tracing::warn!("cannot {what}: {error:#}");
        }
        sleep(interval).await;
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
async fn reconcile(own: &EtcdPeer, mut etcd: etcd_client::Client, store: &Store, client: &Client) -> Result<()> {
    // etcd lists its members without asking a quorum.
    store.refresh().await?;
    let listed = etcd.member_list().await?;
    let actual = listed.members().iter().map(|member| Actual {
        id: member.id(),
        name: member.name().to_owned(),
        url: member.peer_urls().first().cloned().unwrap_or_default(),
        is_learner: member.is_learner(),
    });
    let actual: Vec<Actual> = actual.collect();
    let nodes = member::control_nodes(client).await?;
    let desired: Vec<_> = nodes.iter().filter_map(Member::etcd_peer).cloned().collect();
    let mut rejection = Ok(());
    for change in membership::changes(own, &actual, &desired) {
        let result = match change.clone() {
            Change::Remove(id) => etcd.member_remove(id).await.map(drop),
            Change::Move(id, url) => etcd.member_update(id, [url]).await.map(drop),
            Change::Promote(id) => etcd.member_promote(id).await.map(drop),
            Change::AddLearner(url) => {
                etcd.member_add([url], Some(MemberAddOptions::new().with_is_learner())).await.map(drop)
            }
        };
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

/// Returns the unused space of this member's database to the file system, and lets a database that was full accept writes.
async fn defragment(mut etcd: etcd_client::Client) -> Result<()> {
    let status = etcd.status().await?;
    let used = status.raft_used_db_size();
    if status.db_size() - used <= used.max(UNUSED_BYTES_MAX) {
        return Ok(());
    }
    etcd.defragment().await?;
    let mut own = AlarmOptions::new();
    own.with_member(status.header().map_or(0, |header| header.member_id()));
    etcd.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(own)).await?;
    tracing::info!(before = status.db_size(), after = used, "defragmented the database of etcd");
    Ok(())
}
