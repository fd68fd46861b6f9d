//! Lists and deletes the lvols that the data plane could not load (drives fail in parts, rule 35).
//!
//! *Invariants.* Only a load finds damaged lvols, so a disk that was opened without any causes no calls here.
//!
//! *Failures.* A deletion that fails can be repeated.

use engine_rpc::lvol::DamagedLvol;

use super::ReadyDisk;
use crate::error::AgentError;

/// Returns the ID of a damaged lvol in the API.
pub(super) fn id(lvol: &DamagedLvol) -> String {
    blobstore_format::BlobId(lvol.blob_id).to_string()
}

impl ReadyDisk {
    /// Returns the damaged lvols that have not been deleted.
    pub(crate) async fn damaged(&self) -> Result<Vec<DamagedLvol>, AgentError> {
        if !self.had_damage {
            return Ok(Vec::new());
        }
        let store =
            self.plane.client.bdev_lvol_get_lvstores().await?.into_iter().find(|store| store.uuid == self.store);
        store
            .map(|store| store.damaged)
            .ok_or_else(|| AgentError::Unavailable(format!("lvstore {} is closed", self.store)))
    }

    /// Deletes the selected damaged lvols.
    pub(crate) async fn delete_damaged(&self, is_selected: impl Fn(&DamagedLvol) -> bool) -> Result<(), AgentError> {
        let mut selected = self.damaged().await?;
        selected.retain(is_selected);
        for lvol in selected {
            tracing::info!(lvstore = %self.store, id = id(&lvol), name = lvol.name, "deleting a damaged lvol");
            self.plane.client.addax_lvol_delete_damaged(&self.store, lvol.blob_id).await?;
        }
        Ok(())
    }
}
