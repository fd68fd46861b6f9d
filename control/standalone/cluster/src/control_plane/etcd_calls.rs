//! The calls with which a control node administers its etcd member.
//!
//! *Failures.* The calls have no deadline, so the caller must set one.

use std::time::Duration;

use addax_apiserver::TlsConfig;
use anyhow::{Context, Result};
use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Certificate, Client, CompactionOptions, ConnectOptions, Identity,
    MemberAddOptions, TlsOptions,
};
use tokio::time::sleep;

use super::membership::{Actual, Change};
use super::upkeep::SPACE_INTERVAL;

/// Size of etcd's database above which space is reclaimed, if the size has also doubled since the last time.
const DATABASE_BYTES_MAX: i64 = 256 << 20;

/// Returns a client of the member at `url`, which connects on demand.
pub(super) async fn connect(url: String, tls: TlsConfig) -> Result<Client> {
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(tls.ca_pem))
        .identity(Identity::from_pem(tls.cert_pem, tls.key_pem));
    let options = ConnectOptions::new().with_tls(tls).with_connect_timeout(Duration::from_secs(2));
    Client::connect([url], Some(options)).await.context("cannot create a client of etcd")
}

/// Lists the members that this member knows. It does not ask a quorum.
pub(crate) async fn members(etcd: &Client) -> Result<Vec<Actual>> {
    let listed = etcd.clone().member_list().await?;
    let members = listed.members().iter().map(|member| Actual {
        id: member.id(),
        name: member.name().to_owned(),
        url: member.peer_urls().first().cloned().unwrap_or_default(),
        is_learner: member.is_learner(),
    });
    Ok(members.collect())
}

/// Requests one change of the membership.
pub(super) async fn change_members(etcd: &Client, change: Change) -> Result<()> {
    let mut etcd = etcd.clone();
    match change {
        Change::Remove(id) => drop(etcd.member_remove(id).await?),
        Change::Move(id, url) => drop(etcd.member_update(id, [url]).await?),
        Change::Promote(id) => drop(etcd.member_promote(id).await?),
        Change::AddLearner(url) => drop(etcd.member_add([url], Some(MemberAddOptions::new().with_is_learner())).await?),
    }
    Ok(())
}

/// Discards the history and shrinks this member's database if it has grown, or if any member has reached its quota.
/// `reclaimed_size` is the size in bytes after the last time.
pub(super) async fn reclaim(mut etcd: Client, reclaimed_size: &mut i64) -> Result<()> {
    // The API server already reports a member that is down.
    let Ok(status) = etcd.status().await else { return Ok(()) };
    let header = status.header().context("its status has no header")?;
    if status.leader() == 0 || status.is_learner() {
        return Ok(());
    }
    let mut full = Vec::new();
    // The list of alarms costs a write to the Raft log.
    if !status.errors().is_empty() {
        let listed = etcd.alarm(AlarmAction::Get, AlarmType::Nospace, None).await?;
        full.extend(listed.alarms().iter().map(|alarm| alarm.member_id()));
    }
    if full.is_empty() && status.db_size() <= DATABASE_BYTES_MAX.max(2 * *reclaimed_size) {
        return Ok(());
    }
    // This fails if another server has already compacted the same revision.
    if let Err(error) = etcd.compact(header.revision(), Some(CompactionOptions::new().with_physical())).await {
        tracing::info!("etcd has not compacted its history: {error}");
    }
    // A defragmentation blocks the member, so one that fails is repeated only for an alarm or after further growth.
    *reclaimed_size = status.db_size();
    etcd.defragment().await?;
    *reclaimed_size = etcd.status().await?.db_size();
    tracing::info!(before = status.db_size(), after = *reclaimed_size, "reclaimed space in the database of etcd");
    // The alarm of a lost member also blocks all writes. A running member first gets the time to notice its own alarm, and
    // raises it again if it is still full.
    if full.iter().any(|member| *member != header.member_id()) {
        sleep(2 * SPACE_INTERVAL).await;
    }
    for member in full {
        let mut options = AlarmOptions::new();
        options.with_member(member);
        etcd.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(options)).await?;
    }
    Ok(())
}
