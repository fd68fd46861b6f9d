//! The system calls and raw copies of vhost-user: file descriptor passing and shared memory.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;

use addax_hugepages::BufSlice;
use nix::fcntl::{FcntlArg, OFlag, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recv, recvmsg, sendmsg};
use vm_memory::{FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestRegionMmap, VolatileSlice};

/// Linux's limit on file descriptors per message. With a smaller buffer, those that fit would be installed but not
/// reported, and would leak.
const FILES_MAX: usize = 253;

/// Receives bytes without blocking, and adds the descriptors that came with them to `files`.
pub fn receive(socket: &UnixStream, into: &mut [u8], files: &mut Vec<File>) -> io::Result<usize> {
    let mut parts = [IoSliceMut::new(into)];
    let mut room = nix::cmsg_space!([RawFd; FILES_MAX]);
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut room), flags)?;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control {
            // SAFETY: the kernel has just installed these descriptors, and nothing else owns them.
            files.extend(fds.into_iter().map(|fd| unsafe { File::from_raw_fd(fd) }));
        }
    }
    Ok(message.bytes)
}

/// Copies waiting bytes without blocking and without consuming them or their descriptors.
pub fn peek(socket: &UnixStream, into: &mut [u8]) -> io::Result<usize> {
    Ok(recv(socket.as_raw_fd(), into, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_PEEK)?)
}

/// Sends a whole message without blocking, or fails. It never waits for a peer that does not read.
pub fn send(socket: &impl AsRawFd, bytes: &[u8], file: Option<&File>) -> io::Result<()> {
    let fd = file.map(|file| [file.as_raw_fd()]);
    let control = fd.as_ref().map(|fd| ControlMessage::ScmRights(fd));
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    let sent = sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], control.as_slice(), flags, None)?;
    if sent == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Makes a peer's descriptor non-blocking, so that it cannot stall a reactor.
pub fn set_nonblocking(file: File) -> io::Result<File> {
    fcntl(&file, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(file)
}

/// Creates zeroed shared memory whose size is sealed.
pub fn sealed_memory(bytes: u64) -> io::Result<File> {
    let file = File::from(memfd_create("addax-inflight", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
    file.set_len(bytes)?;
    fcntl(&file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SEAL))?;
    Ok(file)
}

/// Maps part of a file as memory at `address`. A range beyond the end of the file is rejected, because accessing it
/// would crash the process.
pub fn map(file: File, offset: u64, bytes: u64, address: u64) -> io::Result<GuestRegionMmap> {
    let has = file.metadata()?.len();
    if offset.checked_add(bytes).is_none_or(|end| end > has) {
        return Err(io::Error::other(format!("{bytes} bytes of memory from {offset} on: its file has {has}")));
    }
    let file = Some(FileOffset::new(file, offset));
    GuestRegionMmap::from_range(GuestAddress(address), bytes as usize, file).map_err(io::Error::other)
}

/// Copies a buffer into guest memory. Returns false if the range is not mapped.
pub fn copy_to_guest(memory: &GuestMemoryMmap, to: GuestAddress, data: &BufSlice) -> bool {
    // SAFETY: `data` keeps the bytes alive for this call. Like all other users of the buffer, this function accesses
    // them only through raw copies.
    let from = unsafe { VolatileSlice::new(data.as_mut_ptr(), data.len()) };
    let mut done = 0;
    memory.get_slices(to, data.len()).all(|place| {
        let Some((place, rest)) = place.ok().zip(from.offset(done).ok()) else { return false };
        done += place.len();
        rest.copy_to_volatile_slice(place);
        true
    })
}
