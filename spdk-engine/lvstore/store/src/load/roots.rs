//! Finding root pages, and following their chains.

use super::{Loader, Loading};
use crate::{
    error::Error,
    map::{Backing, Table},
    types::*,
};
use blobstore_format::{
    MdPage, Metadata,
    descriptor::{self, Xattr, kind},
    extent::{CLUSTERS_PER_PAGE, ExtentTable, MAX_CLUSTERS},
    lvs,
    metadata::{Extents, Parent, Reading},
    page::NO_PAGE,
};
use std::collections::{BTreeMap, HashSet};

/// A chain that is not complete yet.
struct Chain {
    pages: Vec<MdPage>,
    places: Vec<u32>,
    seen: HashSet<u32>,
}

impl Chain {
    fn next(&self) -> Option<u32> {
        self.pages.last().map(|page| page.next).filter(|next| *next != NO_PAGE)
    }
}

impl Loader<'_> {
    /// Reads every blob's metadata, but not its extent pages.
    pub(super) async fn read_blobs(&mut self) -> Result<(), Error> {
        let roots = self.scan().await?;
        let mut open: BTreeMap<_, _> = roots.into_iter().map(|(index, page)| (page.id, root(index, page))).collect();
        let total = open.len() as u64;
        while !open.is_empty() {
            let (complete, rest): (Vec<_>, Vec<_>) = open.into_iter().partition(|(_, chain)| chain.next().is_none());
            for (id, chain) in complete {
                self.parse_chain(id, chain);
            }
            open = rest.into_iter().collect();
            self.report(LoadStage::Blobs, total - open.len() as u64, total);
            open = self.follow(open).await?;
        }
        Ok(())
    }

    /// Reads the next page of every open chain.
    async fn follow(&mut self, open: BTreeMap<BlobId, Chain>) -> Result<BTreeMap<BlobId, Chain>, Error> {
        let mut wanted: BTreeMap<u32, Vec<BlobId>> = BTreeMap::new();
        let mut chains = BTreeMap::new();
        for (id, mut chain) in open {
            let Some(next) = chain.next() else { continue };
            if !self.exists(next) {
                let reason = format!("its chain leads to page {next}, which does not exist");
                self.break_chain(id, &chain, reason);
            } else if !chain.seen.insert(next) {
                let reason = format!("its chain returns to page {next}");
                self.break_chain(id, &chain, reason);
            } else {
                wanted.entry(next).or_default().push(id);
                chains.insert(id, chain);
            }
        }
        let mut broken = Vec::new();
        let places: Vec<u32> = wanted.keys().copied().collect();
        for (index, page) in self.read_pages(&places).await? {
            for id in wanted.get(&index).into_iter().flatten() {
                let Some(chain) = chains.get_mut(id) else { continue };
                chain.places.push(index);
                match &page {
                    Ok(page) if page.id == *id && page.sequence as usize == chain.pages.len() => {
                        chain.pages.push(page.clone());
                    }
                    Ok(page) => broken.push((
                        *id,
                        format!("page {index} of its chain belongs to {} as number {}", page.id, page.sequence),
                    )),
                    Err(error) => broken.push((*id, format!("page {index} of its chain: {error}"))),
                }
            }
        }
        for (id, reason) in broken {
            if let Some(chain) = chains.remove(&id) {
                self.break_chain(id, &chain, reason);
            }
        }
        Ok(chains)
    }

    /// Excludes a blob with a broken chain. The pages found so far stay reserved.
    fn break_chain(&mut self, id: BlobId, chain: &Chain, reason: String) {
        self.exclude_blob(id, reason);
        let descriptors =
            chain.pages.iter().flat_map(|page| descriptor::iter(page.descriptors()).map_while(Result::ok));
        let mut xattrs = descriptors.filter(|raw| raw.kind == kind::XATTR).filter_map(|raw| Xattr::parse(&raw).ok());
        if let Some(blob) = self.damaged.get_mut(&id) {
            blob.report.name =
                xattrs.find(|xattr| xattr.name == lvs::NAME.as_bytes()).map(|name| lvs::name_text(&name.value));
            blob.pages.extend(&chain.places);
        }
    }

    /// Parses a complete chain.
    fn parse_chain(&mut self, id: BlobId, chain: Chain) {
        match Metadata::parse(id, &chain.pages, Reading::Replay) {
            Ok(md) => self.add(md, chain.places),
            Err(error) => self.break_chain(id, &chain, error.to_string()),
        }
    }

    pub(super) fn add(&mut self, mut md: Metadata, chain: Vec<u32>) {
        let id = md.id;
        let clusters = md.num_clusters();
        let mut problem = None;
        let mut pages = Vec::new();
        if md.flags.unknown_invalid() != 0 {
            problem = Some(format!("it has unknown flags, {:#x}", md.flags.invalid));
        } else if clusters > MAX_CLUSTERS {
            problem = Some(format!("it has {clusters} clusters; at most {MAX_CLUSTERS} are allowed"));
        }
        let parent = md.parent().unwrap_or_else(|error| {
            problem.get_or_insert(error.to_string());
            Parent::None
        });
        let table = Table::new(if clusters > MAX_CLUSTERS { 0 } else { clusters }, Backing::Zeroes);
        let none = Extents::Table(ExtentTable::default());
        match std::mem::replace(&mut md.extents, none) {
            Extents::Table(extents) => pages.extend(extents.pages().take(table.chunk_count())),
            Extents::Runs(_) => {
                problem.get_or_insert_with(|| "it has no extent table".to_owned());
            }
        }
        pages.resize(table.chunk_count(), 0);
        debug_assert_eq!(crate::map::CHUNK, u64::from(CLUSTERS_PER_PAGE));
        let blob = Loading { id, md, table, extent_pages: pages, chain, parent, mismatched_chunks: Vec::new() };
        self.blobs.insert(id, blob);
        if let Some(problem) = problem {
            self.exclude_blob(id, problem);
        }
    }
}

fn root(index: u32, page: MdPage) -> Chain {
    Chain { pages: vec![page], places: vec![index], seen: HashSet::from([index]) }
}
