//! The operations on SPDK's NVMe-oF target that its RPC methods do not offer.

use std::ffi::CStr;
use std::iter::successors;
use std::ptr::NonNull;

use spdk_sys as sys;

use super::AppThread;

/// Iterates over one of SPDK's linked lists.
pub(super) fn list<T>(first: *mut T, next: impl Fn(*mut T) -> *mut T) -> impl Iterator<Item = *mut T> {
    successors(NonNull::new(first), move |item| NonNull::new(next(item.as_ptr()))).map(NonNull::as_ptr)
}

/// Returns the bdevs of a subsystem's namespaces.
///
/// # Safety
/// The subsystem exists, and its namespaces do not change while the iterator is used.
pub(super) unsafe fn bdevs(subsystem: *mut sys::spdk_nvmf_subsystem) -> impl Iterator<Item = *mut sys::spdk_bdev> {
    // SAFETY: the caller's guarantee covers all three calls.
    unsafe {
        let next = move |namespace| sys::spdk_nvmf_subsystem_get_next_ns(subsystem, namespace);
        list(sys::spdk_nvmf_subsystem_get_first_ns(subsystem), next).map(|ns| sys::spdk_nvmf_ns_get_bdev(ns))
    }
}

/// Whether `bdev` is a namespace of `subsystem`.
///
/// # Safety
/// The subsystem exists, and its namespaces do not change during the call.
unsafe fn contains(subsystem: *mut sys::spdk_nvmf_subsystem, bdev: *mut sys::spdk_bdev) -> bool {
    // SAFETY: the caller gives the same guarantee.
    unsafe { bdevs(subsystem) }.any(|found| found == bdev)
}

/// Whether `bdev` is a namespace of any subsystem.
pub(super) fn serves(_: &AppThread, bdev: *mut sys::spdk_bdev) -> bool {
    // SAFETY: only the application thread changes the target's subsystems and namespaces.
    unsafe {
        let target = sys::spdk_nvmf_get_first_tgt();
        let next = |subsystem| sys::spdk_nvmf_subsystem_get_next(subsystem);
        !target.is_null() && list(sys::spdk_nvmf_subsystem_get_first(target), next).any(|found| contains(found, bdev))
    }
}

/// Returns dword 12 of the host's command of a request, or `None` if the request does not come directly from the target.
///
/// # Safety
/// `io` is an outstanding write or write-zeroes request of a bdev that does not split requests.
pub(super) unsafe fn cdw12_of(io: *mut sys::spdk_bdev_io) -> Option<u32> {
    // SAFETY: the target passes its request as the callback's argument, together with the vector inside that request.
    // The argument is dereferenced only if both addresses fit that layout. A write-zeroes request has no vector, but
    // only the holder of an exclusive claim can submit it, and the target keeps its claim while it has I/O outstanding.
    // A command consists of 16 dwords.
    unsafe {
        let request = sys::spdk_bdev_io_get_cb_arg(io).cast::<u8>();
        let is_from_target = if u32::from((*io).type_) == sys::SPDK_BDEV_IO_TYPE_WRITE_ZEROES {
            let bdev = (*io).bdev;
            (*bdev).internal.claim_type == sys::SPDK_BDEV_CLAIM_EXCL_WRITE
                && CStr::from_ptr((*(*bdev).internal.claim.v1.module).name) == c"NVMe-oF Target"
        } else {
            request.wrapping_add(sys::NVMF_REQUEST_IOV) == (*io).u.bdev.iovs.cast()
        };
        is_from_target.then(|| request.add(sys::NVMF_REQUEST_CMD).cast::<*const u32>().read().add(12).read_unaligned())
    }
}

/// Disconnects this thread's I/O queues that have a command for `bdev` outstanding. The target sends no further
/// response on such a queue, and closes it when its commands have completed.
///
/// # Safety
/// The current SPDK thread has an I/O outstanding on `bdev`.
pub(super) unsafe fn disconnect_queues(bdev: *mut sys::spdk_bdev) {
    // SAFETY: the outstanding I/O keeps this thread's poll group, which is its channel of the target, alive. Only this
    // thread changes the group's lists. A queue with outstanding commands stays in the list when it is disconnected, and
    // an outstanding command keeps its own namespace from being removed.
    unsafe {
        let name = CStr::from_ptr(sys::spdk_thread_get_name(sys::spdk_get_thread()));
        if !name.to_bytes().starts_with(b"nvmf_tgt_poll_group") {
            return;
        }
        let Some(channel) = NonNull::new(sys::spdk_get_io_channel(sys::spdk_nvmf_get_first_tgt().cast())) else {
            return;
        };
        // A channel's context follows the channel. SPDK's accessor is an inline function, which has no binding.
        let group =
            channel.as_ptr().byte_add(sys::SPDK_IO_CHANNEL_STRUCT_SIZE as usize).cast::<sys::spdk_nvmf_poll_group>();
        for queue in list((*group).qpairs.tqh_first, |queue| (*queue).link.tqe_next) {
            let command = (*queue).outstanding.tqh_first;
            if (*queue).qid == 0 || (*queue).ctrlr.is_null() || command.is_null() {
                continue;
            }
            let mut found = Default::default();
            let mut descriptor = Default::default();
            let mut own = Default::default();
            // A volume is the only namespace of its subsystem.
            let code = sys::spdk_nvmf_request_get_bdev(1, command, &raw mut found, &raw mut descriptor, &raw mut own);
            if code == 0 && found == bdev {
                sys::spdk_nvmf_qpair_disconnect(queue);
            }
        }
        sys::spdk_put_io_channel(channel.as_ptr());
    }
}
