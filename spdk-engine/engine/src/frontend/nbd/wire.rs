//! Big-endian fields, and the requests and replies of the transmission phase. This module performs no I/O and does not
//! panic on any input.

use engine_bdev::IoOp;
use nvme_wire::Status;

/// Maximum payload of one request in bytes.
pub const PAYLOAD_BYTES_MAX: u32 = 32 << 20;
/// Metadata context ID of `base:allocation`.
pub const ALLOCATION_ID: u32 = 1;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_MAGIC: u32 = 0x668E_33EF;

const FUA: u16 = 1;
const NO_HOLE: u16 = 2;
const DONT_FRAGMENT: u16 = 4;
const ONE_EXTENT: u16 = 8;

/// Request types (`NBD_CMD_*`).
mod command {
    pub const READ: u16 = 0;
    pub const WRITE: u16 = 1;
    pub const DISCONNECT: u16 = 2;
    pub const FLUSH: u16 = 3;
    pub const TRIM: u16 = 4;
    pub const WRITE_ZEROES: u16 = 6;
    pub const BLOCK_STATUS: u16 = 7;
}

/// Concatenates the big-endian bytes of the given numbers.
macro_rules! fields {
    ($($number:expr),*) => { [$(&$number.to_be_bytes()[..]),*].concat() };
}
pub(super) use fields;

/// Reads fields from the front of a byte slice. Methods return `None` if it is too short.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a length-prefixed string.
    pub fn text(&mut self) -> Option<&'a [u8]> {
        let length = self.u32()? as usize;
        self.0.split_off(..length)
    }
}

/// Properties of an export that are announced to clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    pub name: String,
    pub bytes: u64,
    pub block_size: u32,
    pub read_only: bool,
    pub trims: bool,
}

/// Result of a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Negotiated {
    pub offer: Offer,
    pub structured: bool,
    pub allocation: bool,
}

/// NBD error codes, with their wire values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Error {
    Permission = 1,
    Io = 5,
    Invalid = 22,
    NoSpace = 28,
    /// The device is served elsewhere now.
    Shutdown = 108,
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        match status {
            _ if status.is(Status::CAPACITY_EXCEEDED) => Self::NoSpace,
            _ if status.is(Status::NAMESPACE_WRITE_PROTECTED) => Self::Permission,
            _ if status.is(Status::INTERNAL_PATH_ERROR) => Self::Shutdown,
            _ => Self::Io,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Io(IoOp),
    BlockStatus { one: bool },
    Disconnect,
    Unknown,
}

#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub command: Command,
    flags: u16,
    cookie: u64,
    offset: u64,
    pub length: u32,
}

impl Request {
    pub const SIZE: usize = 28;

    /// Parses a request header. Returns `None` if the connection cannot continue because the header is malformed or the
    /// payload is too large.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        reader.u32().filter(|magic| *magic == REQUEST_MAGIC)?;
        let flags = reader.u16()?;
        let kind = reader.u16()?;
        let cookie = reader.u64()?;
        let offset = reader.u64()?;
        let length = reader.u32()?;
        let command = match kind {
            command::READ => Command::Io(IoOp::Read),
            command::WRITE if length > PAYLOAD_BYTES_MAX => return None,
            command::WRITE => Command::Io(IoOp::Write { fua: flags & FUA != 0 }),
            command::DISCONNECT => Command::Disconnect,
            command::FLUSH => Command::Io(IoOp::Flush),
            command::TRIM => Command::Io(IoOp::Unmap),
            command::WRITE_ZEROES => Command::Io(IoOp::WriteZeroes),
            command::BLOCK_STATUS => Command::BlockStatus { one: flags & ONE_EXTENT != 0 },
            _ => Command::Unknown,
        };
        Some(Self { command, flags, cookie, offset, length })
    }

    /// Whether the request must be durable before the reply (FUA).
    pub fn is_forced(&self) -> bool {
        self.flags & FUA != 0
    }

    /// Validates the request against a bdev that currently has `blocks` blocks, and returns its first block and block
    /// count.
    pub fn check(&self, Negotiated { offer, allocation, .. }: &Negotiated, blocks: u64) -> Result<(u64, u64), Error> {
        let length = u64::from(self.length);
        let block = u64::from(offer.block_size);
        let (flags, beyond) = match self.command {
            Command::Io(IoOp::Flush) => return Ok((0, blocks)),
            Command::Io(IoOp::Read) if self.length <= PAYLOAD_BYTES_MAX => (DONT_FRAGMENT, Error::Invalid),
            Command::BlockStatus { .. } if *allocation => (ONE_EXTENT, Error::Invalid),
            Command::Io(op) if op != IoOp::Read && offer.read_only => return Err(Error::Permission),
            Command::Io(IoOp::Write { .. }) => (0, Error::NoSpace),
            Command::Io(IoOp::WriteZeroes) => (NO_HOLE, Error::NoSpace),
            Command::Io(IoOp::Unmap) if offer.trims => (0, Error::Invalid),
            _ => return Err(Error::Invalid),
        };
        if self.flags & !(flags | FUA) != 0 || length == 0 || !(self.offset | length).is_multiple_of(block) {
            return Err(Error::Invalid);
        }
        self.offset.checked_add(length).filter(|end| *end <= blocks * block).ok_or(beyond)?;
        Ok((self.offset / block, length / block))
    }

    /// Encodes the reply, without the data of a read. For a block status, a successful `outcome` holds the extents as
    /// (bytes, is hole).
    pub fn reply(&self, structured: bool, outcome: Result<Vec<(u32, bool)>, Error>) -> Vec<u8> {
        const DONE: u16 = 1;
        const DATA: u16 = 1;
        const STATUS: u16 = 5;
        const ERROR: u16 = 0x8001;
        const HOLE_OF_ZEROES: u32 = 3;
        let chunk = |kind: u16, body: Vec<u8>, data: u32| {
            [fields!(STRUCTURED_MAGIC, DONE, kind, self.cookie, body.len() as u32 + data), body].concat()
        };
        match (outcome, self.command) {
            (Err(error), _) if structured => chunk(ERROR, fields!(error as u32, 0_u16), 0),
            (Ok(_), Command::Io(IoOp::Read)) if structured => chunk(DATA, fields!(self.offset), self.length),
            (Ok(extents), Command::BlockStatus { .. }) => {
                let words =
                    extents.into_iter().flat_map(|(bytes, is_hole)| [bytes, if is_hole { HOLE_OF_ZEROES } else { 0 }]);
                chunk(STATUS, [ALLOCATION_ID].into_iter().chain(words).flat_map(u32::to_be_bytes).collect(), 0)
            }
            (outcome, _) => fields!(SIMPLE_MAGIC, outcome.err().map_or(0, |error| error as u32), self.cookie),
        }
    }
}
