//! The system calls of ublk: driver commands, and the queues of one device. Each uses its own io_uring.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;

use addax_hugepages::BufSlice;
use engine_reactor::Core;
use engine_reactor::driver::Nanos;
use engine_reactor::socket::Watched;
use io_uring::types::Fd;
use io_uring::{IoUring, opcode, squeue};
use vm_memory::{Bytes, FileOffset, MmapRegion, VolatileMemory};
use zerocopy::{FromBytes, IntoBytes};

use super::abi::{self, ControlCommand, Descriptor, IoCommand};

/// `/dev/ublk-control`.
pub struct Control {
    core: Core,
    file: File,
}

impl Control {
    pub fn open(core: &Core) -> io::Result<Self> {
        Ok(Self { core: core.clone(), file: File::options().read(true).write(true).open("/dev/ublk-control")? })
    }

    /// Sends one command for device `id`, and returns `payload` as the driver left it. The command may block a kernel
    /// worker thread, but not the reactor. It is interrupted after `limit_ns`.
    pub async fn command<T: FromBytes + IntoBytes + Copy>(
        &self,
        (op, id, data): (u32, u32, u64),
        payload: T,
        limit_ns: Nanos,
    ) -> io::Result<T> {
        let mut ring = IoUring::<squeue::Entry128>::builder().build(1)?;
        // Freed only after the completion, because an abandoned command may still write to it.
        let mut payload = ManuallyDrop::new(Box::new(payload));
        let address = if size_of::<T>() == 0 { 0 } else { (&raw mut **payload) as u64 };
        let bytes = size_of::<T>() as u16;
        let mut command = [0; 80];
        let fields = ControlCommand { id, queue: u16::MAX, bytes, address, data, reserved: 0 };
        command[..size_of::<ControlCommand>()].copy_from_slice(fields.as_bytes());
        let entry = opcode::UringCmd80::new(Fd(self.file.as_raw_fd()), op).cmd(command).build();
        // SAFETY: the only address in the entry is that of the payload. The payload stays allocated until the
        // completion, and any bit pattern is valid for its type.
        unsafe { ring.submission().push(&entry) }.map_err(io::Error::other)?;
        ring.submit()?;
        let watched = Watched::new(&self.core, ring.as_raw_fd());
        let ended = watched.read(|| ring.completion().next().ok_or_else(|| ErrorKind::WouldBlock.into()));
        let timed_out = || io::Error::from_raw_os_error(libc::ETIMEDOUT);
        let result = self.core.timeout(limit_ns, ended).await.ok_or_else(timed_out)??.result();
        let payload = *ManuallyDrop::into_inner(payload);
        if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(payload) }
    }
}

/// All queues of a device. The kernel binds them to the thread that first fetches.
pub struct Queues {
    ring: IoUring,
    tables: Vec<MmapRegion>,
    file: File,
}

impl Queues {
    pub fn open(id: u32, queues: u16, depth: u16) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(format!("/dev/ublkc{id}"))?;
        let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)?.ok_or(ErrorKind::Unsupported)? as usize;
        let bytes = |depth: usize| (depth * size_of::<Descriptor>()).next_multiple_of(page);
        let table = |queue| {
            let at = FileOffset::new(file.try_clone()?, u64::from(queue) * bytes(abi::DEPTH_OF_TABLES) as u64);
            MmapRegion::build(Some(at), bytes(depth.into()), libc::PROT_READ, libc::MAP_SHARED)
                .map_err(io::Error::other)
        };
        let tables = (0..queues).map(table).collect::<io::Result<_>>()?;
        // Each request has at most one command in flight, so neither side of the ring can overflow.
        Ok(Self { ring: IoUring::new((u32::from(queues) * u32::from(depth)).next_power_of_two())?, tables, file })
    }

    /// A descriptor that is readable when [`Self::next`] has a result.
    pub fn raw(&self) -> RawFd {
        self.ring.as_raw_fd()
    }

    /// Queues a fetch of a tag's next request, committing the `result` of its previous one. Takes effect at
    /// [`Self::submit`].
    pub fn fetch(&mut self, (queue, tag): (u16, u16), result: Option<i32>) {
        let op = if result.is_some() { abi::COMMIT_AND_FETCH } else { abi::FETCH };
        let command = zerocopy::transmute!(IoCommand { queue, tag, result: result.unwrap_or(0), address: 0 });
        let entry = opcode::UringCmd16::new(Fd(self.file.as_raw_fd()), op).cmd(command).build();
        // SAFETY: the entry has no address in it.
        let pushed = unsafe { self.ring.submission().push(&entry.user_data(u64::from(queue) << 16 | u64::from(tag))) };
        assert!(pushed.is_ok(), "the ring has an entry for each tag");
    }

    /// Submits the queued commands. Returns false if some must be submitted again.
    pub fn submit(&mut self) -> bool {
        self.ring.submit().is_ok() && self.ring.submission().is_empty()
    }

    /// The next tag whose fetch has completed, with its request. After an error, the tag is not used again.
    pub fn next(&mut self) -> Option<((u16, u16), io::Result<Descriptor>)> {
        let done = self.ring.completion().next()?;
        let at = ((done.user_data() >> 16) as u16, done.user_data() as u16);
        let error = (done.result() < 0).then(|| io::Error::from_raw_os_error(-done.result()));
        Some((at, error.map_or_else(|| self.descriptor(at), Err)))
    }

    fn descriptor(&self, (queue, tag): (u16, u16)) -> io::Result<Descriptor> {
        let mut bytes = [0; size_of::<Descriptor>()];
        let table = self.tables[usize::from(queue)].as_volatile_slice();
        let at = usize::from(tag) * bytes.len();
        table.read_slice(&mut bytes, at).map_err(io::Error::other)?;
        Ok(zerocopy::transmute!(bytes))
    }

    /// Copies the data of a write request, starting at offset `at`.
    pub fn read(&self, (queue, tag): (u16, u16), at: u64, into: &mut [u8]) -> bool {
        self.file.read_exact_at(into, abi::data_offset(queue, tag) + at).is_ok()
    }

    /// Copies data into a read request, starting at offset `at`.
    pub fn write(&self, (queue, tag): (u16, u16), at: u64, data: &BufSlice) -> bool {
        let offset = (abi::data_offset(queue, tag) + at) as libc::off_t;
        // SAFETY: the handle keeps these bytes alive for the call, which only reads them.
        let count = unsafe { libc::pwrite(self.file.as_raw_fd(), data.as_ptr().cast(), data.len(), offset) };
        usize::try_from(count) == Ok(data.len())
    }
}
