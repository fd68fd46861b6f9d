//! Atomic expansion of an open volume (rule 20; ADR 15).
//!
//! The agent queries the agents of all in-sync replicas to check that the replicas have been durably resized. It also
//! checks that this data plane sees the new sizes. The mirror then commits the new size atomically.
//!
//! *Invariants.* The membership record is authoritative for the volume's size, including for repeated requests.
//!
//! *Failures.* [`AgentError::Forbidden`] gives the reason why the volume still has its old size. After
//! [`AgentError::Unavailable`], only the record shows the outcome. Host I/O resumes after [`HOLD`] unless the
//! membership update has started by then.

use std::time::Duration;

use engine_rpc::method;
use engine_rpc::request::Expand;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::snapshots::none;
use super::{EngineOwner, Open, Phase};
use crate::engine::build::{leg_bdev, meta_bdev};
use crate::engine::device::Device;
use crate::error::AgentError;
use crate::rpc::{Client, millis};
use crate::state::{BLOCK_SIZE, DesiredMember, MetaArea};

/// Maximum time for which host I/O is paused before the membership update starts. It is well below the hosts' command
/// timeout.
const HOLD: Duration = Duration::from_secs(8);
/// How long the data plane may take to notice that the replicas have grown.
const NOTICE_DEADLINE: Duration = Duration::from_secs(5);
const NOTICE_POLL: Duration = Duration::from_millis(20);
/// Deadline for updating the record and the superblocks. It allows several attempts to settle an unknown outcome.
const COMMIT_DEADLINE: Duration = Duration::from_secs(30);

impl EngineOwner {
    /// Expands the volume and returns its new size.
    pub(super) async fn expand(&mut self, size: u64) -> Result<u64, AgentError> {
        if let Some(has) = self.recorded_size().await?.filter(|has| *has >= size) {
            return Ok(has);
        }
        self.refresh(true).await;
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{}' is not open now", self.desired.volume)));
        };
        let Device { client, name: mirror } = &open.device;
        let members = open.config.in_sync.clone();
        self.require_grown(&members, size).await?;
        wait_for_resize(client, open, &members, size).await?;
        let expand = Expand { name: mirror.clone(), size_bytes: size, replicas: members, hold_ms: millis(HOLD) };
        client.request_within(method::addax_mirror_expand, &expand, HOLD + COMMIT_DEADLINE).await.map_err(none)?;
        tracing::info!(volume = %self.desired.volume, size, "larger");
        self.refresh(true).await;
        let recorded = self.recorded_size().await?.filter(|has| *has >= size);
        recorded
            .ok_or_else(|| AgentError::Unavailable("another engine has taken over the membership record".to_owned()))
    }

    /// Returns the size in the membership record, or `None` if there is no record yet.
    async fn recorded_size(&self) -> Result<Option<u64>, AgentError> {
        match self.context.membership_store.read(&self.desired.volume).await {
            Ok(record) => Ok(Some(record.size_blocks.saturating_mul(u64::from(BLOCK_SIZE)))),
            Err(mirror_core::RecordError::NotFound) => Ok(None),
            Err(error) => Err(AgentError::Unavailable(format!("cannot read the membership record: {error}"))),
        }
    }

    /// Queries the agents of all in-sync replicas to check that the replicas have been resized.
    async fn require_grown(&self, members: &[String], size: u64) -> Result<(), AgentError> {
        let known = |name: &String| self.desired.members.get(name).cloned();
        let asked = members.iter().map(|name| async move {
            let member: Option<DesiredMember> = known(name);
            let found = match &member {
                Some(member) => self.context.peers.replica(member).await.ok().flatten(),
                None => None,
            };
            match found {
                Some(replica) if replica.size_bytes >= size => Ok(()),
                Some(replica) => {
                    Err(format!("replica '{name}' has a size of {} bytes, but needs {size}", replica.size_bytes))
                }
                None => Err(format!("cannot query the size of replica '{name}'")),
            }
        });
        join_all(asked).await.into_iter().collect::<Result<(), String>>().map_err(AgentError::Forbidden)
    }
}

/// Waits until this data plane's devices for the replicas show the new size. The resize notification is asynchronous.
async fn wait_for_resize(client: &Client, open: &Open, members: &[String], size: u64) -> Result<(), AgentError> {
    let meta = MetaArea::bytes_for(size).map_err(|error| AgentError::Internal(error.to_string()))?;
    let end = Instant::now() + NOTICE_DEADLINE;
    loop {
        let needed = members
            .iter()
            .flat_map(|name| [(leg_bdev(&open.identity, name), size), (meta_bdev(&open.identity, name), meta)]);
        let mut small = None;
        for (device, needed) in needed {
            if client.find_bdev(&device).await?.is_some_and(|found| found.size() < needed) {
                small = Some(device);
                break;
            }
        }
        match small {
            None => return Ok(()),
            Some(device) if Instant::now() >= end => {
                let text = format!("device {device} does not show its new size within {NOTICE_DEADLINE:?}");
                return Err(AgentError::Forbidden(text));
            }
            Some(_) => sleep(NOTICE_POLL).await,
        }
    }
}
