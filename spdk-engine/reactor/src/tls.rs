//! TLS for the socket interface. A handshake wraps one [`Stream`] in another that behaves like a plain stream.
//!
//! *Invariants.* Handshakes compute on worker threads, and the caller enforces their timeout. A receive returns
//! `WouldBlock` only if the socket would block and no data is buffered, so the caller can wait for the socket to become
//! readable. While a record waits for the socket, a send reports at least one byte as unsent, so that the caller
//! retries when the socket is writable. The caller must pass the unsent bytes again unchanged. At most one batch is
//! buffered, and it is dropped with the stream.
//!
//! *Failures.* The same as for a plain stream. If the server denies access, the error is `PermissionDenied`.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::RawFd;

use addax_hugepages::Memory;
use engine_tls::{Handshake, Key, Pipes, RECORD_BYTES, Session, Step};

use super::fair::{self, Class};
use super::net::{Piece, Stream};
use super::socket::Socket;
use super::worker::HANDSHAKES;

/// Maximum plaintext bytes per send.
const BATCH_BYTES: usize = 8 * RECORD_BYTES;

/// Performs a client handshake on a socket that may still be connecting.
///
/// # Errors
/// Socket and handshake errors.
pub async fn connect(socket: Socket, key: Key) -> io::Result<Box<dyn Stream>> {
    socket.connected().await?;
    let compute = async |_, step: Computation| HANDSHAKES.run(step).await;
    run_handshake(socket, Box::new(move || Handshake::client(key)), |_| None, compute).await
}

/// Performs a server handshake. `first` holds the bytes already received from the client. `keys` returns the candidate
/// keys for the client's identities, or `None` to deny access.
///
/// # Errors
/// Socket and handshake errors.
pub async fn accept(
    socket: Socket,
    first: Vec<u8>,
    keys: impl FnMut(&[Vec<u8>]) -> Option<Vec<Key>>,
) -> io::Result<Box<dyn Stream>> {
    let core = socket.core().clone();
    let class = Class { source: socket.source(), cost: 1, is_known: false };
    let compute = async |is_continuation, step: Computation| fair::run(&core, class, is_continuation, step).await;
    let stream = run_handshake(socket, Box::new(move || Handshake::server(&first)), keys, compute).await?;
    fair::succeeded(&core, class);
    Ok(stream)
}

type Computation = Box<dyn FnOnce() -> Step + Send>;

/// `compute` runs a step on a worker thread, and is told whether the step follows the client's first message.
async fn run_handshake(
    socket: Socket,
    first: Computation,
    mut keys: impl FnMut(&[Vec<u8>]) -> Option<Vec<Key>>,
    compute: impl AsyncFn(bool, Computation) -> Option<Step>,
) -> io::Result<Box<dyn Stream>> {
    let compute = async |is_continuation, step: Computation| {
        compute(is_continuation, step).await.ok_or_else(|| io::Error::other("too many concurrent handshakes"))
    };
    let mut step = compute(false, first).await?;
    let mut has_hello = false;
    let send =
        async |pipes: &mut Pipes| socket.send(pipes.output(), None).await.map(|()| pipes.sent(pipes.output().len()));
    let session = loop {
        step = match step {
            Step::Wait(mut handshake) => {
                send(handshake.pipes()).await?;
                let count = socket.receive_some(handshake.pipes().room()?).await?;
                handshake.pipes().received(count);
                compute(has_hello, Box::new(move || handshake.advance())).await?
            }
            Step::NeedsCredentials(question) => match keys(question.identities()) {
                Some(keys) => {
                    has_hello = true;
                    compute(true, Box::new(move || question.answer(keys))).await?
                }
                None => question.deny(),
            },
            Step::Done(mut session) => break send(session.pipes()).await.map(|()| session)?,
            Step::Failed(error, alert) => {
                // Best effort: the socket is closed anyway.
                let _ = socket.send(&alert, None).await;
                return Err(error.into());
            }
        };
    };
    Ok(Box::new(Secured {
        inner: socket.into_stream(),
        session,
        record: vec![0; RECORD_BYTES],
        has_unreported_byte: false,
    }))
}

struct Secured {
    inner: Box<dyn Stream>,
    session: Session,
    /// The plaintext of one record, staged for copying from or to I/O buffers.
    record: Vec<u8>,
    /// The last byte that was sealed has not been reported as sent.
    has_unreported_byte: bool,
}

impl std::fmt::Debug for Secured {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Secured").field(&self.inner).finish()
    }
}

impl Secured {
    /// Receives until `open` finds data.
    fn receive(&mut self, mut open: impl FnMut(&mut Session, &mut [u8]) -> usize) -> io::Result<usize> {
        loop {
            match (open(&mut self.session, &mut self.record), self.session.end()) {
                (0, None) => {}
                (0, Some(end)) => return Ok(end.map(|()| 0)?),
                (count, _) => return Ok(count),
            }
            match self.inner.recv(self.session.pipes().room()?)? {
                0 => return Ok(0),
                count => self.session.pipes().received(count),
            }
        }
    }

    /// Encrypts one batch into full-size records. Returns the number of plaintext bytes consumed.
    fn seal(&mut self, pieces: &[Piece<'_>]) -> io::Result<usize> {
        let mut sealed = 0;
        let mut filled = 0;
        for piece in pieces {
            let mut at = 0;
            while at < piece.len() && sealed < BATCH_BYTES {
                let count = (piece.len() - at).min(RECORD_BYTES - filled);
                let place = &mut self.record[filled..filled + count];
                match piece {
                    Piece::Bytes(bytes) => place.copy_from_slice(&bytes[at..at + count]),
                    Piece::Memory(memory) => memory.copy_to(at, place),
                }
                at += count;
                filled += count;
                if filled == RECORD_BYTES {
                    self.session.seal(&self.record)?;
                    sealed += filled;
                    filled = 0;
                }
            }
        }
        self.session.seal(&self.record[..filled])?;
        Ok(sealed + filled)
    }

    fn flush(&mut self) -> io::Result<()> {
        let pipes = self.session.pipes();
        while !pipes.output().is_empty() {
            let count = self.inner.send(&[Piece::Bytes(pipes.output())])?;
            pipes.sent(count);
        }
        Ok(())
    }
}

impl Stream for Secured {
    fn recv(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.receive(|session, _| session.open(into))
    }

    fn recv_split(&mut self, into: &Memory, then: &mut [u8]) -> io::Result<usize> {
        self.receive(|session, record| {
            let mut at = 0;
            while at < into.len() {
                let count = session.open(&mut record[..RECORD_BYTES.min(into.len() - at)]);
                if count == 0 {
                    return at;
                }
                into.copy_from(&record[..count], at);
                at += count;
            }
            at + session.open(then)
        })
    }

    fn send(&mut self, pieces: &[Piece<'_>]) -> io::Result<usize> {
        self.flush()?;
        if std::mem::take(&mut self.has_unreported_byte) {
            return Ok(1);
        }
        let count = self.seal(pieces)?;
        match self.flush() {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                self.has_unreported_byte = true;
                if count > 1 { Ok(count - 1) } else { Err(error) }
            }
            flushed => flushed.map(|()| count),
        }
    }

    fn connect_result(&mut self) -> io::Result<()> {
        self.inner.connect_result()
    }

    fn raw(&self) -> RawFd {
        self.inner.raw()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.inner.peer_addr()
    }
}

impl Drop for Secured {
    fn drop(&mut self) {
        if !self.has_unreported_byte {
            self.session.close();
            // Best effort: send the close alert if the socket does not block.
            let _ = self.flush();
        }
    }
}
