//! The data of a command: a sequence of buffers, addressed by byte offset as if it were one.

use addax_hugepages::BufSlice;
use engine_reactor::disk::{Bufs, each_part};
use nvme_wire::pdu::DIGEST_SIZE;

/// Data of a command and its direction.
#[derive(Debug, Default)]
pub enum Data {
    #[default]
    None,
    /// Host-to-controller data. The buffers must not be modified until the command completes.
    Send(Bufs),
    /// Controller-to-host data, received directly into these buffers.
    Receive(Bufs),
    /// Like `Receive`, but the controller may send less than the buffers hold.
    ReceiveUpTo(Bufs),
}

impl Data {
    /// Returns the buffers, or an empty slice if there is no data.
    #[must_use]
    pub fn bufs(&self) -> &[BufSlice] {
        match self {
            Self::None => &[],
            Self::Send(bufs) | Self::Receive(bufs) | Self::ReceiveUpTo(bufs) => bufs,
        }
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bufs().iter().map(|b| b.len()).sum()
    }

    /// Whether there is no data.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `visit` with the parts that make up `len` bytes from `offset`; stops at the end of the data.
    pub fn each_part(&self, offset: usize, len: usize, visit: impl FnMut(BufSlice)) {
        each_part(self.bufs(), offset, len, visit);
    }

    /// The first contiguous part from `offset`, of at most `len` bytes; `None` at the end.
    #[must_use]
    pub fn part_at(&self, offset: usize, len: usize) -> Option<BufSlice> {
        let mut start = 0;
        for buf in self.bufs() {
            if offset < start + buf.len() {
                let from = offset - start;
                let to = buf.len().min(from + len);
                return Some(buf.slice(from..to));
            }
            start += buf.len();
        }
        None
    }

    /// The digest of `len` bytes from `offset`.
    #[must_use]
    pub fn digest(&self, offset: usize, len: usize) -> [u8; DIGEST_SIZE] {
        let mut crc = 0;
        self.each_part(offset, len, |part| crc = part.crc_after(crc));
        crc.to_le_bytes()
    }

    /// Copies `bytes` to `offset`, discarding any excess.
    pub fn fill(&self, offset: usize, bytes: &[u8]) {
        let mut rest = bytes;
        self.each_part(offset, bytes.len(), |part| {
            let (now, later) = rest.split_at(part.len().min(rest.len()));
            part.copy_from(now, 0);
            rest = later;
        });
    }
}
