//! Computes the state of a snapshot's only clone after it inherits the snapshot's clusters. No I/O.

use crate::map::{Backing, CHUNK, Table};
use blobstore_format::Entry;

/// The clone's state after the merge.
#[derive(Debug)]
pub(super) struct Merge {
    /// The merged cluster map.
    pub(super) table: Table,
    /// The extent page index of each chunk. It is 0 for chunks without a page, including those in `rewrite`.
    pub(super) pages: Vec<u32>,
    /// Chunks that need a new extent page.
    pub(super) rewrite: Vec<usize>,
    /// Chunks whose extent page is replaced in place.
    pub(super) in_place: Vec<usize>,
    /// Clusters of the snapshot that the clone does not take.
    pub(super) left_clusters: Vec<u32>,
    /// Extent pages of the snapshot or the clone that are no longer used.
    pub(super) left_pages: Vec<u32>,
}

/// Where the merged entries are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// New extent pages.
    NewPages,
    /// The clone's extent pages. They must also be correct while the snapshot is still the parent.
    OwnPages,
}

/// The snapshot or the clone in a merge.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    pub(super) table: &'a Table,
    /// The extent page index of each chunk, or 0.
    pub(super) pages: &'a [u32],
}

/// Merges a snapshot into its clone. The clone keeps its own clusters, inherits what only the snapshot has, and reads the
/// rest from `backing`. It takes over a whole extent page if it has none for that chunk and the contents match.
///
/// Returns `None` if two entries cannot be merged without copying data.
pub(super) fn merge(clone: Side<'_>, snapshot: Side<'_>, backing: Backing, target: Target) -> Option<Merge> {
    let mut inherited: Vec<(u64, Entry)> = Vec::new();
    for (n, below) in snapshot.table.entries(0).take_while(|(n, _)| *n < clone.table.clusters()) {
        let old = clone.table.entry(n);
        let new = old.over(below)?;
        // Without a parent, zero subclusters have nothing left to hide.
        let is_needless = new.cluster() == 0 && matches!(backing, Backing::Zeroes) && target != Target::OwnPages;
        let new = if is_needless { Entry::HOLE } else { new };
        if new != old {
            inherited.push((n, new));
        }
    }
    let table = clone.table.with_backing(backing).patched(&inherited);
    let mut pages = clone.pages.to_vec();
    let mut rewrite = Vec::new();
    let mut in_place = Vec::new();
    let mut left_pages = Vec::new();
    let mut moved = vec![false; snapshot.pages.len()];
    let mut chunks: Vec<usize> = inherited.iter().map(|(n, _)| (n / CHUNK) as usize).collect();
    chunks.dedup();
    for chunk in chunks {
        if target == Target::OwnPages && pages[chunk] != 0 {
            in_place.push(chunk);
            continue;
        }
        let theirs = snapshot.pages.get(chunk).copied().unwrap_or(0);
        let mine = std::mem::replace(&mut pages[chunk], 0);
        if mine == 0 && theirs != 0 && snapshot.table.chunk(chunk) == table.chunk(chunk) {
            pages[chunk] = theirs;
            moved[chunk] = true;
            continue;
        }
        if !table.chunk_is_empty(chunk) {
            rewrite.push(chunk);
        }
        if mine != 0 {
            left_pages.push(mine);
        }
    }
    let unmoved = snapshot.pages.iter().zip(&moved).filter(|(page, moved)| **page != 0 && !**moved);
    left_pages.extend(unmoved.map(|(page, _)| *page));
    let left_clusters = snapshot.table.allocated().filter(|(n, at)| table.get(*n) != *at).map(|(_, at)| at).collect();
    Some(Merge { table, pages, rewrite, in_place, left_clusters, left_pages })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(clusters: u64, entries: &[(u64, u32)]) -> Table {
        Table::new(clusters, Backing::Zeroes)
            .patched(&entries.iter().map(|(n, at)| (*n, (*at).into())).collect::<Vec<_>>())
    }

    #[test]
    fn pages_pass_whole_or_are_rewritten() {
        let clone = table(1600, &[(0, 10), (512, 11), (1599, 12)]);
        let snapshot = table(1600, &[(0, 20), (1, 21), (512, 22), (1024, 23), (1030, 24)]);
        let clone_pages = [1, 2, 3, 4];
        let merged = merge(
            Side { table: &clone, pages: &clone_pages },
            Side { table: &snapshot, pages: &[5, 6, 7, 0] },
            Backing::Zeroes,
            Target::NewPages,
        )
        .unwrap();
        let all: Vec<_> = merged.table.allocated().collect();
        assert_eq!(all, [(0, 10), (1, 21), (512, 11), (1024, 23), (1030, 24), (1599, 12)]);
        assert_eq!(merged.pages, [0, 2, 0, 4]);
        assert_eq!(merged.rewrite, [0, 2]);
        assert_eq!(merged.left_clusters, [20, 22]);
        assert_eq!(merged.left_pages, [1, 3, 5, 6, 7]);
    }

    #[test]
    fn a_clone_without_page_takes_the_snapshots_if_it_is_as_long() {
        let snapshot = table(600, &[(3, 20), (599, 21)]);
        let clone = table(600, &[]);
        let sides = |clone, pages| (Side { table: clone, pages }, Side { table: &snapshot, pages: &[5, 6] });
        let (a, b) = sides(&clone, &[0, 0]);
        let merged = merge(a, b, Backing::Zeroes, Target::NewPages).unwrap();
        assert_eq!((merged.pages, merged.rewrite, merged.left_pages), (vec![5, 6], vec![], vec![]));
        let longer = table(700, &[]);
        let (a, b) = sides(&longer, &[0, 0]);
        let merged = merge(a, b, Backing::Zeroes, Target::NewPages).unwrap();
        assert_eq!((merged.pages, merged.rewrite, merged.left_pages), (vec![5, 0], vec![1], vec![6]));
        let shorter = table(4, &[]);
        let (a, b) = sides(&shorter, &[0]);
        let merged = merge(a, b, Backing::Zeroes, Target::NewPages).unwrap();
        assert_eq!((merged.pages, merged.rewrite, merged.left_pages), (vec![0], vec![0], vec![5, 6]));
        assert_eq!(merged.left_clusters, [21]);
    }
}
