//! The userspace initiator, which provides volumes as block devices without the kernel's NVMe host (ADR 103).
//!
//! ```text
//! file system ─▶ /dev/loopN ─▶ a private FUSE file ─▶ server ─▶ NVMe/TCP ─▶ engine
//!                                                       ▲
//!                  host library ─▶ supervisor ──────────┘ one server process for each volume
//! ```
//!
//! The `supervisor` answers the requests of [`engine_rpc::initiator`]. It owns each `volume` with its FUSE connection, loop
//! device and paths. A `server` performs the I/O through a `session`, and has no state of its own, so it can be replaced.
//! The supervisor also runs each `relay`, with which a kernel that only lacks authentication can use its own NVMe host.
//!
//! *Invariants.* I/O waits for an engine without a time limit, until the last path is removed. A device only ever serves
//! the namespace for which it was created. Neither process opens a file on a volume, or shares a mount namespace with one.
//!
//! *Failures.* A killed server is replaced if the kernel can resend its requests. Otherwise, and if the supervisor is
//! killed, all I/O of the device fails, as it does when an NVMe device is removed.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod fuse;
mod message;
mod relay;
mod request;
mod server;
mod session;
mod supervisor;
mod sys;
mod volume;

use std::io;
use std::process::ExitCode;

use engine_rpc::log_writer::LogWriter;
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::signal::{SigSet, Signal};

/// The options of `addax-engine initiator`.
#[derive(Debug, clap::Args)]
#[group(id = "initiator_args")]
pub struct Args {
    /// Exit when no volume has been connected for ten seconds.
    #[arg(long)]
    temporary: bool,
    /// Print whether this kernel lets a device survive the death of its server process, as true or false, and exit.
    #[arg(long, conflicts_with = "temporary")]
    probe: bool,
    /// Serve one volume. The supervisor passes the FUSE connection and its own socket as standard input and output.
    #[arg(long, hide = true, value_name = "NQN")]
    serve: Option<String>,
}

/// Runs the supervisor, a server or the probe.
pub fn main(args: &Args) -> ExitCode {
    let result = match &args.serve {
        Some(_) => prepare().and_then(|()| server::run()),
        None if args.probe => fuse::Mount::new().map(|(mount, _)| println!("{}", mount.can_resend)),
        None => {
            sys::close_inherited();
            // Threads that exist already would stay in the old namespace.
            let isolated = sys::leave_mount_namespace();
            prepare().and_then(|()| {
                if let Err(error) = isolated {
                    tracing::warn!(%error, "cannot leave the mount namespace; unmount all volumes before it ends");
                }
                supervisor::run(args.temporary)
            })
        }
    };
    result
        .inspect_err(|error| eprintln!("addax-engine initiator: {error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// The signals that ask the supervisor to exit. Only SIGUSR1, which systemd sends at a shutdown, ends the I/O of a volume.
fn stop_signals() -> SigSet {
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGUSR1].into_iter().collect()
}

/// Starts the log, and keeps this process running while the kernel writes back pages through it to free memory.
fn prepare() -> io::Result<()> {
    stop_signals().thread_block()?;
    let is_flusher = engine_reactor::system::become_flusher();
    let log = LogWriter::start(io::stderr())?;
    tracing_subscriber::fmt().with_ansi(false).with_writer(move || log.clone()).init();
    // The first call loads the program. Later mappings, such as stacks, are locked only as far as they are used.
    let later = MlockAllFlags::MCL_FUTURE | MlockAllFlags::from_bits_retain(libc::MCL_ONFAULT);
    let is_locked = mlockall(MlockAllFlags::MCL_CURRENT).and_then(|()| mlockall(later)).map_err(io::Error::from);
    let is_spared = std::fs::write("/proc/self/oom_score_adj", "-1000");
    if let Err(error) = is_flusher.and(is_locked).and(is_spared) {
        tracing::warn!(%error, "I/O may stall under memory pressure; grant CAP_SYS_RESOURCE and CAP_IPC_LOCK");
    }
    Ok(())
}
