//! Restricts the connections to an NFS server, and ends those to a server that may have been replaced.
//!
//! A Service redirects only new connections, and a client keeps a connection for as long as it is open. A fenced server
//! blocks in the kernel, where even SIGKILL does not close its sockets, so its clients would miss the grace period of the
//! new server. The plugins at both ends therefore end the connection, because either of them may be unable to. A needless
//! disconnection is safe, because NFSv4.1 sessions and locks outlive their connections.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;
use std::{fs, io};

use addax_api::ShareManager;
use addax_api::share_manager::ShareState;
use nix::errno::Errno;
use nix::libc::{self, SYS_pidfd_getfd, SYS_pidfd_open, c_long, sock_filter, sock_fprog, syscall};

use super::filter::Filter;

/// Pauses before the resets of a client. They span the grace period, because the Service follows after an unknown delay.
const RESET_PAUSES: [Duration; 3] = [Duration::from_secs(3), Duration::from_secs(7), Duration::from_secs(10)];
const RESET_TIMEOUT: Duration = Duration::from_secs(5);

/// Shuts down the sockets of a process that have the local `port` and that `is_selected` accepts.
///
/// After a reset instead of a shutdown, connection tracking would keep the old destination for a client that reconnects
/// from the same port.
pub fn shut_down(process: u32, port: u16, is_selected: impl Fn(&TcpStream) -> bool) -> io::Result<()> {
    for_each_socket(process, port, |socket| {
        if is_selected(socket) {
            // This fails only if the connection has already ended.
            let _ = socket.shutdown(Shutdown::Both);
        }
        Ok(())
    })
}

/// Returns the number of addresses that are connected to the `port` of a process.
pub fn count_peers(process: u32, port: u16) -> io::Result<usize> {
    let peers = RefCell::new(BTreeSet::new());
    for_each_socket(process, port, |socket| {
        peers.borrow_mut().extend(socket.peer_addr().ok().map(|peer| peer.ip()));
        Ok(())
    })?;
    Ok(peers.into_inner().len())
}

/// Attaches a filter to the listener of a process, and ends the connections that the filter rejects. If the kernel
/// refuses the filter, the listener is left without one, so that an outdated filter never locks a client out.
pub fn restrict(process: u32, port: u16, filter: &Filter) -> io::Result<()> {
    let program = filter.program();
    let attached = for_each_socket(process, port, |socket| {
        // A connection keeps the filter that admitted it.
        if socket.peer_addr().is_ok() {
            return Ok(());
        }
        let attach = || set_filter(socket, libc::SO_ATTACH_FILTER, &program);
        // During a replacement, both filters count against net.core.optmem_max.
        if attach().is_err() {
            let _ = set_filter(socket, libc::SO_DETACH_FILTER, &[]);
            attach()?;
        }
        Ok(())
    });
    shut_down(process, port, |socket| socket.peer_addr().is_ok_and(|peer| !filter.admits(peer))).and(attached)
}

#[expect(unsafe_code, reason = "the standard library cannot attach a socket filter")]
fn set_filter(socket: &TcpStream, option: libc::c_int, program: &[sock_filter]) -> Result<(), Errno> {
    let len = u16::try_from(program.len()).map_err(|_| Errno::E2BIG)?;
    let value = sock_fprog { len, filter: program.as_ptr().cast_mut() };
    let size = size_of::<sock_fprog>() as libc::socklen_t;
    // SAFETY: The kernel only reads `value` and the `len` instructions to which it points, and both outlive the call.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, option, (&raw const value).cast(), size) };
    Errno::result(result).map(drop)
}

/// Calls `visit` for each socket of a process that has the local `port`, even after a call has failed.
fn for_each_socket(process: u32, port: u16, visit: impl Fn(&TcpStream) -> io::Result<()>) -> io::Result<()> {
    let mut result = Ok(());
    for entry in fs::read_dir(format!("/proc/{process}/fd"))?.flatten() {
        // Closing a file of the volume could block.
        let is_socket = fs::read_link(entry.path()).is_ok_and(|target| target.to_string_lossy().starts_with("socket:"));
        let number = entry.file_name().to_string_lossy().parse::<RawFd>().ok();
        let Some(number) = number.filter(|_| is_socket) else { continue };
        let socket = match duplicate(process, number) {
            Err(Errno::EBADF | Errno::ESRCH) => continue,
            descriptor => TcpStream::from(descriptor?),
        };
        if socket.local_addr().is_ok_and(|local| local.port() == port) {
            result = result.and(visit(&socket));
        }
    }
    result
}

#[expect(unsafe_code, reason = "the standard library cannot duplicate a descriptor of another process")]
fn duplicate(process: u32, number: RawFd) -> Result<OwnedFd, Errno> {
    const FLAGS: c_long = 0;
    // SAFETY: Both calls take only integers. On success, each returns a new descriptor that has no other owner.
    unsafe {
        let opened = syscall(SYS_pidfd_open, c_long::from(process.cast_signed()), FLAGS);
        let handle = OwnedFd::from_raw_fd(Errno::result(opened)? as RawFd);
        let copied = syscall(SYS_pidfd_getfd, c_long::from(handle.as_raw_fd()), c_long::from(number), FLAGS);
        Ok(OwnedFd::from_raw_fd(Errno::result(copied)? as RawFd))
    }
}

/// The node that last served a share to this node through a Service.
#[derive(Default)]
pub struct LastServer(Option<String>);

impl LastServer {
    /// Returns the address of the Service if the connections of `node` to it may lead to a replaced server.
    pub fn observe(&mut self, share: &ShareManager, node: &str) -> Option<SocketAddr> {
        if !share.spec.clients.contains_key(node) {
            self.0 = None;
            return None;
        }
        let status = share.status.as_ref().filter(|status| status.state == ShareState::Running)?;
        let previous = self.0.replace(status.node_id.clone())?;
        let service = SocketAddr::new(share.spec.address.parse().ok()?, share.spec.port);
        (previous != status.node_id).then_some(service)
    }
}

/// Makes the NFS client of this node reconnect to a Service.
pub async fn reconnect(service: SocketAddr) {
    for pause in RESET_PAUSES {
        tokio::time::sleep(pause).await;
        let mut command = tokio::process::Command::new("ss");
        command.args(["-K", "-t", "-n", "dst"]).arg(service.to_string()).kill_on_drop(true);
        let why = match tokio::time::timeout(RESET_TIMEOUT, command.output()).await {
            Ok(Ok(output)) if output.status.success() && output.stderr.is_empty() => continue,
            Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Ok(Err(error)) => format!("{error}; install iproute2"),
            Err(error) => error.to_string(),
        };
        tracing::warn!(%service, "cannot reset the connections to the previous NFS server with ss: {why}");
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use addax_api::{ShareManagerSpec, ShareManagerStatus};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn selected_connections_end_although_the_server_keeps_their_sockets() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let connect = || (TcpStream::connect(address).unwrap(), listener.accept().unwrap().0);
        let (mut selected, _held) = connect();
        let (mut other, mut served) = connect();
        let peer = selected.local_addr().ok();
        shut_down(std::process::id(), address.port(), |socket| socket.peer_addr().ok() == peer).unwrap();
        selected.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        assert_eq!(selected.read(&mut [0]).unwrap(), 0);
        served.write_all(&[1]).unwrap();
        other.read_exact(&mut [0]).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_peer_that_is_no_longer_admitted_is_disconnected_and_cannot_return() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let admit_only = |probe: &str| {
            let filter = Filter { probe: probe.parse().unwrap(), clients: Vec::new() };
            restrict(std::process::id(), address.port(), &filter).unwrap();
        };
        admit_only("127.0.0.1");
        let mut client = TcpStream::connect_timeout(&address, Duration::from_secs(60)).unwrap();
        let _held = listener.accept().unwrap();
        admit_only("127.0.0.2");
        client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        assert!(TcpStream::connect_timeout(&address, Duration::from_millis(500)).is_err());
    }

    #[test]
    fn a_client_of_a_service_reconnects_once_another_node_serves() {
        let clients = [("c".to_owned(), Default::default())].into();
        let spec = ShareManagerSpec { address: "fd00::1".into(), port: 21000, clients, ..ShareManagerSpec::default() };
        let mut share = ShareManager::new("v", spec);
        let mut last = LastServer::default();
        for (server, state, expected) in [
            ("a", ShareState::Running, None),
            ("b", ShareState::Starting, None),
            ("b", ShareState::Running, "[fd00::1]:21000".parse::<SocketAddr>().ok()),
            ("b", ShareState::Running, None),
        ] {
            share.status = Some(ShareManagerStatus { node_id: server.into(), state, ..ShareManagerStatus::default() });
            assert_eq!(last.observe(&share, "c"), expected);
        }
    }
}
