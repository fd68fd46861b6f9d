//! Access to SPDK's bdevs.
//!
//! *Invariants.* A transfer keeps its buffers and its [`Channel`] alive, and a channel keeps its [`Descriptor`] alive.
//! The descriptor is closed on the application thread, where it was opened.

use std::ffi::{c_int, c_void};
use std::io;
use std::ptr::{NonNull, null_mut};
use std::rc::Rc;
use std::sync::Arc;

use engine_bdev::{Io, IoOp};
use nvme_wire::Status;
use smallvec::SmallVec;
use spdk_sys as sys;
use uuid::Uuid;

use super::dma::{self, Bounce};
use super::{AppThread, Thread, app, c_string, check, module};

/// A change of an open bdev.
pub enum Event {
    /// The bdev is being removed. SPDK waits until its descriptor is closed.
    Removed,
    /// The bdev now has this many bytes.
    Resized(u64),
}

type Listener = Box<dyn Fn(Event) + Send>;

/// The properties of a bdev when it was opened.
pub struct Properties {
    pub uuid: Uuid,
    pub block_size: u32,
    pub bytes: u64,
    /// Bytes of metadata per block.
    pub metadata_size: u32,
    pub write_cache: bool,
    pub flush: bool,
    pub unmap: bool,
}

/// An open bdev, claimed as its only writer.
pub struct Descriptor {
    raw: *mut sys::spdk_bdev_desc,
    listener: *mut Listener,
}

// SAFETY: SPDK allows every thread to use a descriptor. Only the application thread closes it and calls the listener.
unsafe impl Send for Descriptor {}
// SAFETY: as for `Send`.
unsafe impl Sync for Descriptor {}

impl Descriptor {
    /// Opens a bdev. `listener` runs on the application thread, and is dropped when the descriptor has been closed.
    ///
    /// # Errors
    /// Fails if the bdev does not exist or has another writer.
    pub fn open(_: &AppThread, name: &str, listener: Listener) -> io::Result<(Self, Properties)> {
        unsafe extern "C" fn notify(kind: sys::spdk_bdev_event_type, bdev: *mut sys::spdk_bdev, listener: *mut c_void) {
            // SAFETY: SPDK reports events only while the descriptor is open, which keeps both objects alive.
            let (listener, bytes) = unsafe { (&*listener.cast::<Listener>(), size(bdev)) };
            match kind {
                sys::SPDK_BDEV_EVENT_REMOVE => listener(Event::Removed),
                sys::SPDK_BDEV_EVENT_RESIZE => listener(Event::Resized(bytes)),
                _ => {}
            }
        }
        let name = c_string(name)?;
        let mut this = Self { raw: null_mut(), listener: Box::into_raw(Box::new(listener)) };
        // SAFETY: this is the application thread, the listener outlives the descriptor, and the bdev is used only after
        // it has been opened.
        unsafe {
            check(sys::spdk_bdev_open_ext(name.as_ptr(), true, Some(notify), this.listener.cast(), &raw mut this.raw))?;
            let claim = sys::SPDK_BDEV_CLAIM_READ_MANY_WRITE_ONE;
            check(sys::spdk_bdev_module_claim_bdev_desc(this.raw, claim, null_mut(), &raw mut module::MODULE))?;
            let bdev = sys::spdk_bdev_desc_get_bdev(this.raw);
            let properties = Properties {
                uuid: Uuid::from_bytes((*sys::spdk_bdev_get_uuid(bdev)).u.raw),
                block_size: sys::spdk_bdev_get_block_size(bdev),
                bytes: size(bdev),
                metadata_size: sys::spdk_bdev_get_md_size(bdev),
                write_cache: sys::spdk_bdev_has_write_cache(bdev),
                flush: sys::spdk_bdev_io_type_supported(bdev, sys::SPDK_BDEV_IO_TYPE_FLUSH),
                unmap: sys::spdk_bdev_io_type_supported(bdev, sys::SPDK_BDEV_IO_TYPE_UNMAP),
            };
            Ok((this, properties))
        }
    }
}

/// Returns the size of a bdev in bytes.
///
/// # Safety
/// The bdev is open.
unsafe fn size(bdev: *mut sys::spdk_bdev) -> u64 {
    // SAFETY: the caller guarantees that the bdev exists.
    unsafe { sys::spdk_bdev_get_num_blocks(bdev) * u64::from(sys::spdk_bdev_get_block_size(bdev)) }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        let this = std::mem::ManuallyDrop::new(Self { ..*self });
        // SAFETY: the message takes over both pointers, and SPDK reports no event after the close.
        app::post(move |_| unsafe {
            if !this.raw.is_null() {
                sys::spdk_bdev_close(this.raw);
            }
            drop(Box::from_raw(this.listener));
        });
    }
}

/// Receives an I/O back, with the operation that was performed and its status.
pub type Completion = fn(Rc<Channel>, Io, IoOp, Status);

/// An I/O channel of a bdev on the current reactor.
pub struct Channel {
    raw: NonNull<sys::spdk_io_channel>,
    /// The number of SPDK's blocks in one block of an [`Io`].
    scale: u64,
    block_size: u64,
    complete: Completion,
    descriptor: Arc<Descriptor>,
    thread: Rc<Thread>,
}

struct Transfer {
    channel: Rc<Channel>,
    io: Io,
    op: IoOp,
    iovs: SmallVec<[sys::iovec; 2]>,
    bounce: Option<Bounce>,
}

impl Channel {
    /// Opens a channel whose I/O has blocks of `block_size` bytes, a multiple of the bdev's block size.
    ///
    /// # Errors
    /// Fails if the bdev has no resources for another channel.
    pub fn open(
        thread: Rc<Thread>,
        descriptor: Arc<Descriptor>,
        block_size: u32,
        complete: Completion,
    ) -> io::Result<Rc<Self>> {
        // SAFETY: the descriptor is open.
        let (raw, own_size) = thread.enter(|| unsafe {
            (sys::spdk_bdev_get_io_channel(descriptor.raw), sys::spdk_bdev_desc_get_block_size(descriptor.raw))
        });
        let raw = NonNull::new(raw).ok_or_else(|| io::Error::other("SPDK cannot create an I/O channel"))?;
        let scale = u64::from(block_size / own_size);
        let block_size = block_size.into();
        Ok(Rc::new(Self { raw, scale, block_size, complete, descriptor, thread }))
    }

    /// Performs `op` with the range and buffers of `io`. SPDK ignores the FUA flag of a write.
    ///
    /// # Errors
    /// Returns the I/O and an errno if it was not started. After `ENOMEM`, it can be submitted again later.
    pub fn submit(self: &Rc<Self>, io: Io, op: IoOp) -> Result<(), (Io, c_int)> {
        let mut iovs = SmallVec::new();
        let mut bounce = None;
        if matches!(op, IoOp::Read | IoOp::Write { .. }) {
            let bytes = io.bytes();
            if bytes == 0 || (bytes as u64) < io.blocks.saturating_mul(self.block_size) {
                return Err((io, libc::EINVAL));
            }
            if io.bufs.iter().all(dma::is_accessible) {
                for buf in &io.bufs {
                    iovs.push(sys::iovec { iov_base: buf.as_mut_ptr().cast(), iov_len: buf.len() });
                }
            } else {
                let Some(mut buffer) = Bounce::new(bytes) else { return Err((io, libc::ENOMEM)) };
                if op != IoOp::Read {
                    buffer.zip(&io.bufs, |buf, part| buf.copy_to(0, part));
                }
                iovs.push(buffer.iovec());
                bounce = Some(buffer);
            }
        }
        let desc = self.descriptor.raw;
        let raw = self.raw.as_ptr();
        let lba = io.lba * self.scale;
        let blocks = io.blocks * self.scale;
        let count = iovs.len() as c_int;
        let transfer = Box::into_raw(Box::new(Transfer { channel: Rc::clone(self), io, op, iovs, bounce }));
        // SAFETY: the channel is used on its own thread. The transfer owns the vector and buffers that are large enough,
        // and is freed only by `done`.
        let code = self.thread.enter(|| unsafe {
            let iovs = (*transfer).iovs.as_mut_ptr();
            let argument = transfer.cast();
            let done: sys::spdk_bdev_io_completion_cb = Some(done);
            match op {
                IoOp::Read => sys::spdk_bdev_readv_blocks(desc, raw, iovs, count, lba, blocks, done, argument),
                IoOp::Write { .. } => sys::spdk_bdev_writev_blocks(desc, raw, iovs, count, lba, blocks, done, argument),
                IoOp::Unmap => sys::spdk_bdev_unmap_blocks(desc, raw, lba, blocks, done, argument),
                IoOp::WriteZeroes => sys::spdk_bdev_write_zeroes_blocks(desc, raw, lba, blocks, done, argument),
                IoOp::Flush => {
                    sys::spdk_bdev_flush(desc, raw, 0, size(sys::spdk_bdev_desc_get_bdev(desc)), done, argument)
                }
                IoOp::Reset
                | IoOp::Hash
                | IoOp::ComputeChecksums { .. }
                | IoOp::MapHoles
                | IoOp::WriteTable(_)
                | IoOp::WriteUncorrectable => -libc::ENOTSUP,
            }
        });
        // SAFETY: SPDK does not call `done` for an I/O that it has rejected.
        if code == 0 { Ok(()) } else { Err((unsafe { Box::from_raw(transfer) }.io, -code)) }
    }
}

unsafe extern "C" fn done(raw: *mut sys::spdk_bdev_io, success: bool, transfer: *mut c_void) {
    let mut result = 0;
    let mut code_type = 0;
    let mut code = 0;
    // SAFETY: SPDK completes an I/O once, on the submitting thread, with the argument from `Channel::submit`.
    let Transfer { channel, io, op, bounce, .. } = *unsafe {
        if !success {
            sys::spdk_bdev_io_get_nvme_status(raw, &raw mut result, &raw mut code_type, &raw mut code);
        }
        sys::spdk_bdev_free_io(raw);
        Box::from_raw(transfer.cast::<Transfer>())
    };
    if let Some(mut bounce) = bounce.filter(|_| success && op == IoOp::Read) {
        bounce.zip(&io.bufs, |buf, part| buf.copy_from(part, 0));
    }
    let status = Status::new(code_type as u8, code as u8);
    (channel.complete)(channel, io, op, if status.is_success() == success { status } else { Status::INTERNAL_ERROR });
}

impl Drop for Channel {
    fn drop(&mut self) {
        // SAFETY: the channel is released on its own thread, and no transfer uses it any more.
        self.thread.enter(|| unsafe { sys::spdk_put_io_channel(self.raw.as_ptr()) });
    }
}
