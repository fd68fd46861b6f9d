//! Transmission phase of one connection, on a data core. Requests run concurrently, and replies are sent in completion
//! order.
//!
//! *Bounds.* Receiving pauses while [`REQUESTS_MAX`] requests are outstanding, or while their data amounts to the
//! maximum payload size. Each connection allocates its own buffers, so a slow client cannot starve others. Each payload
//! and reply must be transferred within [`TRANSFER_NS`]. Idle clients are not disconnected.
//!
//! *Failures.* An invalid request gets an error reply, and a malformed frame closes the connection. [`serve`] returns
//! only after all its I/O has completed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::{Buf, BufSlice};
use engine_bdev::awaited::{PIECE_BYTES, pieces, try_run};
use engine_bdev::{Bdev, Bufs, Chan, IoOp};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_reactor::socket::Socket;
use engine_reactor::wait::Waiters;
use futures::future::{Either, join_all, select};

use super::wire::{Command, Error, Negotiated, PAYLOAD_BYTES_MAX, Request};

const REQUESTS_MAX: u32 = 128;
const TRANSFER_NS: Nanos = 30 * NANOS_PER_S;
/// Time for which a new connection waits for the writes of an older one that a gate holds, before they fail.
const GATED_GRACE_NS: Nanos = NANOS_PER_S;
/// Maximum bytes that one I/O zeroes or trims, equal to the largest NVMe command.
const CLEAR_BYTES: u64 = 32 << 20;
/// Maximum number of extent lookups for one block status request.
const EXTENT_LOOKUPS_MAX: usize = 1024;

struct Reply {
    head: Vec<u8>,
    data: Option<BufSlice>,
    /// Size of the request's buffer in bytes.
    held: u32,
}

struct Connection {
    core: Core,
    chan: Chan,
    agreed: Negotiated,
    /// Number and total buffer size of the requests whose reply has not been sent.
    unanswered: Cell<(u32, u32)>,
    /// Replies to send. `None` closes the connection, so that the client reconnects and resends its outstanding
    /// requests.
    replies: RefCell<VecDeque<Option<Reply>>>,
    /// Whether each executing request may change data, by its number in the order of arrival.
    executing: RefCell<BTreeMap<u64, bool>>,
    changed: Waiters,
}

/// The connections of a core.
#[derive(Default)]
struct Connections(RefCell<slab::Slab<Rc<Connection>>>);

/// Waits for all writes that this core's connections have started on a bdev. A reconnecting client resends them, and
/// the first attempt must not overwrite later writes. If a gate keeps holding one, its connection is closed.
pub async fn settle(core: Core, bdev: Arc<dyn Bdev>) {
    let all = core.local(Connections::default).0.borrow().clone();
    for (_, older) in all.into_iter().filter(|(_, older)| Arc::ptr_eq(older.chan.bdev(), &bdev)) {
        let Some(last) = older.executing.borrow().keys().next_back().copied() else { continue };
        let is_settled = || older.executing.borrow().range(..=last).all(|(_, changes_data)| !changes_data);
        older.chan.release_all(&core);
        if core.timeout(GATED_GRACE_NS, older.changed.until(is_settled)).await.is_none() {
            older.chan.drain(&core, older.changed.until(is_settled)).await;
        }
    }
}

/// Serves a client until it disconnects or `end` resolves.
pub async fn serve(core: Core, socket: Socket, chan: Chan, agreed: Negotiated, end: impl Future) -> io::Result<()> {
    let unanswered = Default::default();
    let replies = Default::default();
    let executing = Default::default();
    let changed = Default::default();
    let connection = Rc::new(Connection { core, chan, agreed, unanswered, replies, executing, changed });
    let all = connection.core.local(Connections::default);
    let key = all.0.borrow_mut().insert(Rc::clone(&connection));
    let outcome =
        match select(pin!(end), select(pin!(connection.receive(&socket)), pin!(connection.send(&socket)))).await {
            Either::Left(_) => Ok(()),
            Either::Right((Either::Left((outcome, _)) | Either::Right((outcome, _)), _)) => outcome,
        };
    drop(socket);
    connection
        .chan
        .drain(&connection.core, connection.changed.until(|| connection.executing.borrow().is_empty()))
        .await;
    all.0.borrow_mut().remove(key);
    connection.chan.close(&connection.core);
    outcome
}

impl Connection {
    async fn receive(self: &Rc<Self>, socket: &Socket) -> io::Result<()> {
        for number in 0.. {
            self.changed.until(|| matches!(self.unanswered.get(), (..REQUESTS_MAX, ..PAYLOAD_BYTES_MAX))).await;
            let mut bytes = [0; Request::SIZE];
            socket.receive(&mut bytes).await?;
            let request = Request::parse(&bytes).ok_or(ErrorKind::InvalidData)?;
            let range = request.check(&self.agreed, self.chan.num_blocks());
            let (held, is_read) = match request.command {
                Command::Disconnect => break,
                Command::Io(IoOp::Write { .. }) => (request.length, false),
                Command::Io(IoOp::Read) if range.is_ok() => (request.length, true),
                _ => (0, false),
            };
            let data = (held > 0).then(|| Buf::alloc_unpooled(held as usize).into_slice());
            if let Some(data) = data.as_ref().filter(|_| !is_read) {
                self.with_timeout(socket.receive_data(data)).await?;
            }
            self.unanswered.update(|(requests, bytes)| (requests + 1, bytes + held));
            self.executing.borrow_mut().insert(number, !is_read);
            let this = Rc::clone(self);
            self.core.spawn(async move {
                let outcome = async { this.execute(&request, range?, data.as_ref()).await }.await;
                let data = data.filter(|_| is_read && outcome.is_ok());
                let is_here = outcome != Err(Error::Shutdown);
                let head = request.reply(this.agreed.structured, outcome);
                this.replies.borrow_mut().push_back(is_here.then_some(Reply { head, data, held }));
                this.executing.borrow_mut().remove(&number);
                this.changed.wake();
            });
        }
        self.changed.until(|| self.unanswered.get().0 == 0).await;
        Ok(())
    }

    async fn send(&self, socket: &Socket) -> io::Result<()> {
        loop {
            self.changed.until(|| !self.replies.borrow().is_empty()).await;
            for reply in self.replies.take() {
                let Reply { head, data, held } = reply.ok_or(ErrorKind::ConnectionAborted)?;
                self.with_timeout(socket.send(&head, data)).await?;
                self.unanswered.update(|(requests, bytes)| (requests - 1, bytes - held));
                self.changed.wake();
            }
        }
    }

    /// Applies the transfer timeout. Most transfers complete immediately, so the timer is created lazily.
    async fn with_timeout(&self, transfer: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        match select(pin!(transfer), pin!(async { self.core.sleep(TRANSFER_NS).await })).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => Err(ErrorKind::TimedOut.into()),
        }
    }

    async fn execute(
        &self,
        request: &Request,
        range: (u64, u64),
        data: Option<&BufSlice>,
    ) -> Result<Vec<(u32, bool)>, Error> {
        let block = u64::from(self.agreed.offer.block_size);
        let run = |op, range, bufs: Bufs| try_run(&self.core, &self.chan, op, range, bufs);
        match (request.command, data) {
            (Command::BlockStatus { one }, _) => return Ok(self.extents(range, one)),
            (Command::Io(IoOp::Flush), _) => run(IoOp::Flush, range, Bufs::new()).await?,
            (Command::Io(op), Some(data)) => {
                let mut rest = data.clone();
                let start =
                    |piece: (u64, u64)| run(op, piece, smallvec::smallvec![rest.split_to((piece.1 * block) as usize)]);
                // Wait for all child I/Os, even after an error, so that none takes effect after the reply.
                join_all(pieces(range, PIECE_BYTES / block).map(start)).await.into_iter().collect::<Result<(), _>>()?;
            }
            (Command::Io(op), None) => {
                for piece in pieces(range, CLEAR_BYTES / block) {
                    run(op, piece, Bufs::new()).await?;
                }
                if request.is_forced() {
                    run(IoOp::Flush, range, Bufs::new()).await?;
                }
            }
            (Command::Disconnect | Command::Unknown, _) => return Err(Error::Invalid),
        }
        Ok(Vec::new())
    }

    fn extents(&self, (mut lba, mut left): (u64, u64), one: bool) -> Vec<(u32, bool)> {
        let mut extents: Vec<(u32, bool)> = Vec::new();
        for _ in 0..EXTENT_LOOKUPS_MAX {
            let (blocks, is_hole) = self.chan.extent(lba, left);
            let bytes = blocks as u32 * self.agreed.offer.block_size;
            match extents.last_mut() {
                Some(last) if last.1 == is_hole => last.0 += bytes,
                Some(_) if one => break,
                _ => extents.push((bytes, is_hole)),
            }
            lba += blocks;
            left -= blocks;
            if left == 0 {
                break;
            }
        }
        extents
    }
}
