//! The bdev module `addax`, whose bdevs pass their requests to a Rust function.
//!
//! *Invariants.* A bdev is freed only by SPDK's destruct callback, after all its requests have completed. Every SPDK
//! thread that opens a channel is bound to its reactor, so a [`Request`] can be completed from any code on that reactor.

use std::ffi::{CString, c_int, c_void};
use std::io;
use std::ptr::NonNull;
use std::sync::Arc;

use addax_hugepages::Loan;
use engine_bdev::registry::Entry;
use engine_bdev::{BdevInfo, Bufs, IoOp};
use futures::channel::oneshot;
use nvme_wire::Status;
use spdk_sys as sys;

use super::{AppThread, c_string, check, guards, target, thread};

/// The Force Unit Access (FUA) flag in dword 12 of an NVMe command.
const FUA: u32 = 1 << 30;

pub(super) static mut MODULE: sys::spdk_bdev_module = sys::spdk_bdev_module {
    name: c"addax".as_ptr(),
    module_init: Some(init),
    // SAFETY: all-zero bytes are the default of this C structure.
    ..unsafe { std::mem::zeroed() }
};

static FUNCTIONS: sys::spdk_bdev_fn_table = sys::spdk_bdev_fn_table {
    destruct: Some(destruct),
    submit_request: Some(submit),
    io_type_supported: Some(supports),
    get_io_channel: Some(sys::spdk_get_io_channel),
    // SAFETY: all-zero bytes are absent functions.
    ..unsafe { std::mem::zeroed() }
};

extern "C" fn init() -> c_int {
    0
}

/// Adds the module to SPDK.
///
/// # Safety
/// The function is called once, before SPDK starts.
pub(super) unsafe fn add() {
    // SAFETY: no other thread uses SPDK yet, and Rust code only takes the module's address from now on.
    unsafe { sys::spdk_bdev_module_list_add(&raw mut MODULE) };
}

/// Receives the key of a bdev and one of its requests, on the submitter's reactor.
pub type Handler = fn(usize, Request);

/// Returns the Addax bdev that serves a key on the caller's reactor.
pub type Lookup = fn(usize) -> Option<Arc<Entry>>;

/// The context of a bdev. SPDK mutates `bdev`, so Rust code never holds a reference to the whole.
struct Device {
    bdev: sys::spdk_bdev,
    name: CString,
    unmap: bool,
    key: usize,
    handler: Handler,
    lookup: Lookup,
    /// Dropped when the device is freed.
    freed: Option<oneshot::Sender<()>>,
}

/// Registers a bdev with the name and properties in `info`.
///
/// # Errors
/// Fails if SPDK has a bdev with the same name or UUID.
pub fn register(_: &AppThread, info: &BdevInfo, key: usize, handler: Handler, lookup: Lookup) -> io::Result<()> {
    extern "C" fn create_channel(_: *mut c_void, _: *mut c_void) -> c_int {
        // SAFETY: SPDK creates channels on SPDK threads.
        unsafe { sys::spdk_thread_bind(sys::spdk_get_thread(), true) };
        0
    }
    extern "C" fn destroy_channel(_: *mut c_void, _: *mut c_void) {}

    // SAFETY: all-zero bytes are the default of this C structure.
    let mut bdev: sys::spdk_bdev = unsafe { std::mem::zeroed() };
    bdev.product_name = c"Addax device".as_ptr().cast_mut();
    bdev.blocklen = info.block_size;
    bdev.blockcnt = info.num_blocks;
    bdev.phys_blocklen = info.physical_block_size.max(info.block_size);
    // A mirror can gain a replica with a volatile cache at any time, so hosts must always flush.
    bdev.write_cache = true.into();
    bdev.uuid.u.raw = info.uuid.into_bytes();
    bdev.module = &raw mut MODULE;
    bdev.fn_table = &raw const FUNCTIONS;
    let name = c_string(&*info.name)?;
    let unmap = info.io_types.unmap;
    let device = Box::into_raw(Box::new(Device { bdev, name, unmap, key, handler, lookup, freed: None }));
    // SAFETY: this is the application thread, and the device stays in place until `destruct` frees it.
    unsafe {
        let name = (*device).name.as_ptr();
        (*device).bdev.ctxt = device.cast();
        (*device).bdev.name = name.cast_mut();
        sys::spdk_io_device_register(device.cast(), Some(create_channel), Some(destroy_channel), 0, name);
        check(sys::spdk_bdev_register(&raw mut (*device).bdev)).inspect_err(|_| {
            destruct(device.cast());
        })
    }
}

/// Finds a bdev of this module. It is valid until the caller returns to SPDK.
fn find(_: &AppThread, name: &str) -> io::Result<*mut sys::spdk_bdev> {
    let name = c_string(name)?;
    // SAFETY: only the application thread unregisters bdevs.
    unsafe {
        let bdev = sys::spdk_bdev_get_by_name(name.as_ptr());
        check(if bdev.is_null() || (*bdev).module != &raw mut MODULE { -libc::ENODEV } else { 0 }).map(|()| bdev)
    }
}

/// Returns the Addax bdev behind `bdev`, or `None` if it is detached or belongs to another module.
///
/// # Safety
/// The bdev stays registered during the call.
pub(super) unsafe fn source(bdev: *mut sys::spdk_bdev) -> Option<Arc<Entry>> {
    // SAFETY: the context of this module's bdevs is a `Device`, and these fields never change after its registration.
    unsafe {
        let device = ((*bdev).module == &raw mut MODULE).then(|| (*bdev).ctxt.cast::<Device>())?;
        ((*device).lookup)((*device).key)
    }
}

/// Changes the size of a bdev, and notifies its hosts.
///
/// # Errors
/// Fails if the bdev does not exist, or would shrink while it is open.
pub fn resize(app: &AppThread, name: &str, blocks: u64) -> io::Result<()> {
    // SAFETY: the bdev was just found.
    check(unsafe { sys::spdk_bdev_notify_blockcnt_change(find(app, name)?, blocks) })
}

/// Starts to unregister a bdev. The returned channel closes when the bdev is gone.
///
/// # Errors
/// Fails if the bdev does not exist, or is a namespace: its hosts would conclude that the volume was deleted.
pub fn unregister(app: &AppThread, name: &str) -> io::Result<oneshot::Receiver<()>> {
    let bdev = find(app, name)?;
    if target::serves(app, bdev) {
        return Err(io::Error::other("it is still a namespace; delete its subsystem first"));
    }
    let (sender, freed) = oneshot::channel();
    // SAFETY: the context of this module's bdevs is a `Device`, and only this thread accesses `freed`.
    unsafe {
        (*(*bdev).ctxt.cast::<Device>()).freed = Some(sender);
        sys::spdk_bdev_unregister(bdev, None, std::ptr::null_mut());
    }
    Ok(freed)
}

unsafe extern "C" fn destruct(device: *mut c_void) -> c_int {
    unsafe extern "C" fn free(device: *mut c_void) {
        // SAFETY: `register` created the box, and SPDK has released the bdev and all its channels.
        drop(unsafe { Box::from_raw(device.cast::<Device>()) });
    }
    // SAFETY: `register` registered the device. SPDK calls `free` from a later message.
    unsafe { sys::spdk_io_device_unregister(device, Some(free)) };
    0
}

unsafe extern "C" fn supports(device: *mut c_void, kind: sys::spdk_bdev_io_type) -> bool {
    // SAFETY: SPDK passes the context of a registered bdev.
    let is_available = |op| op != IoOp::Unmap || unsafe { (*device.cast::<Device>()).unmap };
    operation(kind).is_some_and(is_available)
}

fn operation(kind: sys::spdk_bdev_io_type) -> Option<IoOp> {
    Some(match kind {
        sys::SPDK_BDEV_IO_TYPE_READ => IoOp::Read,
        sys::SPDK_BDEV_IO_TYPE_WRITE => IoOp::Write { fua: false },
        sys::SPDK_BDEV_IO_TYPE_FLUSH => IoOp::Flush,
        sys::SPDK_BDEV_IO_TYPE_UNMAP => IoOp::Unmap,
        sys::SPDK_BDEV_IO_TYPE_WRITE_ZEROES => IoOp::WriteZeroes,
        _ => return None,
    })
}

/// Whether the host may have set FUA. A request without a known command counts as having it.
///
/// # Safety
/// The module owns the request, which writes data or zeroes.
unsafe fn must_be_durable(raw: *mut sys::spdk_bdev_io) -> bool {
    // SAFETY: the request is outstanding, and this module's bdevs set no limit at which SPDK would split it.
    unsafe { target::cdw12_of(raw) }.is_none_or(|cdw12| cdw12 & FUA != 0)
}

unsafe extern "C" fn submit(channel: *mut sys::spdk_io_channel, raw: *mut sys::spdk_bdev_io) {
    unsafe extern "C" fn start(_: *mut sys::spdk_io_channel, raw: *mut sys::spdk_bdev_io, has_buffer: bool) {
        // SAFETY: the module owns the request until it completes it.
        unsafe {
            let Some(mut op) = operation((*raw).type_.into()).filter(|_| has_buffer) else {
                return sys::spdk_bdev_io_complete(raw, sys::SPDK_BDEV_IO_STATUS_FAILED);
            };
            let device = (*(*raw).bdev).ctxt.cast::<Device>();
            if let IoOp::Write { fua } = &mut op {
                *fua = must_be_durable(raw);
            }
            ((*device).handler)((*device).key, Request { raw, op, loan: None });
        }
    }
    // SAFETY: as in `start`. Reads use `u.bdev`, and may leave the allocation of their buffer to the module.
    unsafe {
        let bytes = || (*raw).u.bdev.num_blocks * u64::from((*(*raw).bdev).blocklen);
        match u32::from((*raw).type_) {
            sys::SPDK_BDEV_IO_TYPE_READ => sys::spdk_bdev_io_get_buf(raw, Some(start), bytes()),
            _ => start(channel, raw, true),
        }
    }
}

/// An outstanding request. Dropping it leaks the request and SPDK's buffers.
pub struct Request {
    raw: *mut sys::spdk_bdev_io,
    op: IoOp,
    loan: Option<Loan>,
}

impl Request {
    /// Returns the operation, the first block and the number of blocks.
    pub fn command(&self) -> (IoOp, u64, u64) {
        // SAFETY: the request is outstanding, and its operation uses `u.bdev`.
        unsafe { (self.op, (*self.raw).u.bdev.offset_blocks, (*self.raw).u.bdev.num_blocks) }
    }

    /// Returns the size of the request's blocks in bytes.
    fn bytes(&self) -> usize {
        // SAFETY: as in `command`.
        unsafe { (*self.raw).u.bdev.num_blocks as usize * (*(*self.raw).bdev).blocklen as usize }
    }

    /// Turns a Write Zeroes command with FUA into the flush that must follow it. Returns false for any other request.
    pub fn continue_with_flush(&mut self) -> bool {
        // SAFETY: the request is outstanding, and writes zeroes.
        let needs_flush = self.op == IoOp::WriteZeroes && unsafe { must_be_durable(self.raw) };
        if needs_flush {
            self.op = IoOp::Flush;
        }
        needs_flush
    }

    /// Returns handles to the request's own buffers, without copying them. It reuses a loan from `spare`.
    pub fn lend(&mut self, spare: &mut Vec<Loan>) -> Bufs {
        let mut bufs = Bufs::new();
        if matches!(self.op, IoOp::Read | IoOp::Write { .. }) {
            // A host may supply more data than its command covers.
            let mut rest = self.bytes();
            let loan = self.loan.get_or_insert_with(|| spare.pop().unwrap_or_default());
            // SAFETY: SPDK leaves the vector and its buffers alone until the request is completed, which `complete`
            // does only after the loan is returned.
            unsafe {
                let command = &(*self.raw).u.bdev;
                for part in std::slice::from_raw_parts(command.iovs, command.iovcnt as usize) {
                    let bytes = part.iov_len.min(rest);
                    if let Some(start) = NonNull::new(part.iov_base).filter(|_| bytes > 0) {
                        bufs.push(loan.lend(start.cast(), bytes));
                    }
                    rest -= bytes;
                }
            }
        }
        bufs
    }

    /// Completes the request and returns its loan for reuse. SPDK may submit more requests during the call.
    ///
    /// [`Status::INTERNAL_PATH_ERROR`] closes the host's connection instead of responding, as Addax's own target does.
    /// The host then waits for another path, and does not use up its retries on this one.
    ///
    /// # Errors
    /// Returns the request if a handle to its buffers still exists.
    pub fn complete(self, status: Status) -> Result<Option<Loan>, Self> {
        if self.loan.as_ref().is_some_and(|loan| !loan.is_returned()) {
            return Err(self);
        }
        if self.op == IoOp::Read {
            // SPDK sends the whole buffer, which other volumes have used. A path error has the status code of a success.
            let filled = if status.is_success() { self.bytes() } else { 0 };
            // SAFETY: the module owns the read's buffers, and their loan has been returned.
            unsafe { guards::clear((*self.raw).u.bdev.iovs, (*self.raw).u.bdev.iovcnt as usize, filled) };
        }
        // SAFETY: the request is outstanding, so its thread exists. That thread is bound to this reactor, which the
        // request cannot have left.
        unsafe {
            thread::enter(sys::spdk_bdev_io_get_thread(self.raw), || {
                if status.is(Status::INTERNAL_PATH_ERROR) {
                    target::disconnect_queues((*self.raw).bdev);
                }
                sys::spdk_bdev_io_complete_nvme_status(self.raw, 0, status.sct().into(), status.sc().into());
            });
        }
        Ok(self.loan)
    }
}
