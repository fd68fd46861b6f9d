//! SPDK's application framework: startup, messages to the application thread, and shutdown.

use std::ffi::c_void;
use std::io;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, mpsc};

use futures::channel::oneshot;
use spdk_sys as sys;

use super::{admin, c_string, module, thread};

/// Whether the application thread accepts messages. Senders hold the lock while they send.
static RUNNING: RwLock<bool> = RwLock::new(false);

/// Evidence that the caller runs on SPDK's application thread.
pub struct AppThread(PhantomData<*mut ()>);

/// Startup options of SPDK.
pub struct Options {
    /// The CPUs of the reactors.
    pub cpus: Vec<u32>,
    /// The size of SPDK's heap in MiB.
    pub memory_mib: i32,
    pub hugepages: bool,
    pub pci: bool,
    pub interrupt_mode: bool,
    /// A configuration in the format of `save_config`.
    pub config: String,
}

/// Makes the calling thread SPDK's first reactor until [`stop`], and notifies `started` when SPDK is initialized.
///
/// # Errors
/// Fails if SPDK cannot start. SPDK logs the reason.
pub fn run(options: &Options, started: &mpsc::Sender<()>) -> io::Result<()> {
    unsafe extern "C" fn on_start(started: *mut c_void) {
        *RUNNING.write().unwrap_or_else(PoisonError::into_inner) = true;
        // SAFETY: the argument is the sender that `run` borrows for the whole life of the application.
        let _ = unsafe { &*started.cast::<mpsc::Sender<()>>() }.send(());
    }
    static STARTED: AtomicBool = AtomicBool::new(false);
    assert!(!STARTED.swap(true, Ordering::Relaxed), "SPDK can be started only once");

    let cpus = c_string(format!("{:?}", options.cpus).replace(' ', ""))?;
    // SAFETY: all-zero bytes are a valid value of this C structure, and the call writes at most the given size.
    let mut raw = unsafe {
        let mut raw = std::mem::zeroed();
        sys::spdk_app_opts_init(&raw mut raw, size_of::<sys::spdk_app_opts>());
        raw
    };
    raw.name = c"addax-spdk".as_ptr();
    raw.reactor_mask = cpus.as_ptr();
    // The `rpc` module runs the server.
    raw.rpc_addr = std::ptr::null();
    raw.mem_size = options.memory_mib;
    raw.no_huge = !options.hugepages;
    raw.no_pci = !options.pci;
    raw.interrupt_mode = options.interrupt_mode;
    raw.json_data = options.config.as_ptr().cast_mut().cast();
    raw.json_data_size = options.config.len();
    if options.hugepages {
        // Drives are bound after startup, so DPDK cannot detect the mode. Physical addresses would be unsafe for the
        // buffer pool, which may consist of plain pages.
        raw.iova_mode = c"va".as_ptr();
    }
    raw.print_level = sys::SPDK_LOG_WARN;
    // A killed process would leave its trace file behind, and a core dump would contain keys and data.
    raw.num_entries = 0;
    raw.enable_coredump = false;
    // The engine handles signals, and dedicated processes share the CPUs of the node's process.
    raw.disable_signal_handlers = true;
    raw.disable_cpumask_locks = true;
    // SAFETY: this runs once, before any other SPDK call, and everything that `raw` points to outlives the calls.
    let code = unsafe {
        module::add();
        admin::install();
        sys::spdk_app_start(&raw mut raw, Some(on_start), std::ptr::from_ref(started).cast_mut().cast())
    };
    if code != 0 {
        return Err(io::Error::other(format!("SPDK failed with code {code}; its log above gives the reason")));
    }
    // SAFETY: the reactors have stopped.
    unsafe { sys::spdk_app_fini() };
    Ok(())
}

/// Runs `work` on the application thread. Messages run in order. They are dropped if SPDK is not running.
pub fn post(work: impl FnOnce(&AppThread) + Send + 'static) {
    let running = RUNNING.read().unwrap_or_else(PoisonError::into_inner);
    if *running {
        // SAFETY: the application thread exists until after `stop`, which waits for the lock.
        unsafe { thread::send(sys::spdk_thread_get_app_thread(), move || work(&AppThread(PhantomData))) };
    }
}

/// Runs `work` on the application thread and returns its result.
///
/// # Errors
/// Fails if `work` fails or SPDK is not running.
pub async fn call<T: Send + 'static>(work: impl FnOnce(&AppThread) -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    post(move |app| drop(sender.send(work(app))));
    result.await.map_err(|_| io::Error::other("SPDK is stopping"))?
}

/// Stops SPDK after the messages that were already posted. [`run`] returns once all bdevs are closed.
pub fn stop() {
    if std::mem::take(&mut *RUNNING.write().unwrap_or_else(PoisonError::into_inner)) {
        // SAFETY: SPDK is running, and the function only sends a message to the application thread.
        unsafe { sys::spdk_app_stop(0) };
    }
}
