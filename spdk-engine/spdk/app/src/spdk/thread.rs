//! SPDK threads, and the pollers and interrupt handlers that run on them.

use std::ffi::{c_int, c_void};
use std::io;
use std::os::fd::RawFd;
use std::ptr::NonNull;
use std::rc::Rc;

use spdk_sys as sys;

use super::{AppThread, c_string};

/// Runs `work` on `thread`.
///
/// # Safety
/// The thread has not exited. `work` is `Send`, or the thread is bound to the current reactor.
pub(super) unsafe fn send<F: FnOnce() + 'static>(thread: *mut sys::spdk_thread, work: F) {
    unsafe extern "C" fn run<F: FnOnce()>(work: *mut c_void) {
        // SAFETY: the argument is the box from `send`, and SPDK delivers a message once.
        (unsafe { Box::from_raw(work.cast::<F>()) })();
    }
    // SAFETY: the caller guarantees that the thread exists. SPDK aborts instead of returning an error.
    unsafe { sys::spdk_thread_send_msg(thread, Some(run::<F>), Box::into_raw(Box::new(work)).cast()) };
}

/// Runs `work` immediately in the context of `thread`, which saves a message.
///
/// # Safety
/// The thread has not exited and is bound to the current reactor, so that nothing else runs it concurrently.
#[inline]
pub(super) unsafe fn enter<T>(thread: *mut sys::spdk_thread, work: impl FnOnce() -> T) -> T {
    // SAFETY: both functions only access a thread-local variable.
    unsafe {
        let previous = sys::spdk_get_thread();
        sys::spdk_set_thread(thread);
        let result = work();
        sys::spdk_set_thread(previous);
        result
    }
}

/// An SPDK thread that is bound to the current reactor. It exits when its last handle is dropped.
pub struct Thread(NonNull<sys::spdk_thread>);

/// A callback that returns whether it did any work.
type Callback = fn() -> bool;

unsafe extern "C" fn run_callback(callback: *mut c_void) -> c_int {
    // SAFETY: pollers and interrupt handlers are registered with a `Callback` as their argument.
    c_int::from(unsafe { std::mem::transmute::<*mut c_void, Callback>(callback) }())
}

impl Thread {
    /// Creates a thread on the reactor of `cpu`, and runs `start` on it.
    ///
    /// # Errors
    /// Fails if SPDK is out of memory.
    pub fn spawn(_: &AppThread, cpu: u32, start: impl FnOnce(Rc<Self>) + Send + 'static) -> io::Result<()> {
        let name = c_string(format!("addax_{cpu}"))?;
        // SAFETY: a zeroed CPU set is empty, and SPDK copies the name and the set. The new thread cannot exit before
        // its first message has created the handle.
        unsafe {
            let mut cpus = std::mem::zeroed();
            sys::spdk_cpuset_set_cpu(&raw mut cpus, cpu, true);
            let thread = NonNull::new(sys::spdk_thread_create(name.as_ptr(), &raw const cpus));
            send(thread.ok_or(io::ErrorKind::OutOfMemory)?.as_ptr(), move || {
                let this = NonNull::new_unchecked(sys::spdk_get_thread());
                sys::spdk_thread_bind(this.as_ptr(), true);
                start(Rc::new(Self(this)));
            });
        }
        Ok(())
    }

    #[inline]
    pub(super) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        // SAFETY: the handle keeps the thread from exiting, and cannot leave the reactor to which the thread is bound.
        unsafe { enter(self.0.as_ptr(), work) }
    }

    /// Runs `work` on this thread after the current callback has returned.
    pub fn defer(&self, work: impl FnOnce() + 'static) {
        // SAFETY: the handle keeps the thread from exiting, and the thread is bound to the current reactor.
        unsafe { send(self.0.as_ptr(), work) };
    }

    /// Calls `callback` whenever `fd` is readable, or in every iteration of the reactor if there is no `fd`.
    ///
    /// # Errors
    /// Fails if SPDK cannot register the callback.
    pub fn register(self: &Rc<Self>, fd: Option<RawFd>, callback: Callback) -> io::Result<Registration> {
        let argument = callback as *mut c_void;
        let name = c"addax_reactor".as_ptr();
        let mut poller = std::ptr::null_mut();
        let mut interrupt = std::ptr::null_mut();
        // SAFETY: the argument is a function, which is valid for ever.
        self.enter(|| unsafe {
            match fd {
                Some(fd) => interrupt = sys::spdk_interrupt_register(fd, Some(run_callback), argument, name),
                None => poller = sys::spdk_poller_register_named(Some(run_callback), argument, 0, name),
            }
        });
        if poller.is_null() && interrupt.is_null() {
            return Err(io::Error::other("SPDK cannot register the reactor's callback"));
        }
        Ok(Registration { thread: Rc::clone(self), poller, interrupt })
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        // SAFETY: the thread exits in its own context, and no handle is left that could use it afterwards.
        self.enter(|| unsafe { sys::spdk_thread_exit(self.0.as_ptr()) });
    }
}

/// A poller or an interrupt handler. Dropping it unregisters the callback.
pub struct Registration {
    thread: Rc<Thread>,
    poller: *mut sys::spdk_poller,
    interrupt: *mut sys::spdk_interrupt,
}

impl Drop for Registration {
    fn drop(&mut self) {
        // SAFETY: each pointer is null, which SPDK ignores, or was registered on this thread.
        self.thread.enter(|| unsafe {
            sys::spdk_poller_unregister(&raw mut self.poller);
            sys::spdk_interrupt_unregister(&raw mut self.interrupt);
        });
    }
}
