//! The exclusive claim on a disk's block device, which makes `mkfs`, `mount` and other disks refuse it (ADR 76).
//!
//! Linux ties an `O_EXCL` claim to an open file, and keeps it until the last descriptor of that file is closed. The agent
//! and the data plane each hold a descriptor, and a restarted process gets its own from the other one. The data plane
//! claims the device with the open file of its I/O, so the claim also outlasts its last write (see `drain`).
//!
//! *Failures.* A claim that cannot be shared ends with its only holder.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, IntoRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use engine_rpc::bdev::ShareClaim;
use engine_rpc::method;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use tokio::io::Interest;
use tokio::net::UnixListener;
use uuid::Uuid;

use super::probe::{self, ProbeError};
use crate::supervise::Plane;

/// An owned descriptor. Safe code cannot turn a received one into an `OwnedFd`.
#[derive(Debug)]
struct Descriptor(RawFd);

impl Drop for Descriptor {
    fn drop(&mut self) {
        let _ = nix::unistd::close(self.0);
    }
}

/// The agent's share of the claim on one disk; cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct DeviceClaim(Arc<Mutex<Option<Arc<Descriptor>>>>);

impl DeviceClaim {
    fn get(&self) -> Option<Arc<Descriptor>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, descriptor: Option<Descriptor>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = descriptor.map(Arc::new);
    }

    pub(super) fn is_held(&self) -> bool {
        self.get().is_some()
    }

    pub(super) fn release(&self) {
        self.set(None);
    }

    /// Claims the block device at `path` instead of any other. This blocks.
    pub(super) fn acquire(&self, path: &Path) -> Result<(), ProbeError> {
        let number = |path: &Path| fs::metadata(path).ok().map(|meta| meta.rdev());
        let claimed = self.get().and_then(|held| number(format!("/proc/self/fd/{}", held.0).as_ref()));
        if claimed.is_none() || claimed != number(path) {
            self.set(Some(Descriptor(probe::open(path, true)?.into_raw_fd())));
        }
        Ok(())
    }

    /// Claims the block device with a new open file, which fails while the previous one has another holder. This blocks.
    pub(super) fn renew(&self, path: &Path) -> Result<(), ProbeError> {
        self.release();
        self.acquire(path)
    }

    /// Gives the claim to a base bdev of the data plane, or gets it from there. Does nothing if there is no such bdev.
    pub(super) async fn share(&self, plane: &Plane, bdev: &str) {
        let socket = format!("addax-claim-{}", Uuid::new_v4());
        let share = async {
            let listener = UnixListener::bind(format!("\0{socket}"))?;
            let serve = async {
                self.exchange(listener, plane.process.pid).await?;
                std::future::pending().await
            };
            let share = ShareClaim { name: bdev.to_owned(), socket: socket.clone() };
            // The call has a deadline, and succeeds only after the exchange.
            tokio::select! {
                failed = serve => failed,
                called = plane.client.request(method::addax_share_claim, &share) => match called {
                    Err(error) if error.is_not_found() => Ok(()),
                    called => called.map_err(io::Error::other),
                },
            }
        };
        let shared: io::Result<()> = share.await;
        if let Err(error) = shared {
            tracing::warn!(bdev, %error, "cannot share the exclusive claim on the device with the data plane");
        }
    }

    async fn exchange(&self, listener: UnixListener, pid: i32) -> io::Result<()> {
        // Any local process can connect to an abstract socket.
        let stream = loop {
            let (stream, _) = listener.accept().await?;
            if stream.peer_cred()?.pid() == Some(pid) {
                break stream;
            }
        };
        let received = stream.async_io(Interest::READABLE, || receive(stream.as_raw_fd())).await?;
        let own = self.get();
        if own.is_none() {
            self.set(received);
        }
        let rights = own.as_ref().map(|own| ControlMessage::ScmRights(std::slice::from_ref(&own.0)));
        sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(&[0])], rights.as_slice(), MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(())
    }
}

fn receive(socket: RawFd) -> io::Result<Option<Descriptor>> {
    let mut byte = [0];
    let mut parts = [IoSliceMut::new(&mut byte)];
    let mut room = nix::cmsg_space!(RawFd);
    let message = recvmsg::<()>(socket, &mut parts, Some(&mut room), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let Some(ControlMessageOwned::ScmRights(received)) = message.cmsgs()?.next() else { return Ok(None) };
    Ok(received.first().copied().map(Descriptor))
}
