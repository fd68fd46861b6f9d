//! Passes file descriptors over a Unix socket. No call blocks, so a peer cannot stall a reactor.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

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

/// Sends a whole message without blocking, or fails. It never waits for a peer that does not read.
pub fn send(socket: &impl AsRawFd, bytes: &[u8], file: Option<&File>) -> io::Result<()> {
    let fd = file.map(|file| [file.as_raw_fd()]);
    let control = fd.as_ref().map(|fd| ControlMessage::ScmRights(fd));
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    let sent = sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], control.as_slice(), flags, None)?;
    if sent == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}
