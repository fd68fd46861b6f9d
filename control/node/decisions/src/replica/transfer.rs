//! Fills the lvol of a snapshot copy from one source, in a task that runs concurrently with the owner.
//!
//! *Invariants.*
//! - A snapshot has its own size, which is that of its volume when it was taken. A source's lvol can be larger, because
//!   replicas are expanded before their volume (atomic expansion, rule 20), and the excess reads as zeroes. A source
//!   needs a target as large as its own lvol, so the task expands the lvol for each source, and shrinks it when the
//!   copy is complete. A larger copy could not become the parent of the replica's head.
//! - The export is removed before completion is reported, so that nothing can write the lvol afterwards.
//!
//! *Failures.* The driver may try another source, because all sources have the same data.
#![allow(async_fn_in_trait, reason = "the agent's futures are `Send`, and those of the simulator are not")]

use std::sync::Arc;

use uuid::Uuid;

use super::driver::Disk;
use super::record::MIB;
use crate::error::AgentError;

/// The state of a transfer. `done` is the byte offset up to which the copy is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyStatus {
    /// The transfer continues.
    Running { done: u64 },
    /// The transfer has ended without success.
    Failed { done: u64 },
    /// The disk has refused the space for the rest of the snapshot.
    Refused,
    /// The lvol has all data, and can no longer be written.
    Complete,
}

/// A replica that holds the snapshot.
pub trait Source {
    /// Returns the size of the source's lvol in bytes.
    async fn size(&mut self) -> Result<u64, AgentError>;
    /// Exports the destination to only this source.
    async fn export(&mut self) -> Result<(), AgentError>;
    /// Makes the source write all remaining parts durably.
    async fn send(&mut self) -> Result<(), AgentError>;
}

/// The lvol into which a snapshot is copied. Nothing else uses it.
#[derive(Debug)]
pub struct Destination<T> {
    /// Name of the replica.
    pub replica: String,
    /// The replica's disk.
    pub disk: Arc<T>,
    /// UUID of the lvol.
    pub lvol: Uuid,
    /// Size of the lvol when the copy is complete, in bytes.
    pub size: u64,
    /// The snapshot of which the lvol is a clone. Only the difference from it is copied.
    pub base: Option<Uuid>,
    /// Byte offset up to which earlier transfers have copied the snapshot.
    pub done: u64,
    /// Whether the copy needs a grant. A head is reserved already, and a droppable snapshot uses only free space.
    pub needs_grant: bool,
}

impl<T: Disk> Destination<T> {
    /// Copies the rest of the snapshot from one source.
    pub async fn receive(&self, source: &mut impl Source) -> Result<(), AgentError> {
        let source_size = source.size().await?;
        // Remove the export of an earlier attempt, whose source may still be writing.
        self.disk.delete_copy_export(&self.replica).await?;
        self.resize(if injected!(CopyNotExpanded) { self.size } else { self.size.max(source_size) }).await?;
        source.export().await?;
        let sent = source.send().await;
        self.disk.delete_copy_export(&self.replica).await?;
        sent?;
        self.resize(self.size).await
    }

    /// Expands or shrinks the lvol.
    async fn resize(&self, size: u64) -> Result<(), AgentError> {
        Ok(self.disk.resize_lvol(&self.lvol.to_string(), size.div_ceil(MIB)).await?)
    }
}
