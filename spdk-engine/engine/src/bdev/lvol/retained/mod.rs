//! Retained memory: state of an lvstore that survives a crash of the process, but not a loss of writes (hosts wait for
//! what they touch, rule 36; ADR 79).
//!
//! The memory consists of 64-bit words. It holds an identity, the `recent` writes to the disk, the checksums that are
//! not on the disk yet, and the write `tables` of the volumes. A disk that an agent watches keeps it in a file.
//!
//! *Invariants.* The write tables never outlive the checksums. They are kept only if the layout, the boot ID and the cache ID
//! are unchanged, no flush has failed, and the disk holds the recent writes and the latest checksums.
//!
//! *Failures.* If the file cannot be used, the memory is private to the process, and is empty at the next load.

mod file;
mod recent;
pub(super) mod tables;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex};

use engine_app::App;
use engine_bdev::registry::Entry;
use engine_reactor::Core;
use lvol_core::checksums::RETAINED_WORDS;
use mirror_core::write_table::TABLE_WORDS;

use self::recent::{Comparison, RecentWrites};
use super::shared::lock;

/// Memory that all cores share.
pub type Words = Arc<dyn AsRef<[AtomicU64]> + Send + Sync>;

/// The version of the layout. It must change whenever the meaning of any word changes.
const LAYOUT: u64 = 1;
/// Maximum number of write tables of an lvstore.
const TABLES_MAX: usize = 256;
/// Number of write tables in memory that is not a file.
const PRIVATE_TABLES: usize = 32;

/// Positions of the parts. The first word holds the identity, or 0 if the memory is invalid.
const RECENT_AT: usize = 8;
const CHECKSUMS_AT: usize = (RECENT_AT + recent::WORDS).next_multiple_of(8);
const OWNERS_AT: usize = CHECKSUMS_AT + RETAINED_WORDS;
const TABLES_AT: usize = OWNERS_AT + TABLES_MAX;

/// Where the lvstores of a process get their retained memory.
#[derive(Default)]
pub enum Source {
    /// The memory ends with each load.
    #[default]
    Private,
    /// The memory is kept in files below this directory, which should be on a tmpfs.
    Directory(PathBuf),
    /// A simulator provides the memory of the only lvstore.
    Simulated(Words),
}

impl Source {
    /// Selects this source for all later loads.
    pub fn install(self, app: &App) {
        app.module(RefCell::<Self>::default).replace(self);
    }
}

/// Allocates empty memory on the heap.
#[must_use]
pub fn empty() -> Words {
    zeroes(TABLES_AT + PRIVATE_TABLES * TABLE_WORDS)
}

fn zeroes(words: usize) -> Words {
    Arc::new((0..words).map(|_| AtomicU64::new(0)).collect::<Vec<_>>())
}

/// The retained memory of one lvstore.
pub(super) struct Retained {
    words: Words,
    /// The expected first word, or 0 if no later process can find the memory.
    identity: AtomicU64,
    path: Mutex<Option<PathBuf>>,
    handles: Mutex<tables::Handles>,
}

impl std::fmt::Debug for Retained {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Retained").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Retained {
    /// Obtains the memory of a disk on the control core. It must be validated before it is used.
    pub(super) fn open(app: &App, cache_file: Option<&Path>) -> Self {
        let new = |words, identity, path| Self {
            words,
            identity: AtomicU64::new(identity),
            path: Mutex::new(path),
            handles: Mutex::default(),
        };
        match &*app.module(RefCell::<Source>::default).borrow() {
            Source::Simulated(words) => return new(Arc::clone(words), LAYOUT, None),
            Source::Directory(directory) => {
                let identity = cache_file.and_then(|path| file::identity(path).ok()).unwrap_or(0);
                match file::open(directory, cache_file, TABLES_AT + TABLES_MAX * TABLE_WORDS) {
                    Ok((words, path)) => return new(words, identity, Some(path)),
                    Err(error) => tracing::warn!(
                        directory = %directory.display(),
                        %error,
                        "cannot keep a disk's state in shared memory, so the resync after a crash will take longer; \
                         make the directory writable, with 5 MiB of free space per disk"
                    ),
                }
            }
            Source::Private => {}
        }
        new(empty(), 0, None)
    }

    /// Lets later processes find the memory of a disk that gets its cache file after the load, as a new disk does. No
    /// flush may have failed.
    pub(super) fn bind(&self, cache_file: &Path) -> std::io::Result<()> {
        if let Some(path) = lock(&self.path).as_mut()
            && file::rename(path, cache_file)?
        {
            let identity = file::identity(cache_file)?;
            self.identity.store(identity, Release);
            self.words()[0].store(identity, Release);
        }
        Ok(())
    }

    #[inline]
    fn words(&self) -> &[AtomicU64] {
        (*self.words).as_ref()
    }

    /// Clears the memory unless it describes the lvstore on `base`. A new lvstore passes `None`.
    pub(super) async fn validate(&self, core: &Core, base: Option<&Entry>) {
        let words = self.words();
        if let Some((base, recent)) = base.zip(self.recent())
            && self.identity.load(Acquire) == words[0].load(Acquire)
        {
            let name = base.bdev.info().name;
            match recent.compare(core, base).await {
                Comparison::Equal => {
                    return tracing::info!(base = name, "using the retained memory of the previous process");
                }
                Comparison::Damaged => {
                    // Only the checksums can expose the corruption. The lvstore compares them with its log by itself.
                    self.invalidate_seals();
                    return tracing::warn!(base = name, "discarding the write tables, because a recent write differs");
                }
                Comparison::Older => {}
            }
            tracing::warn!(base = name, "discarding the retained memory, because the disk may lack recent writes");
        }
        words[..TABLES_AT].iter().for_each(|word| word.store(0, Release));
        words[0].store(self.identity.load(Acquire), Release);
    }

    /// Returns the list of recent writes, unless no later process can use it.
    #[inline]
    pub(super) fn recent(&self) -> Option<RecentWrites<'_>> {
        self.words()[RECENT_AT..].first_chunk().filter(|_| self.identity.load(Acquire) != 0).map(RecentWrites)
    }

    /// Keeps the next load from using the memory.
    pub(super) fn invalidate(&self) {
        self.words()[0].store(0, Release);
    }

    /// Invalidates the memory and deletes its file.
    pub(super) fn remove(&self) {
        self.invalidate();
        lock(&self.path).iter().for_each(|path| file::remove(path));
    }
}

/// Returns the part of the memory that holds checksums, or zeroes if there is no memory.
pub(super) fn checksums(retained: Option<&Retained>) -> Words {
    struct Part(Words);
    impl AsRef<[AtomicU64]> for Part {
        fn as_ref(&self) -> &[AtomicU64] {
            &(*self.0).as_ref()[CHECKSUMS_AT..OWNERS_AT]
        }
    }
    retained.map_or_else(|| zeroes(RETAINED_WORDS), |retained| Arc::new(Part(Arc::clone(&retained.words))))
}
