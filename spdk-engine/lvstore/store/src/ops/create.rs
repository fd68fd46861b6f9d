//! New volumes: thick or thin.

use super::Draft;
use crate::{
    blob::{Blob, Fresh},
    error::Error,
    lvol::Lvol,
    map::Table,
    store::{LoadedStore, Purpose, Store},
    types::*,
};
use blobstore_format::{
    Metadata,
    extent::ExtentTable,
    metadata::{Extents, Parent},
};
use std::rc::Rc;

impl Store {
    /// Creates a volume. A thick volume's clusters are allocated immediately and read as zeroes.
    ///
    /// Errors: [`Error::Exists`], [`Error::Invalid`], [`Error::NoSpace`].
    pub async fn create(&self, options: CreateOptions) -> Result<Lvol, Error> {
        let inner = &*self.inner;
        let _operation = inner.begin(&[])?;
        let draft = inner.draft(&options.name, options.uuid).await?;
        let clusters = inner.size_in_clusters(options.size_bytes)?;
        let mut md = draft.metadata(options.thin)?;
        md.flags.set_clear_method(options.clear_method);
        let blob = inner.create_blob(draft, md, clusters, Parent::None).await?;
        Ok(Lvol::new(&self.inner, &blob))
    }
}

impl LoadedStore {
    /// Writes a new blob and registers it in the store. A thick blob is fully allocated.
    pub(crate) async fn create_blob(
        &self,
        mut draft: Draft<'_>,
        mut md: Metadata,
        clusters: u64,
        parent: Parent,
    ) -> Result<Rc<Blob>, Error> {
        let table = Table::new(clusters, self.backing_of(&parent)?);
        let mut pages = vec![0; table.chunk_count()];
        let mut fresh = Fresh::default();
        let thick = !md.flags.thin();
        if thick {
            fresh.clusters = self.take_zeroed(&md, clusters).await?;
            fresh.clusters.iter().enumerate().for_each(|(n, at)| {
                table.set(n as u64, *at);
            });
            let written = self
                .write_extent_pages(
                    md.id,
                    &table,
                    (0..table.chunk_count()).collect(),
                    Purpose::Growth,
                    &mut pages,
                    &mut fresh,
                )
                .await;
            if let Err(error) = written {
                return Err(self.undo(fresh, error.into()));
            }
        }
        md.extents = Extents::Table(ExtentTable::from_pages(clusters, pages.iter().copied()));
        let chain = match self.write_chain(&md, thick && clusters > 0, None).await {
            Ok(chain) => chain,
            Err(failed) => {
                self.undo(fresh, failed.clone());
                return Err(draft.failed(failed));
            }
        };
        md.extents = Extents::Table(ExtentTable::default());
        let blob = draft.finish(Blob::new(md, table, pages, chain, Parent::None));
        self.link(&blob, parent);
        Ok(blob)
    }
}
