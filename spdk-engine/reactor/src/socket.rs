//! Async sockets for tasks. A read and a write may wait concurrently. The caller enforces timeouts.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::os::fd::RawFd;
use std::rc::Rc;
use std::task::Poll;

use addax_hugepages::BufSlice;
use futures::task::AtomicWaker;

use super::net::{Piece, Source, Stream};
use super::{Core, OnReady, WatchId};

#[derive(Default)]
struct Wakers {
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl OnReady for Wakers {
    fn readable(self: Rc<Self>, _core: &Core) {
        self.reader.wake();
    }

    fn writable(self: Rc<Self>, _core: &Core) {
        self.writer.wake();
    }
}

/// A descriptor that is watched until this value is dropped. Drop it before closing the descriptor.
pub struct Watched {
    core: Core,
    watch: WatchId,
    wakers: Rc<Wakers>,
}

impl Watched {
    /// Begins to watch on this core.
    pub fn new(core: &Core, fd: RawFd) -> Self {
        let wakers = Rc::<Wakers>::default();
        Self { core: core.clone(), watch: core.watch(fd, wakers.clone()), wakers }
    }

    /// Retries a read or accept until it does not block.
    pub async fn read<T>(&self, attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        retry(&self.wakers.reader, attempt, || ()).await
    }

    async fn write<T>(&self, attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        retry(&self.wakers.writer, attempt, || self.core.want_write(self.watch)).await
    }
}

/// Retries `attempt` until it does not block. `arm` requests a wake-up unless one is already pending.
async fn retry<T>(waker: &AtomicWaker, mut attempt: impl FnMut() -> io::Result<T>, arm: impl Fn()) -> io::Result<T> {
    std::future::poll_fn(|context| match attempt() {
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            if waker.take().is_none() {
                arm();
            }
            waker.register(context.waker());
            Poll::Pending
        }
        done => Poll::Ready(done),
    })
    .await
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.core.unwatch(self.watch);
    }
}

/// A connection. It never reads ahead, so it can move to another core between two messages.
pub struct Socket {
    watched: Watched,
    stream: RefCell<Box<dyn Stream>>,
}

impl Socket {
    /// Begins to watch on this core.
    pub fn new(core: &Core, stream: Box<dyn Stream>) -> Self {
        Self { watched: Watched::new(core, stream.raw()), stream: stream.into() }
    }

    /// The core that watches the socket.
    pub fn core(&self) -> &Core {
        &self.watched.core
    }

    /// The origin of an accepted connection.
    pub fn source(&self) -> Source {
        self.stream.borrow().source()
    }

    /// Ends the watch.
    pub fn into_stream(self) -> Box<dyn Stream> {
        self.stream.into_inner()
    }

    /// Waits for the end of [`super::net::Net::connect`].
    pub async fn connected(&self) -> io::Result<()> {
        let mut waited = false;
        let once = || if std::mem::replace(&mut waited, true) { Ok(()) } else { Err(ErrorKind::WouldBlock.into()) };
        self.watched.write(once).await?;
        self.stream.borrow_mut().connect_result()
    }

    /// Receives at least one byte and returns the count.
    pub async fn receive_some(&self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.watched.read(|| self.stream.borrow_mut().recv(into)).await?;
        if count == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(count) }
    }

    /// Fills all of `into`.
    pub async fn receive(&self, into: &mut [u8]) -> io::Result<()> {
        self.receive_by(into.len(), |stream, done| stream.recv(&mut into[done..])).await
    }

    /// Fills all of an I/O buffer.
    pub async fn receive_data(&self, into: &BufSlice) -> io::Result<()> {
        self.receive_by(into.len(), |stream, done| stream.recv_split(&into.slice(done..), &mut [])).await
    }

    async fn receive_by(
        &self,
        bytes: usize,
        mut once: impl FnMut(&mut dyn Stream, usize) -> io::Result<usize>,
    ) -> io::Result<()> {
        let mut done = 0;
        while done < bytes {
            match self.watched.read(|| once(&mut **self.stream.borrow_mut(), done)).await? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => done += count,
            }
        }
        Ok(())
    }

    /// Sends all of `head`, followed by all of `data`.
    pub async fn send(&self, mut head: &[u8], mut data: Option<BufSlice>) -> io::Result<()> {
        while !head.is_empty() || data.is_some() {
            let pieces = [Piece::Bytes(head), data.as_ref().map_or(Piece::Bytes(&[]), Piece::Memory)];
            let count = self.watched.write(|| self.stream.borrow_mut().send(&pieces)).await?;
            let of_data = count.saturating_sub(head.len());
            head = &head[count - of_data..];
            data = data.filter(|data| of_data < data.len()).map(|data| data.slice(of_data..));
        }
        Ok(())
    }
}
