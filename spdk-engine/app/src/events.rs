//! Event ring behind `addax_wait_events`, which notifies agents of changes so that they need not poll.
//!
//! *Invariants.* Sequence numbers start at 1 and have no gaps. The ring keeps the newest [`EVENTS_MAX`] events. A
//! reader that requests older ones is notified that events were lost, and reads the objects instead.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::{Event, EventBatch};
use futures::channel::oneshot;
use serde_json::{Value, json};

/// Number of events retained for slow readers.
pub const EVENTS_MAX: usize = 4096;
/// Maximum wait time of one call, in milliseconds.
pub const WAIT_MS_MAX: u64 = 60_000;

/// Reports that a client of the subsystem or bdev `name` has connected or disconnected. Control core only.
pub fn connections_changed(core: &Core, name: &str) {
    core.local(|| EventRing::new(core.clone())).publish(&Event::Connections { name: name.to_owned() });
}

/// The event ring. It lives on the control core.
pub struct EventRing {
    core: Core,
    ring: RefCell<VecDeque<(u64, Value)>>,
    next: Cell<u64>,
    waiting: RefCell<Vec<oneshot::Sender<()>>>,
}

impl std::fmt::Debug for EventRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventRing").field("next", &self.next.get()).finish()
    }
}

impl EventRing {
    pub fn new(core: Core) -> Self {
        Self { core, ring: RefCell::default(), next: Cell::new(1), waiting: RefCell::default() }
    }

    /// Appends an event consisting of `seq`, `type`, `name` and the members of the JSON object `fields`.
    pub fn push(&self, kind: &str, name: &str, fields: Value) {
        let mut event = json!({ "type": kind, "name": name });
        if let (Value::Object(into), Value::Object(from)) = (&mut event, fields) {
            into.extend(from);
        }
        self.append(event);
    }

    /// Adds an event of a mirror.
    pub fn publish(&self, event: &Event) {
        self.append(json!(event));
    }

    fn append(&self, fields: Value) {
        let seq = self.next.get();
        self.next.set(seq + 1);
        let mut event = json!({ "seq": seq });
        if let (Value::Object(into), Value::Object(from)) = (&mut event, fields) {
            into.extend(from);
        }
        let mut ring = self.ring.borrow_mut();
        if ring.len() == EVENTS_MAX {
            ring.pop_front();
        }
        ring.push_back((seq, event));
        for waiter in self.waiting.borrow_mut().drain(..) {
            let _ = waiter.send(());
        }
    }

    /// Returns the events newer than `after` as `{events, next, lost?}`, waiting up to `timeout_ms` for the first one.
    pub async fn wait(&self, after: u64, timeout_ms: u64) -> Value {
        if after + 1 >= self.next.get() && after < self.next.get() {
            let (sender, receiver) = oneshot::channel();
            self.waiting.borrow_mut().push(sender);
            let limit: Nanos = timeout_ms.min(WAIT_MS_MAX) * NANOS_PER_MS;
            let _ = self.core.timeout(limit, receiver).await;
            self.waiting.borrow_mut().retain(|w| !w.is_canceled());
        }
        let ring = self.ring.borrow();
        let events: Vec<&Value> = ring.iter().filter(|(seq, _)| *seq > after).map(|(_, e)| e).collect();
        let oldest = ring.front().map_or(self.next.get(), |(seq, _)| *seq);
        // A reader that last talked to a previous process may request sequence numbers that do not exist yet.
        let lost = after + 1 < oldest || after >= self.next.get();
        json!(EventBatch { events, next: self.next.get() - 1, lost })
    }
}
