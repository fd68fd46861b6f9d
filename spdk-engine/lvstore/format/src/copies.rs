//! Chooses between the two copies of a page in a redundant store.
//!
//! A writer replaces one copy, flushes, and then replaces the other. Until both are durable, either version is a correct
//! result. A reader therefore needs no sequence number, but it must make the copies equal before it relies on its choice.
//! An intact copy wins against an empty one, so that a page that a drive has zeroed does not delete a blob.

use crate::bytes::{put, u32_at};
use crate::{PAGE_SIZE, crc};

/// The byte that readers substitute for the content of an unreadable page. Such a page is [`Condition::Corrupt`].
pub const UNREADABLE: u8 = 0xba;

/// The state of one copy, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// The CRC matches.
    Intact,
    /// All bytes are zero.
    Empty,
    /// The copy is torn, corrupt or unreadable.
    Corrupt,
}

impl Condition {
    /// Examines the first [`PAGE_SIZE`] bytes, or a shorter sector of the journal. The last four of them are the CRC.
    pub fn of(bytes: &[u8]) -> Self {
        let bytes = &bytes[..bytes.len().min(PAGE_SIZE)];
        let end = bytes.len().saturating_sub(4);
        if bytes == &[0; PAGE_SIZE][..bytes.len()] {
            Self::Empty
        } else if u32_at(bytes, end) == crc::blobstore(&bytes[..end]) {
            Self::Intact
        } else {
            Self::Corrupt
        }
    }
}

/// Returns the index of the copy that counts.
pub fn choose(copies: [&[u8]; 2]) -> usize {
    usize::from(copies[0] != copies[1] && Condition::of(copies[1]) < Condition::of(copies[0]))
}

/// Whether a reader has substituted these bytes for an unreadable page.
pub fn is_unreadable(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == UNREADABLE)
}

/// Stores the CRC of a page or sector in its last four bytes.
pub(crate) fn seal(bytes: &mut [u8]) {
    let end = bytes.len() - 4;
    let crc = crc::blobstore(&bytes[..end]);
    put(bytes, end, &crc.to_le_bytes());
}
