//! The virtio 1.2 block device (section 5.2): its features, its configuration space, and the parsing of requests from
//! descriptor chains (2.7).
//!
//! *Invariants.* The guest may change its memory at any time. So each descriptor and header is read once, and only the
//! copy is checked and used. No framing is assumed: a header or a status may share a descriptor with data. The work per
//! chain is bounded.

use nvme_wire::Status;
use smallvec::SmallVec;
use virtio_queue::desc::split::Descriptor;
use vm_memory::{Address, Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryMmap};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, IntoBytes};

use crate::bdev::{IoOp, IoStatus};
use crate::frontend::{CLEAR_SECTORS_MAX, Request, SECTOR_BYTES, Shape};

/// Maximum number of queues per device. This is the vhost-user limit, because QEMU requests one queue per CPU.
pub const QUEUES_MAX: u16 = 256;
/// Maximum number of descriptors per queue, as in QEMU.
pub const QUEUE_SIZE_MAX: u16 = 1024;
/// Bytes of a serial number.
pub const SERIAL_BYTES: usize = 20;

/// The advertised maximum number of data segments. With the header and status, they fill a queue of QEMU's default
/// size.
const SEGMENTS_ADVERTISED: u32 = 126;
/// Maximum number of descriptors per request. It exceeds the advertised limit, because some drivers count differently.
const DESCRIPTORS_MAX: usize = 260;
const DESCRIPTOR_BYTES: u32 = 16;
const HEADER_BYTES: u64 = 16;

const SEG_MAX: u64 = 1 << 2;
const READ_ONLY: u64 = 1 << 5;
const BLK_SIZE: u64 = 1 << 6;
/// A driver that does not negotiate this feature expects every write to be durable.
pub const FLUSH: u64 = 1 << 9;
const TOPOLOGY: u64 = 1 << 10;
const MQ: u64 = 1 << 12;
const DISCARD: u64 = 1 << 13;
const WRITE_ZEROES: u64 = 1 << 14;
const INDIRECT: u64 = 1 << 28;
/// Each side publishes the index at which it wants to be notified.
pub const EVENT_IDX: u64 = 1 << 29;
const VERSION_1: u64 = 1 << 32;

/// The features that a disk offers.
pub fn features(shape: &Shape) -> u64 {
    let changes = if shape.read_only { READ_ONLY } else { WRITE_ZEROES };
    let discards = if shape.discards { DISCARD } else { 0 };
    SEG_MAX | BLK_SIZE | FLUSH | TOPOLOGY | MQ | INDIRECT | EVENT_IDX | VERSION_1 | changes | discards
}

/// The configuration space (5.2.4), padded to the largest size that a peer may request.
pub fn config(shape: &Shape, sectors: u64) -> [u8; 256] {
    let mut space = [0; 256];
    let mut put = |at: usize, bytes: &[u8]| space[at..at + bytes.len()].copy_from_slice(bytes);
    let blocks_at_once = shape.physical_block_size / shape.block_size;
    put(0, &sectors.to_le_bytes());
    put(12, &SEGMENTS_ADVERTISED.to_le_bytes());
    put(20, &shape.block_size.to_le_bytes());
    put(24, &[blocks_at_once.ilog2() as u8]);
    put(26, &(blocks_at_once as u16).to_le_bytes());
    put(34, &QUEUES_MAX.to_le_bytes());
    // The fields are max_discard_sectors, max_discard_seg, discard_sector_alignment, max_write_zeroes_sectors,
    // max_write_zeroes_seg and write_zeroes_may_unmap.
    let alignment = shape.block_size / SECTOR_BYTES as u32;
    put(36, [CLEAR_SECTORS_MAX, 1, alignment, CLEAR_SECTORS_MAX, 1, 1].map(U32::new).as_bytes());
    space
}

/// The status byte of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Done = 0,
    Failed = 1,
    Unsupported = 2,
}

impl From<IoStatus> for Answer {
    fn from(status: IoStatus) -> Self {
        match status {
            _ if status.is_success() => Self::Done,
            _ if status.is(Status::INVALID_OPCODE) => Self::Unsupported,
            _ => Self::Failed,
        }
    }
}

/// Guest memory segments, treated as one contiguous byte sequence.
#[derive(Debug, Default)]
pub struct Segments(SmallVec<[(GuestAddress, u32); 3]>);

impl Segments {
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| u64::from(*bytes)).sum()
    }

    /// Calls `visit` with the guest address and relative range of each segment that covers `bytes` bytes from offset
    /// `at`. Returns true if the segments cover them all and every call returned true.
    pub fn visit(
        &self,
        mut at: u64,
        bytes: usize,
        mut visit: impl FnMut(GuestAddress, std::ops::Range<usize>) -> bool,
    ) -> bool {
        let mut done = 0;
        for (address, length) in &self.0 {
            let skipped = at.min(u64::from(*length));
            at -= skipped;
            let here = ((u64::from(*length) - skipped) as usize).min(bytes - done);
            if here > 0 && !visit(address.unchecked_add(skipped), done..done + here) {
                return false;
            }
            done += here;
        }
        done == bytes
    }

    fn read(&self, memory: &GuestMemoryMmap, at: u64, into: &mut [u8]) -> bool {
        self.visit(at, into.len(), |from, range| memory.read_slice(&mut into[range], from).is_ok())
    }
}

/// The request that a chain encodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainRequest {
    Io(Request),
    Serial,
    Refused(Answer),
}

/// The buffers of one request.
#[derive(Debug)]
pub struct Chain {
    readable: Segments,
    /// Without the status byte.
    pub writable: Segments,
    pub status: GuestAddress,
}

#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
struct Header {
    kind: U32,
    _priority: U32,
    sector: U64,
}

#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
struct Range {
    sector: U64,
    sectors: U32,
    flags: U32,
}

impl Chain {
    /// Follows a chain in a table of `size` descriptors.
    ///
    /// # Errors
    /// The rule that the chain violates. The request cannot be completed then, because it has no trustworthy status
    /// byte.
    pub(crate) fn walk(
        memory: &GuestMemoryMmap,
        table: GuestAddress,
        size: u16,
        head: u16,
    ) -> Result<Self, &'static str> {
        let mut table = table;
        let mut size = u32::from(size);
        let mut index = head;
        let mut is_indirect = false;
        let mut readable = Segments::default();
        let mut writable = Segments::default();
        let mut is_writing = false;
        for _ in 0..DESCRIPTORS_MAX {
            let at = table.checked_add(u64::from(index) * u64::from(DESCRIPTOR_BYTES));
            let at = at.filter(|_| u32::from(index) < size).ok_or("a descriptor beyond its table")?;
            let descriptor: Descriptor = memory.read_obj(at).map_err(|_| "a descriptor outside of memory")?;
            let address = descriptor.addr();
            let bytes = descriptor.len();
            if address.checked_add(bytes.into()).is_none() || !memory.check_range(address, bytes as usize) {
                return Err("a buffer outside of memory");
            }
            if descriptor.refers_to_indirect_table() {
                if is_indirect || descriptor.has_next() || !bytes.is_multiple_of(DESCRIPTOR_BYTES) {
                    return Err("an indirect table that is nested, chained or of an odd size");
                }
                table = address;
                size = bytes / DESCRIPTOR_BYTES;
                index = 0;
                is_indirect = true;
                continue;
            }
            if is_writing && !descriptor.is_write_only() {
                return Err("a readable buffer after a writable one");
            }
            is_writing = descriptor.is_write_only();
            if bytes > 0 {
                if is_writing { &mut writable } else { &mut readable }.0.push((address, bytes));
            }
            if !descriptor.has_next() {
                let (address, bytes) = writable.0.last_mut().ok_or("no room for a status")?;
                *bytes -= 1;
                let status = address.unchecked_add((*bytes).into());
                return Ok(Self { readable, writable, status });
            }
            index = descriptor.next();
        }
        Err("a chain that loops or is too long")
    }

    /// Parses the request header. Set `durable` for a driver that cannot flush.
    pub fn parsed_request(&self, memory: &GuestMemoryMmap, durable: bool) -> ChainRequest {
        const MAY_UNMAP: u32 = 1;
        let mut header = Header::default();
        let mut range = Range::default();
        if !self.readable.read(memory, 0, header.as_mut_bytes()) {
            return ChainRequest::Refused(Answer::Failed);
        }
        let io = |op, sector: U64, bytes| ChainRequest::Io(Request { op, sector: sector.get(), bytes, durable });
        let (op, flags) = match (header.kind.get(), self.readable.bytes() - HEADER_BYTES, self.writable.bytes()) {
            // The used ring has 32 bits for the written length, which includes the status byte.
            (0, 0, bytes) if bytes < u32::MAX.into() => return io(IoOp::Read, header.sector, bytes),
            (1, bytes, 0) => return io(IoOp::Write { fua: false }, header.sector, bytes),
            (4, 0, 0) => return io(IoOp::Flush, U64::ZERO, 0),
            (8, 0, _) => return ChainRequest::Serial,
            (11, 16, 0) => (IoOp::Unmap, 0),
            (13, 16, 0) => (IoOp::WriteZeroes, MAY_UNMAP),
            (0 | 1 | 4 | 8, ..) => return ChainRequest::Refused(Answer::Failed),
            _ => return ChainRequest::Refused(Answer::Unsupported),
        };
        if !self.readable.read(memory, HEADER_BYTES, range.as_mut_bytes()) || range.sectors.get() > CLEAR_SECTORS_MAX {
            return ChainRequest::Refused(Answer::Failed);
        }
        if range.flags.get() & !flags != 0 {
            return ChainRequest::Refused(Answer::Unsupported);
        }
        io(op, range.sector, u64::from(range.sectors.get()) * SECTOR_BYTES)
    }

    /// Copies the data of a write, starting at offset `at`.
    pub fn capture(&self, memory: &GuestMemoryMmap, at: u64, into: &mut [u8]) -> bool {
        self.readable.read(memory, HEADER_BYTES + at, into)
    }
}
