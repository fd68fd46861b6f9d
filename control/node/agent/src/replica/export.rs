//! Drains the sessions of an NVMe-oF subsystem.
//!
//! *Invariants.* [`drain`] returns only when the subsystem has no session or queue pair left, so no I/O of an older engine
//! can still reach the disk (single session, rule 13). It polls the data plane instead of relying on
//! `nvmf_subsystem_remove_host`, because a killed agent may have left that call unfinished.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::error::AgentError;
use crate::rpc::{Client, RpcError};

/// How long draining old sessions may take.
pub const DRAIN_DEADLINE: Duration = Duration::from_secs(15);
const DRAIN_POLL: Duration = Duration::from_millis(20);

/// Ends all sessions except those of `keep`. This includes sessions of hosts that were already removed, in case the
/// agent was killed between removing a host and the end of its sessions.
pub(super) async fn drain(
    client: &Client,
    nqn: &str,
    hosts: BTreeSet<String>,
    keep: Option<&str>,
) -> Result<(), AgentError> {
    let end = Instant::now() + DRAIN_DEADLINE;
    for host in hosts.iter().filter(|host| Some(host.as_str()) != keep) {
        client.nvmf_subsystem_remove_host(nqn, host, DRAIN_DEADLINE).await?;
    }
    wait_drained(client, nqn, end, |host| Some(host) == keep).await
}

/// Waits until `end` for a subsystem to have only sessions of hosts that `is_kept` accepts.
pub(crate) async fn wait_drained(
    client: &Client,
    nqn: &str,
    end: Instant,
    is_kept: impl Fn(&str) -> bool,
) -> Result<(), AgentError> {
    while !is_drained(client, nqn, &is_kept).await? {
        if Instant::now() >= end {
            return Err(AgentError::Unavailable(format!(
                "old sessions of {nqn} were not drained within {DRAIN_DEADLINE:?}; their I/O may still reach the disk"
            )));
        }
        sleep(DRAIN_POLL).await;
    }
    Ok(())
}

async fn is_drained(client: &Client, nqn: &str, is_kept: impl Fn(&str) -> bool) -> Result<bool, RpcError> {
    let controllers = client.nvmf_subsystem_get_controllers(nqn).await?;
    if !controllers.iter().all(|controller| is_kept(&controller.hostnqn)) {
        return Ok(false);
    }
    Ok(client.nvmf_subsystem_qpair_hosts(nqn).await?.iter().all(|host| is_kept(host)))
}

/// Derives a serial number from a UUID. NVMe allows 20 characters.
pub(crate) fn serial(uuid: &Uuid) -> String {
    uuid.simple().to_string().chars().take(20).collect()
}
