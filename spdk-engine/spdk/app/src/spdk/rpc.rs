//! SPDK's JSON-RPC server, polled only while clients use it.
//!
//! SPDK's framework polls its server every 4 ms, which costs an idle node up to 2 % of a CPU, and the server does not
//! expose its descriptors. This module therefore relays each connection to the server. Relayed data triggers a poll,
//! followed by further polls at growing intervals for methods that complete later.
//!
//! *Bounds.* A connection has two threads. SPDK's connection limit and listen backlog bound their number.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use spdk_sys as sys;

use super::app::{self, AppThread};
use super::c_string;

const INTERVAL_MIN: Duration = Duration::from_millis(1);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

thread_local! {
    /// The open server, on the application thread.
    static SERVER: Cell<Option<NonNull<sys::spdk_rpc_server>>> = const { Cell::new(None) };
}

/// Serves SPDK's methods on the Unix socket at `path` until [`close`].
///
/// # Errors
/// Fails if the socket cannot be created, or if another process serves it.
pub fn serve(path: &Path) -> io::Result<()> {
    let name = c_string(path.as_os_str().as_bytes())?;
    block_on(app::call(move |_| {
        // SAFETY: SPDK copies the name, which is a valid C string.
        SERVER.set(NonNull::new(unsafe { sys::spdk_rpc_server_listen(name.as_ptr()) }));
        let failed = || io::Error::other(format!("SPDK cannot listen on {name:?}; its log above gives the reason"));
        SERVER.get().map(drop).ok_or_else(failed)
    }))?;
    // The relay takes over the path, and reaches SPDK's socket through this descriptor.
    let server = File::options().read(true).custom_flags(libc::O_PATH).open(path)?;
    fs::remove_file(path)?;
    let listener = UnixListener::bind(path)?;

    let (traffic, has_traffic) = mpsc::sync_channel(1);
    spawn(move || {
        let mut interval = INTERVAL_MIN;
        while block_on(app::call(poll)).is_ok() {
            interval = has_traffic.recv_timeout(interval).map_or(INTERVAL_MAX.min(interval * 2), |()| INTERVAL_MIN);
        }
    })?;
    spawn(move || {
        for client in listener.incoming() {
            if let Err(error) = client.and_then(|client| connect(client, &server, &traffic)) {
                tracing::warn!(%error, "cannot relay a connection to SPDK's RPC server");
                thread::sleep(INTERVAL_MAX);
            }
        }
    })
}

/// Closes the server and removes its socket.
pub fn close(_: &AppThread) {
    if let Some(server) = SERVER.take() {
        // SAFETY: the server is open, and `SERVER` held the only pointer to it.
        unsafe { sys::spdk_rpc_server_close(server.as_ptr()) };
    }
}

fn poll(_: &AppThread) -> io::Result<()> {
    let server = SERVER.get().ok_or(io::ErrorKind::NotConnected)?;
    // The second call sends the responses to the requests that the first call has received.
    for _ in 0..2 {
        // SAFETY: the server is open, and its methods expect the application thread.
        unsafe { sys::spdk_rpc_server_accept(server.as_ptr()) };
    }
    Ok(())
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name("spdk-rpc".into()).spawn(work).map(drop)
}

fn connect(client: UnixStream, server: &File, traffic: &SyncSender<()>) -> io::Result<()> {
    let server = UnixStream::connect(format!("/proc/self/fd/{}", server.as_raw_fd()))?;
    for (from, to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
        let traffic = traffic.clone();
        spawn(move || relay(from, to, &traffic))?;
    }
    Ok(())
}

fn relay(mut from: UnixStream, mut to: UnixStream, traffic: &SyncSender<()>) {
    let mut buffer = [0; 16 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..length]).is_ok()
    {
        // A full channel means that a poll is already due.
        let _ = traffic.try_send(());
    }
    let _ = (from.shutdown(Shutdown::Read), to.shutdown(Shutdown::Write), traffic.try_send(()));
}
