//! Making the volume larger while it serves (rule 20, ADR 15).
//!
//! *What it is.* The agent's part: it sees that the replicas in sync have the room, durably, by the word of their own agents, and
//! that this data plane has noticed; the mirror does the rest, all or nothing.
//!
//! *Invariants.* The record says how large the volume is, also to whoever asks again.
//!
//! *When things fail.* [`AgentError::Forbidden`]: the volume has its old size, and why; [`AgentError::Unavailable`] where only the
//! record knows. Hosts go on after [`HOLD`] unless the record is to change by then.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::snapshots::none;
use super::{Open, Owner, Phase};
use crate::engine::build::{leg_bdev, meta_bdev};
use crate::error::AgentError;
use crate::rpc::Client;
use crate::state::{BLOCK_SIZE, MemberWish, MetaArea};

/// Longest time for which hosts are held back before the record is asked to change. A good deal shorter than hosts wait for a
/// command.
const HOLD: Duration = Duration::from_secs(8);
/// How long the data plane may take to notice that the replicas have grown.
const NOTICE_DEADLINE: Duration = Duration::from_secs(5);
const NOTICE_POLL: Duration = Duration::from_millis(20);
/// How long the record and the superblocks may take. A swap of unknown outcome is settled within several of its own deadlines.
const COMMIT_DEADLINE: Duration = Duration::from_secs(30);

impl Owner {
    /// The size of the volume afterwards.
    pub(super) async fn expand(&mut self, size: u64) -> Result<u64, AgentError> {
        if let Some(has) = self.recorded_size().await?.filter(|has| *has >= size) {
            return Ok(has);
        }
        self.look(true).await;
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{}' is not open now", self.wish.volume)));
        };
        let Some((client, mirror)) = open.device.mirror() else {
            let text = "a stock data plane serves the volume as best effort: it cannot grow there";
            return Err(AgentError::Forbidden(text.to_owned()));
        };
        let members = open.config.in_sync.clone();
        self.require_grown(&members, size).await?;
        notice(client, open, &members, size).await?;
        client.addax_mirror_expand(mirror, size, &members, HOLD, COMMIT_DEADLINE).await.map_err(none)?;
        tracing::info!(volume = %self.wish.volume, size, "larger");
        self.look(true).await;
        let recorded = self.recorded_size().await?.filter(|has| *has >= size);
        recorded.ok_or_else(|| AgentError::Unavailable("the record is of another engine by now".to_owned()))
    }

    /// `None` before there is a record.
    async fn recorded_size(&self) -> Result<Option<u64>, AgentError> {
        match self.context.arbiter.read(&self.wish.volume).await {
            Ok(record) => Ok(Some(record.size_blocks.saturating_mul(u64::from(BLOCK_SIZE)))),
            Err(mirror_core::RecordError::NotFound) => Ok(None),
            Err(error) => Err(AgentError::Unavailable(format!("the arbiter: {error}"))),
        }
    }

    /// The agents of all members say that they have the room.
    async fn require_grown(&self, members: &[String], size: u64) -> Result<(), AgentError> {
        let known = |name: &String| self.wish.members.get(name).cloned();
        let asked = members.iter().map(|name| async move {
            let member: Option<MemberWish> = known(name);
            let found = match &member {
                Some(member) => self.context.peers.replica(member).await.ok().flatten(),
                None => None,
            };
            match found {
                Some(replica) if replica.size_bytes >= size => Ok(()),
                Some(replica) => {
                    Err(format!("replica '{name}' has room for {} bytes, not for {size}", replica.size_bytes))
                }
                None => Err(format!("replica '{name}' cannot be asked for its size")),
            }
        });
        join_all(asked).await.into_iter().collect::<Result<(), String>>().map_err(AgentError::Forbidden)
    }
}

/// Waits until the devices by which this data plane reaches the replicas show the room: it is told of it, a moment later.
async fn notice(client: &Client, open: &Open, members: &[String], size: u64) -> Result<(), AgentError> {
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
