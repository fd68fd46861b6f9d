//! Checks the PDUs of SPDK's NVMe/TCP target before its transport parses them (ADR 96).
//!
//! *Invariants.* The transport sees no header that makes it write outside a buffer or keep a buffer for ever. A connection
//! is released when a read fails, even in the middle of a PDU.
//!
//! *Failures.* A rejected header ends its connection like a reset.

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicUsize, Ordering};

use spdk_sys as sys;

use super::guards::field;

// PDU types.
const CAPSULE_COMMAND: u8 = 4;
const H2C_DATA: u8 = 6;
/// The bits of a command's second byte that make it part of a fused operation.
const FUSE: u8 = 0b11;

/// The address of the function that handles the target's sockets. SPDK's initiator uses another one.
static TARGET_CALLBACK: AtomicUsize = AtomicUsize::new(usize::MAX);

unsafe extern "C" {
    fn __real_spdk_sock_recv(socket: *mut c_void, buffer: *mut c_void, bytes: usize) -> isize;
    fn __real_spdk_sock_readv(socket: *mut c_void, vector: *mut sys::iovec, count: c_int) -> isize;
}

/// Returns the address of the function that handles a socket's events, or 0 if the socket is null or in no group.
///
/// # Safety
/// This is the thread of the socket, which is null or open.
unsafe fn callback(socket: *mut c_void) -> usize {
    // SAFETY: each offset is that of a pointer in the structure to which the previous one points. A group outlives its sockets.
    let follow = |from: *mut c_void, offset: &usize| (!from.is_null()).then(|| unsafe { field(from, *offset) });
    sys::SOCK_CALLBACK_PATH.iter().try_fold(socket, follow).map_or(0, <*mut c_void>::addr)
}

/// Starts to check the sockets of the target.
///
/// # Safety
/// `queue` is a TCP queue that has just joined a poll group of this thread.
pub(super) unsafe fn guard(queue: *mut sys::spdk_nvmf_qpair) {
    // SAFETY: a TCP queue begins with its generic queue, and owns its socket.
    let address = unsafe { callback(field(queue.cast(), sys::NVMF_TCP_QPAIR_SOCK)) };
    TARGET_CALLBACK.store(address, Ordering::Relaxed);
}

/// Whether the transport handles a PDU safely, given the first 20 bytes of its header.
fn is_safe(header: [u8; 20]) -> bool {
    let word = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    match header[0] {
        // The transport never frees the first command of an incomplete pair. The target offers no fused commands.
        CAPSULE_COMMAND => header[9] & FUSE == 0,
        // The transport indexes an array with the transfer tag minus one, and adds the offset and the length unchecked.
        H2C_DATA => word(8) >> 16 != 0 && word(16) != 0 && word(12).checked_add(word(16)).is_some(),
        _ => true,
    }
}

/// Returns what the transport should see of a read. `is_complete` means that the read has filled its buffer.
///
/// # Safety
/// This is the thread of the socket, which is null or open.
unsafe fn check(socket: *mut c_void, mut result: isize, is_complete: bool) -> isize {
    // SAFETY: the argument of the target's callback is the TCP queue, whose transport is the caller. It reads only
    // while it has a PDU, whose header is an initialized array of more than 20 bytes.
    unsafe {
        if callback(socket) != TARGET_CALLBACK.load(Ordering::Relaxed) {
            return result;
        }
        let queue: *mut c_void = field(socket, sys::SOCK_CB_ARG);
        let state = queue.byte_add(sys::NVMF_TCP_QPAIR_RECV_STATE).cast::<u32>();
        if is_complete
            && state.read() == sys::NVMF_TCP_AWAIT_PSH
            && !is_safe(field(field(queue, sys::NVMF_TCP_QPAIR_PDU_IN_PROGRESS), sys::NVME_TCP_PDU_HDR))
        {
            result = -(libc::EPROTO as isize);
        }
        if result <= 0 && result != -(libc::EAGAIN as isize) {
            // The transport releases its PDU, and then the connection, only if a read fails in this state.
            state.write(sys::NVMF_TCP_AWAIT_CH);
        }
    }
    result
}

/// Reads a part of a header, or data for one buffer.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_spdk_sock_recv(socket: *mut c_void, buffer: *mut c_void, bytes: usize) -> isize {
    // SAFETY: the arguments are SPDK's own.
    unsafe {
        let result = __real_spdk_sock_recv(socket, buffer, bytes);
        check(socket, result, usize::try_from(result) == Ok(bytes))
    }
}

/// Reads data for several buffers.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_spdk_sock_readv(socket: *mut c_void, vector: *mut sys::iovec, count: c_int) -> isize {
    // SAFETY: the arguments are SPDK's own.
    unsafe { check(socket, __real_spdk_sock_readv(socket, vector, count), false) }
}
