//! Reading extent pages into the maps.

use super::Loader;
use crate::{error::Error, types::*};
use blobstore_format::{MdPage, extent::ExtentPage};
use std::collections::BTreeMap;

impl Loader<'_> {
    /// Reads each referenced extent page once, in disk order.
    pub(super) async fn read_extents(&mut self) -> Result<(), Error> {
        let mut users: BTreeMap<u32, Vec<(BlobId, usize)>> = BTreeMap::new();
        let mut problems = Vec::new();
        for blob in self.blobs.values() {
            for (chunk, page) in blob.extent_pages.iter().enumerate().filter(|(_, page)| **page != 0) {
                if self.exists(*page) {
                    users.entry(*page).or_default().push((blob.id, chunk));
                } else {
                    problems.push((blob.id, format!("it references page {page}, which does not exist")));
                }
            }
        }
        let places: Vec<u32> = users.keys().copied().collect();
        let mut done = 0;
        for batch in places.chunks(1024) {
            for (index, page) in self.read_pages(batch).await? {
                let page = page.map_err(|e| e.to_string());
                for (id, chunk) in users.get(&index).into_iter().flatten() {
                    let taken = page.clone().and_then(|page| self.take_extents(*id, *chunk, &page));
                    if let Err(reason) = taken {
                        problems.push((*id, format!("extent page {index}: {reason}")));
                    }
                }
            }
            done += batch.len() as u64;
            self.report(LoadStage::Extents, done, places.len() as u64);
        }
        for (id, reason) in problems {
            self.exclude_blob(id, reason);
        }
        Ok(())
    }

    /// Puts an extent page into a blob's map.
    fn take_extents(&mut self, id: BlobId, chunk: usize, page: &MdPage) -> Result<(), String> {
        let page = ExtentPage::parse_at(page, chunk as u64).map_err(|e| e.to_string())?;
        let Some(blob) = self.blobs.get_mut(&id) else { return Ok(()) };
        let expected = blob.table.chunk_len(chunk);
        if page.entries.len() != expected {
            blob.mismatched_chunks.push(chunk);
        }
        blob.table.load_chunk(chunk, &page.entries);
        Ok(())
    }
}
