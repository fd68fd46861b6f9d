//! Limits for the unauthenticated queues of SPDK's target, which itself has none (ADR 96).
//!
//! A queue is *pending* until it has authenticated, or has completed its Connect if its host has no key. The queue of a
//! discovery controller is always pending.
//!
//! *Invariants.* A new connection evicts a pending queue if its poll group has too many. A
//! pending queue keeps at most [`COMMANDS`] shared buffers. A connection that finds the heap full fails, but evicts all
//! pending queues of its group, so that its host can retry. The limits are computed from SPDK's own lists, so this module has no state.

use std::ffi::{CStr, c_int, c_void};

use engine_reactor::listener::choose_eviction;
use engine_reactor::net::Source;
use spdk_sys as sys;

use super::guards::field;
use super::target::list;
use super::thread::send;

/// The pending queues of all poll groups. SPDK allocates a little over 2 MiB of its heap for each TCP connection.
const QUEUES: u32 = 64;
/// The smallest share of a poll group, which lets the queues of a few hosts authenticate concurrently.
const QUEUES_PER_GROUP: u32 = 4;
/// The concurrent commands of a pending queue. With [`QUEUES`], they can hold half of SPDK's 1024 large buffers.
const COMMANDS: u16 = 8;

unsafe extern "C" {
    fn __real_nvmf_transport_poll_group_add(group: *mut c_void, queue: *mut sys::spdk_nvmf_qpair) -> c_int;
    fn __real_spdk_nvmf_request_get_buffers(
        request: *mut c_void,
        group: *mut c_void,
        transport: *mut c_void,
        bytes: u32,
    ) -> c_int;
}

/// # Safety
/// This is the thread of the queue's poll group.
unsafe fn is_pending(queue: *mut sys::spdk_nvmf_qpair) -> bool {
    // SAFETY: only this thread changes the state. An enabled queue has a controller, which keeps its subsystem alive.
    unsafe {
        match (*queue).state {
            sys::NVMF_QPAIR_CONNECTING | sys::NVMF_QPAIR_AUTHENTICATING => true,
            sys::NVMF_QPAIR_ENABLED if (*queue).qid == 0 => {
                sys::spdk_nvmf_subsystem_is_discovery(field((*queue).ctrlr.cast(), sys::NVMF_CTRLR_SUBSYS))
            }
            _ => false,
        }
    }
}

/// Returns the pending queues of a poll group, in order of arrival.
///
/// # Safety
/// This is the group's thread.
unsafe fn pending_queues(group: *mut sys::spdk_nvmf_poll_group) -> Vec<*mut sys::spdk_nvmf_qpair> {
    // SAFETY: only this thread changes the list.
    unsafe {
        list((*group).qpairs.tqh_first, |queue| (*queue).link.tqe_next).filter(|queue| is_pending(*queue)).collect()
    }
}

/// # Safety
/// The queue is in a poll group of this thread.
unsafe fn peer(queue: *mut sys::spdk_nvmf_qpair) -> sys::spdk_nvme_transport_id {
    // SAFETY: the structure consists of integers.
    unsafe {
        let mut peer = std::mem::zeroed();
        sys::spdk_nvmf_qpair_get_peer_trid(queue, &raw mut peer);
        peer
    }
}

fn source(peer: &sys::spdk_nvme_transport_id) -> Source {
    let bytes = peer.traddr.map(|byte| byte.to_ne_bytes()[0]);
    let address = CStr::from_bytes_until_nul(&bytes).ok().and_then(|text| text.to_str().ok()?.parse().ok());
    address.map_or(Source::Unknown, Source::Address)
}

/// Runs before a transport allocates the memory of a new connection.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_nvmf_transport_poll_group_add(
    group: *mut c_void,
    queue: *mut sys::spdk_nvmf_qpair,
) -> c_int {
    // SAFETY: SPDK calls this on the thread of the poll group that it has just assigned to the queue. It does so from a
    // message, so no transport is working on an evicted queue. Disconnecting a queue frees no other queue.
    unsafe {
        let capacity = (QUEUES / sys::spdk_env_get_core_count().max(1)).max(QUEUES_PER_GROUP);
        let pending = pending_queues((*queue).group);
        if let Some(position) = choose_eviction(pending.iter().map(|queue| source(&peer(*queue))), capacity as usize) {
            sys::spdk_nvmf_qpair_disconnect(pending[position]);
        }
        let code = __real_nvmf_transport_poll_group_add(group, queue);
        if code != 0 {
            for queue in pending_queues((*queue).group) {
                sys::spdk_nvmf_qpair_disconnect(queue);
            }
        } else if peer(queue).trtype == sys::SPDK_NVME_TRANSPORT_TCP {
            super::tcp::guard(queue);
        }
        code
    }
}

/// Runs when a command needs a shared buffer, which happens before SPDK checks whether the queue may run the command.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_spdk_nvmf_request_get_buffers(
    request: *mut c_void,
    group: *mut c_void,
    transport: *mut c_void,
    bytes: u32,
) -> c_int {
    // SAFETY: this is the thread of the request's queue. SPDK destroys a poll group, and then ends its thread, by
    // messages that it sends after the group's last queue is gone, and which therefore follow this one. Disconnecting a
    // queue frees no other queue.
    unsafe {
        let queue: *mut sys::spdk_nvmf_qpair = field(request, sys::NVMF_REQUEST_QPAIR);
        if (*queue).queue_depth > COMMANDS && is_pending(queue) {
            // The transport is using the queue, and cannot fail a command at this point.
            let poll_group = (*queue).group;
            send(sys::spdk_get_thread(), move || {
                for queue in pending_queues(poll_group) {
                    if (*queue).queue_depth > COMMANDS {
                        sys::spdk_nvmf_qpair_disconnect(queue);
                    }
                }
            });
        }
        __real_spdk_nvmf_request_get_buffers(request, group, transport, bytes)
    }
}
