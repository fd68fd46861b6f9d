//! Finds the root pages, and the copies that must be rewritten. Nothing is written.

use super::Loader;
use crate::{
    error::Error,
    injected::{self, Bug},
    types::*,
};
use blobstore_format::{
    MdPage, SuperBlock,
    copies::{Condition, choose, is_unreadable},
    directory::{ABSENT, Directory, DirectoryError, offsets_in, pages_of, runs_of},
};
use futures::future::join_all;

/// Number of runs of pages that are read together. A rotating drive seeks between the two copies only once for them.
const RUNS: usize = 32;

/// The root pages, each with its index.
type Roots = Vec<(u32, MdPage)>;

impl Loader<'_> {
    /// Returns the root pages. Corrupt ones are reported and skipped.
    pub(super) async fn scan(&mut self) -> Result<Roots, Error> {
        self.read_directory().await?;
        self.scan_segments().await
    }

    async fn read_directory(&mut self) -> Result<(), Error> {
        let geometry = self.geometry;
        let damaged = |error: DirectoryError| Error::Damaged(error.to_string());
        self.directory = Directory::new(self.super_block.directory.clone(), &geometry).map_err(damaged)?;
        let super_block = self.read_copies(self.directory.own_offsets(0, &geometry)).await?;
        if SuperBlock::parse(&super_block).as_ref() != Ok(&self.super_block) {
            return Err(Error::Damaged("two reads of the super block have returned different content".into()));
        }
        while let Some(offsets) = self.directory.unread(&geometry) {
            let page = self.read_copies(offsets).await?;
            match self.directory.read(&page, &geometry) {
                Err(_) if self.options.salvage.is_some() => {
                    self.directory.set_next(ABSENT);
                    self.cut_directory = Some(self.directory.pages().len() - 1);
                    self.repaired
                        .push("the lvols whose root pages a lost part of the directory listed are gone".into());
                }
                result => result.map_err(damaged)?,
            }
        }
        let end = self.directory.segments().next_back().map_or(0, |last| pages_of(last, &geometry).end);
        self.masks.pages.resize(end);
        Ok(())
    }

    async fn read_copies(&mut self, offsets: [u64; 2]) -> Result<Vec<u8>, Error> {
        let size = self.geometry.md_page_size.into();
        let first = self.read_range(offsets[0], size).await?;
        let second = self.read_range(offsets[1], size).await?;
        Ok(self.compare(offsets, [&first, &second]).to_vec())
    }

    /// Returns the copy that counts, and plans to rewrite the other one if it differs.
    fn compare<'a>(&mut self, offsets: [u64; 2], copies: [&'a [u8]; 2]) -> &'a [u8] {
        let chosen = if injected::is(Bug::NoSecondCopy) { 0 } else { choose(copies) };
        if copies[0] != copies[1] && Condition::of(copies[chosen]) != Condition::Corrupt {
            self.rewrite(offsets[1 - chosen], copies[1 - chosen], copies[chosen].to_vec());
        }
        copies[chosen]
    }

    /// Plans to replace the content `old` of a copy.
    pub(super) fn rewrite(&mut self, offset: u64, old: &[u8], new: Vec<u8>) {
        let is_fault = is_unreadable(old) || (self.super_block.clean != 0 && Condition::of(old) == Condition::Corrupt);
        self.repaired_pages += u64::from(is_fault);
        self.rewrites.insert(offset, new);
    }

    async fn scan_segments(&mut self) -> Result<Roots, Error> {
        let geometry = self.geometry;
        let size = geometry.md_page_size as usize;
        let of_segment = |segment| runs_of(segment, &geometry).zip(std::iter::repeat(self.directory.get(segment)));
        let runs: Vec<_> = self.directory.segments().flat_map(of_segment).collect();
        let total = runs.iter().map(|(run, _)| run.len() as u64).sum();
        let mut done = 0;
        let mut roots = Vec::new();
        for batch in runs.chunks(RUNS) {
            let read = |copy: usize| {
                join_all(batch.iter().map(|(run, pair)| {
                    self.read_range(offsets_in(*pair, run.start, &geometry)[copy], (run.len() * size) as u64)
                }))
            };
            let copies = read(0).await.into_iter().zip(read(1).await);
            for ((run, pair), (first, second)) in batch.iter().zip(copies) {
                for (index, copies) in run.clone().zip(first?.chunks_exact(size).zip(second?.chunks_exact(size))) {
                    let page = self.compare(offsets_in(*pair, index, &geometry), copies.into());
                    self.scan_page(index, page, &mut roots);
                }
                done += run.len() as u64;
            }
            self.report(LoadStage::Scan, done, total);
        }
        Ok(roots)
    }

    fn scan_page(&mut self, index: u32, bytes: &[u8], roots: &mut Roots) {
        if Condition::of(bytes) == Condition::Corrupt {
            self.lost_pages.insert(index, is_unreadable(bytes));
        }
        let id = BlobId::from_page(index);
        // Only a root page at this index has this ID and sequence number 0.
        if bytes[..8] != id.0.to_le_bytes() || bytes[8..12] != [0; 4] {
            return;
        }
        match MdPage::parse(bytes) {
            Ok(page) => roots.push((index, page)),
            Err(error) => self.exclude_blob(id, format!("root page: {error}; the blob's space is free")),
        }
    }
}
