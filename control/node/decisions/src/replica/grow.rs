//! Expands a replica (atomic expansion, rule 20).
//!
//! This step resizes the replica's lvols while an engine uses them. The new space reads as zeroes (zeroed reads,
//! rule 5). The volume itself expands later, through its membership record.
//!
//! *Invariants.*
//! - The replica record has the new size only after every lvol has it durably: the metadata area, the served head, and
//!   any spare head to which the replica may switch.
//! - Nothing shrinks. A replica that is larger than requested stays so, which is harmless.
//!
//! *Failures.* [`AgentError`]. The replica keeps serving at its old size, and lvols that were already resized stay so.
//! While the disk is unavailable, nothing is done; the caller sees the current size and retries.

use super::driver::Driver;
use super::lvols::fit;
use super::owner::Owner;
use super::record::{MetaArea, ReplicaRecord};
use crate::error::AgentError;
use addax_space::Request;

impl<D: Driver> Owner<D> {
    pub(super) async fn grow(&mut self, size: u64) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        if size <= record.size || self.state.opening().is_none() {
            return Ok(());
        }
        let disk = self.require_disk()?;
        let served = self.data_lvol(&record)?;
        let _reserved =
            self.driver.admit(&disk, Request::Replica { name: &self.name, size, standby: false, to_copy: 0 }).await?;
        if let Some(meta) = record.meta_lvol() {
            let bytes = MetaArea::bytes_for(size).map_err(|error| AgentError::Internal(error.to_string()))?;
            fit(&*disk, meta, bytes).await?;
        }
        for lvol in record.heads.iter().filter_map(|head| head.lvol).chain([served]) {
            fit(&*disk, lvol, size).await?;
        }
        tracing::info!(replica = %self.name, from = record.size, to = size, "larger");
        self.save(ReplicaRecord { size, ..record }).await?;
        self.driver.measure_disk();
        self.publish();
        Ok(())
    }
}
