//! Clones of read-only volumes.

use super::set_parent;
use crate::{blob::Blob, error::Error, store::LoadedStore};
use blobstore_format::metadata::Parent;
use std::rc::Rc;
use uuid::Uuid;

impl LoadedStore {
    /// Creates a thin, writable clone of a read-only blob.
    pub(crate) async fn clone_blob(
        &self,
        blob: &Rc<Blob>,
        name: &str,
        uuid: Uuid,
        drop_rank: Option<u8>,
    ) -> Result<Rc<Blob>, Error> {
        let mut draft = self.draft(name, uuid).await?;
        draft.drop_rank = drop_rank;
        if !blob.data_read_only() || !blob.md_read_only() {
            return Err(Error::Invalid(format!(
                "{:?} is not read-only; only read-only volumes can be cloned",
                blob.name()
            )));
        }
        let _operation = self.begin(&[blob])?;
        blob.check_not_abandoned()?;
        let parent = Parent::Snapshot(blob.id);
        let mut md = draft.metadata(true)?;
        blob.pass_on_checksums(&mut md);
        set_parent(&mut md, &parent);
        self.create_blob(draft, md, blob.num_clusters(), parent).await
    }
}
