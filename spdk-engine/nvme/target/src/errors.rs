//! The error information page of one controller (Base 2.0, 5.16.1.2), written by all its queues.
//!
//! *Invariants.* It keeps the last `ENTRIES` failed commands and counts all. Only a failure takes its lock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nvme_wire::command::opcode::io;
use nvme_wire::discovery::trtype;
use nvme_wire::log::ErrorEntry;
use nvme_wire::{Sqe, Status};

/// Entries of the page (ELPE is one less).
const ENTRIES: usize = 128;
/// Parameter Error Location value for an error that is not specific to a field of the command.
const NO_PARAMETER: u16 = 0xFFFF;

/// The error log, newest entry first.
#[derive(Debug, Clone, Default)]
pub struct ErrorLog {
    entries: Arc<Mutex<VecDeque<ErrorEntry>>>,
    /// The host has enabled Advanced Command Retry.
    pub delays_retries: Arc<AtomicBool>,
}

impl ErrorLog {
    fn entries(&self) -> MutexGuard<'_, VecDeque<ErrorEntry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a failed command of queue `sqid`, and returns the status to report to the host.
    pub fn note(&self, sqid: u16, sqe: &Sqe, status: Status) -> Status {
        let status = if self.delays_retries.load(Relaxed) && !status.dnr() { status.with_crd(1) } else { status };
        let has_lba =
            [io::READ, io::WRITE, io::WRITE_UNCORRECTABLE, io::VERIFY, io::WRITE_ZEROES].contains(&sqe.opcode);
        let mut entries = self.entries();
        let error_count = entries.front().map_or(1, |newest| newest.error_count + 1);
        entries.truncate(ENTRIES - 1);
        entries.push_front(ErrorEntry {
            error_count,
            sqid,
            cid: sqe.cid.get(),
            status_field: status.cqe_field(),
            parameter: NO_PARAMETER,
            lba: if sqid != 0 && has_lba { sqe.cdw10_11() } else { 0 },
            nsid: sqe.nsid.get(),
            trtype: trtype::TCP,
            ..ErrorEntry::default()
        });
        status
    }

    /// Total number of failed commands.
    pub fn count(&self) -> u64 {
        self.entries().front().map_or(0, |newest| newest.error_count)
    }

    /// Encodes the whole log page.
    pub fn page(&self) -> Vec<u8> {
        let mut page: Vec<u8> = self.entries().iter().flat_map(ErrorEntry::encode).collect();
        page.resize(ENTRIES * ErrorEntry::SIZE, 0);
        page
    }
}
