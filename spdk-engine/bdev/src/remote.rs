//! Proxy channel for a bdev whose home is another core. Each I/O and its completion are passed as messages.
//!
//! *Invariants.* The home core opens the bdev once per remote channel. Completions arrive in any order and are matched
//! by slot number. If the home core cannot open the bdev, every I/O fails with an internal error. Messages keep their
//! order, so a withdrawal finds all earlier I/O and no later one. Its result is not awaited, and counts as "not aborted".

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use engine_reactor::{Core, CoreId};
use nvme_wire::Status;
use slab::Slab;

use super::{Bdev, Channel, CommandId, Io, IoSink, IoStatus, Withdrawal};

/// Opens `bdev` for `core` through `home`.
pub fn open(core: &Core, bdev: Arc<dyn Bdev>, home: CoreId) -> Rc<dyn Channel> {
    let id = core.local(Table::default).next_id(core.id());
    let channel = Rc::new(RemoteChannel { id, home, pending: RefCell::default(), closed: Cell::new(false) });
    core.local(Table::default).local.borrow_mut().insert(id, Rc::clone(&channel));
    core.post(home, move |core| match bdev.open(core) {
        Ok(opened) => {
            core.local(Table::default).remote.borrow_mut().insert(id, opened);
        }
        Err(error) => tracing::error!(%error, "cannot open a device for another core"),
    });
    channel
}

/// Remote channels of one core: those that it opened (`local`) and those that it serves (`remote`).
#[derive(Default)]
struct Table {
    next: std::cell::Cell<u32>,
    local: RefCell<std::collections::HashMap<u64, Rc<RemoteChannel>>>,
    remote: RefCell<std::collections::HashMap<u64, Rc<dyn Channel>>>,
}

impl Table {
    fn next_id(&self, core: CoreId) -> u64 {
        self.next.set(self.next.get() + 1);
        u64::from(core.0) << 32 | u64::from(self.next.get())
    }
}

struct RemoteChannel {
    id: u64,
    home: CoreId,
    pending: RefCell<Slab<Io>>,
    closed: Cell<bool>,
}

impl RemoteChannel {
    /// Removes the channel from the table once it is closed and has no I/O in flight.
    fn remove_if_drained(&self, core: &Core) {
        if self.closed.get() && self.pending.borrow().is_empty() {
            core.local(Table::default).local.borrow_mut().remove(&self.id);
        }
    }
}

impl Channel for RemoteChannel {
    fn submit(&self, core: &Core, io: Io) {
        let op = io.op;
        let note = io.note;
        let lba = io.lba;
        let blocks = io.blocks;
        let bufs = io.bufs.clone();
        let command = io.command();
        let slot = self.pending.borrow_mut().insert(io) as u64;
        let id = self.id;
        let back = core.id();
        core.post(self.home, move |core| {
            let opened = core.local(Table::default).remote.borrow().get(&id).cloned();
            let reply = Rc::new(Reply { id, back, command });
            match opened {
                Some(channel) => channel.submit(core, Io::new(op, lba, blocks, bufs, reply, slot).with_note(note)),
                None => reply.io_done(core, slot, Status::INTERNAL_ERROR),
            }
        });
    }

    fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        let id = self.id;
        core.post(self.home, move |core| {
            let opened = core.local(Table::default).remote.borrow().get(&id).cloned();
            if let Some(channel) = opened {
                channel.withdraw(core, which);
            }
        });
        false
    }

    fn close(&self, core: &Core) {
        self.closed.set(true);
        self.remove_if_drained(core);
        let id = self.id;
        core.post(self.home, move |core| {
            if let Some(channel) = core.local(Table::default).remote.borrow_mut().remove(&id) {
                channel.close(core);
            }
        });
    }
}

/// Sends a completion back to the submitting core.
struct Reply {
    id: u64,
    back: CoreId,
    command: Option<CommandId>,
}

impl IoSink for Reply {
    fn command(&self, _tag: u64) -> Option<CommandId> {
        self.command
    }

    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let id = self.id;
        core.post(self.back, move |core| {
            let channel = core.local(Table::default).local.borrow().get(&id).cloned();
            let Some(channel) = channel else { return };
            let io = channel.pending.borrow_mut().try_remove(tag as usize);
            if let Some(io) = io {
                core.complete(io, status);
            }
            channel.remove_if_drained(core);
        });
    }
}
