//! Reports a volume's properties.

use crate::{blob::Blob, error::Error, store::LoadedStore, types::LvolInfo};
use blobstore_format::metadata::Parent;

impl LoadedStore {
    pub(crate) fn info(&self, blob: &Blob) -> LvolInfo {
        let state = blob.state.borrow();
        let parent = match &state.parent {
            Parent::Snapshot(id) => Some(*id),
            Parent::None | Parent::External(_) => None,
        };
        LvolInfo {
            id: blob.id,
            name: state.name.clone(),
            uuid: state.uuid,
            num_clusters: blob.num_clusters(),
            allocated_clusters: state.allocated,
            thin: state.md.flags.thin(),
            read_only: state.md.flags.data_is_read_only(),
            is_snapshot: blob.is_snapshot(),
            is_clone: parent.is_some(),
            is_esnap_clone: matches!(state.parent, Parent::External(_)),
            is_degraded: self.check_external(blob).is_err(),
            parent,
            parent_name: parent.and_then(|id| self.blob(id)).map(|blob| blob.name()),
            clones: state.clones.clone(),
            drop_rank: blob.drop_rank(),
            is_dropped: blob.is_dropped(),
            clear_method: state.md.flags.clear_method(),
        }
    }

    /// Fails if the blob's chain of parents ends in an external snapshot.
    pub(crate) fn check_external(&self, blob: &Blob) -> Result<(), Error> {
        let is_external = self.state.borrow().has_external_clones && blob.map.ends_in_external();
        if is_external { Err(Error::ExternalSnapshot) } else { Ok(()) }
    }
}
