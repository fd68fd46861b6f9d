//! Making a replica larger (rule 20).
//!
//! *What it is.* The owner's step that gives the replica's lvols room for a larger volume, while an engine uses them. What is new
//! reads as zeroes (rule 5). The volume itself grows later, by its record.
//!
//! *Invariants.*
//! - The record has the size only when every lvol has it durably: the meta area, the head that is served, and those beside it,
//!   which a promote may change over to.
//! - Nothing shrinks: a replica that is larger than asked stays so, and does no harm.
//!
//! *When things fail.* [`AgentError`]; the replica serves on in its old size, and lvols that are larger already stay so. While its
//! disk is away nothing is done: whoever asked sees the size that it has, and asks again.

use super::owner::Owner;
use crate::disk::Claim;
use crate::error::AgentError;
use crate::state::{MetaArea, ReplicaRecord};

impl Owner {
    pub(super) async fn grow(&mut self, size: u64) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        if size <= record.size || self.opening().is_none() {
            return Ok(());
        }
        let disk = self.require_disk()?;
        let served = self.data_lvol(&record)?;
        let _reserved = self.ledger().admit(&disk, Claim::Size(&self.name, size)).await?;
        if let Some(meta) = record.meta_lvol() {
            let bytes = MetaArea::bytes_for(size).map_err(|error| AgentError::Internal(error.to_string()))?;
            self.fit(&disk, meta, bytes).await?;
        }
        for lvol in record.heads.iter().filter_map(|head| head.lvol).chain([served]) {
            self.fit(&disk, lvol, size).await?;
        }
        tracing::info!(replica = %self.name, from = record.size, to = size, "larger");
        self.save(ReplicaRecord { size, ..record }).await?;
        self.look_at_disk();
        self.tell();
        Ok(())
    }
}
