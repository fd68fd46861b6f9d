//! The write tables of an lvstore's volumes (see [`mirror_core::write_table`]).
//!
//! A volume gets a table when a mirror first takes it. A list of owners assigns the tables to hashes of volume UUIDs.
//!
//! *Invariants.* All channels of a volume share one [`Handle`], so every write reaches the table. A table is given to
//! another volume only while its owner has no channel.
//!
//! *Failures.* If all tables are in use, a take fails with Invalid Opcode, and the mirror relies on its bitmap.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, OnceLock, Weak};

use engine_bdev::{Io, IoStatus, TableCommand};
use mirror_core::write_table::{Note, TABLE_WORDS, WriteTable};
use nvme_wire::Status;
use uuid::Uuid;

use super::{OWNERS_AT, Retained, TABLES_AT};
use crate::bdev::lvol::shared::lock;

/// The volumes that have channels.
#[derive(Default)]
pub(super) struct Handles {
    by_owner: HashMap<u64, Weak<Handle>>,
    /// Where the search for a table to reuse begins, so that tables are reused in turn.
    next: usize,
}

/// A volume's access to its table.
pub struct Handle {
    memory: Arc<Retained>,
    owner: u64,
    index: OnceLock<usize>,
}

fn owner_of(volume: Uuid) -> u64 {
    Uuid::new_v5(&volume, &[]).as_u64_pair().1
}

impl Retained {
    #[inline]
    fn tables(&self) -> &[[AtomicU64; TABLE_WORDS]] {
        self.words()[TABLES_AT..].as_chunks().0
    }

    fn owners(&self) -> &[AtomicU64] {
        &self.words()[OWNERS_AT..][..self.tables().len()]
    }

    fn find_table(&self, owner: u64) -> Option<usize> {
        self.owners().iter().position(|word| word.load(Acquire) == owner)
    }

    /// Forgets all tables. No volume may have a channel.
    pub fn discard_tables(&self) {
        self.words()[OWNERS_AT..TABLES_AT].iter().for_each(|word| word.store(0, Release));
    }

    /// Keeps all tables from narrowing a resync.
    pub(super) fn invalidate_seals(&self) {
        self.tables().iter().for_each(|table| WriteTable(table).record(Note::NONE));
    }

    /// Whether a volume is in use, and its mirror has not finished a resync since the memory was cleared.
    pub fn awaits_seal(&self, volume: Uuid) -> bool {
        let handle = lock(&self.handles).by_owner.get(&owner_of(volume)).and_then(Weak::upgrade);
        handle.is_some_and(|handle| !handle.was_sealed())
    }

    /// Returns the handle of a volume.
    pub fn handle(self: &Arc<Self>, volume: Uuid) -> Arc<Handle> {
        let owner = owner_of(volume);
        let handles = &mut lock(&self.handles).by_owner;
        handles.get(&owner).and_then(Weak::upgrade).unwrap_or_else(|| {
            let index = self.find_table(owner).map(OnceLock::from).unwrap_or_default();
            let handle = Arc::new(Handle { memory: Arc::clone(self), owner, index });
            handles.retain(|_, handle| handle.strong_count() > 0);
            handles.insert(owner, Arc::downgrade(&handle));
            handle
        })
    }

    /// Whether a volume that has a table is open.
    pub fn has_open_tables(&self) -> bool {
        lock(&self.handles).by_owner.values().filter_map(Weak::upgrade).any(|handle| handle.index.get().is_some())
    }
}

impl Handle {
    #[inline]
    fn table(&self) -> Option<WriteTable<'_>> {
        self.index.get().and_then(|index| self.memory.tables().get(*index)).map(WriteTable)
    }

    /// Records a change of the volume's data before it happens.
    #[inline]
    pub fn record(&self, note: Note) {
        if let Some(table) = self.table() {
            table.record(note);
        }
    }

    /// Whether the table has ever been sealed. None of the volume's checksums is outdated then: a mirror seals it only after
    /// its resync, and the table does not survive a loss of checksums.
    pub fn was_sealed(&self) -> bool {
        self.table().is_some_and(WriteTable::was_sealed)
    }

    fn table_or_allocate(&self) -> Option<WriteTable<'_>> {
        let mut handles = lock(&self.memory.handles);
        if self.index.get().is_none() {
            let owners = self.memory.owners();
            let is_unused = |index: &usize| {
                handles.by_owner.get(&owners[*index].load(Acquire)).is_none_or(|handle| handle.strong_count() == 0)
            };
            let mut in_turn = (handles.next..owners.len()).chain(0..handles.next);
            let index = self.memory.find_table(0).or_else(|| in_turn.find(is_unused))?;
            handles.next = index + 1;
            // The table has no owner while it is cleared, because the process may be killed meanwhile.
            owners[index].store(0, Release);
            self.memory.tables()[index].iter().for_each(|word| word.store(0, Release));
            owners[index].store(self.owner, Release);
            self.index.get_or_init(|| index);
        }
        self.table()
    }

    /// Executes a command on the table.
    #[cold]
    pub fn execute(&self, command: TableCommand, io: &Io) -> IoStatus {
        let Some(data) = io.bufs.first().filter(|data| data.len() == command.bytes()) else {
            return Status::INVALID_FIELD.with_dnr();
        };
        let done = match command {
            TableCommand::Take => self.table_or_allocate().map(|table| data.copy_from(&table.take(), 0)),
            TableCommand::Seal => self.table().map(|table| table.seal(&data.to_vec())),
        };
        done.map_or(Status::INVALID_OPCODE.with_dnr(), |()| Status::SUCCESS)
    }
}
