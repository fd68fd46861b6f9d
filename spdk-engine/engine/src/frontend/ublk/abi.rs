//! The structures and constants of Linux's `ublk_cmd.h`, and their conversions. No I/O.

use engine_bdev::awaited::PIECE_BYTES;
use engine_bdev::{IoOp, IoStatus};
use nvme_wire::Status;
use uuid::Uuid;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::frontend::{CLEAR_SECTORS_MAX, Request, SECTOR_BYTES, Shape};

/// Commands are encoded like ioctls, including the size of their structure.
const fn command<T>(number: u32, writes: bool) -> u32 {
    (if writes { libc::_IOWR::<T>(b'u' as u32, number) } else { libc::_IOR::<T>(b'u' as u32, number) }) as u32
}

pub const GET_INFO: u32 = command::<ControlCommand>(0x02, false);
pub const ADD: u32 = command::<ControlCommand>(0x04, true);
pub const DELETE: u32 = command::<ControlCommand>(0x05, true);
pub const START: u32 = command::<ControlCommand>(0x06, true);
pub const STOP: u32 = command::<ControlCommand>(0x07, true);
pub const SET_PARAMS: u32 = command::<ControlCommand>(0x08, true);
pub const GET_PARAMS: u32 = command::<ControlCommand>(0x09, false);
pub const START_RECOVERY: u32 = command::<ControlCommand>(0x10, true);
pub const END_RECOVERY: u32 = command::<ControlCommand>(0x11, true);
pub const GET_FEATURES: u32 = command::<ControlCommand>(0x13, false);
pub const UPDATE_SIZE: u32 = command::<ControlCommand>(0x15, true);
pub const FETCH: u32 = command::<IoCommand>(0x20, true);
pub const COMMIT_AND_FETCH: u32 = command::<IoCommand>(0x21, true);

/// The operation of a request (`UBLK_IO_OP_*`).
mod op {
    pub const MASK: u32 = 0xff;
    pub const READ: u32 = 0;
    pub const WRITE: u32 = 1;
    pub const FLUSH: u32 = 2;
    pub const DISCARD: u32 = 3;
    pub const WRITE_ZEROES: u32 = 5;
}

const USER_RECOVERY: u64 = 1 << 3;
const USER_RECOVERY_REISSUE: u64 = 1 << 4;
const USER_COPY: u64 = 1 << 7;
/// User recovery, reissue of in-flight requests after recovery, and user copy through the character device. Requires
/// Linux 6.5.
pub const FEATURES_NEEDED: u64 = USER_RECOVERY | USER_RECOVERY_REISSUE | USER_COPY;
/// The size of a running device can be changed. Linux 6.16.
pub const CAN_RESIZE: u64 = 1 << 10;

/// Device state: added but not started, or stopped.
pub const DEAD: u16 = 0;
/// Device ID that lets the kernel choose one.
pub const ANY_ID: u32 = u32::MAX;
/// Number of descriptor slots in each queue's table.
pub const DEPTH_OF_TABLES: usize = 4096;

#[derive(Debug, Default, IntoBytes, Immutable)]
#[repr(C)]
pub struct ControlCommand {
    pub id: u32,
    pub queue: u16,
    pub bytes: u16,
    pub address: u64,
    pub data: u64,
    pub reserved: u64,
}

#[derive(Debug, IntoBytes, Immutable)]
#[repr(C)]
pub struct IoCommand {
    pub queue: u16,
    pub tag: u16,
    pub result: i32,
    pub address: u64,
}

/// The kernel's information about a device.
#[derive(Debug, Default, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Info {
    pub queues: u16,
    pub depth: u16,
    pub state: u16,
    _pad: u16,
    io_bytes_max: u32,
    pub id: u32,
    pub pid: i32,
    _pad_too: u32,
    pub features: u64,
    /// Server-defined flags; see [`mark`].
    pub mark: u64,
    _owner: [u32; 2],
    _reserved: [u64; 2],
}

impl Info {
    /// The information for adding a device.
    pub fn new(id: u32, (queues, depth): (u16, u16), uuid: Uuid) -> Self {
        let features = FEATURES_NEEDED | CAN_RESIZE;
        let io_bytes_max = PIECE_BYTES as u32;
        Self { queues, depth, io_bytes_max, id, features, mark: mark(uuid), ..Self::default() }
    }
}

/// The marker that distinguishes the device of a UUID from all others, including those of other programs. It must be
/// stable across versions, so never change it.
pub fn mark(uuid: Uuid) -> u64 {
    let key = blake3::derive_key("addax ublk device", uuid.as_bytes());
    u64::from_le_bytes(std::array::from_fn(|at| key[at]))
}

/// The basic and discard parameters of a device.
#[derive(Debug, Default, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Params {
    bytes: u32,
    kinds: u32,
    attributes: u32,
    /// Base-2 logarithms of the logical block, physical block, optimal I/O and minimum I/O sizes.
    shifts: [u8; 4],
    sectors_max: u32,
    _chunk_sectors: u32,
    pub sectors: u64,
    _boundary_mask: u64,
    _discard_alignment: u32,
    discard_granularity: u32,
    discard_sectors_max: u32,
    zeroes_sectors_max: u32,
    discard_ranges_max: u16,
    _reserved: [u16; 3],
}

const READ_ONLY: u32 = 1;
const CACHE_AND_FUA: u32 = 1 << 2 | 1 << 3;

impl Params {
    /// The parameters of a disk. A write cache is always reported, because a later backing device may have one.
    pub fn new(shape: &Shape, sectors: u64) -> Self {
        let [logical, physical] = [shape.block_size, shape.physical_block_size].map(|bytes| bytes.ilog2() as u8);
        Self {
            bytes: size_of::<Self>() as u32,
            kinds: 0b11,
            attributes: if shape.read_only { READ_ONLY } else { CACHE_AND_FUA },
            shifts: [logical, physical, physical, physical],
            sectors_max: (PIECE_BYTES / SECTOR_BYTES) as u32,
            sectors,
            discard_granularity: shape.physical_block_size,
            discard_sectors_max: if shape.discards { CLEAR_SECTORS_MAX } else { 0 },
            zeroes_sectors_max: if shape.read_only { 0 } else { CLEAR_SECTORS_MAX },
            discard_ranges_max: 1,
            ..Self::default()
        }
    }

    /// Checks that a disk with the parameters `other` can back a kernel device that was started with `self`.
    pub(crate) fn admit(&self, other: &Self) -> Result<(), String> {
        let facts = |params: &Self| (params.shifts[0], params.attributes & READ_ONLY != 0);
        if facts(self) == facts(other) && self.sectors <= other.sectors {
            return Ok(());
        }
        let words = |params: &Self| {
            let (shift, read_only) = facts(params);
            format!("{} sectors in blocks of 2^{shift} bytes, read_only {read_only}", params.sectors)
        };
        Err(format!("the disk has {}; the kernel's device has {}", words(other), words(self)))
    }
}

/// A request in the table of its queue.
#[derive(Debug, Default, Clone, Copy, FromBytes)]
#[repr(C)]
pub struct Descriptor {
    pub op_and_flags: u32,
    pub sectors: u32,
    pub sector: u64,
    pub address: u64,
}

impl Descriptor {
    /// Returns `None` for an unknown operation.
    pub fn request(&self) -> Option<Request> {
        const FUA: u32 = 1 << 13;
        let op = match self.op_and_flags & op::MASK {
            op::READ => IoOp::Read,
            op::WRITE => IoOp::Write { fua: false },
            op::FLUSH => IoOp::Flush,
            op::DISCARD => IoOp::Unmap,
            op::WRITE_ZEROES => IoOp::WriteZeroes,
            _ => return None,
        };
        let bytes = u64::from(self.sectors) * SECTOR_BYTES;
        Some(Request { op, sector: self.sector, bytes, durable: self.op_and_flags & FUA != 0 })
    }

    /// The result for the kernel: the number of bytes transferred, or a negative errno.
    pub fn result(&self, status: IoStatus) -> i32 {
        match self.request() {
            Some(Request { op: IoOp::Read | IoOp::Write { .. }, bytes, .. }) if status.is_success() => bytes as i32,
            _ if status.is_success() => 0,
            _ if status.is(Status::CAPACITY_EXCEEDED) => -libc::ENOSPC,
            _ if status.is(Status::INVALID_OPCODE) => -libc::EOPNOTSUPP,
            _ => -libc::EIO,
        }
    }
}

/// The offset of a request's data in the character device.
pub fn data_offset(queue: u16, tag: u16) -> u64 {
    const IO_BUF_OFFSET: u64 = 0x8000_0000;
    const QUEUE_SHIFT: u32 = 41;
    const TAG_SHIFT: u32 = 25;
    IO_BUF_OFFSET + (u64::from(queue) << QUEUE_SHIFT | u64::from(tag) << TAG_SHIFT)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHAPE: Shape =
        Shape { uuid: Uuid::max(), block_size: 512, physical_block_size: 4096, read_only: false, discards: true };

    #[test]
    fn numbers_and_sizes_are_the_kernels_and_marks_stay() {
        assert_eq!([GET_INFO, ADD, FETCH], [0x8020_7502, 0xc020_7504, 0xc010_7520]);
        assert_eq!([size_of::<Info>(), size_of::<Params>(), size_of::<Descriptor>()], [64, 64, 24]);
        assert_eq!(mark(Uuid::max()), 1_561_641_255_051_696_855);
    }

    #[test]
    fn requests_are_read_and_answered() {
        let of = |op_and_flags| Descriptor { op_and_flags, sectors: 8, sector: 16, address: 0 };
        let forced = Request { op: IoOp::Write { fua: false }, sector: 16, bytes: 4096, durable: true };
        assert_eq!(of(1 | 1 << 13 | 1 << 8).request(), Some(forced));
        assert_eq!([4, 10, 0xff].map(|op| of(op).request()), [None; 3]);
        assert_eq!([0, 1, 2, 3, 5].map(|op| of(op).result(Status::SUCCESS)), [4096, 4096, 0, 0, 0]);
        let failures = [Status::CAPACITY_EXCEEDED, Status::INVALID_OPCODE.with_dnr(), Status::UNRECOVERED_READ_ERROR];
        assert_eq!(failures.map(|status| -of(0).result(status)), [libc::ENOSPC, libc::EOPNOTSUPP, libc::EIO]);
    }

    #[test]
    fn a_device_is_recovered_with_an_equal_or_larger_disk() {
        let started = Params::new(&SHAPE, 64);
        assert!(started.admit(&started).is_ok() && started.admit(&Params::new(&SHAPE, 128)).is_ok());
        assert!(started.admit(&Params::new(&SHAPE, 32)).is_err());
        assert!(started.admit(&Params::new(&Shape { block_size: 4096, ..SHAPE }, 64)).is_err());
        assert!(started.admit(&Params::new(&Shape { read_only: true, ..SHAPE }, 64)).is_err());
    }
}
