//! The accept loop of every control-plane server.
//!
//! A connection is *pending* until its handler reports that the handshake is complete, and *established* afterwards. Each state has
//! its own bounded pool. When a pool is full, the oldest connection of the source that has the most connections in it is closed.
//!
//! *Invariants.* A flood from one source never closes a connection of a source with fewer connections, and pending connections never
//! close an established one. A server holds at most [`PENDING_MAX`] + `established_max` + 1 descriptors. A connection that is still
//! pending after [`HANDSHAKE_TIMEOUT`] is closed.
//!
//! *Failures.* When `accept` fails, for example with EMFILE, the loop closes a pending connection, waits briefly and continues.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod http;
pub mod tls;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Maximum number of pending connections of one listener.
pub const PENDING_MAX: usize = 128;
/// Time that a client has to complete its handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time that established connections have to finish their requests at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The error with which a connection ends.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The origin of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Source {
    /// The address of a TCP peer.
    Address(IpAddr),
    /// The user ID of a peer on a Unix socket.
    User(u32),
}

/// A listening socket.
pub trait Listener: Send + Sync {
    /// An accepted connection.
    type Stream;

    /// Waits for the next connection.
    fn accept(&self) -> impl Future<Output = io::Result<(Self::Stream, Source)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<(TcpStream, Source)> {
        let (stream, peer) = Self::accept(self).await?;
        // This fails only for a connection that was already reset, which its handler will notice.
        let _ = stream.set_nodelay(true);
        Ok((stream, Source::Address(peer.ip())))
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    async fn accept(&self) -> io::Result<(UnixStream, Source)> {
        let (stream, _) = Self::accept(self).await?;
        let user = stream.peer_cred()?.uid();
        Ok((stream, Source::User(user)))
    }
}

/// Connections by their sequence number, each with the token that closes it.
#[derive(Debug, Default)]
struct Pool(BTreeMap<u64, (Source, CancellationToken)>);

impl Pool {
    /// Closes the oldest connection of the source that has the most.
    fn evict(&mut self) {
        let mut counts = HashMap::<Source, usize>::new();
        self.0.values().for_each(|(source, _)| *counts.entry(*source).or_default() += 1);
        // `max_by_key` returns the last of equal elements, which in reverse order is the oldest.
        let victim = self.0.iter().rev().max_by_key(|(_, (source, _))| counts[source]).map(|(id, _)| *id);
        if let Some((_, close)) = victim.and_then(|id| self.0.remove(&id)) {
            close.cancel();
        }
    }

    fn insert(&mut self, id: u64, entry: (Source, CancellationToken), max: usize) {
        self.0.insert(id, entry);
        if self.0.len() > max {
            self.evict();
        }
    }
}

#[derive(Debug, Default)]
struct Pools {
    pending: Pool,
    established: Pool,
    established_max: usize,
}

fn lock(pools: &Mutex<Pools>) -> MutexGuard<'_, Pools> {
    pools.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The handle with which a handler moves its connection out of the pending pool.
#[derive(Clone, Debug)]
pub struct Handshake {
    id: u64,
    pools: Arc<Mutex<Pools>>,
}

impl Handshake {
    /// Marks the connection as established. Further calls have no effect.
    pub fn complete(&self) {
        let pools = &mut *lock(&self.pools);
        if let Some(entry) = pools.pending.0.remove(&self.id) {
            pools.established.insert(self.id, entry, pools.established_max);
        }
    }

    async fn expired(&self) {
        tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
        if !lock(&self.pools).pending.0.contains_key(&self.id) {
            std::future::pending().await
        }
    }
}

/// Removes a connection from the pools when its task ends, including by a panic.
struct Registration(Handshake);

impl Drop for Registration {
    fn drop(&mut self) {
        let pools = &mut *lock(&self.0.pools);
        pools.pending.0.remove(&self.0.id);
        pools.established.0.remove(&self.0.id);
    }
}

/// Runs `handle` for each connection, until `shutdown` is cancelled and the established connections have drained.
///
/// Dropping the future closes all connections.
pub async fn serve<L: Listener, F: Future<Output = Result<(), Error>> + Send + 'static>(
    listener: L,
    established_max: usize,
    shutdown: &CancellationToken,
    handle: impl Fn(L::Stream, Handshake) -> F,
) {
    let pools = Arc::new(Mutex::new(Pools { established_max, ..Pools::default() }));
    let live = || {
        let pools = lock(&pools);
        pools.pending.0.len() + pools.established.0.len()
    };
    let mut tasks = JoinSet::new();
    let mut is_failing = false;
    for id in 0.. {
        // An evicted connection keeps its descriptor until its task has ended. Without this wait a flood could outrun the tasks.
        while tasks.len() > live() {
            tasks.join_next().await;
        }
        let (stream, source) = match shutdown.run_until_cancelled(listener.accept()).await {
            None => break,
            Some(Ok(accepted)) => accepted,
            Some(Err(error)) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(%error, "cannot accept connections; retrying");
                }
                lock(&pools).pending.evict();
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        is_failing = false;
        let close = CancellationToken::new();
        let handshake = Handshake { id, pools: pools.clone() };
        lock(&pools).pending.insert(id, (source, close.clone()), PENDING_MAX);
        let connection = handle(stream, handshake.clone());
        let registration = Registration(handshake);
        tasks.spawn(async move {
            tokio::select! {
                result = connection => result.unwrap_or_else(|error| tracing::debug!(?source, %error, "connection failed")),
                () = close.cancelled() => {}
                () = registration.0.expired() => {}
            }
            drop(registration);
        });
    }
    drop(listener);
    lock(&pools).pending.0.values().for_each(|(_, close)| close.cancel());
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, async { while tasks.join_next().await.is_some() {} }).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::sync::mpsc;

    use super::*;

    type Accepted = io::Result<(DuplexStream, Source)>;

    impl Listener for tokio::sync::Mutex<mpsc::Receiver<Accepted>> {
        type Stream = DuplexStream;

        async fn accept(&self) -> Accepted {
            self.lock().await.recv().await.unwrap()
        }
    }

    /// An echo server whose handshake is the first byte.
    struct Echo(mpsc::Sender<Accepted>);

    impl Echo {
        fn start(established_max: usize) -> Self {
            let (sender, receiver) = mpsc::channel(1);
            let echo = async |mut stream: DuplexStream, handshake: Handshake| loop {
                let byte = stream.read_u8().await?;
                handshake.complete();
                stream.write_u8(byte).await?;
            };
            let listener = tokio::sync::Mutex::new(receiver);
            tokio::spawn(async move { serve(listener, established_max, &CancellationToken::new(), echo).await });
            Self(sender)
        }

        async fn connect(&self, user: u32) -> DuplexStream {
            let (client, server) = duplex(1);
            self.0.send(Ok((server, Source::User(user)))).await.unwrap();
            client
        }
    }

    async fn works(client: &mut DuplexStream) -> bool {
        client.write_u8(7).await.is_ok() && client.read_u8().await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_evicts_only_its_own_oldest_connections() {
        let server = Echo::start(4);
        let mut slow = server.connect(1).await;
        let mut established = server.connect(2).await;
        assert!(works(&mut established).await);
        let mut flood = Vec::new();
        for _ in 0..2000 {
            flood.push(server.connect(2).await);
        }
        assert!(works(&mut server.connect(2).await).await, "a client at the attacker's address connects");
        assert!(works(&mut slow).await && works(&mut established).await);
        assert!(!works(&mut flood[2000 - PENDING_MAX]).await);
        // Connections that complete the handshake are bounded too.
        for client in &mut flood[1990..] {
            assert!(works(client).await);
        }
        assert!(works(&mut slow).await && !works(&mut flood[1990]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_pending_connections_time_out() {
        let server = Echo::start(4);
        let mut idle = server.connect(1).await;
        let mut established = server.connect(1).await;
        assert!(works(&mut established).await);
        tokio::time::sleep(HANDSHAKE_TIMEOUT * 2).await;
        assert!(!works(&mut idle).await && works(&mut established).await);
    }

    #[tokio::test(start_paused = true)]
    async fn running_out_of_descriptors_frees_one_and_does_not_end_the_server() {
        const EMFILE: i32 = 24;
        let server = Echo::start(4);
        let mut idle = server.connect(1).await;
        server.0.send(Err(io::Error::from_raw_os_error(EMFILE))).await.unwrap();
        assert!(works(&mut server.connect(2).await).await && !works(&mut idle).await);
    }
}
