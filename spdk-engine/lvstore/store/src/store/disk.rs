//! Writes the store's own structures: the super block and the metadata pages.

use super::copies::Replacement;
use crate::{
    device::Device,
    error::Error,
    injected::{self, Bug},
    store::{LoadedStore, read_label},
};
use blobstore_format::{Geometry, MdPage, SuperBlock};
use std::rc::Rc;

/// Maximum bytes per write of [`write_zero_bytes`].
const ZEROES_PIECE: u64 = 1 << 20;

/// Zeroes a range with ordinary writes, which every drive supports and which make a thin device allocate the range.
pub(crate) async fn write_zero_bytes(device: &dyn Device, offset: u64, len: u64) -> Result<(), Error> {
    let zeroes = vec![0; len.min(ZEROES_PIECE) as usize];
    for done in (0..len).step_by(ZEROES_PIECE as usize) {
        device.write(offset + done, &zeroes[..(len - done).min(ZEROES_PIECE) as usize]).await?;
    }
    Ok(())
}

impl LoadedStore {
    fn locate(&self, index: u32, bytes: Vec<u8>) -> Result<Replacement, Error> {
        let state = self.state.borrow();
        let offsets = state.segments.directory.offsets(index, &state.geometry);
        Ok((offsets.ok_or_else(|| Error::Damaged(format!("metadata page {index} does not exist")))?, bytes))
    }

    /// Replaces one metadata page.
    pub(crate) async fn write_page(&self, index: u32, content: &MdPage) -> Result<(), Error> {
        self.replace_copies(vec![self.locate(index, content.emit())?]).await
    }

    /// Replaces several metadata pages, in any order.
    pub(crate) async fn write_pages(&self, pages: &[(u32, MdPage)]) -> Result<(), Error> {
        let pages = pages.iter().map(|(index, page)| self.locate(*index, page.emit()));
        self.replace_copies(pages.collect::<Result<_, _>>()?).await
    }

    /// Writes pages that nothing references yet, and whose copies therefore need no order.
    pub(crate) async fn write_new_pages(&self, pages: &[(u32, MdPage)]) -> Result<(), Error> {
        let pages = pages.iter().map(|(index, page)| self.locate(*index, page.emit()));
        self.write_all_unordered(pages.collect::<Result<_, _>>()?).await
    }

    /// Replaces one metadata page with zeroes.
    pub(crate) async fn zero_page(&self, index: u32) -> Result<(), Error> {
        self.replace_copies(vec![self.locate(index, Vec::new())?]).await
    }

    /// Frees pages that are durably unreferenced.
    pub(crate) fn retire_pages(&self, pages: Vec<u32>) {
        if injected::is(Bug::LeakPages) {
            return;
        }
        let mut state = self.state.borrow_mut();
        pages.into_iter().for_each(|page| state.pages.give_back(page));
    }

    /// Marks the on-disk super block as in use. Must be called before the first metadata write.
    pub(crate) async fn mark_dirty(&self) -> Result<(), Error> {
        if self.state.borrow().dirty {
            return Ok(());
        }
        let _guard = self.super_lock.lock().await;
        if self.state.borrow().dirty {
            return Ok(());
        }
        let mut super_block = self.state.borrow().super_block.clone();
        super_block.clean = 0;
        if !injected::is(Bug::StaysClean) {
            self.write_super(&super_block).await?;
            self.flush().await?;
        }
        let mut state = self.state.borrow_mut();
        state.super_block = super_block;
        state.dirty = true;
        Ok(())
    }

    /// Writes the super block with the clean mark.
    pub(crate) async fn write_clean(&self) -> Result<(), Error> {
        let _guard = self.super_lock.lock().await;
        // As in SPDK, a device that was overwritten while in use must not get this store's super block.
        let found = match read_label(&*self.device).await {
            Err(error @ Error::Device(_)) => return Err(error),
            found => found.ok(),
        };
        let layout = |block: &SuperBlock| (block.cluster_size, block.md_start, block.md_len);
        if found.as_ref().map(layout) != Some(layout(&self.state.borrow().super_block)) {
            return Err(Error::Damaged("the super block was overwritten while the store was loaded".to_owned()));
        }
        self.flush().await?;
        let mut super_block = self.state.borrow().super_block.clone();
        super_block.clean = 1;
        self.write_super(&super_block).await?;
        self.flush().await?;
        let mut state = self.state.borrow_mut();
        state.super_block = super_block;
        state.dirty = false;
        Ok(())
    }
}

/// Checks that the device's block size is compatible with the store.
pub(crate) fn check_blocks(device: &Rc<dyn Device>, geometry: &Geometry) -> Result<(), Error> {
    let block = device.block_size();
    if block == 0 || !geometry.md_page_size.is_multiple_of(block) || !geometry.io_unit_size.is_multiple_of(block) {
        return Err(Error::Invalid(format!(
            "the device has blocks of {block} bytes; those of the store's I/O unit ({}) and metadata pages ({}) must be \
             multiples of it",
            geometry.io_unit_size, geometry.md_page_size
        )));
    }
    Ok(())
}
