//! The system calls and raw copies of vhost-user: descriptors over a socket, shared memory.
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

/// What Linux lets one message carry. With room for less, those that fit would be installed and not be told.
const FILES_MAX: usize = 253;

/// Receives bytes without blocking, and adds the descriptors that came with them to `files`.
pub fn receive(socket: &UnixStream, into: &mut [u8], files: &mut Vec<File>) -> io::Result<usize> {
    let (mut parts, mut room) = ([IoSliceMut::new(into)], nix::cmsg_space!([RawFd; FILES_MAX]));
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut room), flags)?;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control {
            // SAFETY: the kernel has just installed these descriptors, and nobody else knows of them.
            files.extend(fds.into_iter().map(|fd| unsafe { File::from_raw_fd(fd) }));
        }
    }
    Ok(message.bytes)
}

/// Copies waiting bytes without blocking and without consuming them or their descriptors.
pub fn peek(socket: &UnixStream, into: &mut [u8]) -> io::Result<usize> {
    Ok(recv(socket.as_raw_fd(), into, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_PEEK)?)
}

/// Sends a message whole and at once, or fails: a peer that does not read is not waited for.
pub fn send(socket: &impl AsRawFd, bytes: &[u8], file: Option<&File>) -> io::Result<()> {
    let fd = file.map(|file| [file.as_raw_fd()]);
    let control = fd.as_ref().map(|fd| ControlMessage::ScmRights(fd));
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    let sent = sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], control.as_slice(), flags, None)?;
    if sent == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Sees to it that a peer's descriptor cannot block a core.
pub fn never_block(file: File) -> io::Result<File> {
    fcntl(&file, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(file)
}

/// Zeroed memory to be shared, whose size nobody can change.
pub fn sealed_memory(bytes: u64) -> io::Result<File> {
    let file = File::from(memfd_create("addax-inflight", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
    file.set_len(bytes)?;
    fcntl(&file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SEAL))?;
    Ok(file)
}

/// Maps a part of a file as memory at `address`. Beyond the end of a file an access would end the process, so that is refused.
pub fn map(file: File, offset: u64, bytes: u64, address: u64) -> io::Result<GuestRegionMmap> {
    let has = file.metadata()?.len();
    if offset.checked_add(bytes).is_none_or(|end| end > has) {
        return Err(io::Error::other(format!("{bytes} bytes of memory from {offset} on: its file has {has}")));
    }
    let file = Some(FileOffset::new(file, offset));
    GuestRegionMmap::from_range(GuestAddress(address), bytes as usize, file).map_err(io::Error::other)
}

/// Copies a buffer into the guest; false if its memory has no such place.
pub fn copy_to_guest(memory: &GuestMemoryMmap, to: GuestAddress, data: &BufSlice) -> bool {
    // SAFETY: the handle keeps the bytes alive for this call, and like all its users this one reaches them by raw copies only.
    let from = unsafe { VolatileSlice::new(data.as_mut_ptr(), data.len()) };
    let mut done = 0;
    memory.get_slices(to, data.len()).all(|place| {
        let Some((place, rest)) = place.ok().zip(from.offset(done).ok()) else { return false };
        done += place.len();
        rest.copy_to_volatile_slice(place);
        true
    })
}
