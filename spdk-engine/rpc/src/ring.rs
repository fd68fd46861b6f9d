//! Determines whether this process can use io_uring (ADR 102). The data plane and `addax doctor` share the probe.
//!
//! The probe performs the operations that a reactor needs, because neither the kernel's version nor its settings show
//! what a distribution has backported or a seccomp filter forbids.

use std::io;
use std::os::fd::AsRawFd;

use io_uring::types::Fd;
use io_uring::{IoUring, Probe, cqueue, opcode};
use nix::libc;
use nix::sys::eventfd::{EfdFlags, EventFd};

/// The environment variable that disables io_uring, for a seccomp filter that would kill the probing process.
pub const DISABLE_VARIABLE: &str = "ADDAX_NO_IO_URING";

/// Why a process cannot use io_uring.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// [`DISABLE_VARIABLE`] is set.
    #[error("the environment variable {DISABLE_VARIABLE} is set")]
    Disabled,
    /// A system call has failed.
    #[error("the kernel, the sysctl kernel.io_uring_disabled or a seccomp filter rejects it: {0}")]
    Rejected(#[from] io::Error),
    /// The kernel lacks this feature.
    #[error("the kernel's io_uring lacks {0}")]
    Incomplete(&'static str),
}

/// Checks that io_uring has every feature that a reactor uses.
///
/// # Errors
/// The first obstacle.
#[allow(unsafe_code)]
pub fn probe() -> Result<(), Unavailable> {
    if std::env::var_os(DISABLE_VARIABLE).is_some_and(|value| !value.is_empty()) {
        return Err(Unavailable::Disabled);
    }
    let require = |is_present: bool, feature| is_present.then_some(()).ok_or(Unavailable::Incomplete(feature));
    let mut ring = IoUring::new(2)?;
    require(ring.params().is_feature_ext_arg() && ring.params().is_feature_nodrop(), "waits with a timeout")?;
    let mut operations = Probe::new();
    ring.submitter().register_probe(&mut operations)?;
    let needed = [opcode::Read::CODE, opcode::Write::CODE, opcode::Fallocate::CODE, opcode::AsyncCancel::CODE];
    require(needed.into_iter().all(|code| operations.is_supported(code)), "an operation on files")?;

    let readable = EventFd::from_value_and_flags(1, EfdFlags::EFD_CLOEXEC).map_err(io::Error::from)?;
    let poll = opcode::PollAdd::new(Fd(readable.as_raw_fd()), libc::POLLIN as u32).multi(true).build();
    // SAFETY: the entry contains no address.
    unsafe { ring.submission().push(&poll) }.map_err(io::Error::other)?;
    // The descriptor is readable, so the wait ends at once.
    ring.submit_and_wait(1)?;
    let is_multishot = ring.completion().next().is_some_and(|entry| cqueue::more(entry.flags()));
    require(is_multishot, "multishot polls")
}
