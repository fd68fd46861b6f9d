//! The FUSE protocol, as far as a file system with one file under a loop device needs it. The layouts are those of the
//! kernel's `fuse.h`.
//!
//! Every name in the root directory is that file. It is opened for direct I/O, so the kernel caches nothing twice.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::message::Namespace;
use crate::request::Operation;
use crate::sys;

/// Maximum length of a read or write, in bytes.
pub const TRANSFER_BYTES: usize = 128 << 10;
/// Maximum number of asynchronous reads and writes that the kernel sends at a time.
pub const BACKGROUND_REQUESTS: u16 = 56;
/// Length of the headers before the data of a write.
pub const REQUEST_BYTES: usize = size_of::<RequestHead>();
/// Length of the header of a reply.
pub const REPLY_BYTES: usize = size_of::<ReplyHead>();

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const SETATTR: u32 = 4;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;
const NOTIFY_RESEND: i32 = 7;

const ASYNC_READ: u32 = 1 << 0;
const BIG_WRITES: u32 = 1 << 5;
const ASYNC_DIO: u32 = 1 << 15;
const MAX_PAGES: u32 = 1 << 22;
/// In the second word of flags.
const HAS_RESEND: u32 = 1 << 7;
const OPEN_DIRECT_IO: u64 = 1 << 0;
const OPEN_NO_FLUSH: u64 = 1 << 5;
const OPEN_PARALLEL_WRITES: u64 = 1 << 6;

const ROOT_NODE: u64 = 1;
const FILE_NODE: u64 = 2;

/// `fuse_in_header`, and the start of the request's arguments.
#[repr(C)]
#[derive(Default, FromBytes, IntoBytes, Immutable)]
struct RequestHead {
    length: u32,
    opcode: u32,
    unique: u64,
    node: u64,
    caller: [u32; 4],
    arguments: [u8; 32],
    more: [u32; 2],
}

/// `fuse_out_header`.
#[repr(C)]
#[derive(IntoBytes, Immutable)]
struct ReplyHead {
    length: u32,
    error: i32,
    unique: u64,
}

/// `fuse_attr`.
#[repr(C)]
#[derive(Default, IntoBytes, Immutable)]
struct Attributes {
    node: u64,
    size: u64,
    blocks: u64,
    seconds: [u64; 3],
    nanoseconds: [u32; 3],
    mode: u32,
    links: u32,
    unused: [u32; 5],
}

/// `fuse_init_out`.
#[repr(C)]
#[derive(Default, IntoBytes, Immutable)]
struct InitReply {
    version: [u32; 2],
    max_readahead: u32,
    flags: u32,
    max_background: u16,
    congestion_threshold: u16,
    max_write: u32,
    time_granularity: u32,
    max_pages: u16,
    unused: [u16; 17],
}

/// What a request asks of the server.
#[derive(Debug, PartialEq, Eq)]
pub enum Task {
    /// I/O of `length` bytes at `offset`, which the engine must perform.
    Io { operation: Operation, offset: u64, length: u64 },
    /// A reply with this body.
    Reply(Vec<u8>),
    /// A reply with this errno.
    Fail(i32),
    /// No reply.
    Ignore,
}

impl RequestHead {
    fn argument<T: FromBytes + Default>(&self, offset: usize) -> T {
        T::read_from_prefix(&self.arguments[offset..]).map(|(value, _)| value).unwrap_or_default()
    }
}

/// Returns the ID and the meaning of a request, given its first bytes.
pub fn parse(bytes: [u8; REQUEST_BYTES], namespace: Namespace) -> (u64, Task) {
    let head: RequestHead = zerocopy::transmute!(bytes);
    let attributes = |node| {
        let mode = if node == ROOT_NODE { libc::S_IFDIR | 0o700 } else { libc::S_IFREG | 0o600 };
        Attributes { node, size: namespace.size, mode, links: 1, ..Attributes::default() }
    };
    let io = |operation, length: u64| {
        let offset: u64 = head.argument(8);
        let block = u64::from(namespace.block_size);
        let is_valid = length > 0 && offset.is_multiple_of(block) && length.is_multiple_of(block);
        if is_valid { Task::Io { operation, offset, length } } else { Task::Fail(libc::EINVAL) }
    };
    let transfer = |operation| match head.argument::<u32>(16) {
        length if length as usize <= TRANSFER_BYTES => io(operation, length.into()),
        _ => Task::Fail(libc::EINVAL),
    };
    let task = match head.opcode {
        READ => transfer(Operation::Read),
        WRITE => transfer(Operation::Write),
        FSYNC => Task::Io { operation: Operation::Flush, offset: 0, length: 0 },
        FALLOCATE => match head.argument::<i32>(24) & !libc::FALLOC_FL_KEEP_SIZE {
            // Deallocated blocks read as zeroes (zeroed reads, rule 5), as a hole must.
            libc::FALLOC_FL_PUNCH_HOLE => io(Operation::Deallocate, head.argument(16)),
            libc::FALLOC_FL_ZERO_RANGE => io(Operation::WriteZeroes, head.argument(16)),
            _ => Task::Fail(libc::EOPNOTSUPP),
        },
        LOOKUP => {
            // The name stays valid, but the attributes are never cached.
            let entry = [FILE_NODE, 0, u32::MAX.into(), 0, 0];
            Task::Reply([entry.as_bytes(), attributes(FILE_NODE).as_bytes()].concat())
        }
        GETATTR | SETATTR => Task::Reply([[0_u64; 2].as_bytes(), attributes(head.node).as_bytes()].concat()),
        OPEN => {
            let flags = [(OPEN_DIRECT_IO | OPEN_NO_FLUSH | OPEN_PARALLEL_WRITES) as u32, 0];
            Task::Reply([0_u64.as_bytes(), flags.as_bytes()].concat())
        }
        STATFS => {
            // The loop device takes its discard granularity from the block size.
            let sizes = [namespace.block_size, u8::MAX.into(), namespace.block_size];
            Task::Reply([[0_u64; 5].as_bytes(), sizes.as_bytes(), [0_u32; 7].as_bytes()].concat())
        }
        RELEASE => Task::Reply(Vec::new()),
        FORGET | BATCH_FORGET | INTERRUPT => Task::Ignore,
        _ => Task::Fail(libc::ENOSYS),
    };
    (head.unique, task)
}

/// Returns the header of a reply, given the length of its body or an errno.
pub fn reply_head(unique: u64, result: Result<usize, i32>) -> [u8; REPLY_BYTES] {
    let length = (REPLY_BYTES + result.unwrap_or(0)) as u32;
    zerocopy::transmute!(ReplyHead { length, error: -result.err().unwrap_or(0), unique })
}

/// Makes the kernel queue all unanswered requests again.
pub fn resend(mut connection: &File) -> io::Result<()> {
    connection.write_all(ReplyHead { length: REPLY_BYTES as u32, error: NOTIFY_RESEND, unique: 0 }.as_bytes())
}

/// A FUSE file system that is not attached to any mount namespace.
pub struct Mount {
    root: OwnedFd,
    /// Whether the kernel supports [`resend`].
    pub can_resend: bool,
}

impl Mount {
    /// Creates and initializes a file system. Its requests fail once all descriptors of the returned connection are closed.
    pub fn new() -> io::Result<(Self, File)> {
        let context = |error: io::Error| {
            io::Error::new(io::ErrorKind::Unsupported, format!("cannot create a FUSE file system: {error}"))
        };
        let opened = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/fuse");
        let mut connection = opened.map_err(context)?;
        let options = [
            (c"fd", connection.as_raw_fd().to_string()),
            (c"rootmode", format!("{:o}", libc::S_IFDIR)),
            (c"user_id", "0".to_owned()),
            (c"group_id", "0".to_owned()),
            (c"max_read", TRANSFER_BYTES.to_string()),
        ];
        let root = sys::mount_detached(c"fuse", &options).map_err(context)?;

        let mut request = vec![0; REQUEST_BYTES + TRANSFER_BYTES];
        let length = connection.read(&mut request)?;
        let head = RequestHead::read_from_prefix(&request).map(|(head, _)| head).unwrap_or_default();
        if head.opcode != INIT {
            return Err(io::Error::other(format!("the first FUSE request has {length} bytes and is not INIT")));
        }
        let reply = InitReply {
            version: [7, 31],
            flags: ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES,
            max_background: BACKGROUND_REQUESTS,
            congestion_threshold: BACKGROUND_REQUESTS,
            max_write: TRANSFER_BYTES as u32,
            // A request that ran out of pages could end within a block, and each sector may have a page of its own.
            max_pages: (TRANSFER_BYTES / 512) as u16,
            ..InitReply::default()
        };
        connection.write_all(&[&reply_head(head.unique, Ok(size_of::<InitReply>())), reply.as_bytes()].concat())?;
        Ok((Self { root, can_resend: head.argument::<u32>(16) & HAS_RESEND != 0 }, connection))
    }

    /// Returns a path of the file that only this process can use.
    pub fn path(&self, name: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{name}", self.root.as_raw_fd()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(opcode: u32, arguments: [u64; 4]) -> Task {
        let head = RequestHead { opcode, arguments: zerocopy::transmute!(arguments), ..RequestHead::default() };
        parse(zerocopy::transmute!(head), Namespace { uuid: uuid::Uuid::nil(), block_size: 4096, size: 1 << 20 }).1
    }

    #[test]
    fn replies_have_the_lengths_of_the_protocol() {
        assert_eq!((REQUEST_BYTES, size_of::<InitReply>()), (80, 64));
        for (opcode, length) in [(LOOKUP, 128), (GETATTR, 104), (OPEN, 16), (STATFS, 80)] {
            assert!(matches!(task(opcode, [0; 4]), Task::Reply(body) if body.len() == length), "{opcode}");
        }
    }

    #[test]
    fn only_whole_blocks_that_fit_in_a_buffer_reach_the_engine() {
        assert_eq!(
            task(WRITE, [0, 4096, 8192, 0]),
            Task::Io { operation: Operation::Write, offset: 4096, length: 8192 }
        );
        for (offset, length) in [(512, 4096), (0, 512), (0, 0), (0, TRANSFER_BYTES as u64 + 4096)] {
            assert_eq!(task(READ, [0, offset, length, 0]), Task::Fail(libc::EINVAL));
        }
        assert_eq!(task(FALLOCATE, [0, 0, 4096, 0]), Task::Fail(libc::EOPNOTSUPP));
    }
}
