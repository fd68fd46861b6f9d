//! Single-threaded async synchronization: wait lists, a mutex, and gates and epochs for I/O.
//!
//! Dropping a waiting future is safe.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    task::{Poll, Waker},
};

/// Futures waiting for a condition. Code that may have changed the condition calls [`WaitList::wake_all`].
#[derive(Debug, Default)]
pub(crate) struct WaitList(RefCell<Vec<Waker>>);

impl WaitList {
    pub(crate) fn wake_all(&self) {
        let wakers = std::mem::take(&mut *self.0.borrow_mut());
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Waits until `ready` returns `Some`. It is called immediately and after each wakeup.
    pub(crate) async fn until<T>(&self, mut ready: impl FnMut() -> Option<T>) -> T {
        poll_fn(|context| match ready() {
            Some(value) => Poll::Ready(value),
            None => {
                let mut wakers = self.0.borrow_mut();
                if !wakers.iter().any(|w| w.will_wake(context.waker())) {
                    wakers.push(context.waker().clone());
                }
                Poll::Pending
            }
        })
        .await
    }
}

/// Lets the other tasks that are ready run first.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// A mutex that may be held across waits.
#[derive(Debug, Default)]
pub(crate) struct LocalMutex {
    locked: Cell<bool>,
    waiting: WaitList,
}

/// Holds a [`LocalMutex`].
#[derive(Debug)]
pub(crate) struct LocalGuard<'a>(&'a LocalMutex);

impl LocalMutex {
    pub(crate) async fn lock(&self) -> LocalGuard<'_> {
        self.waiting.until(|| self.try_lock()).await
    }

    pub(crate) fn try_lock(&self) -> Option<LocalGuard<'_>> {
        (!self.locked.replace(true)).then(|| LocalGuard(self))
    }
}

impl Drop for LocalGuard<'_> {
    fn drop(&mut self) {
        self.0.locked.set(false);
        self.0.waiting.wake_all();
    }
}

/// Counts in-flight requests. Closing the gate blocks new requests and waits for the others to drain.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    inside: Cell<usize>,
    closed: Cell<usize>,
    waiting: WaitList,
}

/// Guard for one in-flight request.
#[derive(Debug)]
pub(crate) struct GateGuard<'a>(&'a Gate);

/// Keeps a [`Gate`] closed.
#[derive(Debug)]
pub(crate) struct Closed<'a>(&'a Gate);

impl Gate {
    /// Waits until the gate is open, then enters.
    pub(crate) async fn enter(&self) -> GateGuard<'_> {
        self.waiting.until(|| (self.closed.get() == 0).then(|| self.enter_now())).await
    }

    /// Enters even if the gate is closed. For work that an in-flight request depends on.
    pub(crate) fn enter_now(&self) -> GateGuard<'_> {
        self.inside.set(self.inside.get() + 1);
        GateGuard(self)
    }

    /// Closes the gate and waits until no request is in flight.
    pub(crate) async fn close(&self) -> Closed<'_> {
        self.closed.set(self.closed.get() + 1);
        let closed = Closed(self);
        self.waiting.until(|| (self.inside.get() == 0).then_some(())).await;
        closed
    }
}

impl Drop for GateGuard<'_> {
    fn drop(&mut self) {
        self.0.inside.set(self.0.inside.get() - 1);
        if self.0.inside.get() == 0 {
            self.0.waiting.wake_all();
        }
    }
}

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        self.0.closed.set(self.0.closed.get() - 1);
        self.0.waiting.wake_all();
    }
}

/// Waits for requests that started before a given point, without blocking new ones.
#[derive(Debug, Default)]
pub(crate) struct Epochs {
    now: Cell<u64>,
    running: RefCell<BTreeMap<u64, usize>>,
    waiting: WaitList,
}

/// Guard for a request that started in an epoch.
#[derive(Debug)]
pub(crate) struct InEpoch<'a>(&'a Epochs, u64);

impl Epochs {
    pub(crate) fn enter(&self) -> InEpoch<'_> {
        *self.running.borrow_mut().entry(self.now.get()).or_default() += 1;
        InEpoch(self, self.now.get())
    }

    /// Waits for all requests that entered before this call.
    pub(crate) async fn drain(&self) {
        let last = self.now.get();
        self.now.set(last + 1);
        self.waiting.until(|| self.running.borrow().range(..=last).next().is_none().then_some(())).await;
    }
}

impl Drop for InEpoch<'_> {
    fn drop(&mut self) {
        let mut running = self.0.running.borrow_mut();
        if let Some(count) = running.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                running.remove(&self.1);
                drop(running);
                self.0.waiting.wake_all();
            }
        }
    }
}

/// Runs futures with at most `limit` in flight. All run to completion, even after a failure. Returns the first error.
pub(crate) async fn all<E>(
    limit: usize,
    futures: impl IntoIterator<Item = impl Future<Output = Result<(), E>>>,
) -> Result<(), E> {
    use futures::StreamExt;
    let mut running = futures::stream::iter(futures).buffer_unordered(limit);
    let mut result = Ok(());
    while let Some(one) = running.next().await {
        if result.is_ok() {
            result = one;
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, executor::block_on, join};

    #[test]
    fn the_mutex_admits_one_at_a_time() {
        let mutex = LocalMutex::default();
        block_on(async {
            let first = mutex.lock().await;
            let mut second = Box::pin(mutex.lock());
            assert!(second.as_mut().now_or_never().is_none());
            assert!(mutex.lock().now_or_never().is_none(), "a vain attempt unlocks nothing");
            drop(first);
            assert!(second.now_or_never().is_some());
            drop(mutex.lock().await);
        });
    }

    #[test]
    fn a_closed_gate_waits_for_those_inside_and_holds_others_back() {
        let gate = Gate::default();
        block_on(async {
            let inside = gate.enter().await;
            let mut closing = Box::pin(gate.close());
            assert!(closing.as_mut().now_or_never().is_none());
            assert!(gate.enter().now_or_never().is_none());
            let forced = gate.enter_now();
            drop(inside);
            assert!(closing.as_mut().now_or_never().is_none());
            drop(forced);
            let closed = closing.await;
            let (_, _) = join!(gate.enter(), async { drop(closed) });
        });
    }

    #[test]
    fn draining_waits_for_the_old_and_not_for_the_new() {
        let epochs = Epochs::default();
        let old = epochs.enter();
        let mut draining = Box::pin(epochs.drain());
        assert!(draining.as_mut().now_or_never().is_none());
        let _new = epochs.enter();
        drop(old);
        assert!(draining.now_or_never().is_some());
    }

    #[test]
    fn all_run_to_their_end_after_an_error() {
        let ran = Cell::new(0);
        let jobs = (0..10).map(|n| {
            let ran = &ran;
            async move {
                ran.set(ran.get() + 1);
                if n % 3 == 1 { Err(n) } else { Ok(()) }
            }
        });
        assert_eq!(block_on(all(4, jobs)), Err(1));
        assert_eq!(ran.get(), 10);
    }
}
