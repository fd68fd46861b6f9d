//! Snapshots: a new blob takes over all clusters, and the volume becomes its thin clone.

use super::{Draft, set_parent};
use crate::{
    blob::{Blob, Failed, Next},
    error::Error,
    injected::{self, Bug},
    map::{Backing, Table},
    store::LoadedStore,
};
use blobstore_format::{
    Metadata,
    descriptor::Flags,
    extent::ExtentTable,
    metadata::{Extents, Parent, internal},
};
use std::rc::Rc;
use uuid::Uuid;

impl LoadedStore {
    /// Takes a snapshot of a writable blob. Its I/O is paused while the two chains are written.
    pub(crate) async fn snapshot(
        &self,
        blob: &Rc<Blob>,
        name: &str,
        uuid: Uuid,
        drop_rank: Option<u8>,
    ) -> Result<Rc<Blob>, Error> {
        let mut draft = self.draft(name, uuid).await?;
        draft.drop_rank = drop_rank;
        if blob.data_read_only() || blob.md_read_only() {
            return Err(Error::Invalid(format!("cannot take a snapshot of {:?} because it is read-only", blob.name())));
        }
        let mut operation = self.begin(&[blob])?;
        blob.check_not_abandoned()?;
        self.mark_dirty().await?;
        // The pages that are set aside for the blob's records are only an upper bound.
        self.checkpoint_of(blob).await?;
        let quiet = self.quiet(blob).await?;
        self.flush_checksums(blob).await?;
        let snapshot = self.split(draft, blob).await?;
        operation.add(&snapshot)?;
        drop(quiet);
        // The snapshot is committed. Removing the mark only saves a repair at the next load, so an error is harmless.
        if let Err(error) = self.commit_md(&snapshot, |_| {}).await {
            tracing::warn!(%error, snapshot = name, "failed to clear the snapshot's in-progress mark; the next load will clear it");
        }
        Ok(snapshot)
    }

    /// Moves the clusters of a quiesced blob to a new blob.
    async fn split(&self, mut draft: Draft<'_>, blob: &Rc<Blob>) -> Result<Rc<Blob>, Error> {
        let _md = blob.md.lock().await;
        let table = blob.map.table();
        let (mut md, origin, extent_pages, parent) = {
            let state = blob.state.borrow();
            let md = draft.metadata(true)?;
            (md, state.md.clone(), state.extent_pages.clone(), state.parent.clone())
        };
        blob.pass_on_checksums(&mut md);
        md.flags.invalid = origin.flags.invalid;
        md.flags.md_ro = origin.flags.md_ro;
        if !injected::is(Bug::NoMark) {
            md.set_internal_id(internal::SNAPSHOT_IN_PROGRESS, blob.id);
        }
        set_parent(&mut md, &parent);
        let snapshot = Blob::new(md.clone(), table.packed(), vec![0; extent_pages.len()], Vec::new(), Parent::None);
        let next = Next { md, table: &table, extent_pages: extent_pages.clone(), flush_first: false };
        if let Err(failed) = self.commit(&snapshot, next).await {
            return Err(draft.failed(failed));
        }
        let empty = Table::new(table.clusters(), Backing::Parent(snapshot.map.clone()));
        if let Err(failed) = self.commit(blob, clone_of(&snapshot, origin, &empty)).await {
            return Err(self.roll_back_snapshot(&mut draft, &snapshot, failed).await);
        }
        blob.state.borrow_mut().allocated = 0;
        blob.map.replace(empty);
        seal(&mut snapshot.state.borrow_mut().md);
        let snapshot = draft.finish(snapshot);
        self.link(blob, Parent::Snapshot(snapshot.id));
        self.link(&snapshot, parent);
        Ok(snapshot)
    }

    /// Rolls back a snapshot whose source volume was not committed as its clone. If that commit may be on disk, the
    /// decision is left to recovery.
    async fn roll_back_snapshot(&self, draft: &mut Draft<'_>, snapshot: &Blob, failed: Failed) -> Error {
        let pages: Vec<u32> = snapshot.state.borrow().chain[1..].to_vec();
        let removed = failed.certain
            && async {
                self.zero_page(draft.root).await?;
                self.flush().await
            }
            .await
            .is_ok();
        if removed {
            self.retire_pages(pages);
        } else {
            draft.keep_root = true;
            self.set_uncertain();
        }
        failed.error
    }
}

/// The metadata of the original as a clone of its new snapshot.
fn clone_of<'a>(snapshot: &Blob, mut md: Metadata, empty: &'a Table) -> Next<'a> {
    set_parent(&mut md, &Parent::Snapshot(snapshot.id));
    md.flags.invalid |= Flags::THIN;
    md.extents = Extents::Table(ExtentTable::default());
    Next { md, table: empty, extent_pages: vec![0; empty.chunk_count()], flush_first: false }
}

/// Marks a snapshot's metadata as complete and read-only.
fn seal(md: &mut Metadata) {
    md.remove_internal_xattr(internal::SNAPSHOT_IN_PROGRESS);
    md.flags.data_ro |= Flags::READ_ONLY;
}
