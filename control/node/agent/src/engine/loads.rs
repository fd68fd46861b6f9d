//! What the loader of a volume needs from its engine: the facts, the gate and the fill export (ADR 73).
//!
//! *Invariants.* A [`Gate`] belongs to one mirror. While it exists, the owner creates no other mirror for the volume, so a
//! late call cannot release data that only the earlier mirror had.
//!
//! *Failures.* [`AgentError::NotFound`] and [`AgentError::Refused`] end the loader. It retries after any other error.

use std::ops::Range;
use std::time::Duration;

use addax_api::facts::{Loading, SourceEvidence, VolumeFacts};
use engine_rpc::gate::{Demands, WaitDemands};
use engine_rpc::method;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::device::Device;
use super::owner::Command;
use super::{Engines, not_found};
use crate::error::AgentError;
use crate::job_export::JobExport;
use crate::rpc::{CALL_DEADLINE, millis};

/// Duration of one long poll for demands.
const LONG_POLL: Duration = Duration::from_secs(5);
/// Interval of the polls of a volume that gets no long poll.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Limits the long polls, because each of them takes one of the calls that a connection to the data plane allows.
static LONG_POLLS: Semaphore = Semaphore::const_new(crate::rpc::CALLS_MAX / 4);

/// A change to the facts of a load.
#[derive(Debug)]
pub enum LoadChange {
    /// No change, which reads the facts.
    None,
    /// Begins a load, unless it has begun before. See [`Loading`] for the fields.
    Begin { backup: String, source_id: String, size_bytes: u64, evidence: Option<Box<SourceEvidence>> },
    /// Gives the source up.
    Abandon,
    /// Replaces the evidence of the load that has this source.
    Evidence { source_id: String, evidence: Option<Box<SourceEvidence>> },
    /// Records flushed units. It is refused once the mirror, whose [`Gate::ended`] is given, has ended. Only a
    /// commit that ends the load or holds a host's write (`is_awaited`) removes a replica that does not store it.
    Commit {
        ranges: Vec<Range<u64>>,
        missing_bytes: u64,
        is_awaited: bool,
        ended: CancellationToken,
        evidence: Option<Box<SourceEvidence>>,
    },
}

/// A loader's access to an open mirror.
#[derive(Debug)]
pub struct Fill {
    /// The recorded state of the load. The gate has released its loaded units.
    pub loading: Loading,
    /// The only fill export of the mirror. The writes of earlier ones have completed.
    pub export: JobExport,
    pub gate: Gate,
}

/// The gate of one mirror.
#[derive(Debug)]
pub struct Gate {
    pub(super) device: Device,
    /// Cancelled when the mirror has ended, after which the gate must be dropped.
    pub ended: CancellationToken,
    pub(super) _lease: watch::Receiver<()>,
}

impl Gate {
    /// Returns the held I/O that follows `after`, after a bounded wait for it.
    pub async fn demands(&self, after: u64) -> Result<Demands, AgentError> {
        let permit = LONG_POLLS.try_acquire();
        let timeout = if permit.is_ok() { LONG_POLL } else { Duration::ZERO };
        let wait = WaitDemands { name: self.device.name.clone(), after, timeout_ms: millis(timeout) };
        let deadline = timeout + CALL_DEADLINE;
        let found = self.device.client.request_within(method::addax_mirror_gate_wait_demands, &wait, deadline).await?;
        drop(permit);
        if found.demands.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(found)
    }

    /// Marks ranges as readable, writable and failed.
    pub async fn update(
        &self,
        readable: &[Range<u64>],
        writable: &[Range<u64>],
        failed: &[Range<u64>],
    ) -> Result<(), AgentError> {
        Ok(self.device.client.addax_mirror_gate_update(&self.device.name, readable, writable, failed).await?)
    }
}

impl Engines {
    /// Changes the facts of a load, and returns them once they are durable on the replicas. The progress that
    /// [`LoadChange::None`] returns may not be durable yet.
    pub async fn change_load(&self, volume: &str, change: LoadChange) -> Result<VolumeFacts, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::ChangeLoad { change, reply }).await
    }

    /// Gives the loader of this source access to the mirror. Returns `None` if the volume is not loading.
    pub async fn fill(&self, volume: &str, source_id: &str) -> Result<Option<Fill>, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::Fill { source_id: source_id.to_owned(), reply }).await
    }
}
