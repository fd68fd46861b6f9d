//! Messages between cores, which are the only way for one core to request work from another.
//!
//! *Bounds.* A message queue is unbounded, because a reactor must never block in a send. Its length is limited by what
//! senders may have outstanding: the queue slots of their connections (one message each way per I/O), the requests that
//! the RPC server runs concurrently, and one wake-up per task.
//!
//! *Invariants.* Messages from one sender arrive in order. A running core never loses a message. A stopped core drops
//! its messages, and a waiting [`super::Core::call`] then resolves to `None`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use super::{Core, driver::Waker};

/// A closure to run on another core.
pub type Message = Box<dyn FnOnce(&Core) + Send>;

/// The sending end of a core's message queue.
#[derive(Clone)]
pub struct Mailbox {
    sender: mpsc::Sender<Message>,
    parked: Arc<AtomicBool>,
    waker: Arc<dyn Waker>,
}

impl std::fmt::Debug for Mailbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mailbox").field("parked", &self.parked).finish()
    }
}

/// The receiving end.
pub(super) struct MessageReceiver {
    receiver: mpsc::Receiver<Message>,
    parked: Arc<AtomicBool>,
}

pub(super) fn mailbox(waker: Arc<dyn Waker>) -> (Mailbox, MessageReceiver) {
    let (sender, receiver) = mpsc::channel();
    let parked = Arc::new(AtomicBool::new(false));
    (Mailbox { sender, parked: Arc::clone(&parked), waker }, MessageReceiver { receiver, parked })
}

impl Mailbox {
    /// Sends work to the core; it is run there soon, in order. A stopped core drops it.
    pub fn post(&self, message: impl FnOnce(&Core) + Send + 'static) {
        if self.sender.send(Box::new(message)).is_ok() && self.parked.swap(false, Ordering::SeqCst) {
            self.waker.wake();
        }
    }

    /// Returns whether the core has announced its sleep, and no message has been sent to it since.
    pub fn is_parked(&self) -> bool {
        self.parked.load(Ordering::Relaxed)
    }
}

impl MessageReceiver {
    pub(super) fn take(&self) -> Option<Message> {
        self.receiver.try_recv().ok()
    }

    /// Announces that the core is about to sleep. The caller must check for messages once more before it sleeps.
    pub(super) fn announce_park(&self, parked: bool) {
        self.parked.store(parked, Ordering::SeqCst);
    }
}
