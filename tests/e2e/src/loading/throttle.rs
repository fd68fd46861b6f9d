//! A proxy in front of an S3 server that withholds downloads of blocks, so that a volume keeps loading for as long as a
//! test needs, however slow the machine is. All other requests pass.
//!
//! While the throttle is closed, it serves a block only in these cases:
//!
//! - A host has [announced](Throttle::announce) I/O to it.
//! - The test has [granted](Throttle::grant) a download, and the block is not reserved.
//! - Announced I/O has waited for [`TRICKLE`], and the block is not reserved. A loader whose requests are all withheld can
//!   therefore still serve the host.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::BLOCK;

/// The interval at which other blocks are served while a host waits.
const TRICKLE: Duration = Duration::from_secs(2);
/// The minimum duration of a download while the throttle is closed, and the interval at which it is reconsidered.
const LATENCY: Duration = Duration::from_millis(50);

/// The controls of the proxy, which runs until the process exits. It starts open.
#[derive(Clone, Debug)]
pub struct Throttle {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The keys of the block files by their first page.
    files: BTreeMap<u64, String>,
    /// The pages that are served only to a host, or `None` if the throttle is open.
    reserved: Option<Range<u64>>,
    /// The pages that a host waits for, and the start of the current interval of [`TRICKLE`].
    announced: Option<(Range<u64>, Instant)>,
    grants: usize,
    /// The numbers of the blocks that were served since the throttle was last closed.
    served: Vec<u64>,
}

impl State {
    /// Decides whether a download may proceed, and records it if so.
    fn admit(&mut self, request: &str) -> bool {
        let pages: Vec<u64> =
            self.files.iter().filter(|(_, key)| request.contains(*key)).map(|(page, _)| *page).collect();
        let overlaps = |range: &Range<u64>| pages.iter().any(|page| *page < range.end && range.start < page + BLOCK);
        match (&self.reserved, &mut self.announced) {
            (None, _) => {}
            (_, Some((announced, _))) if overlaps(announced) => {}
            (Some(reserved), _) if overlaps(reserved) => return false,
            _ if self.grants > 0 => self.grants -= 1,
            (_, Some((_, since))) if since.elapsed() >= TRICKLE => *since = Instant::now(),
            _ => return false,
        }
        self.served.extend(pages.first().map(|page| page / BLOCK));
        true
    }
}

impl Throttle {
    /// Starts a proxy for the server at a port of 127.0.0.1.
    pub(super) fn start(port: u16) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let throttle = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let shared = throttle.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let throttle = shared.clone();
                std::thread::spawn(move || {
                    let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)) else { return };
                    // An error of either side ends the connection, as it would without the proxy.
                    std::thread::scope(|scope| {
                        scope.spawn(|| {
                            let _ = io::copy(&mut &server, &mut &client);
                            let _ = client.shutdown(Shutdown::Both);
                        });
                        let _ = throttle.forward_requests(&client, &server);
                        let _ = server.shutdown(Shutdown::Both);
                    });
                });
            }
        });
        throttle
    }

    /// Returns the value of `AWS_ENDPOINTS` for the proxy.
    pub(super) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(super) fn set_blocks(&self, files: BTreeMap<u64, String>) {
        self.lock().files = files;
    }

    /// Begins to withhold blocks. Those in the `reserved` pages are served only for announced I/O.
    pub fn close(&self, reserved: Range<u64>) {
        let mut state = self.lock();
        state.reserved = Some(reserved);
        state.grants = 0;
        state.served.clear();
    }

    /// Serves all blocks.
    pub fn open(&self) {
        self.lock().reserved = None;
    }

    /// Allows `count` downloads of blocks that are not reserved.
    pub fn grant(&self, count: usize) {
        self.lock().grants = count;
    }

    /// Runs `work`, which may need the blocks of these pages.
    pub fn announce<T>(&self, pages: Range<u64>, work: impl FnOnce() -> T) -> T {
        self.lock().announced = Some((pages, Instant::now()));
        let result = work();
        self.lock().announced = None;
        result
    }

    /// Returns the numbers of the blocks that were served since the throttle was last closed, in order.
    pub fn served(&self) -> Vec<u64> {
        self.lock().served.clone()
    }

    pub(super) fn describe(&self) -> String {
        let State { reserved, announced, served, .. } = &*self.lock();
        format!("throttle: reserved pages {reserved:?}, announced pages {announced:?}, served blocks {served:?}")
    }

    fn forward_requests(&self, mut client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut buffer = vec![0; 64 << 10];
        loop {
            client.set_read_timeout(None)?;
            let length = client.read(&mut buffer)?;
            if length == 0 {
                return Ok(());
            }
            // Clients do not pipeline, so a request starts at the beginning of a read.
            if buffer[..length].starts_with(b"GET ") {
                let request = String::from_utf8_lossy(&buffer[..length]);
                let path = request.split([' ', '?']).nth(1).unwrap_or_default();
                if path.contains("/blocks/") {
                    self.withhold(client, path)?;
                }
            }
            server.write_all(&buffer[..length])?;
        }
    }

    /// Returns when the download may proceed, and fails if the client disconnects before that.
    fn withhold(&self, client: &TcpStream, path: &str) -> io::Result<()> {
        client.set_read_timeout(Some(LATENCY))?;
        loop {
            let is_closed = self.lock().reserved.is_some();
            if is_closed && !client.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                return Err(ErrorKind::ConnectionAborted.into());
            }
            if self.lock().admit(path) {
                return Ok(());
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
