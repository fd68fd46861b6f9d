//! Reports a volume's properties and space usage.

use crate::{
    blob::Blob,
    error::Error,
    store::LoadedStore,
    types::{LvolInfo, SpaceUse},
};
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
            clear_method: state.md.flags.clear_method(),
        }
    }

    /// Fails if the blob's chain of parents ends in an external snapshot.
    pub(crate) fn check_external(&self, blob: &Blob) -> Result<(), Error> {
        let is_external = self.state.borrow().has_external_clones && blob.map.ends_in_external();
        if is_external { Err(Error::ExternalSnapshot) } else { Ok(()) }
    }

    pub(crate) fn space(&self, blob: &Blob) -> SpaceUse {
        let table = blob.map.table();
        let shared = if blob.backed_by_zeroes() { 0 } else { self.shared(blob, 0..table.clusters()).count() as u64 };
        let state = blob.state.borrow();
        let exclusive = match state.clones[..] {
            [] => state.allocated,
            [clone] => match self.blob(clone) {
                Some(clone) => {
                    let clone = clone.map.table();
                    let stays = |n: &u64| {
                        *n >= clone.clusters()
                            || clone.get(*n) != 0
                            || clone.entry(*n).inherited() & table.entry(*n).valid() == 0
                    };
                    table.allocated().filter(|(n, _)| stays(n)).count() as u64
                }
                None => 0,
            },
            _ => 0,
        };
        SpaceUse { allocated: state.allocated, shared, exclusive }
    }
}
