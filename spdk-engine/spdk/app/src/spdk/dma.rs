//! Memory that devices can access directly: SPDK's heap and Addax's buffer pool. Other memory needs a [`Bounce`] buffer.

use std::ffi::{c_int, c_void};
use std::io;
use std::ptr::{NonNull, null_mut};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, Ordering};

use addax_hugepages::{BUFFER_ALIGN, BufPool, BufSlice};
use spdk_sys as sys;

use super::{AppThread, check};

/// Translates every registered address to 1, and all others to 0. It lives as long as the process.
static REGISTERED: AtomicPtr<sys::spdk_mem_map> = AtomicPtr::new(null_mut());

/// Registers the pool for DMA, and starts tracking registered memory.
///
/// # Errors
/// Fails if SPDK cannot register the memory.
pub fn init(_: &AppThread, pool: BufPool) -> io::Result<()> {
    unsafe extern "C" fn track(
        _: *mut c_void,
        map: *mut sys::spdk_mem_map,
        action: sys::spdk_mem_map_notify_action,
        start: *mut c_void,
        bytes: usize,
    ) -> c_int {
        let is_registered = action == sys::SPDK_MEM_MAP_NOTIFY_REGISTER;
        // SAFETY: SPDK passes the map to which this callback belongs.
        unsafe { sys::spdk_mem_map_set_translation(map, start as u64, bytes as u64, is_registered.into()) }
    }
    static POOL: OnceLock<BufPool> = OnceLock::new();
    let region = POOL.get_or_init(|| pool).region_iovec();
    // SAFETY: the static keeps the region mapped until the process exits.
    check(unsafe { sys::spdk_mem_register(region.iov_base, region.iov_len) })?;
    let callbacks = sys::spdk_mem_map_ops { notify_cb: Some(track), are_contiguous: None };
    // SAFETY: SPDK copies the callbacks.
    REGISTERED.store(unsafe { sys::spdk_mem_map_alloc(0, &raw const callbacks, null_mut()) }, Ordering::Release);
    Ok(())
}

/// Whether a drive can transfer this buffer. Drives without scatter-gather lists need whole pages.
pub(super) fn is_accessible(buf: &BufSlice) -> bool {
    let map = REGISTERED.load(Ordering::Acquire);
    // SAFETY: the map is never freed. A buffer is part of one allocation, so its first page stands for all of it.
    let is_registered = || unsafe { sys::spdk_mem_map_translate(map, buf.as_ptr() as u64, null_mut()) } != 0;
    (buf.as_ptr().addr() | buf.len()).is_multiple_of(BUFFER_ALIGN) && !map.is_null() && is_registered()
}

/// A buffer on SPDK's heap.
pub(super) struct Bounce(NonNull<[u8]>);

impl Bounce {
    /// Returns `None` if the heap is full.
    pub(super) fn new(bytes: usize) -> Option<Self> {
        // SAFETY: the function only allocates. Its callers have an I/O channel, so SPDK is initialized.
        let start = NonNull::new(unsafe { sys::spdk_dma_zmalloc(bytes, BUFFER_ALIGN, null_mut()) })?;
        Some(Self(NonNull::slice_from_raw_parts(start.cast(), bytes)))
    }

    pub(super) fn iovec(&self) -> sys::iovec {
        sys::iovec { iov_base: self.0.as_ptr().cast(), iov_len: self.0.len() }
    }

    /// Calls `copy` with each of `bufs` and the corresponding part of this buffer.
    pub(super) fn zip(&mut self, bufs: &[BufSlice], copy: impl Fn(&BufSlice, &mut [u8])) {
        // SAFETY: this value owns the initialized bytes. It is moved into the transfer while a device uses them.
        let mut rest = unsafe { self.0.as_mut() };
        for buf in bufs {
            let (part, tail) = rest.split_at_mut(buf.len());
            copy(buf, part);
            rest = tail;
        }
    }
}

impl Drop for Bounce {
    fn drop(&mut self) {
        // SAFETY: `new` allocated the buffer, and no transfer uses it any more.
        unsafe { sys::spdk_dma_free(self.0.as_ptr().cast()) };
    }
}
