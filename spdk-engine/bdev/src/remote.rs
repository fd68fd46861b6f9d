//! Proxy channel for a bdev on another core.
//!
//! *Flow.* A core collects its requests and completions for each other core, and sends them as one message at the end of the
//! poll iteration. The other core opens the bdev once per remote channel.
//!
//! *Invariants.* Messages between two cores keep their order, so a withdrawal finds all earlier I/O and no later one. Its result
//! is not awaited, and counts as "not aborted". Completions arrive in any order and are matched by slot number. An I/O that
//! names a session is submitted only in that session.
//!
//! *Failures.* If the other core cannot open the bdev, every I/O fails with an internal error.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::BufSlice;
use engine_reactor::{Core, CoreId, OnReady};
use mirror_core::write_table::Note;
use nvme_wire::Status;
use slab::Slab;

use super::injected::Bug;
use super::{Bdev, Bufs, Channel, CommandId, Io, IoOp, IoSink, IoStatus, Withdrawal, share};

/// Opens `bdev` for `core` through the core `home`.
pub fn open(core: &Core, bdev: Arc<dyn Bdev>, home: CoreId) -> Rc<dyn Channel> {
    RemoteChannel::open(core, bdev, home, None, false)
}

/// An I/O on its way to the other core.
struct Request {
    slot: usize,
    op: IoOp,
    lba: u64,
    blocks: u64,
    bufs: Bufs,
    note: Note,
    command: Option<CommandId>,
    session: Option<u64>,
}

enum Message {
    Open {
        bdev: Arc<dyn Bdev>,
        allows_direct_io: bool,
    },
    Submit(Request),
    Withdraw(Withdrawal),
    Close,
    /// `data` replaces the buffers of a read.
    Done {
        slot: usize,
        status: IoStatus,
        data: Option<BufSlice>,
    },
    /// See [`IoSink::queued`].
    Queued {
        slot: usize,
        micros: u32,
    },
    /// The I/O was not submitted, because the other core is not connected in its session.
    Returned {
        slot: usize,
        session: u64,
    },
}

/// Messages, each with the number that its channel has on the core that opened it.
type Batch = Vec<(usize, Message)>;

/// The messages that a core has collected in this poll iteration, by the number of their destination.
#[derive(Default)]
struct Outbox {
    batches: RefCell<Vec<Batch>>,
    is_due: Cell<bool>,
}

/// Returns an element of a list that grows on demand.
fn entry<T: Default>(list: &mut Vec<T>, index: usize) -> &mut T {
    if list.len() <= index {
        list.resize_with(index + 1, T::default);
    }
    &mut list[index]
}

impl Outbox {
    #[inline]
    fn send(self: &Rc<Self>, core: &Core, to: CoreId, channel: usize, message: Message) {
        entry(&mut self.batches.borrow_mut(), to.0 as usize).push((channel, message));
        if !self.is_due.replace(true) {
            core.queue_flush(Rc::clone(self) as Rc<dyn OnReady>);
        }
    }
}

impl OnReady for Outbox {
    fn readable(self: Rc<Self>, _core: &Core) {}

    fn writable(self: Rc<Self>, _core: &Core) {}

    fn end_of_iteration(self: Rc<Self>, core: &Core) {
        self.is_due.set(false);
        let from = core.id();
        let mut batches = self.batches.borrow_mut();
        for (to, batch) in (0..).zip(batches.iter_mut()).filter(|(_, batch)| !batch.is_empty()) {
            let batch = std::mem::replace(batch, Batch::with_capacity(batch.len()));
            core.post(CoreId(to), move |core| {
                let channels = core.local(Channels::default);
                batch.into_iter().for_each(|(channel, message)| channels.receive(core, from, channel, message));
            });
        }
    }
}

/// The remote channels of one core.
#[derive(Default)]
struct Channels {
    opened: RefCell<Slab<Rc<RemoteChannel>>>,
    /// The channels that this core serves, by the core that opened them and by their number there.
    served: RefCell<Vec<Vec<Option<Rc<Served>>>>>,
    outbox: Rc<Outbox>,
}

impl Channels {
    fn replace_served(&self, from: CoreId, number: usize, served: Option<Rc<Served>>) -> Option<Rc<Served>> {
        std::mem::replace(entry(entry(&mut self.served.borrow_mut(), from.0 as usize), number), served)
    }

    fn receive(&self, core: &Core, from: CoreId, channel: usize, message: Message) {
        let served = || self.served.borrow().get(from.0 as usize)?.get(channel)?.clone();
        let opened = || self.opened.borrow().get(channel).cloned();
        match message {
            Message::Open { bdev, allows_direct_io } => self.serve(core, from, channel, &*bdev, allows_direct_io),
            Message::Submit(request) => match served() {
                Some(served) => served.submit(core, request),
                None => {
                    let failed = Message::Done { slot: request.slot, status: Status::INTERNAL_ERROR, data: None };
                    self.outbox.send(core, from, channel, failed);
                }
            },
            Message::Withdraw(which) => {
                if let Some(served) = served() {
                    served.channel.withdraw(core, which);
                }
            }
            Message::Close => {
                if let Some(served) = self.replace_served(from, channel, None) {
                    served.channel.close(core);
                }
            }
            Message::Done { slot, status, data } => {
                let Some(io) = opened().and_then(|opened| opened.take(core, slot)) else { return };
                if let Some(data) = data.filter(|_| !Bug::ExchangeDropped.is_injected()) {
                    io.deliver(&data);
                }
                core.complete(io, status);
            }
            Message::Queued { slot, micros } => {
                let Some(opened) = opened() else { return };
                opened.pending.borrow().get(slot).inspect(|io| io.report_queued(micros));
            }
            Message::Returned { slot, session } => {
                opened().iter().for_each(|opened| opened.fall_back(core, slot, session))
            }
        }
    }

    fn serve(&self, core: &Core, from: CoreId, number: usize, bdev: &dyn Bdev, allows_direct_io: bool) {
        let channel = match bdev.open(core) {
            Ok(channel) => channel,
            Err(error) => return tracing::error!(%error, "cannot open a device for another core"),
        };
        if allows_direct_io {
            channel.allow_direct_io();
        }
        let served = Served { channel, from, number, outbox: Rc::clone(&self.outbox), slots: RefCell::default() };
        self.replace_served(from, number, Some(Rc::new(served)));
    }
}

/// The opener's end of a remote channel.
pub(crate) struct RemoteChannel {
    number: usize,
    to: CoreId,
    outbox: Rc<Outbox>,
    /// This core's own channel, which performs the I/O that the other core returns.
    fallback: Option<Rc<dyn Channel>>,
    pending: RefCell<Slab<Io>>,
    closed: Cell<bool>,
}

impl RemoteChannel {
    /// Opens `bdev` on the core `to`.
    pub(crate) fn open(
        core: &Core,
        bdev: Arc<dyn Bdev>,
        to: CoreId,
        fallback: Option<Rc<dyn Channel>>,
        allows_direct_io: bool,
    ) -> Rc<Self> {
        let channels = core.local(Channels::default);
        let number = channels.opened.borrow().vacant_key();
        let outbox = Rc::clone(&channels.outbox);
        let channel =
            Rc::new(Self { number, to, outbox, fallback, pending: RefCell::default(), closed: Cell::new(false) });
        channels.opened.borrow_mut().insert(Rc::clone(&channel));
        channel.send(core, Message::Open { bdev, allows_direct_io });
        channel
    }

    /// Submits an I/O that may use only `session`, if that is given.
    #[inline]
    pub(crate) fn submit_in(&self, core: &Core, io: Io, session: Option<u64>) {
        if self.closed.get() {
            // Another channel may already have this one's number.
            return core.complete(io, Status::INTERNAL_ERROR);
        }
        let Io { op, lba, blocks, note, .. } = io;
        let bufs = share(&io.bufs);
        let command = io.command();
        let slot = self.pending.borrow_mut().insert(io);
        if Bug::WriteCompletesAtHome.is_injected() && session.is_some() && matches!(op, IoOp::Write { .. }) {
            let stand_in = Io::new(op, lba, blocks, Bufs::new(), super::injected::ignoring_sink(), 0);
            core.complete(std::mem::replace(&mut self.pending.borrow_mut()[slot], stand_in), Status::SUCCESS);
        }
        self.send(core, Message::Submit(Request { slot, op, lba, blocks, bufs, note, command, session }));
    }

    #[inline]
    fn send(&self, core: &Core, message: Message) {
        self.outbox.send(core, self.to, self.number, message);
    }

    fn take(&self, core: &Core, slot: usize) -> Option<Io> {
        let io = self.pending.borrow_mut().try_remove(slot);
        self.remove_if_drained(core);
        io
    }

    #[cold]
    fn fall_back(&self, core: &Core, slot: usize, session: u64) {
        let Some(io) = self.take(core, slot) else { return };
        match self.fallback.as_ref().filter(|own| !self.closed.get() && own.session() == Some(session)) {
            Some(own) => own.submit(core, io),
            None => core.complete(io, Status::HOST_PATHING_ERROR),
        }
    }

    /// Releases the channel's number once it is closed and has no I/O in flight.
    fn remove_if_drained(&self, core: &Core) {
        if self.closed.get() && self.pending.borrow().is_empty() {
            core.local(Channels::default).opened.borrow_mut().try_remove(self.number);
        }
    }
}

impl Channel for RemoteChannel {
    fn submit(&self, core: &Core, io: Io) {
        self.submit_in(core, io, None);
    }

    fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        if !self.closed.get() {
            self.send(core, Message::Withdraw(which));
        }
        false
    }

    fn close(&self, core: &Core) {
        if !self.closed.replace(true) {
            self.send(core, Message::Close);
            self.remove_if_drained(core);
        }
    }
}

/// What the serving core knows of an I/O in flight.
#[derive(Default)]
struct Slot {
    command: Option<CommandId>,
    data: Option<BufSlice>,
    queued_micros: Option<u32>,
}

/// The serving core's end of a remote channel.
struct Served {
    channel: Rc<dyn Channel>,
    from: CoreId,
    number: usize,
    outbox: Rc<Outbox>,
    slots: RefCell<Vec<Slot>>,
}

impl Served {
    #[inline]
    fn submit(self: &Rc<Self>, core: &Core, Request { slot, op, lba, blocks, bufs, note, command, session }: Request) {
        let other_session = session.filter(|session| self.channel.session() != Some(*session));
        if let Some(session) = other_session.filter(|_| !Bug::SessionIgnored.is_injected()) {
            return self.outbox.send(core, self.from, self.number, Message::Returned { slot, session });
        }
        entry(&mut self.slots.borrow_mut(), slot).command = command;
        let io = Io::new(op, lba, blocks, bufs, Rc::clone(self) as Rc<dyn IoSink>, slot as u64);
        self.channel.submit(core, io.with_note(note).with_lane(Some(self.from)));
    }
}

impl IoSink for Served {
    fn command(&self, tag: u64) -> Option<CommandId> {
        self.slots.borrow().get(tag as usize)?.command
    }

    fn exchange(&self, tag: u64, data: &BufSlice) -> bool {
        self.slots.borrow_mut().get_mut(tag as usize).map(|slot| slot.data = Some(data.clone())).is_some()
    }

    fn queued(&self, tag: u64, micros: u32) {
        entry(&mut self.slots.borrow_mut(), tag as usize).queued_micros = Some(micros);
    }

    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let slot = tag as usize;
        let Slot { data, queued_micros, .. } =
            self.slots.borrow_mut().get_mut(slot).map(std::mem::take).unwrap_or_default();
        if let Some(micros) = queued_micros {
            self.outbox.send(core, self.from, self.number, Message::Queued { slot, micros });
        }
        let done = Message::Done { slot, status, data: data.filter(|_| status.is_success()) };
        self.outbox.send(core, self.from, self.number, done);
    }
}
