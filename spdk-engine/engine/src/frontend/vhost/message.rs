//! The messages of vhost-user that a block device needs (QEMU's `docs/interop/vhost-user`), in the machine's byte
//! order. This module performs no I/O and does not panic on any input.

use std::fs::File;

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Size of the largest body, which carries part of the configuration space.
pub const BODY_BYTES_MAX: usize = 12 + 256;
/// Maximum number of regions in a memory table, and therefore of file descriptors in a message.
pub const REGIONS_MAX: usize = 8;

/// The feature bit that announces protocol features.
pub const HAS_PROTOCOL_FEATURES: u64 = 1 << 30;
/// Multiple queues, reply acknowledgements, back-end requests, configuration space, and in-flight tracking.
pub const PROTOCOL_FEATURES: u64 = 1 | 1 << 3 | 1 << 5 | 1 << 9 | 1 << 12;

const VERSION: u32 = 1;
const VERSION_MASK: u32 = 3;
const IS_REPLY: u32 = 4;
const WANTS_REPLY: u32 = 8;
/// Flag that indicates that no file descriptor is attached.
const NO_FILE: u64 = 0x100;

/// The message that the device sends when its configuration space has changed.
pub const CONFIG_CHANGED: Header = Header { request: 2, flags: VERSION, size: 0 };

#[derive(Debug, Default, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Header {
    pub request: u32,
    flags: u32,
    size: u32,
}

impl Header {
    /// Validates the header and returns the size of the body.
    pub(crate) fn body_bytes(&self) -> Result<usize, String> {
        if self.flags & (VERSION_MASK | IS_REPLY) != VERSION || self.size as usize > BODY_BYTES_MAX {
            return Err(format!("{self:?}: requests of version 1 with at most {BODY_BYTES_MAX} bytes are allowed"));
        }
        Ok(self.size as usize)
    }

    /// Whether the peer requests an acknowledgement of a message that has no reply.
    pub fn wants_reply(&self) -> bool {
        self.flags & WANTS_REPLY != 0
    }

    /// Encodes the complete reply.
    pub fn reply(&self, body: &[u8]) -> Vec<u8> {
        [Self { request: self.request, flags: VERSION | IS_REPLY, size: body.len() as u32 }.as_bytes(), body].concat()
    }
}

/// A part of the guest's memory.
#[derive(Debug, Clone, Copy, FromBytes)]
#[repr(C)]
pub struct Region {
    pub guest_address: u64,
    pub bytes: u64,
    /// The region's address in the peer process. Ring addresses use this address space.
    pub peer_address: u64,
    pub file_offset: u64,
}

/// The addresses of a ring's parts in the peer process.
#[derive(Debug, Clone, Copy, FromBytes)]
#[repr(C)]
pub struct Addresses {
    index: u32,
    _flags: u32,
    pub descriptors: u64,
    pub used: u64,
    pub available: u64,
    _log: u64,
}

/// The shared memory area that tracks in-flight requests.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct InflightArea {
    pub bytes: u64,
    pub file_offset: u64,
    pub queues: u16,
    pub queue_size: u16,
    _padding: u32,
}

/// A change of one ring.
#[derive(Debug)]
pub enum RingChange {
    Size(u32),
    Addresses(Addresses),
    Base(u32),
    Kick(File),
    Call(Option<File>),
    Enable(bool),
    /// Stop the ring and report its next available index.
    Stop,
}

/// A request from the peer.
#[derive(Debug)]
pub enum Message {
    GetFeatures,
    SetFeatures(u64),
    GetProtocolFeatures,
    GetQueues,
    SetMemory(Vec<(Region, File)>),
    Ring(u32, RingChange),
    /// The socket for back-end requests.
    SetChannel(File),
    GetConfig {
        offset: u32,
        size: u32,
        flags: u32,
    },
    GetInflight(InflightArea),
    SetInflight(InflightArea, File),
    /// A request that needs no action from this device.
    Nothing,
}

impl Message {
    /// Returns `None` if the request is unknown, or if its body or file descriptors are invalid.
    pub fn parse(request: u32, body: &[u8], files: Vec<File>) -> Option<Self> {
        let number = || u64::read_from_bytes(body).ok();
        let area = || InflightArea::read_from_bytes(body).ok();
        let ring = |change: fn(u32) -> RingChange| {
            <[u32; 2]>::read_from_bytes(body).ok().map(|[index, value]| Self::Ring(index, change(value)))
        };
        let one = |files: Vec<File>| <[File; 1]>::try_from(files).ok().map(|[file]| file);
        Some(match request {
            1 => Self::GetFeatures,
            2 => Self::SetFeatures(number()?),
            // Set owner, reset owner, set the error descriptor, and set protocol features.
            3 | 4 | 14 | 16 => Self::Nothing,
            5 => {
                let ([count, _], table) = <[u32; 2]>::read_from_prefix(body).ok()?;
                let regions = table.chunks_exact(size_of::<Region>()).flat_map(Region::read_from_bytes);
                let is_whole = count as usize == files.len() && table.len() / size_of::<Region>() >= files.len();
                is_whole.then(|| Self::SetMemory(regions.zip(files).collect()))?
            }
            8 => ring(RingChange::Size)?,
            9 => Addresses::read_from_bytes(body).ok().map(|at| Self::Ring(at.index, RingChange::Addresses(at)))?,
            10 => ring(RingChange::Base)?,
            11 => ring(|_| RingChange::Stop)?,
            12 => Self::Ring((number()? & 0xff) as u32, RingChange::Kick(one(files)?)),
            13 => {
                let file = if number()? & NO_FILE == 0 { Some(one(files)?) } else { None };
                Self::Ring((number()? & 0xff) as u32, RingChange::Call(file))
            }
            15 => Self::GetProtocolFeatures,
            17 => Self::GetQueues,
            18 => ring(|on| RingChange::Enable(on != 0))?,
            21 => Self::SetChannel(one(files)?),
            24 => {
                let ([offset, size, flags], room) = <[u32; 3]>::read_from_prefix(body).ok()?;
                (room.len() == size as usize).then_some(Self::GetConfig { offset, size, flags })?
            }
            31 => Self::GetInflight(area()?),
            32 => Self::SetInflight(area()?, one(files)?),
            _ => return None,
        })
    }
}
