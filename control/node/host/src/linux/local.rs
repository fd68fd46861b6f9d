//! Verifies on this machine that the ublk device in a Volume's status belongs to Addax. Any manager can write that
//! status, and the plugin formats and mounts the device as root.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd;

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, opcode, squeue};
use uuid::Uuid;

/// `UBLK_U_CMD_GET_DEV_INFO` of Linux's `ublk_cmd.h`.
const GET_INFO: u32 = nix::libc::_IOR::<[u8; 32]>(b'u' as u32, 2) as u32;
const DEADLINE_SECONDS: u64 = 30;

/// Whether ublk device `id` has the mark that the data plane derives from the UUID of the volume's mirror.
pub fn is_ublk_of(id: u32, volume: Uuid) -> io::Result<bool> {
    let key = blake3::derive_key("addax ublk device", Uuid::new_v5(&volume, b"mirror").as_bytes());
    Ok(server_flags(id)? == u64::from_le_bytes(std::array::from_fn(|at| key[at])))
}

/// Reads `ublksrv_flags`, the fifth word of `struct ublksrv_ctrl_dev_info`.
#[expect(unsafe_code, reason = "the ublk driver answers only through io_uring")]
fn server_flags(id: u32) -> io::Result<u64> {
    let control = File::options().read(true).write(true).open("/dev/ublk-control")?;
    let mut ring = IoUring::<squeue::Entry128>::builder().build(1)?;
    // The buffer is leaked unless the command completes, because the kernel may still write to it.
    let mut info = ManuallyDrop::new(Box::new([0_u64; 8]));
    // struct ublksrv_ctrl_cmd: device, queue (none), buffer length and buffer address.
    let mut command = [0; 80];
    command[..4].copy_from_slice(&id.to_ne_bytes());
    command[4..6].copy_from_slice(&u16::MAX.to_ne_bytes());
    command[6..8].copy_from_slice(&64_u16.to_ne_bytes());
    command[8..16].copy_from_slice(&(info.as_mut_ptr() as u64).to_ne_bytes());
    let entry = opcode::UringCmd80::new(Fd(control.as_raw_fd()), GET_INFO).cmd(command).build();
    // SAFETY: the only address in the entry is that of `info`, which lives until the completion and is valid with any bytes.
    unsafe { ring.submission().push(&entry) }.map_err(io::Error::other)?;
    let deadline = Timespec::new().sec(DEADLINE_SECONDS);
    ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&deadline))?;
    let result = ring.completion().next().ok_or(io::ErrorKind::TimedOut)?.result();
    let info = ManuallyDrop::into_inner(info);
    if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(info[4]) }
}
