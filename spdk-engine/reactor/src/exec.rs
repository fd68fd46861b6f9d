//! Local tasks: control operations written as `async` code, which run on the core that started them.
//!
//! Tasks never move between threads. A wake-up from another thread arrives as a message. I/O does not go through tasks.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::thread::ThreadId;

use async_task::Runnable;

use super::message::Mailbox;

thread_local! {
    static READY: RefCell<VecDeque<Runnable>> = const { RefCell::new(VecDeque::new()) };
    /// The number of the isolated core to which `READY` currently belongs, or 0.
    static ENTERED: Cell<u64> = const { Cell::new(0) };
    static LAST_NUMBER: Cell<u64> = const { Cell::new(0) };
}

/// The tasks of one core.
pub(super) struct LocalTasks {
    mail: Mailbox,
    thread: ThreadId,
    /// Distinguishes the isolated cores of a thread. It is 0 for all other cores.
    number: Cell<u64>,
    /// The ready tasks of an isolated core while other cores use the thread.
    suspended: RefCell<VecDeque<Runnable>>,
    _not_send: std::marker::PhantomData<Rc<()>>,
}

impl LocalTasks {
    pub(super) fn new(mail: Mailbox) -> Self {
        let thread = std::thread::current().id();
        Self { mail, thread, number: Cell::new(0), suspended: RefCell::default(), _not_send: std::marker::PhantomData }
    }

    /// Treats all code outside of [`Self::enter`] as another thread. Call it before the first task is spawned.
    pub(super) fn isolate(&self) {
        LAST_NUMBER.set(LAST_NUMBER.get() + 1);
        self.number.set(LAST_NUMBER.get());
    }

    /// Gives the thread to this isolated core, until [`Self::leave`].
    pub(super) fn enter(&self) {
        ENTERED.set(self.number.get());
        READY.with(|ready| ready.swap(&self.suspended));
    }

    pub(super) fn leave(&self) {
        READY.with(|ready| ready.swap(&self.suspended));
        ENTERED.set(0);
    }

    /// Drops the ready tasks, and those that become ready as a result.
    pub(super) fn cancel_ready(&self) {
        while READY.with(|ready| ready.borrow_mut().pop_front()).is_some() {}
    }

    pub(super) fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        let mail = self.mail.clone();
        let thread = self.thread;
        let number = self.number.get();
        let schedule = move |runnable: Runnable| {
            if std::thread::current().id() == thread && ENTERED.get() == number {
                READY.with(|q| q.borrow_mut().push_back(runnable));
            } else {
                // If its core has stopped, the task is leaked, because dropping it on this thread would abort the
                // process.
                let runnable = ManuallyDrop::new(runnable);
                mail.post(move |_| READY.with(|q| q.borrow_mut().push_back(ManuallyDrop::into_inner(runnable))));
            }
        };
        let (runnable, task) = async_task::spawn_local(future, schedule);
        task.detach();
        runnable.schedule();
    }

    pub(super) fn run(&self, most: usize) -> bool {
        for count in 0..most {
            let next = READY.with(|q| q.borrow_mut().pop_front());
            let Some(runnable) = next else { return count > 0 };
            runnable.run();
        }
        true
    }
}
