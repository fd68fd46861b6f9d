//! The admin commands that Addax answers instead of SPDK's target, so that hosts see the same device on both data planes.
//!
//! SPDK would report Intel as the vendor, its own version as the firmware, and a health log without counters or available spare.
//! It would also promise that unaligned writes of a physical block's size are atomic.
//!
//! *Failures.* An invalid command is left to SPDK, which rejects it.

use std::ffi::c_int;

use nvme_target::logs::health;
use nvme_wire::admin::{AdminCommand, NSID_ALL, cns};
use nvme_wire::command::Sqe;
use nvme_wire::command::opcode::admin;
use nvme_wire::identify::{IDENTIFY_SIZE, set_identity};
use nvme_wire::log::{FirmwareSlotLog, lid, window};
use nvme_wire::namespace::set_atomic_boundaries;
use spdk_sys as sys;

use super::{module, target};

/// The result of a handler that has answered the command, `SPDK_NVMF_REQUEST_EXEC_STATUS_COMPLETE`.
const COMPLETE: c_int = 0;
/// The result of a handler that leaves the command to SPDK.
const NOT_HANDLED: c_int = -1;

/// Installs the handler.
///
/// # Safety
/// SPDK has not started yet.
pub(super) unsafe fn install() {
    for opcode in [admin::IDENTIFY, admin::GET_LOG_PAGE] {
        // SAFETY: the call only writes a table, which no thread reads before SPDK starts.
        unsafe { sys::spdk_nvmf_set_custom_admin_cmd_hdlr(opcode, Some(handle)) };
    }
}

unsafe extern "C" fn handle(request: *mut sys::spdk_nvmf_request) -> c_int {
    // SAFETY: SPDK passes an outstanding admin command on its controller's thread, after zeroing the host's buffer. The
    // copy writes no more than that buffer holds.
    unsafe {
        let Some(mut data) = answer(request) else { return NOT_HANDLED };
        sys::spdk_nvmf_request_copy_from_buf(request, data.as_mut_ptr().cast(), data.len());
    }
    COMPLETE
}

/// Returns the data for the host, or `None` if SPDK must answer.
///
/// # Safety
/// `request` is an outstanding admin command of a controller that runs on this thread.
unsafe fn answer(request: *mut sys::spdk_nvmf_request) -> Option<Vec<u8>> {
    let fields = request.cast::<u8>();
    // SAFETY: the offsets come from SPDK's headers, and the request points to its command of 64 bytes.
    let sqe = Sqe::parse(unsafe { &*fields.add(sys::NVMF_REQUEST_CMD).cast::<*const [u8; Sqe::SIZE]>().read() })?;
    // SAFETY: the offset comes from SPDK's headers.
    let room = unsafe { fields.add(sys::NVMF_REQUEST_LENGTH).cast::<u32>().read() } as usize;
    // SAFETY: the request's controller keeps its subsystem alive.
    let is_discovery = unsafe { sys::spdk_nvmf_subsystem_is_discovery(sys::spdk_nvmf_request_get_subsystem(request)) };
    let nsid = sqe.nsid.get();
    match AdminCommand::parse(&sqe).ok()? {
        AdminCommand::Identify(identify) if identify.cns == cns::CONTROLLER && room >= IDENTIFY_SIZE => {
            const { assert!(size_of::<sys::spdk_nvme_ctrlr_data>() == IDENTIFY_SIZE) };
            const { assert!(align_of::<sys::spdk_nvme_ctrlr_data>() == 1) };
            let mut data = [0; IDENTIFY_SIZE];
            // SAFETY: the buffer has the size and alignment of the structure, and the call completes synchronously.
            unsafe {
                sys::spdk_nvmf_ctrlr_identify_ctrlr(sys::spdk_nvmf_request_get_ctrlr(request), data.as_mut_ptr().cast())
            };
            set_identity(&mut data);
            Some(data.to_vec())
        }
        AdminCommand::Identify(identify)
            if identify.cns == cns::NAMESPACE && !is_discovery && room >= IDENTIFY_SIZE =>
        {
            // SAFETY: both structures are plain bytes without padding, and the call completes synchronously.
            let mut data = unsafe {
                let controller = sys::spdk_nvmf_request_get_ctrlr(request);
                let command = fields.add(sys::NVMF_REQUEST_CMD).cast::<*mut sys::spdk_nvme_cmd>().read();
                let mut response: sys::spdk_nvme_cpl = std::mem::zeroed();
                let mut data: sys::spdk_nvme_ns_data = std::mem::zeroed();
                sys::spdk_nvmf_ctrlr_identify_ns(controller, command, &raw mut response, &raw mut data);
                std::mem::transmute::<sys::spdk_nvme_ns_data, [u8; IDENTIFY_SIZE]>(data)
            };
            set_atomic_boundaries(&mut data);
            // SPDK writes nothing for an invalid or inactive namespace.
            (data != [0; IDENTIFY_SIZE]).then(|| data.to_vec())
        }
        AdminCommand::GetLogPage(page) if !is_discovery && page.bytes <= room as u64 => {
            let content = match page.lid {
                lid::HEALTH => {
                    // SAFETY: namespaces change only while their subsystem is paused, and a pause waits for this command.
                    let sources: Vec<_> = unsafe {
                        let subsystem = sys::spdk_nvmf_request_get_subsystem(request);
                        target::bdevs(subsystem).filter_map(|bdev| module::source(bdev)).collect()
                    };
                    health(sources.iter().map(|source| &**source)).encode()
                }
                lid::FIRMWARE_SLOT if nsid == 0 || nsid == NSID_ALL => FirmwareSlotLog::running().encode(),
                _ => return None,
            };
            let mut data = vec![0; content.len().min(page.bytes as usize)];
            window(&content, page.offset, &mut data).ok()?;
            Some(data)
        }
        _ => None,
    }
}
