//! Identifiers of I/O queues across cores, and the notification to the control core when a queue ends.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::{Rc, Weak};

use engine_reactor::driver::Nanos;
use engine_reactor::{CONTROL, Core, CoreId};

use super::controller::Controller;
use super::limits::Permit;

/// Identifies an I/O queue. Keys are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueueKey(pub u64);

/// A controller's reference to an I/O queue.
#[derive(Debug, Clone, Copy)]
pub struct QueueRef {
    pub key: QueueKey,
    pub core: CoreId,
    pub listen: std::net::SocketAddr,
    pub peer: Option<std::net::SocketAddr>,
}

/// On the control core: which controller a queue belongs to.
#[derive(Default)]
struct Owners(RefCell<HashMap<QueueKey, (Weak<Controller>, u16, Permit)>>);

/// Control core: records that a queue of `controller` was sent to a data core.
pub fn sent(core: &Core, key: QueueKey, controller: &Rc<Controller>, qid: u16, permit: Permit) {
    core.local(Owners::default).0.borrow_mut().insert(key, (Rc::downgrade(controller), qid, permit));
}

/// Data core: reports that a queue has ended and drained, and that it completed no command after `idle_since`.
pub fn gone(core: &Core, key: QueueKey, idle_since: Nanos) {
    core.post(CONTROL, move |core| {
        let owner = core.local(Owners::default).0.borrow_mut().remove(&key);
        if let Some((controller, qid, _seat)) = owner
            && let Some(controller) = controller.upgrade()
        {
            controller.subsystem.record_activity(idle_since);
            controller.queue_gone(qid, key);
        }
    });
}
