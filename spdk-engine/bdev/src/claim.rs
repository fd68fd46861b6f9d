//! The exclusive claim on the block device of a file bdev, which the engine shares with its agent (ADR 76).
//!
//! Linux ties an `O_EXCL` claim to an open file, and keeps it until the last descriptor of that file is closed. In
//! `addax_share_claim`, the engine and the agent send each other their descriptors, so either can restart alone. The
//! claim is normally that of the open file which performs the I/O (earlier writes, rule 40).
//!
//! *Failures.* A device that is claimed already is opened regardless, because an agent of version 0.2 keeps its own claim.

use std::fs::File;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::OnceLock;

use engine_reactor::Core;
use engine_reactor::descriptors::{receive, send};
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};

/// Deadline of the agent's message.
const SHARE_NS: Nanos = 5 * NANOS_PER_S;

/// The file that holds the claim, once there is one.
#[derive(Debug)]
pub struct Claim(OnceLock<File>);

impl Claim {
    pub(super) fn new(file: Option<File>) -> Self {
        Self(file.map(OnceLock::from).unwrap_or_default())
    }

    /// Exchanges descriptors with the agent, which listens on the abstract Unix socket `socket`.
    ///
    /// # Errors
    /// Fails if the agent cannot be reached, or does not answer within five seconds.
    pub async fn exchange(&self, core: &Core, socket: &str) -> io::Result<()> {
        let stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(socket)?)?;
        send(&stream, &[0], self.0.get())?;
        let deadline = core.now() + SHARE_NS;
        let mut files = Vec::new();
        while let Err(error) = receive(&stream, &mut [0], &mut files) {
            if error.kind() != io::ErrorKind::WouldBlock || core.now() >= deadline {
                return Err(error);
            }
            core.sleep(NANOS_PER_MS).await;
        }
        if let Some(file) = files.pop() {
            self.0.get_or_init(|| file);
        }
        Ok(())
    }
}
