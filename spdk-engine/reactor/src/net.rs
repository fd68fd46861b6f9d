//! Non-blocking byte streams behind traits, so that a simulator can delay, cut and partition them.
//!
//! [`Net`] creates [`Listener`]s and [`Stream`]s. A stream is `Send` and can move between cores. The core that owns it
//! watches its readiness with [`super::Core::watch`] and [`Stream::raw`].
//!
//! *Failures.* `WouldBlock` means "retry when ready". Receiving 0 bytes means that the peer has closed the stream. Any
//! other error ends the connection.
#![allow(unsafe_code)]

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};

use addax_hugepages::{BufSlice, Memory};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// One segment of a vectored send.
#[derive(Debug, Clone, Copy)]
pub enum Piece<'a> {
    /// Bytes of a header.
    Bytes(&'a [u8]),
    /// A part of an I/O buffer.
    Memory(&'a BufSlice),
}

impl Piece<'_> {
    /// Bytes in the piece.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Bytes(b) => b.len(),
            Self::Memory(m) => m.len(),
        }
    }

    /// Whether there is nothing in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Maximum number of segments per [`Stream::send`].
pub const MAX_PIECES: usize = 64;

/// The origin of a connection, by which resources are shared among unauthenticated peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The IP address of a TCP peer.
    Address(IpAddr),
    /// The process ID of a Unix socket's peer; 0 for all processes outside this PID namespace.
    Process(i32),
    /// The peer has already reset the connection.
    Unknown,
}

/// A connected byte stream.
pub trait Stream: Send + Debug {
    /// Receives into plain memory.
    fn recv(&mut self, into: &mut [u8]) -> io::Result<usize>;
    /// Receives directly into an I/O buffer, and any following bytes into plain memory. No other code may read or write
    /// the buffer during the call.
    fn recv_split(&mut self, into: &Memory, then: &mut [u8]) -> io::Result<usize>;
    /// Sends at most [`MAX_PIECES`] pieces in order; the count may end within a piece.
    fn send(&mut self, pieces: &[Piece<'_>]) -> io::Result<usize>;
    /// The outcome of a connect, once writable.
    fn connect_result(&mut self) -> io::Result<()>;
    /// The descriptor to watch.
    fn raw(&self) -> RawFd;
    /// The local address; unspecified for Unix sockets.
    fn local_addr(&self) -> io::Result<SocketAddr>;
    /// The peer address; unspecified for Unix sockets.
    fn peer_addr(&self) -> io::Result<SocketAddr>;
    /// The origin of an accepted connection.
    fn source(&self) -> Source {
        self.peer_addr().map_or(Source::Unknown, |peer| Source::Address(peer.ip()))
    }
    /// Whether the peer is known to have closed, even if unread data remains.
    fn has_hung_up(&self) -> bool {
        false
    }
}

/// A listening socket.
pub trait Listener: Debug {
    /// The next connection, or `WouldBlock`.
    fn accept(&mut self) -> io::Result<Box<dyn Stream>>;
    /// The descriptor to watch.
    fn raw(&self) -> RawFd;
    /// The bound address (with the port chosen when 0 was asked for).
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// Creates sockets.
pub trait Net: Debug {
    /// Listens on a TCP address.
    fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>>;
    /// Starts connecting. The stream becomes writable when the attempt has finished; see [`Stream::connect_result`].
    fn connect(&self, to: SocketAddr, from: Option<SocketAddr>) -> io::Result<Box<dyn Stream>>;
}

/// The kernel's TCP.
#[derive(Debug, Default, Clone, Copy)]
pub struct KernelNet;

/// Idle time after which the kernel sends TCP keep-alive probes.
const KEEP_ALIVE_SECONDS: u32 = 60;
/// Connections that may wait to be accepted.
const BACKLOG: i32 = 4096;

impl Net for KernelNet {
    fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        use nix::sys::socket as s;
        let fd = tcp_socket(&addr)?;
        s::setsockopt(&fd, s::sockopt::ReuseAddr, &true)?;
        s::bind(fd.as_raw_fd(), &s::SockaddrStorage::from(addr))?;
        s::listen(&fd, s::Backlog::new(BACKLOG).unwrap_or(s::Backlog::MAXCONN))?;
        Ok(Box::new(TcpListener::from(fd)))
    }

    fn connect(&self, to: SocketAddr, from: Option<SocketAddr>) -> io::Result<Box<dyn Stream>> {
        use nix::sys::socket as s;
        let fd = tcp_socket(&to)?;
        if let Some(from) = from {
            s::setsockopt(&fd, s::sockopt::ReuseAddr, &true)?;
            s::bind(fd.as_raw_fd(), &s::SockaddrStorage::from(from))?;
        }
        match s::connect(fd.as_raw_fd(), &s::SockaddrStorage::from(to)) {
            Ok(()) | Err(nix::errno::Errno::EINPROGRESS) => {}
            Err(error) => return Err(error.into()),
        }
        let stream = TcpStream::from(fd);
        tune(&stream);
        // Reset the connection on close, so that no write of a closed session can still leave the kernel's buffer.
        let _ = s::setsockopt(&stream, s::sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 });
        Ok(Box::new(stream))
    }
}

fn tcp_socket(addr: &SocketAddr) -> io::Result<OwnedFd> {
    use nix::sys::socket as s;
    let family = if addr.is_ipv4() { s::AddressFamily::Inet } else { s::AddressFamily::Inet6 };
    let flags = s::SockFlag::SOCK_NONBLOCK | s::SockFlag::SOCK_CLOEXEC;
    Ok(s::socket(family, s::SockType::Stream, flags, None)?)
}

fn tune(stream: &TcpStream) {
    // Best effort: a socket without this works, only slower. Setting a buffer size would disable the kernel's autotuning, and many
    // kernels limit an explicit size to 208 KiB.
    let _ = stream.set_nodelay(true);
}

fn check(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

fn recv_split(fd: RawFd, into: &Memory, then: &mut [u8]) -> io::Result<usize> {
    let mut iov = [
        libc::iovec { iov_base: into.as_mut_ptr().cast(), iov_len: into.len() },
        libc::iovec { iov_base: then.as_mut_ptr().cast(), iov_len: then.len() },
    ];
    // SAFETY: an all-zero msghdr is valid: no name, no control data.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = iov.as_mut_ptr();
    message.msg_iovlen = iov.len() as _;
    // SAFETY: both parts outlive the call, and the kernel writes inside their lengths.
    check(unsafe { libc::recvmsg(fd, &raw mut message, libc::MSG_DONTWAIT) })
}

fn send(fd: RawFd, pieces: &[Piece<'_>]) -> io::Result<usize> {
    let mut iov = [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 }; MAX_PIECES];
    let count = pieces.len().min(MAX_PIECES);
    for (slot, piece) in iov.iter_mut().zip(pieces) {
        let base: *const u8 = match piece {
            Piece::Bytes(b) => b.as_ptr(),
            Piece::Memory(m) => m.as_ptr(),
        };
        *slot = libc::iovec { iov_base: base.cast_mut().cast(), iov_len: piece.len() };
    }
    // SAFETY: an all-zero msghdr is valid: no name, no control data.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = iov.as_mut_ptr();
    message.msg_iovlen = count as _;
    // SAFETY: the vector describes `count` pieces that are borrowed for the whole call and only read by it.
    check(unsafe { libc::sendmsg(fd, &raw const message, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) })
}

fn no_address() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 0))
}

fn peer_process(stream: &UnixStream) -> Source {
    use nix::sys::socket::{getsockopt, sockopt};
    getsockopt(stream, sockopt::PeerCredentials).map_or(Source::Unknown, |peer| Source::Process(peer.pid()))
}

macro_rules! kernel_stream {
    ($stream:ty, $local:expr, $peer:expr $(, $source:expr)?) => {
        impl Stream for $stream {
            fn recv(&mut self, into: &mut [u8]) -> io::Result<usize> {
                io::Read::read(self, into)
            }
            fn recv_split(&mut self, into: &Memory, then: &mut [u8]) -> io::Result<usize> {
                recv_split(self.as_raw_fd(), into, then)
            }
            fn send(&mut self, pieces: &[Piece<'_>]) -> io::Result<usize> {
                send(self.as_raw_fd(), pieces)
            }
            fn connect_result(&mut self) -> io::Result<()> {
                self.take_error()?.map_or(Ok(()), Err)
            }
            fn raw(&self) -> RawFd {
                self.as_raw_fd()
            }
            fn local_addr(&self) -> io::Result<SocketAddr> {
                $local(self)
            }
            fn peer_addr(&self) -> io::Result<SocketAddr> {
                $peer(self)
            }
            $(fn source(&self) -> Source {
                $source(self)
            })?
            fn has_hung_up(&self) -> bool {
                let closed = PollFlags::from_bits_retain(libc::POLLRDHUP);
                poll(&mut [PollFd::new(self.as_fd(), closed)], PollTimeout::ZERO) == Ok(1)
            }
        }
    };
}

kernel_stream!(TcpStream, TcpStream::local_addr, TcpStream::peer_addr);
kernel_stream!(UnixStream, |_: &UnixStream| Ok(no_address()), |_: &UnixStream| Ok(no_address()), peer_process);

impl Listener for TcpListener {
    fn accept(&mut self) -> io::Result<Box<dyn Stream>> {
        let (stream, _) = TcpListener::accept(self)?;
        stream.set_nonblocking(true)?;
        tune(&stream);
        // Without keep-alive, an idle peer that lost power would never be detected.
        use nix::sys::socket::{setsockopt, sockopt};
        let _ = setsockopt(&stream, sockopt::TcpKeepIdle, &KEEP_ALIVE_SECONDS);
        let _ = setsockopt(&stream, sockopt::KeepAlive, &true);
        Ok(Box::new(stream))
    }
    fn raw(&self) -> RawFd {
        self.as_raw_fd()
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }
}

impl Listener for UnixListener {
    fn accept(&mut self) -> io::Result<Box<dyn Stream>> {
        let (stream, _) = UnixListener::accept(self)?;
        stream.set_nonblocking(true)?;
        Ok(Box::new(stream))
    }
    fn raw(&self) -> RawFd {
        self.as_raw_fd()
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(no_address())
    }
}

/// A pair of connected streams, for tests.
pub fn pair() -> io::Result<(Box<dyn Stream>, Box<dyn Stream>)> {
    let (a, b) = UnixStream::pair()?;
    a.set_nonblocking(true)?;
    b.set_nonblocking(true)?;
    Ok((Box::new(a), Box::new(b)))
}
