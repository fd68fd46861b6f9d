//! `delay` bdev: adds latency to a base bdev, for testing the layers above it.
//!
//! *Invariants.* Completions are delayed, not submissions. Every hundredth I/O on a channel gets the p99 delay. A
//! counter selects it, so runs are reproducible. An I/O can be aborted while its completion is delayed; a write has
//! already reached the base bdev by then.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_reactor::Core;
use serde_json::{Value, json};
use uuid::Uuid;

use super::registry::Entry;
use super::{Bdev, BdevError, BdevInfo, Chan, Channel, CommandId, Io, IoOp, IoSink, IoStatus, Withdrawal};

/// Delays in microseconds. An RPC can change them while I/O is running.
#[derive(Debug, Default)]
pub struct Latencies {
    pub avg_read: AtomicU64,
    pub p99_read: AtomicU64,
    pub avg_write: AtomicU64,
    pub p99_write: AtomicU64,
}

/// The delay bdev.
#[derive(Debug)]
pub struct Delay {
    name: String,
    uuid: Uuid,
    base: Arc<Entry>,
    latencies: Arc<Latencies>,
}

impl Delay {
    /// Creates a delay bdev on top of `base`.
    #[must_use]
    pub fn new(name: String, uuid: Option<Uuid>, base: Arc<Entry>, latencies: Latencies) -> Self {
        let namespace = Uuid::from_u128(0x4009_b574_6430_4f1b_bc40_ace8_1109_1027);
        let uuid = uuid.unwrap_or_else(|| Uuid::new_v5(&namespace, base.bdev.info().uuid.as_bytes()));
        Self { name, uuid, base, latencies: Arc::new(latencies) }
    }

    /// Returns the configured delays.
    #[must_use]
    pub fn latencies(&self) -> &Latencies {
        &self.latencies
    }

    fn params(&self) -> Value {
        let l = &self.latencies;
        let get = |v: &AtomicU64| v.load(Ordering::Relaxed);
        json!({ "name": self.name, "base_bdev_name": self.base.bdev.info().name, "uuid": self.uuid.to_string(),
            "avg_read_latency": get(&l.avg_read), "p99_read_latency": get(&l.p99_read),
            "avg_write_latency": get(&l.avg_write), "p99_write_latency": get(&l.p99_write) })
    }
}

impl Bdev for Delay {
    fn info(&self) -> BdevInfo {
        BdevInfo { name: self.name.clone(), uuid: self.uuid, product_name: "delay", ..self.base.bdev.info() }
    }
    fn num_blocks(&self) -> u64 {
        self.base.bdev.num_blocks()
    }
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        let latencies = Arc::clone(&self.latencies);
        Ok(Rc::new(DelayChannel {
            base: self.base.open(core)?,
            latencies,
            count: Cell::new(0),
            delayed: Rc::default(),
        }))
    }
    fn unmap_reads_zeroes(&self) -> bool {
        self.base.bdev.unmap_reads_zeroes()
    }
    fn exclude_earlier_writers(&self) -> Result<(), BdevError> {
        self.base.bdev.exclude_earlier_writers()
    }
    fn holds_guest_data(&self) -> bool {
        self.base.bdev.holds_guest_data()
    }
    fn has_other_paths(&self) -> bool {
        self.base.bdev.has_other_paths()
    }
    fn is_loading(&self) -> bool {
        self.base.bdev.is_loading()
    }
    fn driver_specific(&self) -> Value {
        json!({ "delay": self.params() })
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        Some(("bdev_delay_create", self.params()))
    }
}

struct DelayChannel {
    base: Chan,
    latencies: Arc<Latencies>,
    count: Cell<u64>,
    delayed: Rc<Delayed>,
}

impl Channel for DelayChannel {
    fn submit(&self, core: &Core, io: Io) {
        self.count.set(self.count.get() + 1);
        let slow = self.count.get().is_multiple_of(100);
        let us = match (io.op, slow) {
            (IoOp::Read, false) => &self.latencies.avg_read,
            (IoOp::Read, true) => &self.latencies.p99_read,
            (_, false) => &self.latencies.avg_write,
            (_, true) => &self.latencies.p99_write,
        };
        let delay_ns = us.load(Ordering::Relaxed) * 1000;
        let op = io.op;
        let lba = io.lba;
        let blocks = io.blocks;
        let bufs = io.bufs.clone();
        let sink = Rc::new(DelayedIo { io: RefCell::new(Some(io)), delay_ns, delayed: Rc::clone(&self.delayed) });
        self.base.submit(core, Io::new(op, lba, blocks, bufs, sink, 0));
    }

    fn close(&self, core: &Core) {
        self.base.close(core);
    }

    fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        let mut any = self.base.withdraw(core, which);
        for late in self.delayed.borrow().iter().filter(|_| which.slot.is_some()).filter_map(|(_, late)| late.upgrade())
        {
            if let Some(io) = late.io.borrow_mut().take_if(|io| which.means(io)) {
                core.complete(io, which.status);
                any = true;
            }
        }
        any
    }
}

/// I/Os that the base bdev has completed and whose completion is being delayed.
type Delayed = RefCell<slab::Slab<Weak<DelayedIo>>>;

struct DelayedIo {
    io: RefCell<Option<Io>>,
    delay_ns: u64,
    delayed: Rc<Delayed>,
}

impl IoSink for DelayedIo {
    fn io_done(self: Rc<Self>, core: &Core, _tag: u64, status: IoStatus) {
        let delay_ns = self.delay_ns;
        let key = self.delayed.borrow_mut().insert(Rc::downgrade(&self));
        let end = move |core: &Core| {
            self.delayed.borrow_mut().try_remove(key);
            if let Some(io) = self.io.borrow_mut().take() {
                core.complete(io, status);
            }
        };
        if delay_ns == 0 {
            return end(core);
        }
        core.after(delay_ns, Rc::new(end));
    }

    fn command(&self, _tag: u64) -> Option<CommandId> {
        self.io.borrow().as_ref()?.command()
    }
}
