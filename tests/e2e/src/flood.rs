//! Floods of connections that never complete a handshake.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::Result;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Number of connections in a flood.
const CONNECTIONS: usize = 2000;

/// Opens the connections. Every second one sends the first bytes of a TLS record.
fn flood<S: Write>(connect: impl Fn() -> Result<S>) -> Result<Vec<S>> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    let open = |index: usize| {
        let mut stream = connect()?;
        // The server may already have closed the connection.
        let _ = stream.write(&[0x16, 3, 1][..index % 2 * 3]);
        Ok(stream)
    };
    (0..CONNECTIONS).map(open).collect()
}

/// Floods a loopback address from 127.0.0.200, until the result is dropped.
///
/// # Errors
/// When the server refuses a connection.
pub fn tcp(address: &str) -> Result<Vec<TcpStream>> {
    let address = address.parse()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    flood(|| {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from(([127, 0, 0, 200], 0)))?;
        Ok(runtime.block_on(async { socket.connect(address).await?.into_std() })?)
    })
}

/// Floods a Unix socket, until the result is dropped.
///
/// # Errors
/// When the server refuses a connection.
pub fn unix(path: &Path) -> Result<Vec<UnixStream>> {
    flood(|| Ok(UnixStream::connect(path)?))
}
