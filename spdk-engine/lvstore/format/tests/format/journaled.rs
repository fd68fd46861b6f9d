//! The reader, the checker and the dump on a small store with subclusters and a journal.

use std::cell::Cell;

use blobstore_format::check::{Kind, Outcome, Severity, check};
use blobstore_format::dump::dump;
use blobstore_format::geometry::Plan;
use blobstore_format::image::{Image, Mode};
use blobstore_format::journal::{Layout, Page, Record};
use blobstore_format::read::ReadFn;
use blobstore_format::superblock::{Region, VERSION};
use blobstore_format::{BlobId, Entry, Geometry, ReadAt, SuperBlock};

use crate::fuzzed::bodies::base::{self, CLONE, JOURNAL};

const CLUSTER: usize = 16 << 10;
const SUBCLUSTER: usize = CLUSTER / 32;
const AT_JOURNAL: usize = JOURNAL.start * 4096;

/// Returns the content of one cluster as runs of (byte, subclusters). In the base store, a byte names its disk cluster.
fn content(src: impl ReadAt, name: &str, cluster: u64) -> Vec<(u8, usize)> {
    let image = Image::open(src, Mode::AsMarked).unwrap();
    let mut bytes = vec![0xff; CLUSTER];
    // These pieces begin and end inside subclusters.
    for (offset, piece) in (cluster * CLUSTER as u64..).step_by(3000).zip(bytes.chunks_mut(3000)) {
        image.read(image.find(name).unwrap().id, offset, piece, &()).unwrap();
    }
    assert_eq!(image.may_hold_data(image.find(name).unwrap(), cluster), bytes.iter().any(|byte| *byte != 0));
    bytes
        .chunk_by(|a, b| a == b)
        .inspect(|run| assert_eq!(run.len() % SUBCLUSTER, 0))
        .map(|run| (run[0], run.len() / SUBCLUSTER))
        .collect()
}

fn change_journal(store: &mut [u8], change: impl FnOnce(&mut Page)) {
    let mut page = Page::parse(&store[AT_JOURNAL..], Layout::Single).unwrap();
    change(&mut page);
    store[AT_JOURNAL..][..4096].copy_from_slice(&page.emit(Layout::Single));
}

fn change_super_block(store: &mut [u8], change: impl FnOnce(&mut SuperBlock)) {
    let mut super_block = SuperBlock::parse(store).unwrap();
    change(&mut super_block);
    store[..4096].copy_from_slice(&super_block.emit());
}

fn with_record(record: Record) -> Vec<u8> {
    let mut store = base::store(false, true);
    change_journal(&mut store, |page| page.records.push(record));
    store
}

/// Returns the findings, except for those that the base store has too.
fn findings(store: &[u8]) -> Vec<(Severity, Kind)> {
    let all = check(store).unwrap().findings.into_iter().map(|finding| (finding.severity, finding.kind));
    all.filter(|(_, kind)| ![Kind::NotClean, Kind::UnfinishedSnapshot].contains(kind)).collect()
}

#[test]
fn subclusters_are_stored_zero_or_inherited() {
    let store = base::store(true, true);
    assert_eq!(findings(&store), []);
    assert_eq!(content(&store[..], "clone", 0), [(20, 4), (32, 4), (20, 24)]);
    assert_eq!(content(&store[..], "clone", 2), [(0, 8), (22, 24)]);
    assert_eq!(content(&store[..], "clone", 4), [(31, 32)]);
}

#[test]
fn the_journal_is_applied_before_clusters_are_claimed() {
    let store = with_record(base::record(BlobId::from_page(CLONE), 3, Entry::ZEROES, 0));
    assert_eq!(findings(&store), []);
    assert_eq!(content(&store[..], "clone", 0), [(20, 4), (32, 6), (20, 22)]);
    assert_eq!(content(&store[..], "clone", 3), [(0, 32)]);
    assert_eq!(content(&store[..], "clone", 4), [(0, 32)]);
    assert_eq!(content(&store[..], "old", 599), [(31, 1), (0, 31)]);
    let text = dump(&store[..]).unwrap().to_string();
    for part in ["4 records from number 0, 2 unsettled, 0 lost", "599..=599 at 31..=31", "0x000003f0 valid"] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
}

#[test]
fn only_unsettled_data_is_verified() {
    let mut store = base::store(false, true);
    store[32 * CLUSTER + 9 * SUBCLUSTER..][..SUBCLUSTER].fill(99);
    assert_eq!(findings(&store), [(Severity::Note, Kind::WriteLost)]);
    assert_eq!(content(&store[..], "clone", 0), [(20, 4), (32, 4), (20, 24)]);
    change_journal(&mut store, |page| page.settled = 2);
    assert_eq!(findings(&store), []);
    assert_eq!(content(&store[..], "clone", 0), [(20, 4), (32, 5), (99, 1), (20, 22)]);
}

#[test]
fn a_store_may_change_between_any_two_reads() {
    let before = base::store(false, true);
    let mut overwritten = before.clone();
    change_journal(&mut overwritten, |page| page.settled = 3);
    overwritten[31 * CLUSTER..][..SUBCLUSTER].fill(99);
    // A checkpoint that has written the extent page of the clone, as far as cluster 0 is concerned.
    let mut checkpointed = before.clone();
    let geometry = Image::open(&before[..], Mode::AsMarked).unwrap().geometry;
    let entries = vec![Entry::stored(32, 0x3f0, false), 30.into(), Entry::HOLE, Entry::HOLE, Entry::HOLE];
    let page = blobstore_format::extent::ExtentPage { start_cluster: 0, entries }.emit(BlobId::from_page(CLONE));
    checkpointed[geometry.page_offset(CLONE + 1) as usize..][..4096].copy_from_slice(&page.emit());
    change_journal(&mut checkpointed, |page| [page.tail, page.settled] = [2; 2]);
    for reads_before in 0..8 {
        let changing = |after: &[u8], name, cluster| {
            let reads = Cell::new(0);
            let read = |offset, buf: &mut [u8]| {
                let store = if reads.replace(reads.get() + 1) < reads_before { &before[..] } else { after };
                store.read_at(offset, buf)
            };
            content(ReadFn { size: before.len() as u64, read }, name, cluster)
        };
        assert_ne!(changing(&overwritten, "old", 599), [(0, 32)], "{reads_before}");
        assert_eq!(changing(&checkpointed, "clone", 0), [(20, 4), (32, 6), (20, 22)], "{reads_before}");
    }
}

#[test]
fn a_damaged_journal_prevents_only_recovery() {
    let mut corrupt = base::store(false, true);
    corrupt[AT_JOURNAL + 100] ^= 1;
    let mut truncated = base::store(false, true);
    change_journal(&mut truncated, |page| page.settled = 4);
    for mut store in [corrupt, truncated] {
        assert_eq!(findings(&store), [(Severity::Error, Kind::Journal)]);
        assert!(matches!(check(&store[..]).unwrap().outcome, Outcome::Refused(_)));
        assert!(dump(&store[..]).unwrap().journal.unwrap().problem.is_some());
        change_super_block(&mut store, |super_block| super_block.clean = 1);
        assert_eq!(findings(&store), [(Severity::Warning, Kind::Journal)]);
        assert_eq!(content(&store[..], "clone", 4), [(31, 32)]);
    }
}

#[test]
fn replayed_entries_are_checked() {
    let clone = BlobId::from_page(CLONE);
    for (blob, cluster, entry, kind) in [
        (clone, 5, Entry::ZEROES, Kind::Journal),
        (clone, 3, Entry::stored(10, 0x1, false), Kind::ClusterShared),
        (clone, 3, Entry::stored(64, 0x1, false), Kind::ClusterBeyondDevice),
        (BlobId::from_page(1), 0, Entry::stored(10, 0x1, false), Kind::ThickHole),
    ] {
        let found = findings(&with_record(base::record(blob, cluster, entry, entry.valid())));
        assert!(found.contains(&(Severity::Error, kind)), "{kind} is not in {found:?}");
    }
}

#[test]
fn spdks_format_has_no_subclusters() {
    let mut store = base::store(true, true);
    change_super_block(&mut store, |super_block| {
        super_block.version = VERSION;
        super_block.journal = Region::default();
    });
    assert_eq!(findings(&store), [(Severity::Error, Kind::ExtentPage)]);
    assert!(matches!(check(&store[..]).unwrap().outcome, Outcome::Opens { lost: 1, .. }));
}

#[test]
fn an_unused_page_follows_the_metadata() {
    for md_pages in 100..140 {
        let plan = Plan {
            device_size: 1 << 30,
            block_size: 4096,
            physical_block_size: 4096,
            cluster_size: 128 << 10,
            md_page_size: 0,
            md_pages,
        };
        let geometry = Geometry::plan(&plan).unwrap().with_journal(256).unwrap();
        assert!(geometry.page_offset(md_pages) < geometry.cluster_offset(geometry.md_clusters()));
    }
}
