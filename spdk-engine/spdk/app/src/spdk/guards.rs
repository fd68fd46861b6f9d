//! Checks that SPDK's target lacks (ADR 96). The linker routes SPDK's calls of a function `f` to `__wrap_f`.
//!
//! *Invariants.* No transport uses zero copy. A response contains nothing from an earlier use of its buffer. A host
//! cannot enable a controller while an earlier one on the same path can still write (host reconnection, rule 17). Until
//! a queue is authenticated, SPDK executes only its Connect and then its authentication, one command at a time. No
//! running command needs a second shared buffer. Discovery omits the subsystems for which the host needs a key.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{c_char, c_int, c_void};
use std::sync::{Mutex, PoisonError};

use nvme_wire::command::opcode;
use spdk_sys as sys;

// Fabrics command types.
const PROPERTY_SET: u8 = 0;
const CONNECT: u8 = 1;
const AUTHENTICATION_SEND: u8 = 5;
const AUTHENTICATION_RECEIVE: u8 = 6;
// Statuses, as the type followed by the code.
const INVALID_FIELD: u16 = 0x002;
const SEQUENCE_ERROR: u16 = 0x00c;
const AUTHENTICATION_REQUIRED: u16 = 0x191;
/// The size of a Connect command's data.
const CONNECT_BYTES: usize = 1024;
/// The ONCS bits of Compare and Copy. SPDK emulates both with a second buffer from the pool that supplied the first.
const COMPARE_AND_COPY: u16 = 1 | (1 << 8);
/// The ONCS bit of reservations. SPDK would keep them in this process only, so a failover would end their fencing.
const RESERVATIONS: u16 = 1 << 5;
/// An offset at which no property exists.
const NO_PROPERTY: u32 = 1 << 28;
/// The value of `SPDK_NVME_DATA_CONTROLLER_TO_HOST`.
const TO_HOST: u8 = 2;

/// A host's path to a subsystem. SPDK's objects are identified by their addresses.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Path {
    subsystem: usize,
    listener: usize,
    host_id: [u8; 16],
}

/// The address of the controller that owns each path. I/O commands never take the lock.
static OWNERS: Mutex<BTreeMap<Path, usize>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// Whether SPDK is executing a Connect on this thread.
    static IS_IN_CONNECT: Cell<bool> = const { Cell::new(false) };
}

unsafe extern "C" {
    fn nvmf_transport_req_complete(request: *mut c_void);
    fn nvmf_subsystem_host_auth_required(subsystem: *mut c_void, host: *const c_char) -> bool;
    fn __real_spdk_nvmf_subsystem_host_allowed(subsystem: *mut c_void, host: *const c_char) -> bool;
    fn __real_spdk_nvmf_transport_create_async(
        name: *const c_char,
        options: *mut c_void,
        done: *const c_void,
        context: *mut c_void,
    ) -> c_int;
    fn __real_spdk_nvmf_request_exec(request: *mut c_void);
    fn __real_nvmf_subsystem_remove_ctrlr(subsystem: *mut c_void, controller: *mut c_void);
}

/// Reads a field of one of SPDK's structures.
///
/// # Safety
/// The structure has an initialized `T` at `offset`.
pub(super) unsafe fn field<T>(structure: *mut c_void, offset: usize) -> T {
    // SAFETY: the caller guarantees it.
    unsafe { structure.byte_add(offset).cast::<T>().read_unaligned() }
}

/// Zeroes the buffers of a vector, except for their first `keep` bytes.
///
/// # Safety
/// The vector has `count` parts, and nothing else accesses their buffers.
pub(super) unsafe fn clear(vector: *const sys::iovec, count: usize, mut keep: usize) {
    for index in 0..count {
        // SAFETY: the part exists, and the write stays within its buffer.
        unsafe {
            let part = vector.add(index).read();
            if part.iov_len > keep && !part.iov_base.is_null() {
                part.iov_base.cast::<u8>().add(keep).write_bytes(0, part.iov_len - keep);
            }
            keep = keep.saturating_sub(part.iov_len);
        }
    }
}

/// Makes a controller the owner of its path. Returns false if another controller owns the path.
///
/// # Safety
/// The controller belongs to a subsystem throughout the call.
unsafe fn claim_path(controller: *mut c_void) -> bool {
    // SAFETY: the offsets come from SPDK's headers, and a controller keeps its subsystem alive.
    let path = unsafe {
        let subsystem: *mut sys::spdk_nvmf_subsystem = field(controller, sys::NVMF_CTRLR_SUBSYS);
        if sys::spdk_nvmf_subsystem_is_discovery(subsystem) {
            return true;
        }
        Path {
            subsystem: subsystem.addr(),
            listener: field(controller, sys::NVMF_CTRLR_LISTENER),
            host_id: field(controller, sys::NVMF_CTRLR_HOSTID),
        }
    };
    *OWNERS.lock().unwrap_or_else(PoisonError::into_inner).entry(path).or_insert(controller.addr()) == controller.addr()
}

/// Decides whether a queue that is not enabled may run a command, and otherwise returns the command's status.
///
/// `is_first` means that the queue has no other command and has not begun to join a controller. `bytes` is the size of
/// the command's only buffer, or zero.
fn admit(state: u8, is_first: bool, fabrics_type: Option<u8>, bytes: usize) -> Result<(), u16> {
    let needed = match (state, fabrics_type) {
        (sys::NVMF_QPAIR_CONNECTING, Some(CONNECT)) if is_first => CONNECT_BYTES,
        // These commands complete synchronously, so they cannot overlap. SPDK checks the length of each message.
        (sys::NVMF_QPAIR_AUTHENTICATING, Some(AUTHENTICATION_SEND | AUTHENTICATION_RECEIVE)) => 1,
        (sys::NVMF_QPAIR_AUTHENTICATING, _) => return Err(AUTHENTICATION_REQUIRED),
        _ => return Err(SEQUENCE_ERROR),
    };
    if bytes < needed { Err(INVALID_FIELD) } else { Ok(()) }
}

/// Fails a command in its transport. SPDK's usual completion would read a Connect's missing data, or follow the
/// queue's controller while another thread changes it.
///
/// # Safety
/// This is the thread of the request's queue, and SPDK's target has neither listed nor counted the request.
unsafe fn refuse(request: *mut c_void, status: u16) {
    // SAFETY: the request owns its command and its response of eight words, which ends with the command ID and status.
    unsafe {
        let id: u16 = field(field(request, sys::NVMF_REQUEST_CMD), 2);
        let response: *mut [u16; 8] = field(request, sys::NVMF_REQUEST_RSP);
        response.write_unaligned([0, 0, 0, 0, 0, 0, id, (status << 1).to_le()]);
        nvmf_transport_req_complete(request);
    }
}

/// Disables zero copy, reservations, Compare, Copy and fused commands, whatever the options ask for.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_spdk_nvmf_transport_create_async(
    name: *const c_char,
    options: *mut c_void,
    done: *const c_void,
    context: *mut c_void,
) -> c_int {
    // SAFETY: SPDK's RPC method passes its own complete and mutable options.
    unsafe {
        options.byte_add(sys::NVMF_TRANSPORT_OPTS_ZCOPY).cast::<bool>().write(false);
        let commands = field::<u16>(options, sys::NVMF_TRANSPORT_OPTS_ONCS) & !(COMPARE_AND_COPY | RESERVATIONS);
        options.byte_add(sys::NVMF_TRANSPORT_OPTS_ONCS).cast::<u16>().write_unaligned(commands);
        options.byte_add(sys::NVMF_TRANSPORT_OPTS_FUSES).cast::<u16>().write_unaligned(0);
        __real_spdk_nvmf_transport_create_async(name, options, done, context)
    }
}

/// Reports that a namespace supports no type of reservation. SPDK would report all types, regardless of ONCS. Its result
/// is a structure of one byte, which the C calling conventions of amd64 and arm64 return like an integer.
#[unsafe(no_mangle)]
extern "C" fn __wrap_nvmf_ns_get_rescap(_namespace: *mut c_void) -> u8 {
    0
}

/// Runs before every command of every transport, and again if a paused subsystem has delayed the command.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_spdk_nvmf_request_exec(request: *mut c_void) {
    // SAFETY: this is the thread of the request's queue, which owns the buffers and the command of 16 dwords. The offsets
    // come from SPDK's headers. An enabled queue has a controller, and keeps it in its subsystem.
    unsafe {
        let queue: *mut sys::spdk_nvmf_qpair = field(request, sys::NVMF_REQUEST_QPAIR);
        let command: *mut c_void = field(request, sys::NVMF_REQUEST_CMD);
        let [code, _, _, _, fabrics_type] = field::<[u8; 5]>(command, 0);
        let is_admin = (*queue).qid == 0;
        let count: u8 = field(request, sys::NVMF_REQUEST_IOVCNT);
        // The bdev module clears only what a read has not filled, which is normally nothing.
        if field::<u8>(request, sys::NVMF_REQUEST_XFER) == TO_HOST && (is_admin || code != opcode::io::READ) {
            clear(request.byte_add(sys::NVMF_REQUEST_IOV).cast::<sys::iovec>(), count.into(), 0);
        }
        if (*queue).state != sys::NVMF_QPAIR_ENABLED {
            let buffer = (count == 1).then(|| field::<sys::iovec>(request, sys::NVMF_REQUEST_IOV));
            let bytes = buffer.filter(|buffer| !buffer.iov_base.is_null()).map_or(0, |buffer| buffer.iov_len);
            // Unlike the list of outstanding commands, the depth includes a Connect that a paused subsystem delays.
            let is_first = (*queue).queue_depth <= 1 && !(*queue).connect_received;
            match admit((*queue).state, is_first, (code == opcode::FABRICS).then_some(fabrics_type), bytes) {
                Ok(()) => execute(request, fabrics_type == CONNECT),
                Err(status) => refuse(request, status),
            }
            return;
        }
        // A controller gets I/O queues only after a Property Set has enabled it.
        let may_enable = is_admin && code == opcode::FABRICS && fabrics_type == PROPERTY_SET;
        if may_enable && !claim_path((*queue).ctrlr.cast()) {
            tracing::warn!("a host cannot enable its controller until its previous controller is gone");
            // SPDK itself must fail the command, because it counts the commands that it starts and completes.
            command.cast::<u32>().add(11).write_unaligned(NO_PROPERTY.to_le());
        }
        execute(request, false);
    }
}

/// Passes a command to SPDK.
///
/// # Safety
/// This is the thread of the request's queue, and the request is ready to run.
unsafe fn execute(request: *mut c_void, is_connect: bool) {
    // A completion can start another command before this call returns.
    let outer = IS_IN_CONNECT.replace(is_connect);
    // SAFETY: the caller guarantees it.
    unsafe { __real_spdk_nvmf_request_exec(request) };
    IS_IN_CONNECT.set(outer);
}

/// Accepts the NQN of a host with a key only for a Connect, which authentication follows. SPDK's discovery service
/// asks the same question about an unverified NQN.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_spdk_nvmf_subsystem_host_allowed(subsystem: *mut c_void, host: *const c_char) -> bool {
    // SAFETY: the arguments are SPDK's own, and the first call rejects a null NQN. Each call locks the subsystem itself.
    unsafe {
        __real_spdk_nvmf_subsystem_host_allowed(subsystem, host)
            && (IS_IN_CONNECT.get() || !nvmf_subsystem_host_auth_required(subsystem, host))
    }
}

/// Runs when a controller's last queue is gone, and therefore all its commands have completed.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_nvmf_subsystem_remove_ctrlr(subsystem: *mut c_void, controller: *mut c_void) {
    OWNERS.lock().unwrap_or_else(PoisonError::into_inner).retain(|_, owner| *owner != controller.addr());
    // SAFETY: the arguments are SPDK's own.
    unsafe { __real_nvmf_subsystem_remove_ctrlr(subsystem, controller) };
}
